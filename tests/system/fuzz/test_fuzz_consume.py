"""Chosen cases for the native half of `Consume`. The checks of its fuzz target compare them with protobuf."""

import pytest
from fuzz_targets.consume import Call, Tenure, check_commits, check_cutting, check_sending, frames_of

from liftbridge.native._replication import BatchCutter
from liftbridge.proto.api_pb2 import ConsumeRequest, RecordBatch
from liftbridge.protocol.grpc_messages import EMPTY_MESSAGE, message_frame

NOTICE = RecordBatch(offset=7)


def batch(*offsets):
    return RecordBatch(records=[{"offset": offset, "value": bytes(10)} for offset in offsets])


@pytest.mark.parametrize(
    ("batches", "max_records", "max_bytes", "expected"),
    [
        ([batch(0, 1, 2)], 2, 1000, [batch(0, 1), batch(2)]),
        ([batch(0), batch(1, 2), batch(1 << 62)], 9, 1000, [batch(0, 1, 2, 1 << 62)]),
        ([batch(1, 2, 3), batch(4, 5)], 2, 1000, [batch(1, 2), batch(3, 4), batch(5)]),
        ([batch(1), batch(2), batch(3)], 9, 42, [batch(1, 2), batch(3)]),
        ([batch(1, 2)], 9, 1, [batch(1, 2)]),
        ([batch(1), RecordBatch(), NOTICE, batch(7)], 9, 1000, [batch(1), RecordBatch(), NOTICE, batch(7)]),
    ],
)
def test_batches_are_cut_and_joined_within_the_limits(batches, max_records, max_bytes, expected):
    assert check_cutting(batches, max_records, max_bytes) == expected


@pytest.mark.parametrize(
    "frames",
    [
        b"",
        frames_of(batch(1))[:3],
        frames_of(batch(1))[:-1],
        b"\1" + frames_of(batch(1))[1:],
        message_frame(b"\x6a\5\x08\1"),
        message_frame(b"\x6a\0\x08\1"),
    ],
    ids=["nothing", "cut-prefix", "cut-message", "compressed", "cut-record", "other-field"],
)
def test_malformed_batch_is_refused(frames):
    with pytest.raises(ValueError):
        BatchCutter().take(frames, 9, 1000)


@pytest.mark.parametrize(
    ("batches", "last", "is_sent"),
    [
        ([batch(0, 1)], -2, True),
        ([batch(3), batch(5)], 1, True),
        ([batch(3)], 3, False),
        ([batch(3, 4, 5)], 2, False),
        ([batch(3), NOTICE], 2, False),
        ([NOTICE], 2, False),
        ([], 2, False),
    ],
)
def test_only_one_response_that_continues_the_partition_is_sent_at_once(batches, last, is_sent):
    assert check_sending(batches, 2, 1000, last) == is_sent


@pytest.mark.parametrize("cause", ["revoked", "no-lease", "draining", "full"])
def test_nothing_is_sent_at_once_without_room(cause):
    call = Call(max_records=1)
    assert call.sender.room
    if cause == "revoked":
        call.owned.tenure = Tenure.REVOKED
    elif cause == "no-lease":
        call.member.lease_end = 0
    elif cause == "draining":
        call.ledger.is_draining = True
    else:
        call.ledger.send(b"", EMPTY_MESSAGE, 1)
    assert not call.sender.room
    assert not call.sender.send_at_once(frames_of(batch(1)))


@pytest.mark.parametrize(
    "other",
    [
        ConsumeRequest(),
        ConsumeRequest(commit=151),
        ConsumeRequest(commit=140, starts=[{"offset": 1}]),
        ConsumeRequest(commit=140, open={}),
    ],
)
def test_commits_are_taken_up_to_the_first_other_request(other):
    commits = frames_of(*(ConsumeRequest(commit=number) for number in (1, 130, 2)))
    assert check_commits(150, commits + frames_of(other, ConsumeRequest(commit=150))) == len(commits)

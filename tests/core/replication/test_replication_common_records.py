"""The most common replication records: their encoding, and the limits that apply to them."""

from __future__ import annotations

import uuid
from dataclasses import replace

import pytest
from keyed_codecs import MAX_NUMBER, FollowerCodec, LeaderCodec
from replication_cases import EPOCH, leader, log_of, said

from liftbridge.core.replication.messages import (
    BatchInfo,
    FenceReason,
    FetchFencedResponse,
    FetchPosition,
    ReplicationDataMessage,
)
from liftbridge.native._replication import CodecError

KEY = uuid.UUID(int=1), 0
BEGUN = FetchPosition("f", 1, 4, 7, 10, 4, 10, 3)


def codecs() -> tuple[FollowerCodec, LeaderCodec]:
    """Both ends in a session that has had a batch."""
    follower, leading = FollowerCodec(), LeaderCodec("f")
    leading.decode(follower.fetch(KEY, BEGUN))
    follower.decode(leading.data(KEY, ReplicationDataMessage(4, 7, (BatchInfo(10, 11, 4, 90),), 9, 3)))
    return follower, leading


@pytest.mark.parametrize(
    ("high_watermark", "encoded"),
    [
        (9, "05 00000000 00 0100  00 64000000 02000000"),
        (10, "05 00000000 02 0100 0a00000000000000  00 64000000 02000000"),
    ],
)
def test_next_batch_has_the_released_encoding(high_watermark, encoded):
    data = ReplicationDataMessage(4, 7, (BatchInfo(11, 13, 4, 100),), high_watermark, 3)
    message = codecs()[1].data(KEY, data)
    assert message == bytes.fromhex(encoded), "released servers read this"
    update = codecs()[0].decode(message)
    assert (update.messages, update.payload) == ([(KEY, data)], 100)


@pytest.mark.parametrize(
    ("synced", "encoded"),
    [(10, "03 00000000 01 0b00000000000000"), (11, "03 00000000 05 0b00000000000000 0b00000000000000")],
)
def test_moved_position_has_the_released_encoding(synced, encoded):
    fetch = replace(BEGUN, next_offset=11, synced_offset=synced)
    message = codecs()[0].fetch(KEY, fetch)
    assert message == bytes.fromhex(encoded), "released servers read this"
    assert codecs()[1].decode(message).fetches == {KEY: fetch}


def test_batch_beyond_the_largest_offset_is_refused():
    follower, leading = codecs()
    follower.decode(
        leading.data(KEY, ReplicationDataMessage(4, 7, (BatchInfo(11, MAX_NUMBER, 4, 90),), 9, 3))
    )
    with pytest.raises(CodecError, match="beyond the largest offset"):
        follower.decode(bytes.fromhex("05 00000000 00 0100  00 64000000 01000000"))


def test_retired_leader_accepts_no_usual_position():
    machine = leader(log_of((2, 3)))
    machine.handle_fetch(said("b", 3), 0.0)
    machine.retire()
    assert machine.handle_fetch(said("b", 3), 2.0) == FetchFencedResponse(EPOCH, 1, FenceReason.NOT_LEADING)

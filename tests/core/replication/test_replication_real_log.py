"""Leader and follower on real logs, which are stored on disk."""

from __future__ import annotations

from replication_cases import BROKER_EPOCHS, STREAM, follower, partition

from liftbridge.core.metadata.model import DurabilitySettings
from liftbridge.core.replication.follower import FollowerStateMachine, TruncateLogAction
from liftbridge.core.replication.leader import LeaderStateMachine
from liftbridge.core.replication.messages import FetchAcceptedResponse, LogView
from liftbridge.log import BatchBuilder, Log, LogOptions


def open_log(directory) -> Log:
    return Log.open(directory, stream_id=STREAM, partition=0, options=LogOptions())


def numbered(first: int, count: int) -> BatchBuilder:
    builder = BatchBuilder()
    for number in range(first, first + count):
        builder.add_record(
            value=b"%d" % number, timestamp=1000 * number, subject=b"s", reply=b"", key=None, headers=b""
        )
    return builder


def leading(log, epoch: int) -> LeaderStateMachine:
    log.writer.begin_epoch(epoch)
    return LeaderStateMachine(
        "a",
        STREAM,
        partition(leader_epoch=epoch, epoch=epoch),
        DurabilitySettings(min_isr=2, synced=True),
        log,
        high_watermark=-1,
        broker_epochs=BROKER_EPOCHS,
        max_lag=10.0,
        now=0.0,
    )


def agree(leader: LeaderStateMachine, machine: FollowerStateMachine, log) -> list[int]:
    """Fetch and truncate until the leader accepts the position. Returns the offsets of the truncations."""
    cuts = []
    fetch = machine.begin()
    while True:
        answer = leader.handle_fetch(fetch, 1.0)
        if isinstance(answer, FetchAcceptedResponse):
            machine.receive(answer)
            return cuts
        action = machine.receive(answer)
        assert isinstance(action, TruncateLogAction), action
        log.truncation.truncate(action.offset)
        cuts.append(action.offset)
        fetch = machine.begin()


def test_diverging_logs_agree_after_one_truncation_per_epoch(tmp_path):
    one, other = open_log(tmp_path / "one"), open_log(tmp_path / "other")
    view: LogView = one  # a log is what the machines look at
    for log in (one, other):
        log.writer.begin_epoch(2)
        log.writer.append(numbered(0, 5), 2)
    # Epoch 3 led by the one, epoch 4 by the other, and neither told anybody.
    one.writer.begin_epoch(3)
    one.writer.append(numbered(5, 2), 3)
    other.writer.append(numbered(5, 1), 2)
    other.writer.begin_epoch(4)
    other.writer.append(numbered(6, 4), 4)
    leader = leading(one, 5)
    machine = follower(other)
    assert agree(leader, machine, other) == [6, 5]
    assert other.epochs == ((2, 0),)
    assert (other.next_offset, other.synced_offset) == (5, 5)
    place = leader.send_from("b")
    assert place is not None
    assert (place.next_offset, place.last_epoch) == (view.next_offset - 2, 2)
    one.close()
    other.close()


def test_epoch_start_without_records_is_truncated_alone(tmp_path):
    one, other = open_log(tmp_path / "one"), open_log(tmp_path / "other")
    for log in (one, other):
        log.writer.begin_epoch(2)
        log.writer.append(numbered(0, 5), 2)
    other.writer.begin_epoch(4)
    leader = leading(one, 5)
    machine = follower(other)
    assert agree(leader, machine, other) == [5]
    assert (other.next_offset, other.last_epoch) == (5, 2)
    one.close()
    other.close()


def test_synced_offset_is_reported_and_counts(tmp_path):
    one, other = open_log(tmp_path / "one"), open_log(tmp_path / "other")
    for log in (one, other):
        log.writer.begin_epoch(2)
        log.writer.append(numbered(0, 5), 2)
    leader = leading(one, 5)
    one.writer.sync()
    machine = follower(other)
    agree(leader, machine, other)
    leader.handle_fetch(follower(other).begin(), 1.0)
    assert leader.commit() == -1
    other.writer.sync()
    fetch = machine.changed_position()
    assert fetch is not None
    leader.handle_fetch(fetch, 1.0)
    assert leader.followers["b"].position(durable=True) == 5
    one.close()
    other.close()

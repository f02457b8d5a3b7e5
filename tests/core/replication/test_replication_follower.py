"""Rules of the follower: appending, truncating, the high watermark, and what it reports."""

from __future__ import annotations

from dataclasses import replace

import pytest
from replica_log import Stored
from replication_cases import EPOCH, data, follower, log_of, partition

from liftbridge.core.replication.follower import (
    NOTHING,
    AppendBatchesAction,
    BatchRejectReason,
    FailReplicaAction,
    FollowerStateMachine,
    ResetLogAction,
    RestartSessionAction,
    TruncateLogAction,
    WaitForMetadataAction,
    sessions_of,
)
from liftbridge.core.replication.messages import (
    NEVER,
    FenceReason,
    FetchAcceptedResponse,
    FetchFencedResponse,
    LogDivergedResponse,
    LogStartAheadResponse,
)

# -- appending


def test_batch_that_continues_the_log_is_appended():
    machine = follower(log_of((2, 6)))
    assert machine.receive(data((6, 6, EPOCH), (6, 8, EPOCH))) == AppendBatchesAction(2)


@pytest.mark.parametrize(
    ("batches", "reason"),
    [
        ([(7, 8, EPOCH)], BatchRejectReason.GAP),
        ([(6, 7, EPOCH), (8, 9, EPOCH)], BatchRejectReason.GAP),
        ([(6, 7, 1)], BatchRejectReason.FALLING_EPOCH),
        ([(6, 7, EPOCH), (7, 8, 4)], BatchRejectReason.FALLING_EPOCH),
        ([(6, 7, EPOCH + 1)], BatchRejectReason.FUTURE_EPOCH),
        ([(5, 7, EPOCH)], BatchRejectReason.CONFLICT),
        ([(3, 4, EPOCH)], BatchRejectReason.CONFLICT),  # there is something of epoch 2 there
        ([(6, 7, EPOCH), (6, 7, EPOCH)], BatchRejectReason.CONFLICT),
    ],
)
def test_batch_that_does_not_fit_restarts_the_session(batches, reason):
    machine = follower(log_of((2, 6)))
    assert machine.receive(data(*batches, high_watermark=8)) == RestartSessionAction(reason)
    assert machine.receive(data((6, 7, EPOCH))) is NOTHING
    assert machine.changed_position() is None
    fetch = machine.begin()
    assert (fetch.session, fetch.next_offset, fetch.last_epoch) == (2, 6, 2)
    assert machine.receive(data((6, 7, EPOCH), session=2)) == AppendBatchesAction(1)


def test_known_batch_is_skipped():
    machine = follower(log_of((2, 6), (EPOCH, 0), (EPOCH, 2)))
    assert machine.receive(data((5, 6, 2), (6, 8, EPOCH), (8, 9, EPOCH))) == AppendBatchesAction(1)
    assert machine.receive(data((6, 8, EPOCH))) is NOTHING


def test_known_epoch_start_is_skipped_and_unknown_one_conflicts():
    machine = follower(log_of((2, 6), (EPOCH, 0)))
    assert machine.receive(data((6, 6, EPOCH), (6, 7, EPOCH))) == AppendBatchesAction(1)
    assert machine.receive(data((6, 6, 4))) == RestartSessionAction(BatchRejectReason.CONFLICT)


@pytest.mark.parametrize(
    "changes", [{"session": 7}, {"leader_epoch": EPOCH - 1}, {"leader_epoch": EPOCH + 1}]
)
def test_data_of_another_session_or_epoch_changes_nothing(changes):
    machine = follower(log_of((2, 6)))
    assert machine.receive(data((6, 7, EPOCH), high_watermark=4, **changes)) is NOTHING
    assert machine.high_watermark == -1


def test_data_for_the_previous_run_of_a_broker_changes_nothing():
    previous, current = (
        FollowerStateMachine(
            "b", epoch, partition(), log_of((2, 6)), high_watermark=-1, sessions=sessions_of(epoch)
        )
        for epoch in (7, 8)
    )
    old_session, session = previous.begin().session, current.begin().session
    assert current.receive(data((6, 7, EPOCH), session=old_session)) is NOTHING
    assert current.receive(data((6, 7, EPOCH), session=session)) == AppendBatchesAction(1)


@pytest.mark.parametrize(
    "answer", [LogDivergedResponse(EPOCH, 1, EPOCH, 8), LogStartAheadResponse(EPOCH, 1, 20)]
)
def test_log_with_a_newer_epoch_than_the_leader_is_kept(answer):
    machine = follower(log_of((2, 6), (EPOCH, 2), (EPOCH + 1, 5)))
    assert machine.receive(answer) == WaitForMetadataAction(FenceReason.OLD_LEADER_EPOCH, retry=False)
    assert machine.position() is None


# -- high watermark


def test_high_watermark_stops_at_end_of_own_log():
    log = log_of((2, 6))
    machine = follower(log)
    machine.receive(data(high_watermark=9))
    assert machine.high_watermark == 5
    assert machine.receive(data((6, 8, EPOCH), high_watermark=9)) == AppendBatchesAction(1)
    assert machine.high_watermark == 5
    log.store(Stored(6, EPOCH, ("x", "y")))
    assert machine.on_appended() == 7


def test_high_watermark_starts_below_log_end_and_does_not_fall():
    machine = follower(log_of((2, 6)), high_watermark=8)
    assert machine.high_watermark == 5
    machine.receive(FetchAcceptedResponse(EPOCH, 1, 3))
    assert machine.high_watermark == 5


# -- cutting off


@pytest.mark.parametrize(
    ("epoch", "end", "target"),
    [
        (4, 8, 8),  # the leader has less of epoch 4
        (4, 12, 10),  # the leader has more of it, but epoch 6 here is nowhere else
        (3, 7, 6),  # of an epoch that was never here
        (2, 4, 4),
    ],
)
def test_diverging_log_is_truncated_where_both_may_agree(epoch, end, target):
    log = log_of((2, 4), (2, 2), (4, 2), (4, 2), (6, 2))
    machine = follower(log, leader_epoch=7)
    assert machine.receive(LogDivergedResponse(7, 1, epoch, end)) == TruncateLogAction(target)
    assert machine.receive(data((12, 13, 7), leader_epoch=7)) is NOTHING
    log.truncate(target)
    assert machine.begin().next_offset == target


def test_log_is_never_truncated_below_high_watermark():
    machine = follower(log_of((2, 6), (4, 4)), high_watermark=7)
    assert machine.receive(LogDivergedResponse(EPOCH, 1, 2, 7)) == FailReplicaAction(6, 7)
    assert machine.damaged
    assert machine.receive(data((10, 11, EPOCH))) is NOTHING
    assert machine.changed_position() is None
    assert machine.position() is None


def test_log_may_be_truncated_down_to_high_watermark():
    machine = follower(log_of((2, 6), (4, 4)), high_watermark=7)
    assert machine.receive(LogDivergedResponse(EPOCH, 1, 4, 8)) == TruncateLogAction(8)


def test_unclean_election_may_truncate_committed_records():
    machine = follower(log_of((2, 6), (4, 4)), high_watermark=7, unclean_epoch=EPOCH)
    assert machine.receive(LogDivergedResponse(EPOCH, 1, 2, 4)) == TruncateLogAction(4)
    assert machine.high_watermark == 3


def test_past_unclean_election_does_not_allow_truncation():
    machine = follower(log_of((2, 6), (4, 4)), high_watermark=7, unclean_epoch=4)
    assert machine.receive(LogDivergedResponse(EPOCH, 1, 2, 4)) == FailReplicaAction(4, 7)


def test_truncation_that_removes_nothing_restarts_the_session():
    machine = follower(log_of((2, 6)))
    assert machine.receive(LogDivergedResponse(EPOCH, 1, 2, 9)) == RestartSessionAction(
        BatchRejectReason.NO_PROGRESS
    )


def test_epoch_start_without_records_is_truncated():
    log = log_of((2, 6), (4, 0))
    machine = follower(log)
    assert machine.receive(LogDivergedResponse(EPOCH, 1, 2, 6)) == TruncateLogAction(6)
    log.truncate(6)
    assert machine.begin().last_epoch == 2


# -- beginning anew


def test_log_that_ends_below_leader_log_start_is_dropped():
    log = log_of((2, 6))
    machine = follower(log, high_watermark=5)
    assert machine.receive(LogStartAheadResponse(EPOCH, 1, 20)) == ResetLogAction(20)
    log.restart(20)
    fetch = machine.begin()
    assert (fetch.next_offset, fetch.last_epoch, fetch.log_start) == (20, 0, 20)


def test_log_that_reaches_leader_log_start_is_kept():
    machine = follower(log_of((2, 6)), high_watermark=5)
    assert machine.receive(LogStartAheadResponse(EPOCH, 1, 4)) == RestartSessionAction()
    assert machine.begin().next_offset == 6


def test_log_without_common_epoch_loses_only_uncommitted_records():
    assert follower(log_of((1, 6)), high_watermark=3).receive(
        LogDivergedResponse(EPOCH, 1, -1, 4)
    ) == ResetLogAction(4)
    assert follower(log_of((1, 6)), high_watermark=4).receive(
        LogDivergedResponse(EPOCH, 1, -1, 4)
    ) == FailReplicaAction(4, 4)
    lossy = follower(log_of((1, 6)), high_watermark=4, unclean_epoch=EPOCH)
    assert lossy.receive(LogDivergedResponse(EPOCH, 1, -1, 0)) == ResetLogAction(0)
    assert lossy.high_watermark == -1


# -- fences


def test_a_fence_ends_the_session():
    machine = follower(log_of((2, 6)))
    assert machine.receive(FetchFencedResponse(9, 1, FenceReason.OLD_LEADER_EPOCH)) == WaitForMetadataAction(
        FenceReason.OLD_LEADER_EPOCH, retry=False
    )
    assert machine.receive(data((6, 7, EPOCH))) is NOTHING
    machine.begin()
    assert machine.receive(
        FetchFencedResponse(4, 2, FenceReason.UNKNOWN_LEADER_EPOCH)
    ) == WaitForMetadataAction(FenceReason.UNKNOWN_LEADER_EPOCH, retry=True)
    machine.begin()
    assert machine.receive(FetchFencedResponse(EPOCH, 3, FenceReason.OLD_SESSION)) == RestartSessionAction()


def test_fence_of_earlier_session_is_ignored():
    machine = follower(log_of((2, 6)))
    machine.begin()
    assert machine.receive(FetchFencedResponse(EPOCH, 1, FenceReason.OLD_SESSION)) is NOTHING
    assert machine.receive(FetchFencedResponse(EPOCH, 1, FenceReason.NOT_A_REPLICA)) is NOTHING
    assert machine.receive(data((6, 7, EPOCH), session=2)) == AppendBatchesAction(1)


# -- what it says


def test_progress_is_reported_once():
    log = log_of((2, 6))
    machine = follower(log)
    assert machine.changed_position() is None
    log.store(Stored(6, EPOCH, ("x",)))
    log.store(Stored(7, EPOCH, ("y",)))
    fetch = machine.changed_position()
    assert fetch is not None
    assert (fetch.session, fetch.next_offset, fetch.synced_offset) == (1, 8, 6)
    assert machine.changed_position() is None
    log.sync()
    fetch = machine.changed_position()
    assert fetch is not None
    assert fetch.synced_offset == 8
    assert machine.position() == fetch


def test_synced_offset_is_that_of_own_disk():
    log = log_of((2, 6))
    machine = follower(log)
    machine.receive(data((6, 7, EPOCH), high_watermark=6))
    log.store(Stored(6, EPOCH, ("x",)))
    machine.on_appended()
    fetch = machine.changed_position()
    assert fetch is not None
    assert (machine.high_watermark, fetch.synced_offset) == (6, 6)


def test_follower_ends_with_its_leader_epoch():
    machine = follower(log_of((2, 6)))
    assert machine.apply_metadata(partition(epoch=9))
    assert not machine.apply_metadata(partition(leader_epoch=9, epoch=9))


# -- what it has heard


def test_follower_reports_newest_message_of_its_leader():
    machine = follower(log_of((2, 6)))
    assert machine.begin().leader_time == NEVER
    machine.receive(replace(data(session=2), sent=5.0))
    machine.receive(replace(data(session=2), sent=4.0))
    machine.receive(replace(data(session=1), sent=8.0))
    machine.receive(replace(data(session=2), sent=9.0, leader_epoch=EPOCH - 1))
    assert machine.position().leader_time == 5.0
    assert machine.begin().leader_time == 5.0

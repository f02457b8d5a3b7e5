"""Rules of the leader: comparing logs, fencing, committing, sending and acking."""

from __future__ import annotations

import pytest
from replication_cases import BROKER_EPOCHS, EPOCH, leader, log_of, partition, said

from liftbridge.core.replication.leader import STRAGGLER_TIMEOUT
from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.core.replication.messages import (
    BatchInfo,
    FenceReason,
    FetchAcceptedResponse,
    FetchFencedResponse,
    LogDivergedResponse,
    LogStartAheadResponse,
)
from liftbridge.native._replication import HighestAckableOffsets

# -- comparing


@pytest.mark.parametrize(
    ("end", "epoch", "answer"),
    [
        (10, 4, None),  # all that there was before
        (10, EPOCH, None),  # and the beginning of the epoch
        (11, EPOCH, (EPOCH, 10)),  # more than there is
        (8, 4, None),
        (11, 4, (4, 10)),  # more of epoch 4 than the leader
        (6, 4, None),  # the beginning of epoch 4
        (5, 4, (2, 6)),  # in front of which there is nothing of it
        (6, 2, None),
        (3, 2, None),
        (7, 2, (2, 6)),  # it has more of epoch 2 than the leader
        (8, 3, (2, 6)),  # of an epoch that the leader never had
        (4, 1, (-1, 0)),  # older than everything
    ],
)
def test_follower_log_end_is_compared_with_leader_log(end, epoch, answer):
    machine = leader(log_of((2, 6), (4, 4)))
    expected = (
        FetchAcceptedResponse(EPOCH, 1, -1) if answer is None else LogDivergedResponse(EPOCH, 1, *answer)
    )
    assert machine.handle_fetch(said("b", end, epoch), 0.0) == expected


def test_hole_blocks_no_follower():
    log = log_of((2, 6), (4, 4))
    log.holes = ((2, 6),)
    assert isinstance(leader(log, ("a",)).handle_fetch(said("b", 5, 2), 0.0), FetchAcceptedResponse)


def test_position_below_start_of_its_epoch_diverges():
    machine = leader(log_of((2, 6)))
    assert machine.handle_fetch(said("b", 7), 0.0) == LogDivergedResponse(EPOCH, 1, EPOCH, 6)
    assert machine.handle_fetch(said("b", 5, session=2), 0.0) == LogDivergedResponse(EPOCH, 2, 2, 6)


def test_follower_ahead_of_the_leader_diverges():
    log = log_of((2, 6))
    machine = leader(log, ("a", "b"))
    log.append(EPOCH, "x")
    assert machine.handle_fetch(said("b", 9), 1.0) == LogDivergedResponse(EPOCH, 1, EPOCH, 7)
    assert machine.high_watermark == -1
    assert machine.followers["b"].last_caught_up == 0.0
    assert machine.send_from("b") is None


def test_follower_below_log_start_restarts_there():
    log = log_of((2, 4), (2, 2))
    log.retain(4)
    machine = leader(log)
    assert machine.handle_fetch(said("b", 3, 2), 0.0) == LogStartAheadResponse(EPOCH, 1, 4)
    assert machine.handle_fetch(said("b", 4, 2, session=2), 0.0) == FetchAcceptedResponse(EPOCH, 2, -1)


def test_records_removed_by_retention_in_flight_do_not_diverge():
    log = log_of((2, 2), (2, 2), (4, 2))
    machine = leader(log, ("a",), min_isr=1)
    machine.handle_fetch(said("b", 2, 2), 0.0)
    sent = [batch.span for batch in log.behind(2, 2)]
    data = machine.data("b", 1, sent[:3], 7.0)  # up to offset 6
    assert data is not None
    assert data.sent == 7.0
    log.retain(4)
    assert machine.handle_fetch(said("b", 2, 2), 1.0) == FetchAcceptedResponse(EPOCH, 1, 5)
    assert machine.handle_fetch(said("b", 4, 2), 1.0) == FetchAcceptedResponse(EPOCH, 1, 5)
    assert machine.handle_fetch(said("b", 4, 2, session=2), 1.0) == LogDivergedResponse(EPOCH, 2, -1, 4)


def test_follower_restarts_when_retention_removes_unsent_records():
    log = log_of((2, 2), (2, 2), (4, 2))
    machine = leader(log, ("a",), min_isr=1)
    machine.handle_fetch(said("b", 2, 2), 0.0)
    log.retain(4)
    assert machine.handle_fetch(said("b", 2, 2), 1.0) == LogStartAheadResponse(EPOCH, 1, 4)


def test_empty_follower_log_matches_anywhere_in_leader_log():
    log = log_of((2, 4), (2, 2))
    log.retain(4)
    machine = leader(log)
    assert machine.handle_fetch(said("b", 5, 0, log_start=5), 0.0) == FetchAcceptedResponse(EPOCH, 1, -1)
    # The leader's log has forgotten an epoch without records there; so it is no matter.
    assert machine.handle_fetch(said("b", 4, 1, log_start=4, session=2), 0.0) == FetchAcceptedResponse(
        EPOCH, 2, -1
    )
    assert machine.handle_fetch(said("b", 4, 1, session=3), 0.0) == LogDivergedResponse(EPOCH, 3, -1, 4)
    assert machine.handle_fetch(said("c", 7, 0, log_start=7), 0.0) == LogDivergedResponse(EPOCH, 1, -1, 4)


# -- fencing


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"leader_epoch": EPOCH - 1}, FenceReason.OLD_LEADER_EPOCH),
        ({"leader_epoch": EPOCH + 1}, FenceReason.UNKNOWN_LEADER_EPOCH),
        ({"last_epoch": EPOCH + 1}, FenceReason.UNKNOWN_LEADER_EPOCH),
        ({"broker": "d"}, FenceReason.NOT_A_REPLICA),
        ({"broker": "a"}, FenceReason.NOT_A_REPLICA),
        ({"broker_epoch": BROKER_EPOCHS["b"] - 1}, FenceReason.OLD_BROKER_EPOCH),
        ({"session": 1}, FenceReason.OLD_SESSION),
        ({"next_offset": 5}, FenceReason.OLD_SESSION),
    ],
)
def test_fenced_fetch_position_is_answered_and_changes_nothing(changes, reason):
    log = log_of((2, 6))
    machine = leader(log, ("a", "b"))
    machine.handle_fetch(said("b", 6, 2, session=2), 1.0)
    watermark = machine.high_watermark
    log.append(EPOCH, "x")
    late = said(**{"broker": "b", "next_offset": 7, "session": 2, **changes})
    assert machine.handle_fetch(late, 9.0) == FetchFencedResponse(EPOCH, late.session, reason)
    assert machine.high_watermark == watermark == 5
    assert (machine.followers["b"].next_offset, machine.followers["b"].last_fetch) == (6, 1.0)
    assert set(machine.followers) == {"b"}


def test_deposed_leader_fences_followers():
    machine = leader(log_of((2, 6)))
    assert not machine.apply_metadata(partition(leader="b", leader_epoch=9, epoch=9), BROKER_EPOCHS, 0.0)
    assert machine.handle_fetch(said("b", 6, 2), 0.0) == FetchFencedResponse(
        EPOCH, 1, FenceReason.NOT_LEADING
    )


def test_older_metadata_does_not_depose_leader():
    machine = leader(log_of((2, 6)))
    assert machine.apply_metadata(partition(leader="c", leader_epoch=3, epoch=3), BROKER_EPOCHS, 0.0)


# -- committing


def test_records_on_all_in_sync_replicas_are_committed():
    log = log_of((2, 6))
    machine = leader(log, high_watermark=2)
    log.append(EPOCH, "x", "y")
    assert machine.commit() == 2
    machine.handle_fetch(said("b", 8), 0.0)
    assert machine.high_watermark == 2  # c has said nothing yet
    assert not machine.established
    machine.handle_fetch(said("c", 6, 2), 0.0)
    assert machine.high_watermark == 5
    assert machine.established
    machine.handle_fetch(said("c", 7), 0.0)
    assert machine.high_watermark == 6


def test_unsynced_records_are_not_committed_with_sync_always():
    log = log_of((2, 6))
    machine = leader(log, ("a", "b"), synced=True)
    log.append(EPOCH, "x", "y")
    machine.handle_fetch(said("b", 8, synced_offset=7), 0.0)
    assert machine.high_watermark == 5
    log.sync()
    assert machine.commit() == 6
    machine.handle_fetch(said("b", 8), 0.0)
    assert machine.high_watermark == 7


def test_synced_offset_beyond_log_end_does_not_count():
    machine = leader(log_of((2, 6)), ("a", "b"), synced=True)
    machine.handle_fetch(said("b", 4, 2, synced_offset=6), 0.0)
    assert machine.high_watermark == 3


def test_nothing_is_committed_below_min_isr():
    log = log_of((2, 6))
    machine = leader(log, ("a",), min_isr=2, high_watermark=3)
    machine.handle_fetch(said("b", 6, 2), 0.0)
    assert machine.under_min_isr
    assert machine.commit() == 3
    assert machine.apply_metadata(partition(("a", "b"), epoch=6), BROKER_EPOCHS, 0.0)
    assert machine.high_watermark == 5


def test_high_watermark_does_not_fall():
    machine = leader(log_of((2, 6)), ("a", "b"))
    machine.handle_fetch(said("b", 6, 2), 0.0)
    assert machine.high_watermark == 5
    machine.handle_fetch(said("b", 2, 2, session=2), 0.0)
    assert (machine.high_watermark, machine.followers["b"].next_offset) == (5, 2)


def test_high_watermark_starts_below_log_end():
    assert leader(log_of((2, 6)), high_watermark=9).high_watermark == 5


def test_new_leader_epoch_starts_without_follower_positions():
    machine = leader(log_of((2, 6)), ("a", "b"))
    machine.handle_fetch(said("b", 6, 2), 0.0)
    again = leader(log_of((2, 6)), ("a", "b"), high_watermark=1)
    assert again.commit() == 1


def test_diverging_replica_holds_back_high_watermark():
    log = log_of((2, 6))
    machine = leader(log, ("a", "b"))
    machine.handle_fetch(said("b", 6, 2), 0.0)
    log.append(EPOCH, "x")
    assert isinstance(machine.handle_fetch(said("b", 7, 4, session=2), 0.0), LogDivergedResponse)
    log.append(EPOCH, "y")
    assert machine.commit() == 5


# -- caught up


def test_follower_that_keeps_up_under_load_is_caught_up():
    log = log_of((2, 6))
    machine = leader(log, ("a", "b"))
    for at in range(1, 40):
        behind = log.next_offset
        log.append(EPOCH, "x", "y", "z")
        machine.handle_fetch(said("b", behind), float(at))
        assert machine.followers["b"].last_caught_up >= at - 2
        assert machine.propose(float(at)) is None


def test_follower_slightly_behind_under_load_is_caught_up():
    log = log_of((2, 6))
    machine = leader(log, ("a", "b"))
    for at in range(1, 400):
        # Always five batches behind, and stating each of them.
        log.append(EPOCH, "x")
        machine.handle_fetch(said("b", max(6, log.next_offset - 5)), at / 10)
    assert machine.followers["b"].last_caught_up > 38.0
    assert machine.propose(40.0) is None


def test_follower_that_falls_behind_is_not_caught_up():
    log = log_of((2, 6))
    machine = leader(log, ("a", "b"))
    for at in range(1, 21):
        log.append(EPOCH, "x", "y")
        machine.handle_fetch(said("b", 6 + at), float(at))
    # At time 1 there were 8: that it had them it said at time 2, and that it had those of then, at time 6.
    assert machine.followers["b"].last_caught_up < 10.0


# -- sending


def test_data_continues_after_last_sent_offset_within_a_session():
    log = log_of((2, 6))
    machine = leader(log, ("a", "b"))
    machine.handle_fetch(said("b", 6, 2, session=3), 0.0)
    place = machine.send_from("b")
    assert place is not None
    assert (place.session, place.next_offset, place.last_epoch) == (3, 6, 2)
    sent = machine.data("b", 3, [BatchInfo(6, 6, EPOCH, 50)])
    assert sent is not None
    assert (sent.session, sent.high_watermark) == (3, 5)
    log.append(EPOCH, "x")
    assert machine.data("b", 3, [BatchInfo(6, 7, EPOCH, 50)]) is not None
    place = machine.send_from("b")
    assert place is not None
    assert (place.next_offset, place.last_epoch) == (7, EPOCH)
    machine.handle_fetch(said("b", 6, session=3), 0.0)  # what it has had so far
    assert machine.send_from("b") == place
    machine.handle_fetch(said("b", 6, session=4), 0.0)  # the rest was lost
    assert machine.data("b", 3) is None
    again = machine.send_from("b")
    assert again is not None
    assert (again.session, again.next_offset) == (4, 6)


def test_follower_without_fetch_position_gets_no_data():
    machine = leader(log_of((2, 6)))
    assert machine.send_from("b") is None
    assert machine.send_from("d") is None
    assert machine.data("d", 1) is None


# -- acks


def test_each_ack_policy_releases_acks_at_its_time():
    log = log_of((2, 6))
    machine = leader(log, ("a", "b"))
    lease = PartitionLeaderLease(2.0)
    lease.set_broker_epoch(1)
    lease.renew(1, 10.0)
    log.append(EPOCH, "x", "y")
    machine.handle_fetch(said("b", 7), 11.0)
    assert machine.acks(lease, 11.0) == HighestAckableOffsets(leader=7, all=6)


def test_leader_acks_wait_for_its_disk_with_sync_always():
    log = log_of((2, 6))
    machine = leader(log, ("a", "b"), synced=True)
    lease = PartitionLeaderLease(2.0)
    lease.renew(0, 10.0)
    log.append(EPOCH, "x", "y")
    assert machine.acks(lease, 11.0).leader == 5
    log.sync()
    assert machine.acks(lease, 11.0).leader == 7


def test_leader_without_lease_acks_only_committed_records():
    log = log_of((2, 6))
    machine = leader(log, ("a", "b"))
    lease = PartitionLeaderLease(2.0)
    lease.renew(0, 10.0)
    assert machine.acks(lease, 11.0).leader == 5
    log.append(EPOCH, "x", "y")
    machine.handle_fetch(said("b", 7), 0.0)
    assert machine.acks(lease, 12.0) == HighestAckableOffsets(leader=6, all=6)
    lease.renew(0, 12.0)
    assert machine.acks(lease, 13.0) == HighestAckableOffsets(leader=7, all=6)


def test_leader_open_to_unclean_election_acks_nothing_without_lease():
    """A leader alone in the ISR commits by itself. An unclean election may then lose those records."""
    log = log_of((2, 6))
    machine = leader(log, ("a",), min_isr=1, unclean=True)
    lease = PartitionLeaderLease(2.0)
    lease.renew(0, 10.0)
    machine.commit()
    assert machine.acks(lease, 11.0) == HighestAckableOffsets(leader=5, all=5)
    log.append(EPOCH, "x")
    machine.commit()
    assert machine.acks(lease, 12.0) == HighestAckableOffsets(leader=5, all=5)
    lease.renew(0, 12.0)
    assert machine.acks(lease, 13.0) == HighestAckableOffsets(leader=6, all=6)


def test_leader_alone_in_sync_acks_without_lease():
    log = log_of((2, 6))
    machine = leader(log, ("a",), min_isr=1)
    machine.commit()
    assert machine.acks(PartitionLeaderLease(2.0), 12.0) == HighestAckableOffsets(leader=5, all=5)


def test_responsive_followers_extend_the_lease():
    log = log_of((2, 6))
    machine = leader(log, ("a", "b", "c"))
    lease = PartitionLeaderLease(2.0)
    for name in "bc":
        machine.handle_fetch(said(name, 6, 2), 9.0)
        machine.handle_fetch(said(name, 6, 2, leader_time=10.0), 11.0)
    assert machine.has_lease(lease, 11.9)
    assert not machine.has_lease(lease, 12.0)


def test_lease_extension_needs_eligible_replicas_too():
    machine = leader(log_of((2, 6)), ("a", "b"), min_isr=3, elr=("c",))
    machine.handle_fetch(said("b", 6, 2, leader_time=10.0), 11.0)
    assert not machine.has_lease(PartitionLeaderLease(2.0), 11.0)
    machine.handle_fetch(said("c", 6, 2, leader_time=10.0), 11.0)
    assert machine.has_lease(PartitionLeaderLease(2.0), 11.0)


def test_delayed_fetch_position_does_not_extend_lease():
    log = log_of((2, 6))
    machine = leader(log, ("a", "b"))
    machine.handle_fetch(said("b", 6, 2, leader_time=10.0), 100.0)
    assert machine.followers["b"].last_fetch == 100.0
    assert not machine.has_lease(PartitionLeaderLease(2.0), 100.0)
    # Nor is one that was overtaken, and one whose log does not fit says as much.
    machine.handle_fetch(said("b", 9, leader_time=99.0), 100.0)
    machine.handle_fetch(said("b", 6, 2, leader_time=98.0, session=2), 100.0)
    assert machine.has_lease(PartitionLeaderLease(2.0), 100.9)
    assert not machine.has_lease(PartitionLeaderLease(2.0), 101.0)


def leader_with_tail():
    """Return a leader that has acked offsets 6 and 7, which its followers lack, and its lease."""
    log = log_of((2, 6))
    machine = leader(log, ("a", "b", "c"), now=10.0)
    lease = PartitionLeaderLease(2.0)
    lease.renew(0, 10.0)
    for name in "bc":
        machine.handle_fetch(said(name, 6), 10.0)
        log.append(EPOCH, "x")
    assert machine.acks(lease, 10.0) == HighestAckableOffsets(7, 5)
    log.append(EPOCH, "not acked yet")
    return machine, lease


def test_handover_holds_back_acks_until_the_last_one_ends():
    machine, lease = leader_with_tail()
    machine.begin_handover()
    machine.begin_handover()
    machine.end_handover()
    assert machine.acks(lease, 10.0) == HighestAckableOffsets(7, 5)
    for end, lacking in ((6, 2), (7, 1), (8, 0), (9, 0)):
        machine.handle_fetch(said("b", end), 10.0)
        assert (machine.lacking_acked("b"), machine.lacking_acked("c")) == (lacking, 2)
    machine.end_handover()
    assert machine.acks(lease, 10.0) == HighestAckableOffsets(8, 5)
    assert machine.lacking_acked("b") == 0 and machine.lacking_acked("c") == 3


@pytest.mark.parametrize(
    ("is_handing_over", "confirmed_by_b", "b_follows", "is_removed"),
    [(True, 8, True, True), (False, 8, True, False), (True, 7, True, False), (True, 8, False, False)],
)
def test_straggler_leaves_the_isr_in_favour_of_a_live_successor(
    is_handing_over, confirmed_by_b, b_follows, is_removed
):
    machine, _ = leader_with_tail()
    if is_handing_over:
        machine.begin_handover()
    machine.handle_fetch(said("b", confirmed_by_b, leader_time=10.0), 10.0)
    assert machine.propose(10.0) is None
    later = 10.0 + STRAGGLER_TIMEOUT
    if b_follows:
        machine.handle_fetch(said("b", confirmed_by_b, leader_time=later), later)
    change = machine.propose(later)
    assert (change and [name for name, _ in change.isr]) == (["a", "b"] if is_removed else None)


def test_unreachable_follower_leaves_the_isr_unless_the_leader_needs_a_successor():
    machine, _ = leader_with_tail()
    machine.begin_handover()
    assert machine.propose(10.0, unreachable=["c"]) is None
    machine.end_handover()
    assert [name for name, _ in machine.propose(10.0, unreachable=["c"]).isr] == ["a", "b"]


def test_uncommitted_messages_of_earlier_leaders_count_as_acked():
    machine = leader(log_of((2, 6)), ("a", "b"))
    assert machine.lacking_acked("b") == 6
    machine.handle_fetch(said("b", 4, 2), 10.0)
    assert machine.lacking_acked("b") == 2


def test_proposed_successor_holds_back_acks_until_the_partition_epoch_has_ended():
    machine, lease = leader_with_tail()
    epoch = machine.isr.epoch
    machine.expect_replacement(epoch)
    assert machine.propose(10.0) is None
    machine.revoke_replacement()
    change = machine.propose(10.0)
    assert (change.epoch, [name for name, _ in change.isr]) == (epoch, ["a", "b", "c"])
    assert machine.acks(lease, 10.0) == HighestAckableOffsets(7, 5) and not machine.has_lease(lease, 10.0)
    machine.apply_metadata(partition(("a", "b", "c"), epoch=epoch + 1), BROKER_EPOCHS, 10.0)
    assert machine.acks(lease, 10.0) == HighestAckableOffsets(8, 5)
    assert machine.propose(10.0) is None


def test_leader_with_a_failed_log_only_sends():
    machine, lease = leader_with_tail()
    machine.only_send()
    assert machine.has_more("b")
    machine.apply_metadata(partition(("a", "b", "c")), BROKER_EPOCHS, 10.0)
    for name in "bc":
        machine.handle_fetch(said(name, 9), 10.0)
    assert (machine.lacking_acked("b"), machine.high_watermark) == (0, 5)
    assert machine.acks(lease, 10.0) == HighestAckableOffsets(-1, -1)
    assert machine.propose(1000.0) is None


def test_deposed_leader_acks_commits_and_proposes_nothing():
    log = log_of((2, 6))
    machine = leader(log, ("a", "b"))
    lease = PartitionLeaderLease(2.0)
    lease.renew(0, 10.0)
    machine.handle_fetch(said("b", 6, 2), 10.0)
    machine.retire()
    log.append(EPOCH, "x")
    assert machine.acks(lease, 11.0) == HighestAckableOffsets(-1, -1)
    assert machine.commit() == 5
    assert machine.propose(1000.0) is None
    assert machine.send_from("b") is None
    assert machine.data("b", 1) is None
    assert not machine.has_lease(lease, 11.0)


def test_deposed_leader_asks_followers_of_next_epoch_to_retry():
    """The answer to an ISR change deposes the leader. It may lead the next epoch too, and not know that yet.
    A follower of that epoch has to retry."""
    machine = leader(log_of((2, 6)), ("a", "b"))
    machine.apply_metadata(partition(("a", "b"), leader_epoch=9, epoch=9), BROKER_EPOCHS, 1.0)
    assert machine.retired
    assert machine.handle_fetch(said("b", 6, 2), 2.0).reason is FenceReason.NOT_LEADING
    assert (
        machine.handle_fetch(said("b", 6, 2, leader_epoch=9), 2.0).reason is FenceReason.UNKNOWN_LEADER_EPOCH
    )

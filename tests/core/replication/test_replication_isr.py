"""Rules of the ISR: which replicas join, which leave, and what counts while a change is unanswered."""

from __future__ import annotations

import dataclasses

import pytest
from replication_cases import BROKER_EPOCHS, EPOCH, STREAM, leader, log_of, partition, said

from liftbridge.core.metadata.replica_operations import IsrChange
from liftbridge.core.metadata.replicas import PartitionChangeRefusal, PartitionChangeResult
from liftbridge.core.replication.isr import UnknownProposalOutcome


def change(*isr: str, epoch: int = EPOCH, lost: tuple[str, ...] = ()) -> IsrChange:
    members = tuple((broker, BROKER_EPOCHS[broker]) for broker in isr)
    return IsrChange(STREAM, 0, epoch, "a", EPOCH, members, lost)


def refused(
    refusal: PartitionChangeRefusal = PartitionChangeRefusal.PARTITION_EPOCH,
) -> PartitionChangeResult:
    return PartitionChangeResult(STREAM, 0, partition(), refusal)


# -- admission


def test_replica_with_all_committed_records_joins_isr():
    log = log_of((2, 6))
    machine = leader(log, ("a",), min_isr=1)
    machine.handle_fetch(said("b", 6), 0.5)  # it is caught up, and a moment later it is not
    log.append(EPOCH, "x", "y")
    machine.commit()
    machine.handle_fetch(said("b", 7), 1.0)
    assert machine.propose(1.0) is None
    machine.handle_fetch(said("b", 8), 2.0)
    assert machine.propose(2.0) == change("a", "b")


def test_withdrawn_replica_joins_isr_only_after_it_has_caught_up_again():
    machine = leader(log_of((2, 6)))
    machine.handle_fetch(said("b", 6), 1.0)
    machine.apply_metadata(partition(("a", "c"), epoch=8), BROKER_EPOCHS, 2.0)
    machine.record_followed("b", 1, 1.5)
    assert machine.propose(2.0) is None
    machine.handle_fetch(said("b", 6, session=2), 3.0)
    assert machine.propose(3.0) == change("a", "c", "b", epoch=8)


def test_replica_below_epoch_start_does_not_join_isr():
    log = log_of((2, 6))
    machine = leader(log, ("a", "c"), high_watermark=2)
    machine.handle_fetch(said("b", 6, 2), 1.0)
    assert machine.propose(1.0) == change("a", "c", "b")
    machine = leader(log_of((2, 6)), ("a", "c"), high_watermark=2)
    machine.handle_fetch(said("b", 6, 2), 1.0)
    machine.handle_fetch(said("b", 5, 2, session=2), 2.0)
    assert machine.propose(2.0) is None


def test_unsynced_replica_does_not_join_isr_with_sync_always():
    machine = leader(log_of((2, 6)), ("a",), min_isr=1, synced=True)
    machine.commit()
    machine.handle_fetch(said("b", 6, synced_offset=5), 1.0)
    assert machine.propose(1.0) is None
    machine.handle_fetch(said("b", 6), 2.0)
    assert machine.propose(2.0) == change("a", "b")


def test_replica_that_was_never_caught_up_does_not_join_isr():
    log = log_of((2, 6))
    machine = leader(log, ("a", "c"))
    log.append(EPOCH, *"xyz")
    machine.handle_fetch(said("b", 7), 1.0)  # behind the high watermark, which c holds up, and behind the end
    assert machine.propose(1.0) is None
    machine.handle_fetch(said("b", 9), 2.0)
    assert machine.propose(2.0) == change("a", "c", "b")


@pytest.mark.parametrize("epochs", [{"a": 1, "c": 3}, {"a": 1, "b": 9, "c": 3}])
def test_fenced_or_reregistered_broker_does_not_join_isr(epochs):
    machine = leader(log_of((2, 6)), ("a", "c"))
    machine.handle_fetch(said("b", 6), 1.0)
    machine.apply_metadata(partition(("a", "c")), epochs, 1.0)
    assert machine.propose(1.0) is None


def test_replica_with_diverging_log_does_not_join_isr():
    machine = leader(log_of((2, 6)), ("a", "c"))
    machine.handle_fetch(said("b", 6), 1.0)
    machine.handle_fetch(said("b", 7, session=2), 1.0)
    assert machine.propose(1.0) is None


# -- removal


def test_lagging_replica_leaves_isr_after_max_lag():
    log = log_of((2, 6))
    machine = leader(log)
    machine.handle_fetch(said("b", 6), 1.0)
    machine.handle_fetch(said("c", 6), 3.0)
    log.append(EPOCH, "x")
    assert machine.propose(11.0) is None
    assert machine.propose(11.5) == change("a", "c")


def test_idle_replica_with_complete_log_stays_in_isr():
    log = log_of((2, 6))
    machine = leader(log, ("a", "b"))
    machine.handle_fetch(said("b", 6), 1.0)
    machine.record_followed("b", 1, 20.0)
    assert machine.propose(30.0) is None
    machine.record_followed("b", 2, 40.0)
    assert machine.propose(31.0) == change("a"), "that was another session"
    machine = leader(log, ("a", "b"))
    machine.handle_fetch(said("b", 6), 1.0)
    log.append(EPOCH, "x")
    machine.record_followed("b", 1, 20.0)
    assert machine.propose(20.0) == change("a"), "it has not got what there is since"


def test_silent_replica_leaves_isr_after_max_lag_in_the_epoch():
    machine = leader(log_of((2, 6)), now=100.0)
    assert machine.propose(110.0) is None
    assert machine.propose(110.5) == change("a")


def test_replica_that_lost_committed_records_leaves_isr_at_once():
    machine = leader(log_of((2, 6)))
    machine.handle_fetch(said("b", 6), 1.0)
    machine.handle_fetch(said("c", 6), 1.0)
    assert machine.high_watermark == 5
    machine.handle_fetch(said("c", 5, 2, session=2), 1.0)
    assert machine.propose(1.0) == change("a", "b", lost=("c",))


def test_eligible_replica_that_lost_records_is_reported():
    machine = leader(log_of((2, 6)), ("a",), high_watermark=5, elr=("b",))
    machine.handle_fetch(said("b", 3, 2), 1.0)
    assert machine.propose(1.0) == change("a", lost=("b",))


# -- proposals


def test_second_isr_change_waits_for_the_first():
    machine = leader(log_of((2, 6)), ("a",), min_isr=1)
    machine.handle_fetch(said("b", 6), 1.0)
    assert machine.propose(1.0) is not None
    machine.handle_fetch(said("c", 6), 1.0)
    assert machine.propose(1.0) is None


def test_replica_proposed_for_isr_counts_at_once():
    log = log_of((2, 6))
    machine = leader(log, ("a",), min_isr=1)
    machine.handle_fetch(said("b", 6), 1.0)
    assert machine.propose(1.0) == change("a", "b")
    assert machine.isr.maximal == {"a", "b"}
    log.append(EPOCH, "x")
    assert machine.commit() == 5
    machine.handle_fetch(said("b", 7), 1.0)
    assert machine.high_watermark == 6


def test_replica_leaving_isr_counts_until_change_is_applied():
    log = log_of((2, 6))
    machine = leader(log)
    machine.handle_fetch(said("b", 6), 20.0)
    proposed = machine.propose(20.0)
    assert proposed == change("a", "b")
    assert machine.commit() == -1
    applied = partition(("a", "b"), epoch=20)
    machine.resolve(proposed, PartitionChangeResult(STREAM, 0, applied), 20.0)
    assert machine.high_watermark == 5
    assert machine.isr.committed == ("a", "b")
    assert machine.isr.pending is None


def test_min_isr_counts_the_committed_set():
    machine = leader(log_of((2, 6)), ("a",), min_isr=2)
    machine.handle_fetch(said("b", 6), 1.0)
    proposed = machine.propose(1.0)
    assert machine.commit() == -1
    machine.resolve(proposed, PartitionChangeResult(STREAM, 0, partition(("a", "b"), epoch=20)), 1.0)
    assert machine.high_watermark == 5


def test_refused_isr_change_is_not_proposed_again_at_once():
    log = log_of((2, 6))
    machine = leader(log, ("a",), min_isr=1)
    machine.handle_fetch(said("b", 6), 1.0)
    proposed = machine.propose(1.0)
    log.append(EPOCH, "x")
    machine.resolve(proposed, refused(), 1.0)
    assert machine.high_watermark == 6
    assert machine.isr.maximal == {"a"}
    machine.handle_fetch(said("b", 7), 1.5)
    assert machine.propose(1.5) is None
    machine.apply_metadata(partition(("a",), epoch=8), BROKER_EPOCHS, 2.0)
    assert machine.propose(2.0) == change("a", "b", epoch=8)


def test_repeated_isr_change_is_refused_and_counts_as_applied():
    """The answer to the second copy may arrive first. It holds the present state of the partition."""
    log = log_of((2, 6))
    machine = leader(log, ("a",), min_isr=1)
    machine.handle_fetch(said("b", 6), 1.0)
    proposed = machine.propose(1.0)
    log.append(EPOCH, "x")
    now = partition(("a", "b"), epoch=20)
    machine.resolve(
        proposed, PartitionChangeResult(STREAM, 0, now, PartitionChangeRefusal.PARTITION_EPOCH), 1.0
    )
    assert machine.isr.committed == ("a", "b")
    assert machine.high_watermark == 5


def test_refused_isr_change_informs_a_deposed_leader():
    machine = leader(log_of((2, 6)), ("a",), min_isr=1)
    machine.handle_fetch(said("b", 6), 1.0)
    proposed = machine.propose(1.0)
    now = partition(("b",), epoch=20, leader="b", leader_epoch=20)
    machine.resolve(proposed, PartitionChangeResult(STREAM, 0, now, PartitionChangeRefusal.LEADER_EPOCH), 1.0)
    assert machine.retired


def test_unanswered_isr_change_may_still_be_applied():
    log = log_of((2, 6))
    machine = leader(log, ("a",), min_isr=1)
    machine.handle_fetch(said("b", 6), 1.0)
    proposed = machine.propose(1.0)
    machine.resolve(proposed, UnknownProposalOutcome.UNKNOWN, 1.0)
    log.append(EPOCH, "x")
    assert machine.commit() == 5
    assert machine.isr.maximal == {"a", "b"}
    # It is proposed again, and that one refused: the first may still come.
    machine.handle_fetch(said("b", 7), 5.0)
    again = machine.propose(5.0)
    assert again == proposed
    machine.resolve(again, refused(PartitionChangeRefusal.NOT_ALIVE), 5.0)
    log.append(EPOCH, "y")
    assert machine.commit() == 6
    machine.apply_metadata(partition(("a",), epoch=8), BROKER_EPOCHS, 6.0)
    assert machine.high_watermark == 7


def test_unanswered_isr_change_is_replaced_when_outdated():
    log = log_of((2, 6))
    machine = leader(log, ("a",), min_isr=1)
    machine.handle_fetch(said("b", 6), 1.0)
    machine.resolve(machine.propose(1.0), UnknownProposalOutcome.UNKNOWN, 1.0)
    log.append(EPOCH, "x")
    assert machine.propose(30.0) == change("a")


def test_answer_to_earlier_isr_change_is_ignored():
    machine = leader(log_of((2, 6)), ("a",), min_isr=1)
    machine.handle_fetch(said("b", 6), 1.0)
    proposed = machine.propose(1.0)
    machine.resolve(dataclasses.replace(proposed, epoch=1), refused(), 1.0)
    assert machine.isr.pending == proposed


def test_isr_change_names_broker_epoch_that_follower_reported():
    machine = leader(log_of((2, 6)))
    machine.handle_fetch(said("b", 6, broker_epoch=7), 20.0)
    assert machine.propose(20.0).isr == (("a", 1), ("b", 7))


def test_removed_replica_is_forgotten():
    machine = leader(log_of((2, 6)), ("a", "b"))
    machine.handle_fetch(said("b", 6), 1.0)
    machine.handle_fetch(said("c", 6), 1.0)
    machine.apply_metadata(partition(("a", "b"), replicas=("a", "b"), epoch=9), BROKER_EPOCHS, 1.0)
    assert set(machine.followers) == {"b"}

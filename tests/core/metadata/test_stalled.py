"""Reports about stalled leaders: which ones count, and their effect."""

from __future__ import annotations

from controller_cases import STREAM, WHERE, Controlled

from liftbridge.core.metadata.broker_operations import (
    AdmitBrokerOperation,
    FenceBrokerOperation,
    UnfenceBrokerOperation,
    WithdrawReplicasOperation,
)
from liftbridge.core.metadata.replica_operations import AlterIsrOperation, IsrChange
from liftbridge.core.metadata.stalled import LeaderStall

SESSION = 3.0


class Reported(Controlled):
    """A partition on all servers, led by a, and the reports about it."""

    def __init__(self, brokers: str = "abc", **guarantees) -> None:
        super().__init__(brokers, replicas=len(brokers), **guarantees)
        self.stalled = self.control.stalls

    def says(self, *names: str, epoch: int | None = None, was_in_sync: bool = True) -> None:
        """These get nothing from the leader, all others of whom this is asked do."""
        named = {WHERE: LeaderStall(self.partition.leader_epoch if epoch is None else epoch, was_in_sync)}
        for name in self.state.brokers:
            self.stalled.record_report(name, self.epoch(name), named if name in names else {}, self.now)

    def decided(self) -> list[WithdrawReplicasOperation]:
        return self.stalled.poll(self.now)


def test_reports_of_a_majority_of_followers_replace_the_leader():
    cluster = Reported()
    cluster.says("b")
    assert cluster.decided() == []
    before = cluster.partition.leader_epoch
    cluster.says("b", "c")
    (operation,) = cluster.decided()
    assert (operation.broker, operation.leader_epochs) == ("a", (before,))
    cluster.apply(operation)
    assert cluster.partition.leader in ("b", "c")
    assert cluster.partition.isr == ("b", "c")
    assert cluster.partition.unclean_epoch == 0


def test_new_leader_is_one_of_the_reporting_followers():
    """The first of three followers sent no report. It may be the one that blocks the leader."""
    cluster = Reported("abcd")
    cluster.says("c", "d")
    (operation,) = cluster.decided()
    assert operation.suggested == ((STREAM, 0, "c"),)
    cluster.apply(operation)
    assert cluster.partition.leader == "c"


def test_report_from_before_a_follower_was_in_sync_does_not_count():
    """A follower whose link has been repaired can join the ISR before it withdraws its report."""
    cluster = Reported("ab")
    cluster.apply(WithdrawReplicasOperation("b", cluster.epoch("b"), (WHERE,)))
    cluster.says("b")
    partition = cluster.partition
    members = tuple((name, cluster.epoch(name)) for name in "ab")
    cluster.apply(
        AlterIsrOperation((IsrChange(*WHERE, partition.epoch, "a", partition.leader_epoch, members),))
    )
    cluster.says("b")
    assert cluster.decided() == []
    cluster.says()
    cluster.says("b")
    assert len(cluster.decided()) == 1


def test_fenced_follower_does_not_delay_the_decision():
    cluster = Reported()
    cluster.apply(FenceBrokerOperation("b", cluster.epoch("b")))
    cluster.says("c")
    assert len(cluster.decided()) == 1


def test_reports_end_with_the_leader_epoch_with_the_run_and_with_the_session():
    cluster = Reported()
    cluster.says("b", "c", epoch=cluster.partition.leader_epoch - 1)
    assert cluster.decided() == []
    cluster.says("b", "c")
    cluster.register("b")
    cluster.apply(UnfenceBrokerOperation("b", cluster.epoch("b")))
    assert cluster.decided() == []
    cluster = Reported()
    cluster.says("b", "c")
    cluster.now += SESSION + 1
    assert cluster.decided() == []
    cluster.says("b", "c")
    cluster.says("b")
    assert cluster.decided() == []


def test_report_of_a_replica_that_is_not_in_sync_does_not_count():
    cluster = Reported()
    cluster.isr("a", "b")
    cluster.says("c")
    assert cluster.decided() == []


def test_pending_change_is_not_proposed_again_at_once():
    cluster = Reported()
    cluster.says("b", "c")
    assert len(cluster.decided()) == 1
    assert cluster.decided() == []
    cluster.now += SESSION
    cluster.says("b", "c")
    assert len(cluster.decided()) == 1


def test_operation_against_an_earlier_leader_has_no_effect():
    cluster = Reported()
    cluster.says("b", "c")
    (operation,) = cluster.decided()
    cluster.apply(FenceBrokerOperation("a", cluster.epoch("a")))
    before = cluster.partition
    cluster.apply(operation)
    assert cluster.partition == before


def alone_in_sync(min_isr: int) -> Reported:
    cluster = Reported(min_isr=min_isr)
    cluster.isr("a", "c")
    cluster.isr("a")
    cluster.apply(AdmitBrokerOperation("b", cluster.epoch("b")))  # from now on, elections compare logs
    return cluster


def test_leader_that_cannot_commit_is_replaced_by_an_eligible_replica():
    cluster = alone_in_sync(min_isr=2)
    cluster.says("c")
    assert cluster.decided() == [], "c could not commit either"
    cluster.says("b", "c", was_in_sync=False)
    assert cluster.decided() == []
    cluster.says("b", "c")
    cluster.apply(*cluster.decided())
    assert cluster.decided() == []
    cluster.apply(*cluster.control.poll(cluster.now))
    assert (cluster.partition.leader, cluster.partition.unclean_epoch) == ("c", 0)


def test_replica_that_restarts_before_its_election_is_not_elected():
    cluster = alone_in_sync(min_isr=2)
    cluster.says("b", "c")
    cluster.apply(*cluster.decided())
    cluster.register("c")
    assert cluster.decided() == []
    assert cluster.stalled.successor(WHERE) == ""


def test_leader_that_commits_alone_is_not_replaced():
    cluster = alone_in_sync(min_isr=1)
    cluster.says("b", "c")
    assert cluster.decided() == []

"""Rules of the metadata for ISR, leaders and servers."""

from __future__ import annotations

import dataclasses
import sys
import uuid

import pytest
from metadata_cases import create

from liftbridge.core.metadata.broker_operations import (
    BrokerMaintenanceFlag,
    DrainBrokerOperation,
    FenceBrokerOperation,
    RegisterBrokerOperation,
    SetMaintenanceFlagOperation,
    ShutdownKind,
    UnfenceBrokerOperation,
    UnregisterBrokerOperation,
    WithdrawReplicasOperation,
)
from liftbridge.core.metadata.brokers import REMOVED_KEPT, BrokerState
from liftbridge.core.metadata.elections import most_complete_replica
from liftbridge.core.metadata.model import DurabilitySettings
from liftbridge.core.metadata.pending_work import LeaderChangeBacklog
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.replica_operations import (
    AlterIsrOperation,
    ChangeLeadersOperation,
    ElectionMode,
    IsrChange,
    LeaderChange,
    ReassignPartitionsOperation,
    ReplicaReassignment,
)
from liftbridge.core.metadata.replicas import PartitionChangeRefusal, preferred_leaders
from liftbridge.core.metadata.state import ClusterState
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

STREAM = uuid.UUID(int=1)


class Cluster:
    """A state with servers a, b, c, ... and one partition on a, b and c, led by a."""

    def __init__(self, brokers: str = "abc", *, partitions: int = 1, zones=None, **guarantees) -> None:
        self.state = ClusterState()
        for name in brokers:
            self.register(name, zone=(zones or {}).get(name, ""))
            self.unfence(name)
        placed = (ReplicaPlacement(("a", "b", "c"), "a"),) * partitions
        self.apply(create(partitions=placed, guarantees=DurabilitySettings(**guarantees)))

    @property
    def index(self) -> int:
        return self.state.applied_index

    @property
    def partition(self):
        return self.state.partition("orders", 0)

    def apply(self, operation):
        return self.state.apply(self.index + 1, operation)

    def epoch(self, name):
        return self.state.brokers[name].epoch

    def register(self, name, ended=ShutdownKind.CLEAN, feature_level=FeatureLevel.CURRENT, **changes):
        run = uuid.UUID(int=1000 + self.index)
        return self.apply(
            RegisterBrokerOperation(name, run, feature_level=feature_level, ended=ended, **changes)
        )

    def unfence(self, name):
        return self.apply(UnfenceBrokerOperation(name, self.epoch(name)))

    def fence(self, *names, suggested=()):
        for name in names:
            self.apply(FenceBrokerOperation(name, self.epoch(name), suggested))

    def isr(self, *members, **changes):
        partition = self.partition
        values = {
            "stream_id": STREAM,
            "partition": 0,
            "epoch": partition.epoch,
            "leader": partition.leader,
            "leader_epoch": partition.leader_epoch,
            "isr": tuple((name, self.epoch(name)) for name in members),
        }
        return self.apply(AlterIsrOperation((IsrChange(**{**values, **changes}),))).results[0]

    def lead(self, name, mode=ElectionMode.CLEAN, **changes):
        change = LeaderChange(STREAM, 0, self.partition.epoch, name, mode)
        return self.apply(ChangeLeadersOperation((dataclasses.replace(change, **changes),))).results[0]

    def move(self, *replicas, **changes):
        change = ReplicaReassignment(STREAM, 0, self.partition.epoch, replicas)
        return self.apply(ReassignPartitionsOperation((dataclasses.replace(change, **changes),))).results[0]


# -- in-sync replicas


def test_leader_changes_the_isr():
    cluster = Cluster()
    before = cluster.partition
    result = cluster.isr("c", "a")
    assert result.refusal is None
    assert result.partition == cluster.partition
    assert cluster.partition.isr == ("a", "c")
    assert cluster.partition.epoch == cluster.index
    assert cluster.partition.leader_epoch == before.leader_epoch


@pytest.mark.parametrize(
    ("changes", "refusal"),
    [
        ({"stream_id": uuid.UUID(int=2)}, PartitionChangeRefusal.NO_PARTITION),
        ({"partition": 1}, PartitionChangeRefusal.NO_PARTITION),
        ({"epoch": 1}, PartitionChangeRefusal.PARTITION_EPOCH),
        ({"leader": "b"}, PartitionChangeRefusal.LEADER),
        ({"leader_epoch": 1}, PartitionChangeRefusal.LEADER_EPOCH),
        ({"isr": (("a", 1), ("b", 2))}, PartitionChangeRefusal.BROKER_EPOCH),
        ({"isr": (("a", 1), ("z", 2))}, PartitionChangeRefusal.NOT_A_REPLICA),
        ({"isr": (("b", 3),)}, PartitionChangeRefusal.LEADER_NOT_IN_SYNC),
        ({"isr": ()}, PartitionChangeRefusal.LEADER_NOT_IN_SYNC),
    ],
)
def test_isr_change_for_an_outdated_state_is_refused(changes, refusal):
    cluster = Cluster()
    before = cluster.partition
    result = cluster.isr("a", "b", **changes)
    assert result.refusal is refusal
    assert cluster.partition is before


def test_refused_change_does_not_affect_the_rest_of_a_batch():
    cluster = Cluster(partitions=2)
    good = IsrChange(STREAM, 1, cluster.partition.epoch, "a", cluster.partition.epoch, (("a", 1),))
    bad = dataclasses.replace(good, partition=0, epoch=1)
    results = cluster.apply(AlterIsrOperation((bad, good))).results
    assert [result.refusal for result in results] == [PartitionChangeRefusal.PARTITION_EPOCH, None]
    assert cluster.state.partition("orders", 1).isr == ("a",)


def test_fenced_broker_does_not_join_the_isr():
    cluster = Cluster()
    cluster.fence("c")
    assert cluster.isr("a", "b", "c").refusal is PartitionChangeRefusal.NOT_ALIVE


# -- eligible leader replicas


def test_replica_that_leaves_too_few_in_sync_is_eligible():
    cluster = Cluster(min_isr=2)
    cluster.isr("a", "b")
    assert cluster.partition.elr == ()
    cluster.isr("a")
    assert cluster.partition.elr == ("b",)
    cluster.isr("a", "c")
    assert cluster.partition.elr == ()


def test_replica_with_losses_is_not_eligible():
    cluster = Cluster(min_isr=2)
    cluster.isr("a", lost=("c",))
    assert cluster.partition.elr == ("b",)


def test_eligible_replica_leads_without_in_sync_replicas():
    cluster = Cluster(min_isr=2)
    cluster.fence("c", "b", "a")
    assert cluster.partition.leader == ""
    assert cluster.partition.elr == ("a", "b")
    cluster.unfence("c")
    assert cluster.partition.leader == ""
    cluster.unfence("b")
    partition = cluster.partition
    assert (partition.leader, partition.isr, partition.elr) == ("b", ("b",), ("a",))
    assert (partition.leader_epoch, partition.epoch) == (cluster.index, cluster.index)
    assert partition.unclean_epoch == 0


# -- fencing


def test_fenced_broker_loses_leaderships_and_leaves_every_isr():
    cluster = Cluster(partitions=4)
    before = cluster.partition.leader_epoch
    cluster.fence("a")
    partitions = cluster.state.stream("orders").partitions
    assert all(partition.isr == ("b", "c") for partition in partitions)
    assert all(partition.leader_epoch == cluster.index > before for partition in partitions)
    # Each takes half, as what a batch gives out counts at once.
    assert sorted(partition.leader for partition in partitions) == ["b", "b", "c", "c"]


def test_fencing_a_follower_keeps_the_leader_epoch():
    cluster = Cluster()
    before = cluster.partition
    cluster.fence("c")
    after = cluster.partition
    assert (after.leader, after.leader_epoch) == (before.leader, before.leader_epoch)
    assert (after.isr, after.epoch) == (("a", "b"), cluster.index)


def test_fenced_broker_leads_nothing():
    cluster = Cluster()
    cluster.fence("b")
    assert cluster.lead("b").refusal is PartitionChangeRefusal.NOT_ALIVE
    cluster.fence("a")
    assert cluster.partition.leader == "c"


def test_preferred_replica_is_elected_if_allowed():
    cluster = Cluster()
    cluster.fence("a", suggested=((STREAM, 0, "c"),))
    assert cluster.partition.leader == "c"
    cluster = Cluster()
    cluster.isr("a", "b")
    cluster.fence("a", suggested=((STREAM, 0, "c"),))
    assert cluster.partition.leader == "b"


def test_broker_operation_takes_linear_time():
    """It affects thousands of partitions, and all servers wait for it."""

    def cost(partitions: int) -> int:
        """Count the lines that run. The ids are copies, so that a search in C runs lines of `UUID.__eq__`."""
        cluster = Cluster(partitions=partitions)
        wheres = tuple((uuid.UUID(int=STREAM.int), number) for number in range(partitions))
        lines = 0

        def count(frame, event, argument):
            nonlocal lines
            lines += event == "line"
            return count

        tracer = sys.gettrace()
        sys.settrace(count)
        try:
            cluster.fence("a", suggested=tuple((*where, "b") for where in wheres))
            cluster.register("a", lost=wheres)
        finally:
            sys.settrace(tracer)
        return lines

    assert cost(1000) < 11 * cost(100), "it is 10 times as many"


def test_equal_replica_in_another_rack_is_elected():
    cluster = Cluster(zones={"a": "east", "b": "east", "c": "west"})
    cluster.fence("a")
    assert cluster.partition.leader == "c"


def test_fence_of_an_earlier_run_has_no_effect():
    cluster = Cluster()
    old = cluster.epoch("a")
    cluster.register("a")
    with pytest.raises(MetadataError, match="has a newer registration") as caught:
        cluster.apply(FenceBrokerOperation("a", old))
    assert caught.value.code is Reason.FAILED_PRECONDITION
    with pytest.raises(MetadataError, match="No such broker"):
        cluster.apply(FenceBrokerOperation("z", 1))


# -- registration


def test_registration_fences_the_broker_and_moves_its_leaderships():
    cluster = Cluster()
    before = cluster.partition.leader_epoch
    changed = cluster.register("a", addresses=("a:9292",), feature_level=3)
    assert changed.broker.state is BrokerState.FENCED
    assert changed.broker.epoch == cluster.index
    assert changed.broker.addresses == ("a:9292",)
    assert [result.partition for result in changed.results] == [cluster.partition]
    assert cluster.partition.leader == "b"
    assert cluster.partition.leader_epoch > before


def test_registering_twice_in_one_run_does_nothing():
    cluster = Cluster()
    operation = RegisterBrokerOperation("a", uuid.UUID(int=5))
    cluster.apply(operation)
    cluster.unfence("a")
    before = cluster.state.brokers["a"], cluster.partition
    changed = cluster.apply(operation)
    assert (cluster.state.brokers["a"], cluster.partition) == before
    assert changed.results == ()


@pytest.mark.parametrize(
    ("ended", "synced", "has_everything"),
    [
        (ShutdownKind.CLEAN, False, True),
        (ShutdownKind.UNCLEAN, False, False),
        (ShutdownKind.UNCLEAN, True, True),
        (ShutdownKind.LOST, True, False),
    ],
)
def test_replica_with_possible_losses_leaves_the_isr_at_registration(ended, synced, has_everything):
    cluster = Cluster(min_isr=2, synced=synced)
    cluster.fence("c")
    cluster.register("b", ended)
    assert cluster.partition.isr == (("a", "b") if has_everything else ("a",))
    assert cluster.partition.elr == ()


def test_unreadable_replica_leaves_the_isr_at_registration():
    cluster = Cluster(partitions=2)
    cluster.register("b", lost=((STREAM, 1),))
    first, second = cluster.state.streams["orders"].partitions
    assert first.isr == ("a", "b", "c")
    assert second.isr == ("a", "c")


def test_restarted_leader_follows_and_joins_the_isr():
    cluster = Cluster()
    before = cluster.partition
    cluster.register("a")
    assert (cluster.partition.leader, cluster.partition.isr) == ("b", ("a", "b", "c"))
    assert cluster.partition.leader_epoch > before.leader_epoch


def test_absent_replica_does_not_delay_complete_ones():
    """All servers died at once, so none was fenced."""
    cluster = Cluster()
    for name in ("a", "b"):
        cluster.register(name)
        cluster.unfence(name)
    cluster.fence("c")
    assert cluster.partition.leader in ("a", "b")
    assert cluster.partition.isr == ("a", "b")
    assert cluster.partition.unclean_epoch == 0


def test_eligible_replica_with_possible_losses_is_no_longer_eligible():
    cluster = Cluster(min_isr=2)
    cluster.fence("c", "b")
    assert cluster.partition.elr == ("b",)
    cluster.register("b", ShutdownKind.UNCLEAN)
    assert cluster.partition.elr == ()
    cluster.fence("a")
    cluster.unfence("b")
    assert cluster.partition.leader == ""


def test_only_replica_leads_again_after_losses_as_unclean_election():
    cluster = Cluster()
    cluster.isr("a")
    cluster.register("a", ShutdownKind.UNCLEAN)
    assert (cluster.partition.leader, cluster.partition.isr) == ("", ())
    assert cluster.partition.last_known == ("a",)
    cluster.unfence("b")
    assert cluster.partition.leader == ""
    cluster.unfence("a")
    partition = cluster.partition
    assert (partition.leader, partition.isr, partition.last_known) == ("a", ("a",), ())
    assert partition.unclean_epoch == partition.leader_epoch == cluster.index


def test_replica_with_an_empty_disk_does_not_lead():
    cluster = Cluster()
    cluster.isr("a")
    cluster.register("a", ShutdownKind.LOST)
    cluster.unfence("a")
    assert cluster.partition.leader == ""
    assert cluster.partition.last_known == ()


def test_most_complete_replica_leads_when_all_positions_are_known():
    cluster = Cluster(min_isr=2)
    cluster.fence("c")
    for name in ("a", "b"):
        cluster.register(name, ShutdownKind.UNCLEAN)
    assert cluster.partition.last_known == ("a", "b")
    cluster.unfence("a")
    assert cluster.lead("a", ElectionMode.RECOVERED).refusal is PartitionChangeRefusal.NOT_ALLOWED
    cluster.unfence("b")
    assert cluster.lead("c", ElectionMode.RECOVERED).refusal is PartitionChangeRefusal.NOT_ALIVE
    assert cluster.lead("b", ElectionMode.RECOVERED).refusal is None
    assert cluster.partition.unclean_epoch == cluster.index


def test_completeness_is_ordered_by_epoch_and_offset():
    assert most_complete_replica({"a": (3, 10), "b": (4, 5), "c": (4, 6)}) == "c"
    assert most_complete_replica({"a": (4, 6), "b": (4, 6)}, ("b", "a")) == "b"


# -- other leaders


@pytest.mark.parametrize(
    ("changes", "refusal"),
    [
        ({"epoch": 1}, PartitionChangeRefusal.PARTITION_EPOCH),
        ({"leader": "d"}, PartitionChangeRefusal.NOT_A_REPLICA),
        ({"leader": "c"}, PartitionChangeRefusal.NOT_ELIGIBLE),
        (
            {"leader": "c", "mode": ElectionMode.FORCED},
            PartitionChangeRefusal.NOT_ALLOWED,
        ),  # there are others
        ({"leader": "b"}, None),
    ],
)
def test_leader_is_chosen_from_the_isr(changes, refusal):
    cluster = Cluster("abcd")
    cluster.isr("a", "b")
    assert cluster.lead("b", **changes).refusal is refusal


def test_unclean_election_requires_permission():
    for unclean in (False, True):
        cluster = Cluster(unclean_election=unclean)
        cluster.isr("a", "b")
        cluster.fence("a", "b")
        assert cluster.lead("c").refusal is PartitionChangeRefusal.NOT_ELIGIBLE
        assert (cluster.lead("c", ElectionMode.UNCLEAN).refusal is None) == unclean
    cluster = Cluster()
    cluster.isr("a", "b")
    cluster.fence("a", "b")
    assert cluster.lead("c", ElectionMode.FORCED).refusal is None
    partition = cluster.partition
    assert (partition.leader, partition.isr, partition.elr) == ("c", ("c",), ())
    assert partition.unclean_epoch == cluster.index


def test_preferred_leader_is_the_first_replica_if_in_sync():
    cluster = Cluster()

    def preferred():
        pending_work = LeaderChangeBacklog(cluster.state)
        pending_work.update()
        return tuple(preferred_leaders(pending_work.displaced.values(), cluster.state.registry))

    assert preferred() == ()
    cluster.fence("a")
    cluster.unfence("a")
    assert preferred() == ()
    cluster.isr("a", "b", "c")
    changes = preferred()
    assert [(change.leader, change.epoch) for change in changes] == [("a", cluster.index)]
    cluster.apply(ChangeLeadersOperation(changes))
    assert cluster.partition.leader == "a"


# -- going


def test_drained_broker_loses_leaderships_and_stays_in_sync():
    cluster = Cluster()
    changed = cluster.apply(DrainBrokerOperation("a", cluster.epoch("a")))
    assert changed.broker.state is BrokerState.DRAINING
    assert cluster.partition.leader == "b"
    assert cluster.partition.isr == ("a", "b", "c")
    cluster.fence("b")
    assert cluster.partition.leader == "c"
    cluster.fence("c")
    assert cluster.partition.leader == "a"  # nobody else can
    cluster.unfence("a")
    assert cluster.state.brokers["a"].state is BrokerState.DRAINING


def test_removed_broker_has_no_replicas_and_cannot_return():
    cluster = Cluster("abcd")
    with pytest.raises(MetadataError, match="holds replicas"):
        cluster.apply(UnregisterBrokerOperation("a", cluster.epoch("a")))
    cluster.apply(UnregisterBrokerOperation("d", cluster.epoch("d")))
    with pytest.raises(MetadataError, match="was removed"):
        cluster.register("d")
    with pytest.raises(MetadataError, match="was removed"):
        cluster.unfence("d")


def test_removed_broker_that_begins_anew_returns_without_its_marks():
    cluster = Cluster("abcd")
    cluster.apply(SetMaintenanceFlagOperation("d", BrokerMaintenanceFlag.REMOVED))
    cluster.apply(UnregisterBrokerOperation("d", cluster.epoch("d")))
    cluster.apply(
        RegisterBrokerOperation(
            "d", uuid.uuid4(), feature_level=FeatureLevel.CURRENT, node_id=7, returns=True
        )
    )
    record = cluster.state.brokers["d"]
    assert (record.state, record.node_id, record.marked) == (BrokerState.FENCED, 7, False)
    cluster.unfence("d")
    assert cluster.state.brokers["d"].serves


def test_only_the_last_removed_brokers_are_remembered():
    cluster = Cluster()
    for number in range(REMOVED_KEPT + 1):
        cluster.register(f"x{number}")
        cluster.apply(UnregisterBrokerOperation(f"x{number}", cluster.epoch(f"x{number}")))
    assert "x0" not in cluster.state.brokers
    assert len(cluster.state.brokers) == REMOVED_KEPT + 3


def test_withdrawn_replica_does_not_lead():
    cluster = Cluster(min_isr=3, partitions=2)
    changed = cluster.apply(
        WithdrawReplicasOperation("a", cluster.epoch("a"), ((STREAM, 0), (STREAM, 7)), lost=False)
    )
    assert [result.partition_id for result in changed.results] == [0]
    assert (cluster.partition.leader, cluster.partition.elr) == ("b", ("a",))
    assert cluster.state.partition("orders", 1).leader == "a"
    cluster.apply(WithdrawReplicasOperation("a", cluster.epoch("a"), ((STREAM, 0),), lost=True))
    assert cluster.partition.elr == ()


# -- moving


def test_move_completes_when_the_new_replica_is_in_sync():
    cluster = Cluster("abcd")
    assert cluster.move("b", "c", "d").refusal is None
    partition = cluster.partition
    assert partition.replicas == ("b", "c", "d", "a")
    assert (partition.adding, partition.removing) == (("d",), ("a",))
    assert (partition.leader, partition.isr) == ("a", ("a", "b", "c"))
    cluster.isr("a", "b", "c", "d")
    assert cluster.partition.replicas == ("b", "c", "d", "a")  # it leads still, and gives that up first
    cluster.lead("b")
    partition = cluster.partition
    assert partition.replicas == ("b", "c", "d")
    assert (partition.adding, partition.removing) == ((), ())
    assert (partition.leader, partition.isr) == ("b", ("b", "c", "d"))
    assert partition.leader_epoch == cluster.index


def test_old_replica_stays_until_its_replacement_is_in_sync():
    cluster = Cluster("abcd")
    cluster.move("a", "b", "d")
    assert cluster.partition.replicas == ("a", "b", "d", "c")
    assert cluster.partition.isr == ("a", "b", "c")
    cluster.isr("a", "b", "c", "d")
    assert cluster.partition.replicas == cluster.partition.isr == ("a", "b", "d")


def test_lower_replication_factor_applies_at_once():
    cluster = Cluster(min_isr=2)
    cluster.move("a", "b")
    assert cluster.partition.replicas == cluster.partition.isr == ("a", "b")
    assert cluster.partition.leader_epoch < cluster.index


def test_reassignment_to_the_old_replicas_cancels_a_move():
    cluster = Cluster("abcd")
    cluster.move("b", "c", "d")
    cluster.move("a", "b", "c")
    partition = cluster.partition
    assert (partition.replicas, partition.adding, partition.removing) == (("a", "b", "c"), (), ())
    assert partition.leader == "a"


@pytest.mark.parametrize("replicas", [(), ("a", "a"), ("a", "z")])
def test_reassignment_to_unknown_brokers_is_refused(replicas):
    cluster = Cluster()
    assert cluster.move(*replicas).refusal is PartitionChangeRefusal.INVALID
    assert cluster.move("a", epoch=1).refusal is PartitionChangeRefusal.PARTITION_EPOCH


# -- streams


def test_new_stream_has_only_live_replicas_in_its_isr():
    cluster = Cluster()
    cluster.fence("c")
    stream = cluster.apply(create("other", 2, partitions=(ReplicaPlacement(("a", "b", "c"), "a"),)))
    assert stream.partitions[0].isr == ("a", "b")
    with pytest.raises(MetadataError, match="is down"):
        cluster.apply(create("third", 3, partitions=(ReplicaPlacement(("a", "c"), "c"),)))


def test_partition_without_leader_does_not_count_as_load():
    cluster = Cluster()
    cluster.fence("a", "b", "c")
    assert [cluster.state.load(name).leaders for name in ("a", "b", "c", "")] == [0, 0, 0, 0]

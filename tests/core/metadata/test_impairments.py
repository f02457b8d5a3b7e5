"""What the registration and the transfers of an impaired server do to its partitions."""

import itertools
import uuid

import pytest
from metadata_cases import copy_of, create

from liftbridge.core.metadata.broker_operations import (
    DrainBrokerOperation,
    FenceBrokerOperation,
    Impairment,
    RegisterBrokerOperation,
    UnfenceBrokerOperation,
)
from liftbridge.core.metadata.impairments import can_leave_an_isr, is_needed
from liftbridge.core.metadata.model import DurabilitySettings
from liftbridge.core.metadata.operations import FinishUpgradeOperation
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.replica_operations import AlterIsrOperation, ChangeLeadersOperation, IsrChange
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.successors import successors
from liftbridge.protocol.feature_levels import FeatureLevel

NONE, NO_NATS, SLOW_NETWORK, SLOW_DISK, CANNOT_STORE = Impairment


class Cluster:
    """A stream with a replica on each server, all of whose partitions are led by a."""

    def __init__(self, brokers="abc", *, partitions=1, min_isr=2, synced=True, level=FeatureLevel.CURRENT):
        self.level = level
        self.state = ClusterState()
        for name in brokers:
            self.register(name)
            self.apply(UnfenceBrokerOperation(name, self.epoch(name)))
        self.apply(FinishUpgradeOperation(level))
        self.guarantees = DurabilitySettings(min_isr=min_isr, synced=synced)
        placed = (ReplicaPlacement(tuple(brokers), "a"),) * partitions
        self.apply(create(partitions=placed, guarantees=self.guarantees))

    @property
    def partition(self):
        return self.state.partition("orders", 0)

    @property
    def roles(self):
        return self.partition.leader, "".join(self.partition.isr)

    def apply(self, operation):
        return self.state.apply(self.state.applied_index + 1, operation)

    def epoch(self, name):
        return self.state.brokers[name].epoch

    def register(self, name, impairment=NONE):
        run = uuid.UUID(int=ord(name))
        return self.apply(RegisterBrokerOperation(name, run, feature_level=self.level, impairment=impairment))

    def step_aside(self, name, impairment):
        """Register the impairment, and transfer the leaderships that this has left to the server."""
        self.register(name, impairment)
        if changes := successors(self.state, name, self.state.brokers, self.state.registry.impairment(name)):
            self.apply(ChangeLeadersOperation(tuple(changes)))

    def needs(self, name):
        return is_needed(name, self.partition, self.guarantees, self.state.registry)

    def settle(self):
        """Let the leader admit and the servers step aside, until nothing changes. Fail if that never ends."""
        for _ in range(10):
            before = partition = self.partition
            members = [each for each in partition.replicas if each in partition.isr or self.needs(each)]
            if len(members) > len(partition.isr):
                epochs = tuple((each, self.epoch(each)) for each in members)
                stream_id = self.state.streams["orders"].stream_id
                change = IsrChange(
                    stream_id, 0, partition.epoch, partition.leader, partition.leader_epoch, epochs
                )
                self.apply(AlterIsrOperation((change,)))
            for name, record in list(self.state.brokers.items()):
                self.step_aside(name, record.impairment)
                assert not can_leave_an_isr(name, self.state.streams.values(), self.state.registry)
            if self.partition == before:
                return
        pytest.fail("the ISR keeps changing")


@pytest.mark.parametrize(
    ("brokers", "settings", "impairment", "roles"),
    [
        ("abc", {}, SLOW_DISK, ("b", "bc")),
        ("abc", {}, CANNOT_STORE, ("b", "bc")),
        ("abc", {}, NO_NATS, ("b", "abc")),
        ("abc", {"min_isr": 3}, CANNOT_STORE, ("b", "abc")),
        ("ab", {"min_isr": 1}, SLOW_DISK, ("b", "ab")),
        ("ab", {"min_isr": 1}, CANNOT_STORE, ("b", "b")),
        ("a", {"min_isr": 1}, CANNOT_STORE, ("a", "a")),
        ("abc", {"synced": False}, SLOW_DISK, ("a", "abc")),
        ("abc", {"synced": False}, SLOW_NETWORK, ("b", "bc")),
        ("abc", {"level": FeatureLevel.IMPAIRMENTS - 1}, CANNOT_STORE, ("a", "abc")),
    ],
)
@pytest.mark.parametrize("level", [FeatureLevel.IMPAIRMENTS, FeatureLevel.IMPAIRED_TRANSFER])
def test_impaired_leader_gives_up_what_it_may(brokers, settings, impairment, roles, level):
    cluster = Cluster(brokers, **{"level": level} | settings)
    cluster.step_aside("a", impairment)
    assert cluster.roles == roles
    assert copy_of(cluster.state).brokers == cluster.state.brokers


@pytest.mark.parametrize("impairment", list(Impairment))
def test_registration_takes_no_leadership_that_was_not_foreseen(impairment):
    cluster = Cluster()
    cluster.register("a", impairment)
    assert cluster.roles == ("a", "abc")
    for synced in (False, True):
        older = Cluster(level=FeatureLevel.IMPAIRMENTS, synced=synced)
        older.register("b", impairment)
        assert older.partition.leader == "a"


def test_transfers_spread_the_leaders_and_take_the_broker_out_of_their_isrs():
    cluster = Cluster(partitions=100)
    cluster.step_aside("a", SLOW_DISK)
    assert [each.isr for each in cluster.state.streams["orders"].partitions] == [("b", "c")] * 100
    assert [cluster.state.load(name).leaders for name in "abc"] == [0, 50, 50]


def test_registration_of_an_earlier_release_changes_all_partitions_and_spreads_their_leaders():
    cluster = Cluster(partitions=100, level=FeatureLevel.IMPAIRMENTS)
    outcome = cluster.register("a", SLOW_DISK)
    assert [each.partition.isr for each in outcome.results] == [("b", "c")] * 100
    assert [cluster.state.load(name).leaders for name in "abc"] == [0, 50, 50]


@pytest.mark.parametrize("operation", [FenceBrokerOperation, DrainBrokerOperation])
def test_slow_broker_is_needed_as_soon_as_another_one_leaves(operation):
    cluster = Cluster()
    cluster.register("c", SLOW_DISK)
    assert not cluster.needs("c")
    cluster.apply(operation("b", cluster.epoch("b")))
    assert cluster.needs("c")


def test_slow_broker_takes_the_place_of_a_full_one():
    cluster = Cluster()
    cluster.register("c", SLOW_DISK)
    cluster.step_aside("a", CANNOT_STORE)
    cluster.settle()
    assert cluster.roles == ("b", "bc")


@pytest.mark.parametrize(("brokers", "min_isr"), [("abc", 1), ("abc", 2), ("abcd", 2)])
def test_every_combination_settles_without_going_below_its_floor(brokers, min_isr):
    for impairments in itertools.product(Impairment, repeat=len(brokers)):
        cluster = Cluster(brokers, min_isr=min_isr)
        floor = min_isr if CANNOT_STORE in impairments else len(brokers) // 2 + 1
        for name, impairment in zip(brokers, impairments, strict=True):
            cluster.step_aside(name, impairment)
            assert len(cluster.partition.isr) >= floor, impairments
        cluster.settle()
        ranks = {name: cluster.state.registry.impairment(name).leader_rank for name in cluster.partition.isr}
        assert len(ranks) >= floor and ranks[cluster.partition.leader] == min(ranks.values()), impairments


@pytest.mark.parametrize(
    ("impaired", "isr"),
    [
        ({"b": SLOW_DISK}, "ac"),
        ({"b": NO_NATS}, "abc"),
        ({"a": SLOW_DISK}, "abc"),
        ({"b": SLOW_DISK, "c": CANNOT_STORE}, "ab"),
    ],
)
def test_new_partition_begins_without_the_impaired_followers_that_it_does_not_need(impaired, isr):
    cluster = Cluster()
    for name, impairment in impaired.items():
        cluster.register(name, impairment)
    placed = (ReplicaPlacement(tuple("abc"), "a"),)
    cluster.apply(create("new", 2, partitions=placed, guarantees=cluster.guarantees))
    assert cluster.state.partition("new", 0).isr == tuple(isr)

"""Every way of placing replicas spreads them over zones and machines, and avoids unfit servers."""

from __future__ import annotations

import itertools
import uuid
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from metadata_cases import copy_of, create

from liftbridge.core.metadata.balance import plan
from liftbridge.core.metadata.broker_operations import (
    BrokerMaintenanceFlag,
    FenceBrokerOperation,
    RegisterBrokerOperation,
    SetMaintenanceFlagOperation,
    UnfenceBrokerOperation,
)
from liftbridge.core.metadata.model import DurabilitySettings
from liftbridge.core.metadata.moves import (
    PlannedReplicaMove,
    may_need_moves,
    next_moves,
    placed_by_hand,
    resized,
)
from liftbridge.core.metadata.operations import FinishUpgradeOperation
from liftbridge.core.metadata.placement import BrokerLoad, ReplicaPlacement, place
from liftbridge.core.metadata.placement_risks import placement_risks
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.topology import Topology
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError

SIX = "a1 a2 b1 b2 c1 c2"


class Cluster:
    """Brokers whose names are their zone (`-` for none), their machine in it, and anything else."""

    def __init__(self, names: str, unfit: str = "", level: int = FeatureLevel.CURRENT) -> None:
        self.state = ClusterState()
        self.apply(FinishUpgradeOperation(level))
        for name in names.split():
            self.register(name, unfit=name in unfit.split())
            self.apply(UnfenceBrokerOperation(name, self.state.brokers[name].epoch))

    def apply(self, operation):
        return self.state.apply(self.state.applied_index + 1, operation)

    def register(self, name: str, **changes) -> None:
        fields = {"zone": name[0].strip("-"), "machine": name[:2], "feature_level": FeatureLevel.CURRENT}
        self.apply(RegisterBrokerOperation(name, uuid.uuid5(uuid.NAMESPACE_DNS, name), **fields | changes))

    def fence(self, name: str) -> None:
        self.apply(FenceBrokerOperation(name, self.state.brokers[name].epoch))

    def create(self, *partitions: str, name: str = "orders", min_isr: int = 1) -> None:
        placed = tuple(ReplicaPlacement(tuple(each.split()), each.split()[0]) for each in partitions)
        guarantees = DurabilitySettings(min_isr=min_isr)
        self.apply(create(name, len(self.state.streams) + 1, partitions=placed, guarantees=guarantees))

    def place(self, partitions: int, factor: int) -> list[tuple[str, ...]]:
        loads = [self.state.load(each) for each in self.state.brokers]
        placed = place(partitions, factor, loads, Topology(self.state.brokers.values()))
        return [each.replicas for each in placed]

    def rebalanced(self) -> list[tuple[str, ...]]:
        streams = self.state.streams.values()
        changes = plan(streams, self.state.brokers.values())
        return [
            changes.get((stream.stream_id, each.id), each.replicas)
            for stream in streams
            for each in stream.partitions
        ]

    def next_moves(self, **own: int) -> list[set[str]]:
        streams, brokers = list(self.state.streams.values()), list(self.state.brokers.values())
        operation = next_moves(streams, brokers, balancing=False, own=own)
        return [set(each.replicas) for each in operation.changes] if operation else []

    def risks(self, voters: str = "") -> dict[str, list[int]]:
        found = placement_risks(self.state.streams.values(), self.state.brokers.values(), voters.split())
        return {each.cause.label: [number for _, number in each.partitions] for each in found}


def pairs(replicas) -> tuple[int, int]:
    """The pairs of replicas that share a zone, and those that share a machine."""
    every = list(itertools.combinations(replicas, 2))
    return sum(a[0] == b[0] for a, b in every), sum(a[:2] == b[:2] for a, b in every)


def fewest_pairs(names: list[str], factor: int) -> tuple[int, int]:
    return min(map(pairs, itertools.combinations(names, factor)))


names = st.lists(st.sampled_from(list(map("".join, itertools.product("abc", "12", "xy")))), unique=True)
clusters = names.filter(bool).map(lambda found: found[:7])


@given(clusters, st.data())
def test_new_partitions_are_as_far_apart_as_possible(names, data):
    factor = data.draw(st.integers(1, len(names)))
    assert set(map(pairs, Cluster(" ".join(names)).place(8, factor))) == {fewest_pairs(names, factor)}


@settings(deadline=None)
@given(clusters, st.data())
def test_rebalance_moves_replicas_as_far_apart_as_possible(names, data):
    replicas = st.lists(st.sampled_from(names), min_size=1, max_size=5, unique=True).map(" ".join)
    cluster = Cluster(" ".join(names))
    cluster.create(*data.draw(st.lists(replicas, min_size=1, max_size=8)))
    for each in cluster.rebalanced():
        assert pairs(each) == fewest_pairs(names, len(each))


@pytest.mark.parametrize("factor", [1, 2, 3, 4, 5])
def test_equal_zones_get_equal_load(factor):
    placed = Cluster(SIX).place(60, factor)
    assert set(Counter(itertools.chain(*placed)).values()) == {10 * factor}
    assert max(Counter(each[0] for each in placed).values()) <= 11


@given(st.lists(st.integers(0, 9), min_size=1, max_size=7), st.booleans(), st.data())
def test_load_alone_decides_if_brokers_are_all_apart_or_all_together(held, together, data):
    factor = data.draw(st.integers(1, len(held)))
    hosted = {f"-{'0' * together}{number}": count for number, count in enumerate(held)}
    topology = Topology(Cluster(" ".join(hosted)).state.brokers.values())
    for placed in place(20, factor, [BrokerLoad(name, count, 0) for name, count in hosted.items()], topology):
        assert set(placed.replicas) == set(sorted(hosted, key=lambda each: (hosted[each], each))[:factor])
        hosted |= {each: hosted[each] + 1 for each in placed.replicas}


def test_brokers_without_a_zone_are_spread_over_their_machines():
    for replicas in Cluster("-1x -1y -2x -2y a1 a2").place(6, 3):
        assert sorted(each[:2].replace("a2", "a1") for each in replicas) == ["-1", "-2", "a1"]


def test_replica_of_a_removed_broker_stays_in_its_zone_despite_the_load():
    cluster = Cluster(SIX)
    cluster.create("a1 b1 c1", "a2", "a2")
    cluster.apply(SetMaintenanceFlagOperation("a1", BrokerMaintenanceFlag.REMOVED))
    assert cluster.next_moves() == [{"a2", "b1", "c1"}]


@pytest.mark.parametrize(
    ("before", "zones"), [("a1 b1", "abc"), ("a1 a2 b1", "ab"), ("c1 a1 a2 b1 b2", "abc")]
)
def test_changing_the_replica_count_keeps_the_zones(before, zones):
    cluster = Cluster(SIX)
    cluster.create(before)
    cluster.create("b1", "b2", "b1", "b2", "c1", "c2", name="load")
    ((move, _),) = resized(cluster.state, "orders", len(zones))
    assert "".join(sorted(each[0] for each in move.replicas)) == zones


def test_internal_streams_move_apart_and_cannot_be_moved_together():
    cluster = Cluster("a1 a2 b1 c1")
    cluster.create("a1 a2 b1", name="internal")
    cluster.create("a1 a2 b1")
    assert not may_need_moves(cluster.state, {}) and not cluster.next_moves()
    assert may_need_moves(cluster.state, {"internal": 3})
    (moved,) = cluster.next_moves(internal=3)
    assert moved > {"b1", "c1"}
    with pytest.raises(MetadataError, match="would undo this move"):
        placed_by_hand(
            cluster.state, [PlannedReplicaMove("internal", 0, ("a1", "a2", "c1"))], {"internal": 3}
        )


# -- fitness


def test_unfit_broker_gets_a_replica_only_if_no_other_can_and_never_leads():
    cluster = Cluster("a1 a2 b1 c1", unfit="c1")
    assert "c1" not in itertools.chain(*cluster.place(6, 3))
    assert all("c1" in replicas[1:] for replicas in cluster.place(6, 4))


def test_rebalance_relieves_an_unfit_broker_and_gives_it_nothing():
    cluster = Cluster("-1 -2 -3 -4", unfit="-1 -2")
    cluster.create(*["-1"] * 6)
    assert Counter(cluster.rebalanced()) == {("-1",): 2, ("-3",): 2, ("-4",): 2}
    cluster = Cluster("a1 a2 b1", unfit="b1")
    cluster.create("a1 a2", "a2 a1", "a1 b1", "a2 b1", "a1 b1", "a2 b1")
    assert plan(cluster.state.streams.values(), cluster.state.brokers.values()) == {}


def test_removal_avoids_an_unfit_broker():
    cluster = Cluster("a1 a2 b1 b2", unfit="a2")
    cluster.create("a1 b1")
    cluster.apply(SetMaintenanceFlagOperation("a1", BrokerMaintenanceFlag.REMOVED))
    assert cluster.next_moves() == [{"b1", "b2"}]


def test_repeated_registration_changes_only_machine_and_fitness():
    cluster = Cluster(SIX)
    cluster.create("a1 b1 c1")
    before, stream = cluster.state.brokers["a1"], cluster.state.stream("orders")
    cluster.register("a1", machine="other", unfit=True)
    for state in cluster.state, copy_of(cluster.state):
        assert state.brokers["a1"] == replace(before, machine="other", unfit=True)
        assert state.stream("orders") == stream


def test_open_upgrade_stores_only_what_earlier_releases_know():
    record = Cluster("a1", unfit="a1", level=FeatureLevel.TOPOLOGY - 1).state.brokers["a1"]
    assert (record.zone, record.machine, record.unfit) == ("a", "", False)


# -- risks


@pytest.mark.parametrize(
    ("names", "replicas", "min_isr", "cause"),
    [
        (SIX, "a1 b1 c1", 2, None),
        (SIX, "a1 b1", 1, None),
        (SIX, "a1 a2 b1", 1, "zone_shared"),  # a majority is needed anyway
        (SIX, "a1 a2", 1, "zone_shared"),
        (SIX, "a1", 1, "few_replicas"),
        (SIX, "a1 b1", 2, "few_replicas"),
        ("a1 a2 b1 b2", "a1 a2 b1", 2, "few_zones"),
        ("a1 a2 b1 b2", "a1 a2 b1 b2", 2, "few_zones"),
        ("a1x a1y a2", "a1x a1y", 1, "machine_shared"),
        ("-1x -1y -2", "-1x -1y", 1, "machine_shared"),
        ("-1x -1y -2", "-1x -1y -2", 2, "few_machines"),
        ("-1 -2 -3", "-1", 1, None),
        ("-1x -1y -1z", "-1x -1y -1z", 2, None),
    ],
)
def test_partition_is_at_risk_if_too_few_replicas_would_remain_to_commit(names, replicas, min_isr, cause):
    cluster = Cluster(names)
    cluster.create(replicas, min_isr=min_isr)
    single = {"one_replica": [0]} if len(replicas.split()) == 1 else {}
    assert cluster.risks() == single | ({cause: [0]} if cause else {})


@pytest.mark.parametrize(
    ("names", "voters", "at_risk"),
    [
        (SIX, "a1 a2 b1 b2 c1", False),
        (SIX, "a1 a2 b1 c1", True),
        ("a1 a2 b1", "a1 a2 b1", True),
        ("-1x -1y -2", "-1x -1y -2", True),
        ("-1 -2", "-1", False),
        ("-1x -1y -1z", "-1x -1y -1z", False),
    ],
)
def test_majority_is_at_risk_if_half_of_the_voters_fail_together(names, voters, at_risk):
    assert Cluster(names).risks(voters) == ({"majority": []} if at_risk else {})


def test_server_without_a_zone_is_reported_if_others_have_one():
    assert Cluster("a1 b1 -1").risks() == {"zone_unknown": []}


def test_single_machine_is_not_reported_while_its_servers_start_after_a_reboot():
    cluster = Cluster("-1x -1y -1z")
    cluster.create("-1x -1y")
    cluster.fence("-1z")
    for name in "-1x", "-1y":
        cluster.register(name, machine="rebooted")
    assert cluster.risks("-1x -1y -1z") == {}

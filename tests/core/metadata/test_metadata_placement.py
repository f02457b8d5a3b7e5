"""Placement of new partitions is balanced and deterministic."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from liftbridge.core.metadata.placement import BrokerLoad, ReplicaPlacement, place
from liftbridge.core.metadata.topology import Topology

broker_loads = st.lists(
    st.builds(BrokerLoad, st.text(min_size=1, max_size=3), st.integers(0, 50), st.integers(0, 50)),
    min_size=1,
    max_size=6,
    unique_by=lambda load: load.broker,
)


def test_partitions_of_one_request_go_to_different_brokers():
    idle = [BrokerLoad(broker, 0, 0) for broker in ("c", "a", "b")]
    assert place(3, 1, idle, Topology()) == (
        ReplicaPlacement(("a",), "a"),
        ReplicaPlacement(("b",), "b"),
        ReplicaPlacement(("c",), "c"),
    )


def test_least_loaded_brokers_get_new_partitions():
    loads = [BrokerLoad("a", 5, 0), BrokerLoad("b", 1, 4), BrokerLoad("c", 2, 3)]
    assert place(1, 2, loads, Topology()) == (ReplicaPlacement(("c", "b"), "c"),)


@given(broker_loads, st.integers(1, 40), st.data())
def test_placement_is_valid_and_balanced(loads, partitions, data):
    factor = data.draw(st.integers(1, len(loads)))
    placements = place(partitions, factor, loads, Topology())

    assert len(placements) == partitions
    known = {load.broker for load in loads}
    for placement in placements:
        assert placement.leader == placement.replicas[0], "else it leads for a moment only"
        assert len(set(placement.replicas)) == factor
        assert set(placement.replicas) <= known
    # Whoever got a replica has, before the last it got, no more than anybody else has at the end.
    hosted = Counter({load.broker: load.partitions for load in loads})
    given_out = Counter(broker for placement in placements for broker in placement.replicas)
    hosted.update(given_out)
    if factor == 1:
        assert all(hosted[broker] - 1 <= min(hosted.values()) for broker in given_out)


@given(broker_loads, st.integers(1, 40), st.randoms(use_true_random=False))
def test_placement_does_not_depend_on_the_order_of_brokers(loads, partitions, random):
    shuffled = list(loads)
    random.shuffle(shuffled)
    assert place(partitions, 1, loads, Topology()) == place(partitions, 1, shuffled, Topology())
    assert place(partitions, len(loads), loads, Topology()) == place(
        partitions, len(loads), shuffled, Topology()
    )


@given(broker_loads, st.lists(st.integers(1, 12), min_size=1, max_size=4))
def test_leaders_of_a_growing_stream_are_spread_whatever_else_the_brokers_lead(loads, additions):
    leaders = []
    for partitions in additions:
        leaders += [each.leader for each in place(partitions, len(loads), loads, Topology(), leaders)]
        counts = [leaders.count(load.broker) for load in loads]
        assert max(counts) - min(counts) <= 1

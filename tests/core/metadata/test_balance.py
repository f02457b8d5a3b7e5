"""The plan for rebalancing replicas."""

from __future__ import annotations

import uuid
from collections import Counter
from itertools import islice

from hypothesis import given, settings
from hypothesis import strategies as st

from liftbridge.core.metadata.balance import ReplicaPlanner, plan
from liftbridge.core.metadata.broker_operations import ShutdownKind
from liftbridge.core.metadata.brokers import BrokerState, RegisteredBroker
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord, StreamSettings

NAMES = "abcdef"


def broker(
    name: str, zone: str = "", state: BrokerState = BrokerState.ACTIVE, **marks: bool
) -> RegisteredBroker:
    number = ord(name)
    return RegisteredBroker(
        name, uuid.UUID(int=number), number, (), zone, 1, ShutdownKind.CLEAN, number, state, **marks
    )


def stream(number: int, *replicas: str, **changes) -> StreamRecord:
    """A stream with a partition for each text, whose letters are its servers."""
    partitions = tuple(
        PartitionRecord(place, tuple(held), tuple(held), held[0], 1, 1, **changes)
        for place, held in enumerate(replicas)
    )
    return StreamRecord(f"s{number}", "x", "", uuid.UUID(int=number), 0, StreamSettings(), partitions)


def carried_out(streams: list[StreamRecord], changes) -> list[StreamRecord]:
    """The streams as they are when that has been done."""
    return [
        stream(
            each.stream_id.int,
            *("".join(changes.get((each.stream_id, one.id), one.replicas)) for one in each.partitions),
        )
        for each in streams
    ]


def held(streams: list[StreamRecord]) -> Counter[str]:
    return Counter(name for each in streams for one in each.partitions for name in one.replicas)


def preferred(streams: list[StreamRecord]) -> Counter[str]:
    return Counter(one.replicas[0] for each in streams for one in each.partitions)


def moved(streams: list[StreamRecord], changes) -> int:
    """How many replicas go somewhere else."""
    before = {(each.stream_id, one.id): set(one.replicas) for each in streams for one in each.partitions}
    return sum(len(set(replicas) - before[where]) for where, replicas in changes.items())


def spans(counts: Counter[str], names: str) -> int:
    return max(counts[name] for name in names) - min(counts[name] for name in names)


def test_new_broker_gets_its_share_with_the_fewest_moves():
    streams = [stream(number, "abc", "bca", "cab") for number in range(4)]
    changes = plan(streams, [broker(name) for name in "abcd"])
    assert moved(streams, changes) == 9  # of 36 replicas
    after = carried_out(streams, changes)
    assert set(held(after).values()) == {9}
    assert set(preferred(after).values()) == {3}


def test_balanced_replicas_do_not_move():
    streams = [stream(1, "abc", "bca", "cab"), stream(2, "ab", "bc", "ca")]
    assert plan(streams, [broker(name) for name in "abc"]) == {}


def test_stream_on_one_broker_is_spread_by_exchanges():
    streams = [stream(1, "a", "a", "a"), stream(2, "b", "b", "b"), stream(3, "c", "c", "c")]
    after = carried_out(streams, plan(streams, [broker(name) for name in "abc"]))
    assert set(held(after).values()) == {3}
    for each in after:
        assert set(held([each]).values()) == {1}


def test_different_zones_take_precedence_over_even_load():
    brokers = [broker("a", "east"), broker("b", "east"), broker("c", "west")]
    streams = [stream(1, "ab", "ba", "ab", "ba")]
    after = carried_out(streams, plan(streams, brokers))
    for one in after[0].partitions:
        assert "c" in one.replicas
    assert held(after) == {"a": 2, "b": 2, "c": 4}


def test_leaders_are_balanced_across_brokers_without_common_partitions():
    # a and c share no partition: b passes one on.
    streams = [stream(1, "ab", "ab", "ab", "bc", "bc", "cb")]
    changes = plan(streams, [broker(name) for name in "abc"])
    assert spans(preferred(carried_out(streams, changes)), "abc") <= 1


def test_leaders_of_each_stream_are_spread_although_the_totals_are_even():
    streams = [stream(1, *["abc", "cab"] * 12), stream(2, *["bca"] * 12)]
    changes = plan(streams, [broker(name) for name in "abc"])
    assert (len(changes), moved(streams, changes)) == (16, 0)
    assert [spans(preferred([each]), "abc") for each in carried_out(streams, changes)] == [0, 0]


@settings(max_examples=60, deadline=None, derandomize=True)
@given(st.lists(st.lists(st.permutations("abcd").map("".join), min_size=1, max_size=12), max_size=5))
def test_fully_replicated_streams_get_even_leaders(layout):
    streams = [stream(number, *held) for number, held in enumerate(layout)]
    after = carried_out(streams, plan(streams, [broker(name) for name in "abcd"]))
    assert spans(preferred(after), "abcd") <= 1
    assert all(spans(preferred([each]), "abcd") <= 1 for each in after)


def test_removed_broker_gets_no_replicas_and_unavailable_ones_keep_theirs():
    brokers = [broker("a", removing=True), broker("b", drained=True), broker("c"), broker("d"), broker("e")]
    brokers.append(broker("f", state=BrokerState.FENCED))
    streams = [stream(1, "abc", "acf", "ab"), stream(2, "a", paused=True)]
    after = carried_out(streams, plan(streams, brokers))
    assert "a" not in held(after)
    assert held(after)["b"] == 2
    assert held(after)["f"] == 1


def test_running_move_is_changed_only_if_its_target_is_dead():
    brokers = [broker("a", removing=True), broker("b"), broker("c"), broker("d", state=BrokerState.FENCED)]
    under_way = stream(1, "cab", adding=("c",), removing=("a",))
    assert plan([under_way], brokers) == {}
    to_the_dead = stream(1, "dab", adding=("d",), removing=("a",))
    assert plan([to_the_dead], brokers) == {(uuid.UUID(int=1), 0): ("c", "b")}
    # What an operator has begun by himself is his.
    assert plan([stream(1, "db", adding=("d",))], brokers) == {}


def test_rebalance_moves_as_few_partitions_as_possible():
    held = ["abc", "bcd", "cde", "dea", "eab"]
    streams = [stream(number, *held) for number in range(200)]
    assert moved(streams, plan(streams, [broker(name) for name in NAMES])) == 500  # of 3000 replicas


replicas = st.lists(st.sampled_from(NAMES[:5]), min_size=1, max_size=3, unique=True).map("".join)
layouts = st.lists(st.lists(replicas, min_size=1, max_size=6), min_size=1, max_size=5)
zones = st.lists(st.sampled_from(["", "", "east", "west"]), min_size=6, max_size=6)


@settings(max_examples=60, deadline=None)  # each carries out a whole plan
@given(layouts, zones, st.integers(1, 4), st.sets(st.sampled_from(NAMES), max_size=2))
def test_plan_executed_in_steps_converges_to_an_equal_result(layout, zones, lot, going):
    """The plan is computed again after each step, until it is empty."""
    brokers = [broker(name, zone, removing=name in going) for name, zone in zip(NAMES, zones, strict=True)]
    streams = [stream(number, *held) for number, held in enumerate(layout)]
    whole = carried_out(streams, plan(streams, brokers))
    now, costs = streams, 0
    for _ in range(200):
        steps = ReplicaPlanner(now, brokers)
        before = steps.replicas
        if not list(islice(steps.steps(), lot)):
            break
        changes = {where: held for where, held in steps.replicas.items() if held != before[where]}
        costs += moved(now, changes)
        now = carried_out(now, changes)
    else:
        raise AssertionError(f"no end: {now}")
    assert plan(now, brokers) == {}
    for end in (whole, now):
        for old, new in zip(streams, end, strict=True):
            for was, is_ in zip(old.partitions, new.partitions, strict=True):
                assert len(set(is_.replicas)) == len(was.replicas)
                assert going.isdisjoint(is_.replicas)
                first, *others = (preferred(end)[name] for name in is_.replicas)
                assert all(first - other < 2 for other in others)
        if len({zone for zone in zones if zone}) == 0:
            rest = "".join(sorted(set(NAMES) - going))
            assert spans(held(end), rest) <= 1

"""Consumer groups in the metadata: assignments, epochs, limits, snapshots and reports."""

from __future__ import annotations

import itertools
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, consumes, invariant, multiple, rule
from metadata_cases import copy_of, create
from rounds import soak

from liftbridge.core.metadata import groups as limits
from liftbridge.core.metadata.assignment import RebalanceBudget, assign, assign_in_bulk
from liftbridge.core.metadata.coordinator_reports import CoordinatorFailureTracker
from liftbridge.core.metadata.groups import (
    ConsumerGroupRecord,
    ConsumerGroupTable,
    GroupMemberRecord,
    choose_coordinator,
)
from liftbridge.core.metadata.operations import (
    ChangeCoordinatorOperation,
    ChangeMembersOperation,
    DeleteStreamOperation,
    JoinGroupOperation,
    LeaveGroupOperation,
    OperationError,
    ReleasePartitionsOperation,
    decode,
)
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.state import ClusterState, SnapshotError
from liftbridge.proto import internal_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

ONE = ReplicaPlacement(("alpha",), "alpha")
STREAMS = ("a", "b", "c", "d")
CONSUMERS = tuple(f"c{number}" for number in range(6))

numbers = itertools.count(1)


def stream(name: str, partitions: int) -> object:
    return create(name, next(numbers), partitions=(ONE,) * partitions)


def with_streams(**partitions: int) -> ClusterState:
    state = ClusterState()
    for name, count in partitions.items():
        state.apply(state.applied_index + 1, stream(name, count))
    return state


def act(state: ClusterState, operation: object) -> object:
    return state.apply(state.applied_index + 1, operation)


def join(state: ClusterState, consumer: str, *streams: str, group: str = "g") -> ConsumerGroupRecord:
    return act(state, JoinGroupOperation(group, consumer, tuple(sorted(streams)), "alpha"))


def leave(state: ClusterState, consumer: str, group: str = "g") -> ConsumerGroupRecord:
    member = state.groups[group].members[consumer]
    return act(state, LeaveGroupOperation(group, consumer, member.joined))


def shares(state: ClusterState, group: str = "g") -> dict:
    return {
        name: {stream: list(share) for stream, share in member.share.items() if share}
        for name, member in state.groups[group].members.items()
    }


def check_assignment(members: dict, partitions: dict) -> None:
    """The invariants of `assignment`, of what each member has."""
    wanted = {name for share in members.values() for name in share}
    for name in wanted:
        owned = [partition for share in members.values() for partition in share.get(name, ())]
        assert sorted(owned) == list(range(partitions.get(name, 0))), (
            "each partition has one owner that wants it"
        )
    total = {consumer: sum(map(len, share.values())) for consumer, share in members.items()}
    for one, other in itertools.permutations(members, 2):
        if any(members[one][name] for name in members[one].keys() & members[other].keys()):
            assert total[one] - total[other] <= 1, "nobody has two more than somebody who could take one"
        if members[one].keys() == members[other].keys():
            for name, share in members[one].items():
                assert len(share) - len(members[other][name]) <= 1, "equals are even in each stream"
    for share in members.values():
        assert list(share) == sorted(share)
        assert all(list(owned) == sorted(owned) for owned in share.values())


# -- assignments ---------------------------------------------------------------------------------------------


def test_two_members_share_four_partitions_and_the_last_gets_all():
    state = with_streams(a=4)
    join(state, "c1", "a")
    assert shares(state) == {"c1": {"a": [0, 1, 2, 3]}}
    join(state, "c2", "a")
    assert shares(state) == {"c1": {"a": [0, 1]}, "c2": {"a": [2, 3]}}
    leave(state, "c1")
    assert shares(state) == {"c2": {"a": [0, 1, 2, 3]}}


def test_assignment_equals_the_example_of_the_original():
    state = with_streams(bar=2, foo=2)
    join(state, "c1", "foo", "bar")
    join(state, "c2", "foo")
    assert shares(state) == {"c1": {"bar": [0, 1]}, "c2": {"foo": [0, 1]}}


def test_members_of_two_streams_are_balanced_in_both():
    state = with_streams(a=2, b=2)
    join(state, "c1", "a", "b")
    join(state, "c2", "a", "b")
    assert shares(state) == {"c1": {"a": [0], "b": [0]}, "c2": {"a": [1], "b": [1]}}


@pytest.mark.parametrize("partitions", [1, 2, 5, 7, 64])
def test_join_and_leave_move_as_few_partitions_as_possible(partitions):
    state = with_streams(a=partitions)
    before: dict = {}
    for number in range(8):
        join(state, f"c{number}", "a")
        now = shares(state)
        for consumer, share in before.items():
            assert set(now[consumer].get("a", ())) <= set(share.get("a", ()))
        assert len(now[f"c{number}"].get("a", ())) == partitions // (number + 1)
        before = now
    for number in range(7):
        leave(state, f"c{number}")
        now = shares(state)
        for consumer, share in now.items():
            assert set(before[consumer].get("a", ())) <= set(share.get("a", ()))
        before = now


subscriptions = st.dictionaries(
    st.sampled_from(CONSUMERS), st.sets(st.sampled_from(STREAMS), min_size=1), min_size=1
)
sizes = st.dictionaries(st.sampled_from(STREAMS), st.integers(1, 9))


@pytest.mark.parametrize("assign", [assign, assign_in_bulk])
@settings(max_examples=soak(50, 100))
@given(subscriptions, sizes, sizes)
def test_any_change_gives_a_balanced_assignment(assign, wanted, before, after):
    """The previous assignment is empty, or has other numbers of partitions."""
    empty = {consumer: dict.fromkeys(sorted(names), ()) for consumer, names in wanted.items()}
    first = assign(empty, before, RebalanceBudget(10**9))
    check_assignment(first, before)
    second = assign(first, after, RebalanceBudget(10**9))
    check_assignment(second, after)
    assert assign(second, after, RebalanceBudget(10**9)) == second, "what is balanced stays"
    assert all(share is second[name] for name, share in assign(second, after, RebalanceBudget(10**9)).items())
    order = dict(reversed(first.items()))
    assert assign(order, after, RebalanceBudget(10**9)) == second, "the order of the members means nothing"


@given(subscriptions, sizes, st.integers(0, 30))
def test_assignment_without_budget_still_covers_every_partition(wanted, partitions, budget):
    empty = {consumer: dict.fromkeys(sorted(names), ()) for consumer, names in wanted.items()}
    members = assign(empty, partitions, RebalanceBudget(budget))
    for name in {name for share in members.values() for name in share}:
        owned = [partition for share in members.values() for partition in share.get(name, ())]
        assert sorted(owned) == list(range(partitions.get(name, 0)))


def test_group_operations_give_the_same_assignments_in_every_version():
    """A journal written by an earlier version must give the same assignments: if this fails, the operations
    on groups need a new layout version."""
    state = with_streams(a=7, b=4, c=1)
    for number, wanted in enumerate(["abc", "ab", "a", "bc", "ab", "c", "abc", "b"]):
        join(state, f"c{number}", *wanted)
    act(state, DeleteStreamOperation("b", state.streams["b"].stream_id))
    leave(state, "c2")
    act(state, create("b", 10**6, partitions=(ONE,) * 5))
    leave(state, "c0")
    assert shares(state) == {
        "c1": {"a": [1, 2, 4]},
        "c3": {"b": [0, 3]},
        "c4": {"a": [3, 6]},
        "c5": {"c": [0]},
        "c6": {"a": [0, 5], "b": [2]},
        "c7": {"b": [1, 4]},
    }


# -- operations ----------------------------------------------------------------------------------------------


def test_group_epoch_is_the_index_of_the_last_change():
    state = with_streams(a=2, b=1)
    assert join(state, "c1", "a").epoch == 0
    assert join(state, "c2", "a", "b").epoch == 4
    assert act(state, ChangeCoordinatorOperation("g", "beta", 4)) == state.groups["g"]
    assert (state.groups["g"].coordinator, state.groups["g"].epoch) == ("beta", 5)
    assert leave(state, "c2").epoch == 6
    act(state, DeleteStreamOperation("b", state.streams["b"].stream_id))
    assert state.groups["g"].epoch == 6, "nobody wants it any more"
    act(state, DeleteStreamOperation("a", state.streams["a"].stream_id))
    assert state.groups["g"].epoch == 8
    act(state, stream("a", 3))
    assert state.groups["g"].epoch == 9
    assert shares(state) == {"c1": {"a": [0, 1, 2]}}
    assert leave(state, "c1") == ConsumerGroupRecord("g", "beta", 10, {})
    assert dict(state.groups) == {}
    assert join(state, "c1", "a").epoch == 0


def test_first_join_names_the_coordinator():
    state = with_streams(a=1)
    assert act(state, JoinGroupOperation("g", "c1", ("a",), "beta")).coordinator == "beta"
    assert act(state, JoinGroupOperation("g", "c2", ("a",), "gamma")).coordinator == "beta"
    assert {broker: count for broker, count in state.coordinated.items() if count} == {"beta": 1}
    assert choose_coordinator(["gamma", "beta", "alpha"], state.coordinated) == "alpha"
    assert choose_coordinator(["beta", "gamma"], state.coordinated) == "gamma"
    assert choose_coordinator(["beta"], state.coordinated) == "beta"


def test_join_that_would_replace_a_member_that_has_just_left_is_told_to_join_again():
    state = with_streams(a=1)
    joined = join(state, "c", "a").members["c"].joined
    leave(state, "c")
    with pytest.raises(MetadataError) as caught:
        act(state, JoinGroupOperation("g", "c", ("a",), "alpha", replaced=joined))
    assert caught.value.reason is Reason.NOT_A_MEMBER


INVALID = Reason.INVALID_ARGUMENT
REFUSED = Reason.FAILED_PRECONDITION
FULL = Reason.RESOURCE_EXHAUSTED


@pytest.mark.parametrize(
    ("operation", "code"),
    [
        (JoinGroupOperation("", "c", ("a",), "alpha"), INVALID),
        (JoinGroupOperation("g", "", ("a",), "alpha"), INVALID),
        (JoinGroupOperation("g", "c", (), "alpha"), INVALID),
        (JoinGroupOperation("g", "c", ("b", "a"), "alpha"), INVALID),
        (JoinGroupOperation("g", "c", ("a", "a"), "alpha"), INVALID),
        (JoinGroupOperation("new", "c", ("a",), ""), INVALID),
        (JoinGroupOperation("g", "c", tuple(f"s{number:04}" for number in range(501)), "alpha"), INVALID),
        (JoinGroupOperation("g" * 257, "c", ("a",), "alpha"), INVALID),
        (JoinGroupOperation("g", "c1", ("a",), "alpha"), REFUSED),
        (JoinGroupOperation("g", "c", ("a", "nope"), "alpha"), REFUSED),
        (JoinGroupOperation("new", "c", ("nope",), "alpha"), REFUSED),
        (LeaveGroupOperation("new", "c1", 3), Reason.NOT_FOUND),
        (LeaveGroupOperation("g", "c", 3), REFUSED),
        (LeaveGroupOperation("g", "c1", 2), REFUSED),
        (ChangeCoordinatorOperation("new", "beta", 4), Reason.NOT_FOUND),
        (ChangeCoordinatorOperation("g", "beta", 3), REFUSED),
        (ChangeCoordinatorOperation("g", "alpha", 4), REFUSED),
        (ChangeCoordinatorOperation("g", "", 4), REFUSED),
    ],
)
def test_invalid_group_operations_are_refused(operation, code):
    state = with_streams(a=2, b=1)
    join(state, "c1", "a")
    join(state, "c2", "a")
    before = state.snapshot()
    for attempt in (state.check, lambda operation: act(state, operation)):
        with pytest.raises(MetadataError) as caught:
            attempt(operation)
        assert caught.value.code is code
        assert caught.value.text
    assert state.snapshot() == before


def test_late_expiry_does_not_remove_a_rejoined_member():
    state = with_streams(a=1)
    join(state, "c1", "a")
    first = join(state, "c2", "a").members["c2"].joined
    leave(state, "c2")
    join(state, "c2", "a")
    with pytest.raises(MetadataError, match="not a member"):
        act(state, LeaveGroupOperation("g", "c2", first, expired=True))
    assert "c2" in state.groups["g"].members


def test_group_limits_are_enforced(monkeypatch):
    state = with_streams(a=3, b=3, c=1)
    join(state, "c1", "a")
    join(state, "c1", "c", group="h")

    def full(operation: object, text: str) -> None:
        with pytest.raises(MetadataError, match=text) as caught:
            state.check(operation)
        assert caught.value.code is FULL

    with monkeypatch.context() as patch:
        patch.setattr(limits, "MAX_GROUPS", 2)
        full(JoinGroupOperation("new", "c", ("a",), "alpha"), "2 consumer groups")
        state.check(JoinGroupOperation("g", "c", ("a",), "alpha"))
    with monkeypatch.context() as patch:
        patch.setattr(limits, "MAX_MEMBERS", 1)
        full(JoinGroupOperation("g", "c", ("a",), "alpha"), "1 members")
        state.check(JoinGroupOperation("new", "c", ("a",), "alpha"))
    with monkeypatch.context() as patch:
        patch.setattr(limits, "MAX_SUBSCRIPTIONS", 3)
        full(JoinGroupOperation("g", "c", ("a", "b"), "alpha"), "limit of 3 stream subscriptions")
        state.check(JoinGroupOperation("g", "c", ("a",), "alpha"))
    with monkeypatch.context() as patch:
        patch.setattr(limits, "MAX_ASSIGNED", 6)
        full(JoinGroupOperation("g", "c", ("b",), "alpha"), "3 more would exceed the limit of 6")
        state.check(JoinGroupOperation("g", "c", ("a", "c"), "alpha"))  # of which a is counted already
        act(state, DeleteStreamOperation("c", state.streams["c"].stream_id))
        full(create("c", 10**6, partitions=(ONE,) * 4), "subscribed to a stream named 'c'")
        state.check(create("c", 10**6, partitions=(ONE,) * 3))
        state.check(create("d", 10**6, partitions=(ONE,) * 100))


# -- snapshots -----------------------------------------------------------------------------------------------


def test_snapshot_keeps_assignments():
    state = with_streams(a=4)
    join(state, "c1", "a")
    join(state, "c2", "a")
    message = internal_pb2.ClusterSnapshot.FromString(state.snapshot())
    (group,) = message.groups
    for member, owned in zip(group.members, ([1, 3], [0, 2]), strict=True):
        del member.subscriptions[0].partitions[:]
        member.subscriptions[0].partitions.extend(owned)
    state.restore(message.SerializeToString(deterministic=True))
    assert shares(state) == {"c1": {"a": [1, 3]}, "c2": {"a": [0, 2]}}
    join(state, "c3", "a")
    assert shares(state) == {"c1": {"a": [1, 3]}, "c2": {"a": [0]}, "c3": {"a": [2]}}


def _twice(group):
    group.members[1].subscriptions[0].partitions.append(0)


def _not_listed(group):
    group.members[0].subscriptions[0].stream = 1


def _same_member(group):
    group.members[1].consumer_id = "c1"


def _nobody(group):
    del group.members[:]


@pytest.mark.parametrize("damage", [_twice, _not_listed, _same_member, _nobody])
def test_snapshot_with_an_impossible_group_is_rejected(damage):
    state = with_streams(a=4)
    join(state, "c1", "a")
    join(state, "c2", "a")
    before = state.snapshot()
    message = internal_pb2.ClusterSnapshot.FromString(before)
    damage(message.groups[0])
    with pytest.raises(SnapshotError, match="group 'g'"):
        state.restore(message.SerializeToString())
    message = internal_pb2.ClusterSnapshot.FromString(before)
    message.groups.append(message.groups[0])
    with pytest.raises(SnapshotError, match="twice"):
        state.restore(message.SerializeToString())
    assert state.snapshot() == before


# -- everything together -------------------------------------------------------------------------------------


class GroupMachine(RuleBasedStateMachine):
    """Streams and members come and go; beside the state a second one lives on snapshots of it, and a third is
    replayed from the stored operations at the end."""

    members = Bundle("members")

    def __init__(self) -> None:
        super().__init__()
        self.state = ClusterState()
        self.copy = ClusterState()
        self.operations: list[bytes] = []
        self.epochs: dict[str, int] = {}

    def act(self, operation: object) -> bool:
        index = self.state.applied_index + 1
        before = self.state.snapshot()
        known = dict(self.state.groups)
        try:
            self.state.apply(index, operation)
        except MetadataError:
            assert self.state.snapshot() == before
            return False
        self.copy.apply(index, operation)
        self.operations.append(operation.encode())
        for group_id, group in self.state.groups.items():
            old = known.get(group_id)
            if old is None:
                assert group.epoch == 0
            elif group is not old:
                assert group.epoch == index > old.epoch
        return True

    @rule(name=st.sampled_from(STREAMS), partitions=st.integers(1, 7))
    def create_stream(self, name, partitions):
        self.act(create(name, len(self.operations), partitions=(ONE,) * partitions))

    @rule(name=st.sampled_from(STREAMS))
    def delete_stream(self, name):
        if name in self.state.streams:
            self.act(DeleteStreamOperation(name, self.state.streams[name].stream_id))

    @rule(
        target=members,
        group=st.sampled_from(["g", "h"]),
        consumer=st.sampled_from(CONSUMERS),
        streams=st.sets(st.sampled_from(STREAMS), min_size=1),
    )
    def join(self, group, consumer, streams):
        if self.act(JoinGroupOperation(group, consumer, tuple(sorted(streams)), "alpha")):
            return group, consumer, self.state.groups[group].members[consumer].joined
        return multiple()

    @rule(target=members, member=consumes(members), instance=st.sampled_from(["", "first", "second"]))
    def take_place(self, member, instance):
        """Another run of a consumer takes the place of a member, and keeps its partitions."""
        group, consumer, joined = member
        before = self.state.groups[group]
        share = before.members[consumer].share
        if not self.act(JoinGroupOperation(group, consumer, tuple(share), "alpha", instance, joined)):
            assert not share.keys() <= self.state.streams.keys()  # a deleted stream cannot be chosen again
            return member
        after = self.state.groups[group].members[consumer]
        assert (after.share, after.instance) == (share, instance)
        return group, consumer, after.joined

    @rule(member=consumes(members), expired=st.booleans())
    def leave(self, member, expired):
        assert self.act(LeaveGroupOperation(*member, expired=expired))

    @rule(group=st.sampled_from(["g", "h"]), broker=st.sampled_from(["alpha", "beta"]))
    def change_coordinator(self, group, broker):
        if group in self.state.groups:
            self.act(ChangeCoordinatorOperation(group, broker, self.state.groups[group].epoch))

    @rule()
    def restore(self):
        self.copy = copy_of(self.state)

    @invariant()
    def every_group_is_balanced(self):
        partitions = {name: len(stream.partitions) for name, stream in self.state.streams.items()}
        for group in self.state.groups.values():
            assert group.members
            check_assignment({name: member.share for name, member in group.members.items()}, partitions)

    @invariant()
    def all_copies_are_equal(self):
        assert self.copy.snapshot() == self.state.snapshot()
        assert self.copy.groups == self.state.groups
        for state in (self.state, self.copy):
            count = {broker: count for broker, count in state.coordinated.items() if count}
            coordinators = [group.coordinator for group in state.groups.values()]
            assert count == {broker: coordinators.count(broker) for broker in set(coordinators)}
            assert state._groups._assigned == sum(
                len(share)
                for group in state.groups.values()
                for member in group.members.values()
                for share in member.share.values()
            )

    def teardown(self):
        replayed = ClusterState()
        for index, stored in enumerate(self.operations, 1):
            replayed.apply(index, decode(stored))
        assert replayed.snapshot() == self.state.snapshot()


TestGroupMachine = pytest.mark.slow(GroupMachine.TestCase)
TestGroupMachine.settings = settings(max_examples=soak(20, 60), stateful_step_count=40, deadline=None)

ids = st.text(max_size=6)
group_operations = (
    st.builds(
        JoinGroupOperation,
        ids,
        ids,
        st.lists(ids, max_size=4).map(tuple),
        ids,
        ids,
        st.integers(0, 2**64 - 1),
    )
    | st.builds(LeaveGroupOperation, ids, ids, st.integers(0, 2**64 - 1), st.booleans())
    | st.builds(ChangeCoordinatorOperation, ids, ids, st.integers(0, 2**64 - 1))
)


@given(group_operations, st.data())
def test_encoded_group_operations_do_not_change(operation, data):
    assert decode(operation.encode()) == operation
    damaged = bytearray(operation.encode())
    position = data.draw(st.integers(0, len(damaged) - 1))
    damaged[position] = data.draw(st.integers(0, 255))
    try:
        decode(bytes(damaged))
    except OperationError as error:
        assert str(error)


# -- reports -------------------------------------------------------------------------------------------------


def group_of(count: int, coordinator: str = "alpha") -> ConsumerGroupRecord:
    members = {f"c{number}": GroupMemberRecord(f"c{number}", number, {}) for number in range(count)}
    return ConsumerGroupRecord("g", coordinator, 1, members)


@pytest.mark.parametrize(("members", "needed"), [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3)])
def test_reports_of_a_majority_replace_the_coordinator(members, needed):
    reports = CoordinatorFailureTracker(10.0)
    group = group_of(members)
    for number in range(members):
        for _ in range(2):  # the same member again changes nothing
            assert reports.add(group, f"c{number}", 0.0) == (number + 1 >= needed)


def test_reports_are_dropped_when_none_comes_for_the_timeout():
    reports = CoordinatorFailureTracker(10.0)
    group = group_of(3)
    assert not reports.add(group, "c0", 0.0)
    assert not reports.add(group, "c1", 10.5)
    assert reports.add(group, "c2", 20.5)


def test_reports_of_former_members_do_not_count():
    reports = CoordinatorFailureTracker(10.0)
    assert not reports.add(group_of(4), "c3", 0.0)
    assert not reports.add(group_of(3), "c0", 0.0)
    assert reports.add(group_of(3), "c1", 0.0)


def test_reports_about_one_coordinator_do_not_count_against_the_next():
    reports = CoordinatorFailureTracker(10.0)
    assert not reports.add(group_of(3), "c0", 0.0)
    assert not reports.add(group_of(3, "beta"), "c1", 0.0)
    for forget in (lambda: reports.forget("g"), reports.clear):
        forget()
        assert not reports.add(group_of(3), "c0", 0.0)
        assert reports.add(group_of(3), "c1", 0.0)


@pytest.mark.parametrize("seed", range(5))
def test_cooperative_member_owns_a_partition_until_it_releases_it_or_leaves(seed):
    def owners():
        group = state.groups["g"]
        found = [[name for name in group.members if group.owns(name, "a", each)] for each in range(7)]
        return [name for (name,) in found]

    draw = random.Random(seed)
    state = with_streams(a=7)
    join(state, "old client", "a")
    releases = {name: [] for name in CONSUMERS}
    for _ in range(200):
        name = draw.choice(CONSUMERS)
        member = state.groups["g"].members.get(name)
        before = owners()
        given_up = ()
        if member is None:
            act(state, decode(JoinGroupOperation("g", name, ("a",), "alpha", name, 0, 1000).encode()))
        elif draw.random() < 0.4:
            leave(state, name)
            given_up = range(7)
        else:
            releases[name].append(member.revoked)
            release = draw.choice(releases[name][-3:])  # perhaps a delayed duplicate
            group = act(state, decode(ReleasePartitionsOperation("g", name, release).encode()))
            assert set(group.members[name].revoked) == set(member.revoked) - set(release)
            given_up = [each.partition for each in release if each in member.revoked]
        for partition, (old, new) in enumerate(zip(before, owners(), strict=True)):
            assert old in (new, "old client") or (old == name and partition in given_up)
        assert ConsumerGroupTable.decode(state._groups.encode()).by_id == state.groups


# -- batches -------------------------------------------------------------------------------------------------


def joins(numbers, streams=("a",), **fields) -> list[JoinGroupOperation]:
    return [
        JoinGroupOperation("g", f"c{number}", tuple(sorted(streams)), "alpha", **fields) for number in numbers
    ]


def change(state: ClusterState, *changes: object) -> ConsumerGroupRecord:
    return act(state, decode(ChangeMembersOperation("g", changes).encode()))


@pytest.mark.parametrize(
    ("streams", "partitions", "before", "after"),
    [(1, 1000, 1, 1000), (1, 1001, 500, 1000), (10, 100, 1, 1000), (50, 200, 100, 150), (400, 1, 1, 100)],
)
def test_many_joins_at_once_are_balanced_within_the_budget(streams, partitions, before, after):
    sizes = {f"s{number}": partitions for number in range(streams)}
    state = with_streams(**sizes)
    assert change(state, *joins(range(before), sizes, handover_timeout_ms=1)).epoch == 0
    group = change(state, *joins(range(before, after), sizes))
    counts = [[len(member.share[name]) for name in sizes] for member in group.members.values()]
    totals = list(map(sum, counts))
    assert sum(totals) == streams * partitions
    assert all(max(column) - min(column) <= 1 for column in (totals, *zip(*counts, strict=True)))
    assert len(group.unreleased) == sum(totals[before:]), "partitions move only to the new members"


def test_many_joins_with_other_streams_are_balanced_within_the_budget():
    state = with_streams(a=999, b=1)
    join(state, "first", "a")
    group = change(state, *joins(range(999), "ab"))
    assert {len(group.granted(member)) for member in group.members.values()} == {1}


def test_batch_releases_leaves_and_joins_in_one_epoch():
    state = with_streams(a=2)
    change(state, *joins([0], handover_timeout_ms=1))
    first, second = change(state, *joins([1])).members.values()
    release = ReleasePartitionsOperation("g", "c0", first.revoked)
    group = change(
        state, release, LeaveGroupOperation("g", "c1", second.joined), *joins([2], work_timeout_ms=7)
    )
    assert (group.epoch, list(group.members)) == (state.applied_index, ["c0", "c2"])
    assert group.owns("c2", "a", 1)
    assert copy_of(state).groups["g"].members["c2"].work_timeout_ms == 7


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ([], Reason.INVALID_ARGUMENT),
        (joins([1, 1]), Reason.INVALID_ARGUMENT),
        ([JoinGroupOperation("other", "c1", ("a",), "alpha")], Reason.INVALID_ARGUMENT),
        (joins([1, 0]), Reason.ALREADY_MEMBER),
        ([*joins([1]), LeaveGroupOperation("g", "c0", 1)], Reason.NOT_A_MEMBER),
        (joins(range(1, limits.MAX_MEMBERS + 1)), Reason.RESOURCE_EXHAUSTED),
        (joins(range(1, 501), [f"s{number}" for number in range(100)]), Reason.RESOURCE_EXHAUSTED),
    ],
)
def test_batch_is_refused_as_a_whole(changes, reason):
    state = with_streams(a=2, **{f"s{number}": 1 for number in range(100)})
    join(state, "c0", "a")
    before = state.snapshot()
    with pytest.raises(MetadataError) as refusal:
        change(state, *changes)
    assert (refusal.value.reason, state.snapshot()) == (reason, before)


def test_batch_in_a_batch_is_not_decoded():
    with pytest.raises(OperationError):
        decode(ChangeMembersOperation("g", (ChangeMembersOperation("g", ()),)).encode())

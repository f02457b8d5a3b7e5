"""Changes of Raft membership, computed from current members and registered servers."""

from __future__ import annotations

import itertools
import uuid
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from liftbridge.broker.cluster.members.membership_rules import (
    AddLearnerAction,
    DemoteVoterAction,
    PromoteLearnerAction,
    RemoveRaftNodeAction,
    membership_changes,
)
from liftbridge.core.metadata.broker_operations import ShutdownKind
from liftbridge.core.metadata.brokers import BrokerState, RegisteredBroker
from liftbridge.core.raft import RaftMembership

ACTIVE, FENCED, REMOVED = BrokerState.ACTIVE, BrokerState.FENCED, BrokerState.REMOVED


def brokers(**nodes: tuple[int, BrokerState]) -> dict[str, RegisteredBroker]:
    return {
        name: RegisteredBroker(name, uuid.UUID(int=node), 1, (), "", 0, ShutdownKind.CLEAN, node, state)
        for name, (node, state) in nodes.items()
    }


def members(voters=(), learners=()) -> RaftMembership:
    return RaftMembership(frozenset(voters), frozenset(learners))


def drained(**nodes: int) -> dict[str, RegisteredBroker]:
    found = brokers(**{name: (node, ACTIVE) for name, node in nodes.items()})
    return {name: replace(broker, drained=True) for name, broker in found.items()}


def removing(**nodes: int) -> dict[str, RegisteredBroker]:
    return {name: replace(broker, removing=True) for name, broker in drained(**nodes).items()}


THREE = brokers(a=(1, ACTIVE), b=(2, ACTIVE), c=(3, ACTIVE))


@pytest.mark.parametrize(
    "who, registered, most, wanted",
    [
        (members([1]), {}, 0, []),
        (members([1]), brokers(a=(1, ACTIVE)), 0, []),
        (members([1]), brokers(a=(1, ACTIVE), b=(2, FENCED)), 0, [AddLearnerAction(2)]),
        (members([1], [2]), brokers(a=(1, ACTIVE), b=(2, FENCED)), 0, []),
        (members([1], [2, 3]), THREE, 0, [PromoteLearnerAction(2), PromoteLearnerAction(3)]),
        (members([1, 2], [3]), THREE, 0, [PromoteLearnerAction(3)]),
        # A second vote would only mean that both are needed.
        (members([1], [2]), brokers(a=(1, ACTIVE), b=(2, ACTIVE)), 0, []),
        (members([1, 2, 3], [4]), THREE | brokers(d=(4, ACTIVE)), 0, []),
        # But the first one is to go.
        (members([1], [2]), brokers(b=(2, ACTIVE)) | drained(a=1), 0, [PromoteLearnerAction(2)]),
        (members([1], [2, 3]), THREE, 2, []),
        (members([1, 2], [3]), THREE, 3, [PromoteLearnerAction(3)]),
        (members([1, 2, 3]), THREE, 0, []),
        # A disk was replaced: the node that it was goes first.
        (
            members([1, 2, 3]),
            brokers(a=(1, ACTIVE), b=(20, FENCED), c=(3, ACTIVE)),
            0,
            [RemoveRaftNodeAction(2), AddLearnerAction(20)],
        ),
        # A server has gone for good.
        (
            members([1, 2, 3]),
            brokers(a=(1, ACTIVE), b=(2, REMOVED), c=(3, ACTIVE)),
            0,
            [RemoveRaftNodeAction(2)],
        ),
        # One that is dead has a vote that another could use.
        (
            members([1, 2], [3]),
            brokers(a=(1, ACTIVE), b=(2, FENCED), c=(3, ACTIVE)),
            2,
            [DemoteVoterAction(2)],
        ),
        (members([1, 2, 3]), brokers(a=(1, ACTIVE), b=(2, FENCED), c=(3, ACTIVE)), 3, []),
        # The leader stays, whatever is known of it: it was begun before servers registered.
        (members([1, 2, 3]), brokers(b=(2, ACTIVE), c=(3, ACTIVE)), 0, []),
        # A removal has left an even number.
        (members([1, 2]), brokers(a=(1, ACTIVE), b=(2, ACTIVE)), 0, [DemoteVoterAction(2)]),
        (members([1, 2, 3, 4]), THREE | brokers(d=(4, ACTIVE)) | drained(b=2), 0, [DemoteVoterAction(2)]),
        (members([1, 2]), brokers(b=(2, ACTIVE)) | drained(a=1), 0, []),
        # The only voter has a successor whatever the limit is.
        (members([1], [2]), brokers(b=(2, ACTIVE)) | drained(a=1), 1, [PromoteLearnerAction(2)]),
        # Without the one that leaves, the dead one would cost the majority.
        (
            members([1, 2, 3]),
            brokers(a=(1, ACTIVE), c=(3, FENCED)) | removing(b=2),
            0,
            [DemoteVoterAction(3)],
        ),
        (
            members([1, 2, 3, 4, 5]),
            brokers(a=(1, ACTIVE), c=(3, FENCED), d=(4, ACTIVE)) | drained(b=2, e=5),
            0,
            [DemoteVoterAction(3)],
        ),
        # A drain does not leave a single voter.
        (members([1, 2, 3]), brokers(a=(1, ACTIVE), c=(3, FENCED)) | drained(b=2), 0, []),
    ],
)
def test_next_membership_change_depends_on_registered_brokers(who, registered, most, wanted):
    assert membership_changes(who, registered, most, own=1) == wanted


@pytest.mark.parametrize(
    "who, registered, most",
    [
        (members([1, 2, 3]), brokers(b=(2, FENCED), c=(3, FENCED)), 0),
        (members([1, 2, 3], [4]), brokers(b=(2, FENCED), c=(3, FENCED), d=(4, ACTIVE)), 3),
        (members([1, 2, 3], [4]), brokers(b=(2, BrokerState.DRAINING), c=(3, FENCED), d=(4, ACTIVE)), 3),
        (
            members([1, 2, 3, 4, 5]),
            brokers(b=(2, ACTIVE), c=(3, FENCED), d=(4, FENCED), e=(5, FENCED)),
            0,
        ),
    ],
)
def test_voters_keep_their_votes_while_a_majority_stops(who, registered, most):
    """Whichever of them returns first must restore the majority."""
    assert membership_changes(who, brokers(a=(1, ACTIVE)) | registered, most, own=1) == []


CONDITIONS = {
    "A": {},
    "F": {"state": FENCED},
    "S": {"state": BrokerState.DRAINING},  # stopping
    "D": {"drained": True},
    "R": {"removing": True},
}


@pytest.mark.parametrize(
    ("voters", "learners", "zones", "limit", "expected"),
    [
        # Voters are added up to the next odd count, and drained learners come last.
        ("AAA", "AA", "", 0, "+4 +5"),
        ("AAA", "DA", "", 0, "+5 +4"),
        ("AAA", "AF", "", 0, ""),
        ("AAA", "AA", "", 3, ""),
        ("AF", "A", "", 0, "+3"),
        # A marked voter is replaced before a dead one, but not by another marked server.
        ("ADF", "A", "", 3, "+4"),
        ("ADA", "R", "", 3, ""),
        # A dead voter loses its vote only if it is in the way and a majority is active.
        ("AAF", "A", "", 3, "-3"),
        ("AAF", "A", "", 0, ""),
        ("ASF", "A", "", 3, ""),
        ("ARF", "", "", 0, "-3"),
        ("ADF", "", "", 0, ""),
        # Votes spread over zones only among active servers.
        ("AAA", "A", "aabc", 3, "+4"),
        ("AAS", "A", "aabc", 3, ""),
        ("AAA", "D", "aabc", 3, ""),
        # A wrong count costs dead voters their vote first, then marked ones, then the most crowded.
        ("ADAF", "", "", 0, "-4 -2"),
        ("AAAA", "", "aabc", 0, "-2 -4 -3"),
        ("AAAAA", "", "", 3, "-5 -4 -3 -2"),
        ("AAAA", "F", "", 3, "-4 -3 -2"),
        ("AAAA", "F", "", 0, ""),
        ("DAAA", "", "", 0, ""),
    ],
)
def test_promotions_and_demotions(voters, learners, zones, limit, expected):
    """Each letter is the condition of a node, beginning with the leader, node 1. "+4" promotes node 4."""
    letters = voters + learners
    registered = {
        name: replace(broker, **CONDITIONS[letters[broker.node_id - 1]])
        for name, broker in in_zones(zones or "a" * len(letters)).items()
    }
    ids = range(1, len(letters) + 1)
    changes = membership_changes(members(ids[: len(voters)], ids[len(voters) :]), registered, limit, own=1)
    signs = {PromoteLearnerAction: "+", DemoteVoterAction: "-"}
    assert " ".join(f"{signs[type(change)]}{change.node}" for change in changes) == expected


nodes = st.integers(1, 6)


@given(
    st.sets(nodes),
    st.sets(nodes),
    st.dictionaries(nodes, st.sampled_from(BrokerState)),
    st.integers(0, 4),
    st.sets(nodes),
    st.lists(st.tuples(st.sampled_from(["", "a", "b", "c"]), st.sampled_from(["", "x", "y"])), min_size=6),
)
def test_membership_changes_converge(voters, learners, states, most, marked, places):
    who = members(voters | {1}, learners - voters - {1})
    registered = brokers(**{f"b{node}": (node, state) for node, state in states.items()})
    registered = {name: replace(each, drained=each.node_id in marked) for name, each in registered.items()}
    placed = zip(registered.items(), places, strict=False)
    settled(
        who, {name: replace(each, zone=zone, machine=host) for (name, each), (zone, host) in placed}, most
    )
    who = settled(who, registered, most)
    wanted = {node for node, state in states.items() if state is not REMOVED} | {1}
    assert who.voters | who.learners == wanted
    if 1 in marked:
        return  # the next leader continues
    assert not most or len(who.voters) <= most
    alive = {node for node in wanted if node == 1 or states[node] in (ACTIVE, BrokerState.DRAINING)}
    assert len(who.voters) % 2 == 1 or who.learners - alive
    # At most one waits for a companion.
    assert len(alive - who.voters) <= 1 or (most and len(who.voters) + 2 > most)


def in_zones(zones: str, field: str = "zone") -> dict[str, RegisteredBroker]:
    """Active servers with the nodes 1, 2 and so on, one for each letter."""
    found = brokers(**{f"b{node}": (node, ACTIVE) for node in range(1, len(zones) + 1)})
    return {name: replace(each, **{field: zones[each.node_id - 1]}) for name, each in found.items()}


@pytest.mark.parametrize("field", ["zone", "machine"])
@pytest.mark.parametrize(
    ("zones", "most", "wanted"),
    [
        ("aabbcc", 0, [2, 2, 1]),
        ("aabbcc", 3, [1, 1, 1]),
        ("aaabbbccc", 5, [2, 2, 1]),
        ("aaabc", 0, [1, 1, 1]),  # five voters would give one zone the majority
        ("aaaabbc", 0, [2, 2, 1]),
        ("aaabbcc", 0, [3, 2, 2]),
        ("aaab", 0, [2, 1]),  # nothing survives the loss of either zone
        ("aaaaa", 0, [5]),
    ],
)
def test_voters_are_spread_as_servers_join(zones, most, wanted, field):
    who = members([1])
    for count in range(1, len(zones) + 1):
        who = settled(who, in_zones(zones[:count], field), most)
    assert sorted(Counter(zones[node - 1] for node in who.voters).values(), reverse=True) == wanted


@given(st.text("abcd", min_size=1, max_size=8), st.sets(st.integers(1, 8)), st.sampled_from([0, 3, 5]))
def test_majority_survives_the_loss_of_a_zone_whenever_any_voters_would(zones, voters, most):
    def survives(voters):
        return 2 * max(Counter(zones[node - 1] for node in voters).values()) < len(voters)

    every = set(range(1, len(zones) + 1))
    voters = (voters & every) | {1}
    who = settled(members(voters, every - voters), in_zones(zones), most)
    assert survives(who.voters) == any(map(survives, itertools.combinations(every, 3)))


def test_votes_return_to_a_zone_after_its_outage():
    up = in_zones("abcabc")
    down = up | {name: replace(up[name], state=FENCED) for name in ("b3", "b6")}
    during = settled(members([1, 2, 3], [4, 5, 6]), down, 3)
    assert during.voters == {1, 2, 4}
    assert settled(during, up, 3).voters == {1, 2, 3}


def settled(who: RaftMembership, registered, most: int) -> RaftMembership:
    for _ in range(50):
        possible = membership_changes(who, registered, most, own=1)
        if not possible:
            return who
        before, who = who, changed(who, possible[0])
        assert len(before.voters ^ who.voters) <= 1
        assert 1 in who.voters
    raise AssertionError(f"no end: {who}")


def changed(who: RaftMembership, change) -> RaftMembership:
    voters, learners = set(who.voters), set(who.learners)
    voters.discard(change.node)
    learners.discard(change.node)
    if isinstance(change, PromoteLearnerAction):
        voters.add(change.node)
    elif isinstance(change, AddLearnerAction | DemoteVoterAction):
        learners.add(change.node)
    return members(voters, learners)

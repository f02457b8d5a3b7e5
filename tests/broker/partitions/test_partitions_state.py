"""State transitions of a partition."""

import pytest

from liftbridge.broker.partitions.replica.state import (
    ENDED,
    TRANSITIONS,
    ImpossibleTransitionError,
    ReplicaEvent,
    ReplicaState,
    after,
)


def test_every_state_is_in_the_table_and_reached():
    assert TRANSITIONS.keys() == set(ReplicaState)
    reached = {state for row in TRANSITIONS.values() for state in row.values()}
    assert reached == set(ReplicaState)


@pytest.mark.parametrize(
    "state", [state for state in ReplicaState if state in ENDED], ids=lambda state: state.value
)
def test_final_states_have_no_way_back(state):
    assert set(TRANSITIONS[state].values()) <= ENDED


@pytest.mark.parametrize(
    "state", [state for state in ReplicaState if state not in ENDED], ids=lambda state: state.value
)
def test_other_states_can_fail_and_end(state):
    assert after(state, ReplicaEvent.FAILED) is ReplicaState.OFFLINE
    for event in (ReplicaEvent.PAUSED, ReplicaEvent.DELETED, ReplicaEvent.MOVED, ReplicaEvent.CLOSED):
        assert after(state, event) in ENDED


def test_only_offline_partitions_are_reopened():
    assert [state for state in ReplicaState if ReplicaEvent.REOPENED in TRANSITIONS[state]] == [
        ReplicaState.OFFLINE
    ]


def test_impossible_event_raises_an_error():
    with pytest.raises(
        ImpossibleTransitionError, match="the state offline got an impossible event: it leads"
    ):
        after(ReplicaState.OFFLINE, ReplicaEvent.LEADS)

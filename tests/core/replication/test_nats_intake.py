"""Every transition of the intake, and every plan for a takeover."""

import itertools
from contextlib import suppress

import pytest

from liftbridge.core.replication.nats_intake import (
    HOLDING,
    LEADING,
    QUEUEING,
    ImpossibleEventError,
    IntakeEvent,
    IntakeState,
    Listening,
    Predecessor,
    after,
    plan_takeover,
)

# A column for each state, in the order of `IntakeState`. A dot is an unchanged state, and `!` cannot happen.
TRANSITIONS = """
LISTEN        LISTENING !        !        !        !          !        !          !            !
REFUSE        REFUSING  !        .        REFUSING REFUSING   REFUSING REFUSING   REFUSING     REFUSING
UNSUBSCRIBE   .         IDLE     IDLE     IDLE     IDLE       IDLE     IDLE       IDLE         IDLE
START         STARTING  STARTING STARTING !        !          !        !          !            !
START_MERGE   MERGING   MERGING  MERGING  !        !          !        !          !            !
STARTED       .         .        .        STORING  RECOVERING !        !          !            !
FALL_BEHIND   .         .        .        .        .          .        .          RECOVERING   RECOVERING
WRITE_FAILED  !         !        !        .        .          BLOCKED  .          BLOCKED      BLOCKED
WRITABLE      !         !        !        !        .          .        RECOVERING !            !
RECOVERED     .         .        .        !        !          STORING  .          .            .
TRANSFER      .         .        .        !        !          .        .          TRANSFERRING .
RESUME        .         .        .        .        .          .        .          .            STORING
"""
# A column for each value of `Listening`.
PLANS = """
NONE      queue,covered            queue,covered            queue,covered            merge,covered
GONE      queue                    queue                    merge                    merge
JOINABLE  queue,joins,takes,covered queue,joins,takes,covered queue,joins,takes,covered merge,takes
SEPARATE  merge,takes,covered      merge,takes              merge,takes              merge,takes
"""


def cells(table, rows, columns):
    lines = {name: rest for name, *rest in map(str.split, table.strip().splitlines())}
    assert list(lines) == [each.name for each in rows]
    return [(row, *cell) for row in rows for cell in zip(columns, lines[row.name], strict=True)]


def successors(state, events):
    for event in events:
        with suppress(ImpossibleEventError):
            yield after(state, event)


def reachable(start, events):
    states, pending = {start}, [start]
    while pending:
        new = set(successors(pending[-1], events)) - states
        pending[-1:] = new
        states |= new
    return states


def test_every_transition():
    for event, state, expected in cells(TRANSITIONS, IntakeEvent, IntakeState):
        if expected == "!":
            with pytest.raises(ImpossibleEventError, match=f"{event.name} while it is {state.name}"):
                after(state, event)
        else:
            assert after(state, event) is (state if expected == "." else IntakeState[expected]), (
                state,
                event,
            )


def test_every_plan():
    for predecessor, listening, expected in cells(PLANS, Predecessor, Listening):
        plan = plan_takeover(predecessor, listening)
        words = ["merge" if plan.start is IntakeEvent.START_MERGE else "queue"]
        words += ["joins"] * plan.joins + ["takes"] * plan.takes + ["covered"] * plan.is_covered
        assert ",".join(words) == expected, (predecessor, listening)


@pytest.mark.parametrize("state", sorted(HOLDING, key=str))
def test_no_sequence_of_events_lets_a_new_message_pass_the_held_ones(state):
    ends = {IntakeEvent.RECOVERED, IntakeEvent.REFUSE, IntakeEvent.UNSUBSCRIBE}
    assert reachable(state, set(IntakeEvent) - ends) <= HOLDING


@pytest.mark.parametrize("state", IntakeState)
def test_every_state_can_reach_every_other_one(state):
    assert reachable(state, IntakeEvent) == set(IntakeState)


@pytest.mark.parametrize("state", sorted(LEADING, key=str))
def test_leader_can_store_again_without_a_new_election(state):
    progress = {IntakeEvent.STARTED, IntakeEvent.WRITABLE, IntakeEvent.RECOVERED, IntakeEvent.RESUME}
    assert IntakeState.STORING in reachable(state, progress)


@pytest.mark.parametrize(("predecessor", "listening"), list(itertools.product(Predecessor, Listening)))
def test_plan_is_safe(predecessor, listening):
    plan = plan_takeover(predecessor, listening)
    state = after(IntakeState.LISTENING, plan.start)
    assert state in QUEUEING | HOLDING, "nothing is stored before the older messages"
    assert plan.takes == (predecessor in (Predecessor.JOINABLE, Predecessor.SEPARATE))
    if plan.takes and not plan.joins:
        assert state is IntakeState.MERGING, "both receive every message, so they have to be matched"
    if listening is Listening.COMPLETE:
        assert state is IntakeState.MERGING, "a complete standby is never thrown away"
    if plan.is_covered and listening is not Listening.UNNEEDED:
        assert plan.joins or predecessor is Predecessor.NONE

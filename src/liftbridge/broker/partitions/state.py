"""The states of a partition replica on this server, and all transitions between them.

* `OPENING`: the log is being opened, or the replica is about to lead or to follow.
* `LEADING`, `FOLLOWING`: the role that the metadata assigns. Only a leader takes messages.
* `OFFLINE`: the log is unusable. The task of the replica opens it again until that succeeds (`lifecycle.py`).
* `PAUSED`, `DELETED`, `MOVED`, `CLOSED`: final states of the object. If the partition returns, as after a
  pause, a new object uses the same directory.

What the replica does in a state is its role (`role.py`). A leader that was paused keeps its role until the
log is closed, because messages that were published earlier may still arrive.

`TRANSITIONS` has every possible transition. Any other event is a defect of the server, and `after` raises
`ImpossibleTransitionError`.

Metrics and clients show the values of the states, so they must not change.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping


class State(enum.Enum):
    """The state of a replica."""

    OPENING = "opening"
    LEADING = "leading"
    FOLLOWING = "following"
    PAUSED = "paused"
    OFFLINE = "offline"
    DELETED = "deleted"
    MOVED = "moved"
    CLOSED = "closed"


class Event(enum.Enum):
    """The events that change the state."""

    BEGINS = "it is about to lead"
    LEADS = "it leads"
    FOLLOWS = "it follows, or waits for a leader"
    ELECTED = "it was elected"
    DEPOSED = "another replica was elected, or none"
    FAILED = "its log cannot be used"
    REOPENED = "its log is open again"
    PAUSED = "it was paused"
    DELETED = "its stream was deleted"
    MOVED = "the replica was moved to another server"
    CLOSED = "its log was closed"


_ENDS = {
    Event.PAUSED: State.PAUSED,
    Event.DELETED: State.DELETED,
    Event.MOVED: State.MOVED,
    Event.CLOSED: State.CLOSED,
}

TRANSITIONS: Mapping[State, Mapping[Event, State]] = {
    State.OPENING: {
        Event.BEGINS: State.OPENING,
        Event.DEPOSED: State.OPENING,
        Event.LEADS: State.LEADING,
        Event.FOLLOWS: State.FOLLOWING,
        Event.FAILED: State.OFFLINE,
        **_ENDS,
    },
    State.LEADING: {Event.DEPOSED: State.FOLLOWING, Event.FAILED: State.OFFLINE, **_ENDS},
    State.FOLLOWING: {
        Event.FOLLOWS: State.FOLLOWING,
        Event.ELECTED: State.OPENING,
        Event.FAILED: State.OFFLINE,
        **_ENDS,
    },
    State.OFFLINE: {Event.REOPENED: State.OPENING, Event.FAILED: State.OFFLINE, **_ENDS},
    # Closing the log keeps the reason visible.
    State.PAUSED: {
        Event.BEGINS: State.PAUSED,
        Event.LEADS: State.PAUSED,
        Event.FOLLOWS: State.PAUSED,
        Event.ELECTED: State.PAUSED,
        Event.DEPOSED: State.PAUSED,
        Event.FAILED: State.PAUSED,
        Event.CLOSED: State.PAUSED,
        Event.DELETED: State.DELETED,
        Event.MOVED: State.MOVED,
    },
    State.MOVED: {Event.CLOSED: State.MOVED, Event.DELETED: State.DELETED},
    State.DELETED: {Event.CLOSED: State.DELETED},
    # The metadata may change while the server stops.
    State.CLOSED: {Event.DELETED: State.DELETED, Event.MOVED: State.MOVED},
}


ENDED = frozenset(_ENDS.values())
"""The final states."""


class ImpossibleTransitionError(Exception):
    """An event is not possible in the current state. That is a defect of the server."""


def after(state: State, event: Event) -> State:
    """Return the state after an event. Raises ImpossibleTransitionError."""
    following = TRANSITIONS[state].get(event)
    if following is None:
        raise ImpossibleTransitionError(
            f"a partition in the state {state.value} got an impossible event: {event.value}. "
            "This is a defect of the server; please report it"
        )
    return following

"""The states of a partition replica on this server, and all transitions between them.

* `OPENING`: the log is being opened, or the replica is about to lead or to follow.
* `LEADING`, `FOLLOWING`: the role that the metadata assigns. Only a leader takes messages.
* `OFFLINE`: the log is unusable. The task of the replica opens it again until that succeeds (`lifecycle.py`).
* `PAUSED`, `DELETED`, `MOVED`, `CLOSED`: final states of the object. If the partition returns, as after a
  pause, a new object uses the same directory.

The behaviour of the replica in each state is implemented by a role object (`role.py`). A leader that was
paused keeps its role until the log is closed, because messages that were published earlier may still arrive.

`TRANSITIONS` has every possible transition. Any other event is a bug in the server, and `after`
raises `ImpossibleTransitionError`.

The string values of the states appear in metrics and client output, so they must not change.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping


class ReplicaState(enum.Enum):
    """The state of a replica."""

    OPENING = "opening"
    LEADING = "leading"
    FOLLOWING = "following"
    PAUSED = "paused"
    OFFLINE = "offline"
    DELETED = "deleted"
    MOVED = "moved"
    CLOSED = "closed"


class ReplicaEvent(enum.Enum):
    """An event that changes the state of a replica."""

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
    ReplicaEvent.PAUSED: ReplicaState.PAUSED,
    ReplicaEvent.DELETED: ReplicaState.DELETED,
    ReplicaEvent.MOVED: ReplicaState.MOVED,
    ReplicaEvent.CLOSED: ReplicaState.CLOSED,
}

TRANSITIONS: Mapping[ReplicaState, Mapping[ReplicaEvent, ReplicaState]] = {
    ReplicaState.OPENING: {
        ReplicaEvent.BEGINS: ReplicaState.OPENING,
        ReplicaEvent.DEPOSED: ReplicaState.OPENING,
        ReplicaEvent.LEADS: ReplicaState.LEADING,
        ReplicaEvent.FOLLOWS: ReplicaState.FOLLOWING,
        ReplicaEvent.FAILED: ReplicaState.OFFLINE,
        **_ENDS,
    },
    ReplicaState.LEADING: {
        ReplicaEvent.DEPOSED: ReplicaState.FOLLOWING,
        ReplicaEvent.FAILED: ReplicaState.OFFLINE,
        **_ENDS,
    },
    ReplicaState.FOLLOWING: {
        ReplicaEvent.FOLLOWS: ReplicaState.FOLLOWING,
        ReplicaEvent.ELECTED: ReplicaState.OPENING,
        ReplicaEvent.FAILED: ReplicaState.OFFLINE,
        **_ENDS,
    },
    ReplicaState.OFFLINE: {
        ReplicaEvent.REOPENED: ReplicaState.OPENING,
        ReplicaEvent.FAILED: ReplicaState.OFFLINE,
        **_ENDS,
    },
    # The CLOSED event does not replace a final state, so that the reason for closing stays visible.
    ReplicaState.PAUSED: {
        ReplicaEvent.BEGINS: ReplicaState.PAUSED,
        ReplicaEvent.LEADS: ReplicaState.PAUSED,
        ReplicaEvent.FOLLOWS: ReplicaState.PAUSED,
        ReplicaEvent.ELECTED: ReplicaState.PAUSED,
        ReplicaEvent.DEPOSED: ReplicaState.PAUSED,
        ReplicaEvent.FAILED: ReplicaState.PAUSED,
        ReplicaEvent.CLOSED: ReplicaState.PAUSED,
        ReplicaEvent.DELETED: ReplicaState.DELETED,
        ReplicaEvent.MOVED: ReplicaState.MOVED,
    },
    ReplicaState.MOVED: {ReplicaEvent.CLOSED: ReplicaState.MOVED, ReplicaEvent.DELETED: ReplicaState.DELETED},
    ReplicaState.DELETED: {ReplicaEvent.CLOSED: ReplicaState.DELETED},
    # The metadata may change while the server stops.
    ReplicaState.CLOSED: {ReplicaEvent.DELETED: ReplicaState.DELETED, ReplicaEvent.MOVED: ReplicaState.MOVED},
}


ENDED = frozenset(_ENDS.values())
"""The final states."""


class ImpossibleTransitionError(Exception):
    """A replica received an event that is invalid in its current state, which indicates a bug in
    the server."""


def after(state: ReplicaState, event: ReplicaEvent) -> ReplicaState:
    """Return the state after an event. Raises ImpossibleTransitionError."""
    next_state = TRANSITIONS[state].get(event)
    if next_state is None:
        raise ImpossibleTransitionError(
            f"a partition in the state {state.value} got an impossible event: {event.value}. "
            "This is a defect of the server; please report it"
        )
    return next_state

"""The states of a replica's intake from NATS, and the plan with which a new leader takes over.

`broker/partitions/intake/nats_intake.py` carries these out. The state alone determines what happens to a
message from NATS:

| state | the replica | a message is |
|---|---|---|
| `IDLE` | has no subscriptions | |
| `LISTENING` | follows | held in the buffer until the log has it, or dropped if its publisher will retry |
| `REFUSING` | is named leader, but has no usable log | refused |
| `STARTING` | is taking over | queued behind the messages that the old leader holds |
| `MERGING` | is taking over, and may receive the same messages as the old leader | held in the buffer |
| `RECOVERING` | leads, and may lack older messages | held in the standby buffer |
| `BLOCKED` | leads, and cannot write | held in the standby buffer, or refused if its publisher will retry |
| `STORING` | leads | stored |
| `TRANSFERRING` | is transferring its leadership | queued for its successor |

The messages of gRPC calls are stored in `STORING`. In the states `PASSABLE`, they wait for the older messages
from NATS, unless that could mean waiting for NATS itself. They then *pass* those, which is permitted because
the messages of different publishers have no order before their acks.

Invariants:
- Among messages from NATS, held ones come first. Once a leader's buffer holds messages, only `RECOVERED`
  leads back to `STORING`.
- A takeover counts as free of gaps only if it is the partition's first, or if the old leader passes on the
  messages that it holds.

Tests: tests/core/replication/test_nats_intake.py.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple


class IntakeState(Enum):
    IDLE = auto()
    LISTENING = auto()
    REFUSING = auto()
    STARTING = auto()
    MERGING = auto()
    RECOVERING = auto()
    BLOCKED = auto()
    STORING = auto()
    TRANSFERRING = auto()


class IntakeEvent(Enum):
    LISTEN = auto()
    REFUSE = auto()
    UNSUBSCRIBE = auto()
    START = auto()
    START_MERGE = auto()
    STARTED = auto()
    # A leader without standbys has nowhere to recover from, so the next two never take it out of `STORING`.
    FALL_BEHIND = auto()  # a standby may have messages that the leader lacks, or has them in a better order
    WRITE_FAILED = auto()
    WRITABLE = auto()
    RECOVERED = auto()  # the missing messages are stored or reported as lost, and the held ones are stored
    TRANSFER = auto()
    RESUME = auto()


_S = IntakeState
NOT_LEADING = frozenset({_S.IDLE, _S.LISTENING, _S.REFUSING})
LEADING = frozenset(IntakeState) - NOT_LEADING
# The states in which the sink queues messages unchanged, and those in which a leader's buffer holds them.
QUEUEING = frozenset({_S.STARTING, _S.TRANSFERRING})
HOLDING = frozenset({_S.MERGING, _S.RECOVERING, _S.BLOCKED})
# A new leader is in one of the first two states until it has drained its buffer and found its predecessor.
PASSABLE = frozenset({_S.IDLE, _S.LISTENING, _S.MERGING, _S.RECOVERING})


def _unchanged(*states: IntakeState) -> dict[IntakeState, IntakeState]:
    return {state: state for state in states}


_ALL = frozenset(IntakeState)
_TAKING_OVER = frozenset({_S.STARTING, _S.MERGING})

# An event cannot happen in a state that its row does not list, and the comments say why.
_TRANSITIONS: Mapping[IntakeEvent, Mapping[IntakeState, IntakeState]] = {
    # The intake checks the state immediately before these four.
    IntakeEvent.LISTEN: {_S.IDLE: _S.LISTENING},
    IntakeEvent.REFUSE: dict.fromkeys(_ALL - {_S.LISTENING}, _S.REFUSING),
    IntakeEvent.WRITE_FAILED: _unchanged(*_TAKING_OVER) | dict.fromkeys(LEADING - _TAKING_OVER, _S.BLOCKED),
    IntakeEvent.WRITABLE: _unchanged(*HOLDING) | {_S.BLOCKED: _S.RECOVERING},
    # Each leadership starts once, and its end unsubscribes. A start that fails is still followed by STARTED.
    IntakeEvent.START: dict.fromkeys(NOT_LEADING, _S.STARTING),
    IntakeEvent.START_MERGE: dict.fromkeys(NOT_LEADING, _S.MERGING),
    IntakeEvent.STARTED: _unchanged(*NOT_LEADING) | {_S.STARTING: _S.STORING, _S.MERGING: _S.RECOVERING},
    # These two follow a check of the state and an append. That may fail, but it begins no takeover.
    IntakeEvent.RECOVERED: _unchanged(*_ALL - _TAKING_OVER) | {_S.RECOVERING: _S.STORING},
    IntakeEvent.TRANSFER: _unchanged(*_ALL - _TAKING_OVER) | {_S.STORING: _S.TRANSFERRING},
    # These can happen at any time.
    IntakeEvent.UNSUBSCRIBE: dict.fromkeys(_ALL, _S.IDLE),
    IntakeEvent.FALL_BEHIND: _unchanged(*_ALL) | dict.fromkeys((_S.STORING, _S.TRANSFERRING), _S.RECOVERING),
    IntakeEvent.RESUME: _unchanged(*_ALL) | {_S.TRANSFERRING: _S.STORING},
}


class ImpossibleEventError(RuntimeError):
    """An intake got an event that cannot happen in its state, which is a bug."""


def after(state: IntakeState, event: IntakeEvent) -> IntakeState:
    """Return the state that follows an event. Raises ImpossibleEventError."""
    if state not in _TRANSITIONS[event]:
        raise ImpossibleEventError(
            f"the intake from NATS cannot handle {event.name} while it is {state.name}"
        )
    return _TRANSITIONS[event][state]


class Predecessor(Enum):
    """What a new leader can get from the previous one."""

    NONE = auto()  # the partition was just created, resumed or promoted
    GONE = auto()  # it has failed, or holds nothing
    JOINABLE = auto()  # it holds messages, in a queue group that the new leader can join
    SEPARATE = auto()  # it holds messages, and both leaders receive every new one


class Listening(Enum):
    """What the replicas of a partition do about no-ack messages."""

    UNNEEDED = auto()  # the stream is not known to get any
    IMPOSSIBLE = auto()  # it does, but they cannot listen
    INCOMPLETE = auto()  # they listen, but the new leader lacks some messages
    COMPLETE = auto()  # the new leader has all messages that its log lacks


class TakeoverPlan(NamedTuple):
    """How a new leader begins.

    Attributes:
        start: the event with which it subscribes.
        joins: whether it subscribes in the queue group of its predecessor.
        takes: whether it first stores what its predecessor holds.
        is_covered: whether no message can have been missed before it, provided that the transfer succeeds.
            Otherwise only a complete standby can prove that.
    """

    start: IntakeEvent
    joins: bool = False
    takes: bool = False
    is_covered: bool = False


_QUEUE = IntakeEvent.START
_MERGE = IntakeEvent.START_MERGE
_FIRST = TakeoverPlan(_QUEUE, is_covered=True)
_JOIN = TakeoverPlan(_QUEUE, joins=True, takes=True, is_covered=True)
# A merge cannot tell identical messages apart, so it cannot rule out the loss of a no-ack message.
_MERGE_BOTH = TakeoverPlan(_MERGE, takes=True)
_AFTER_FAILURE = TakeoverPlan(_QUEUE)
_L = Listening

_PLANS: Mapping[Predecessor, Mapping[Listening, TakeoverPlan]] = {
    Predecessor.NONE: dict.fromkeys(_L, _FIRST) | {_L.COMPLETE: TakeoverPlan(_MERGE, is_covered=True)},
    Predecessor.GONE: {
        _L.UNNEEDED: _AFTER_FAILURE,
        _L.IMPOSSIBLE: _AFTER_FAILURE,
        _L.INCOMPLETE: TakeoverPlan(_MERGE),
        _L.COMPLETE: TakeoverPlan(_MERGE),
    },
    Predecessor.JOINABLE: dict.fromkeys(_L, _JOIN) | {_L.COMPLETE: _MERGE_BOTH},
    Predecessor.SEPARATE: dict.fromkeys(_L, _MERGE_BOTH)
    | {_L.UNNEEDED: _MERGE_BOTH._replace(is_covered=True)},
}


def plan_takeover(predecessor: Predecessor, listening: Listening) -> TakeoverPlan:
    return _PLANS[predecessor][listening]

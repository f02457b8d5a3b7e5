"""The health of a server: which states follow from what is observed, and which duties each state takes away.

`TABLE` is the only place that decides this. Other modules either fill in a `ServerHealth`, or act on one of
its `Duties`. A server is seen from two sides:

- It observes itself (`broker/cluster/health/monitor.py`), and compares itself with the others (`judge`).
- The others know only its record in the metadata (`brokers.py`). That has what it has stated in its
  registration, what operators have asked for, and whether the controller has fenced it.

Faults are independent, so several rows can match at once. A server then has the duties that none of them
takes away, and a healthy server matches no row. `impairments.py` says what an impairment means for each
partition, and `broker/replication/handover.py` when a live leader may give one up.

A broken link between two servers is the fault of neither, so it is no state. It takes the follower out of the
ISRs of the partitions that the other end leads (`judge_links`), and both keep all other duties.

Invariants:
- `fitness` and `shutdown` change only through `_TRANSITIONS`, and a shutdown is never undone.
- A server becomes impaired only after it has done worse than the others in `GRACE_POLLS` consecutive polls,
  so a problem that all servers share impairs nobody.
- A slow server recovers only after a probation, which doubles each time that it soon becomes slow again.
- Applying operations reads `may_lead`, `may_join_isr` and `gets_replicas`, so all releases have to agree on
  the rows that take those away.

Tests: tests/core/metadata/test_health_table.py, tests/core/metadata/test_impairment_verdicts.py.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from statistics import median_high
from typing import NamedTuple

from liftbridge.core.metadata.broker_operations import Impairment


class HealthState(Enum):
    """A way in which a server is not simply healthy."""

    REMOVED = auto()  # it no longer belongs to the cluster
    REMOVING = auto()  # an operator is removing it
    DOWN = auto()  # the controller has fenced it, because it is silent or has not finished starting
    LEAVING = auto()  # it is stopping, and has asked the controller to move its remaining partitions
    DRAINED = auto()  # an operator has drained it
    STOPPING = auto()  # it is stopping, and transfers its partitions itself
    RESIGNED = auto()  # it was stuck, has handed over, and lets its session expire
    HANDING_OVER = auto()  # it was stuck, and its followers are copying what it has acked
    STUCK = auto()  # a sync does not finish, or its metadata journal has failed
    CUT_OFF = auto()  # no controller renews its lease
    REFUSING = auto()  # it lacks the disk or the NATS connection that another server has
    # A server in one of the next four states is impaired.
    CANNOT_STORE = auto()
    NO_NATS = auto()
    SLOW_DISK = auto()
    SLOW_NETWORK = auto()
    UNFIT = auto()  # it was impaired or stuck, or has started with a full disk, and has not recovered yet


class Duties(NamedTuple):
    """What a server does, or may be asked to do.

    Attributes:
        sends_heartbeats: without them, the controller fences it.
        may_lead: it can be elected, if only for lack of a better replica, and it can stay in sync.
        may_join_isr: leaders add its replicas to the ISR when they have caught up.
        gets_replicas: new and moved replicas can be placed on it.
        preferred_for_replicas: it is not passed over in favour of other servers that can get replicas.
        preferred_as_voter: it is not asked to leave its vote in Raft to a learner while it is running.
        takes_leaderships: leaderships are transferred to it. Its heartbeats tell the controller if not.
        acks_ahead: it acks messages with the policy LEADER before they are committed.
        may_control: it keeps the role of the controller, instead of passing it on.
        coordinates_groups: it keeps its consumer groups, even if another server could take them.
        is_up_to_date: it expects to learn of new messages in time, so its followers can serve readers.
        takes_clients: it serves the partitions and groups that another server may have taken over.
        is_ready: it passes `/readyz` and the health checks of gRPC.
    """

    sends_heartbeats: bool = True
    may_lead: bool = True
    may_join_isr: bool = True
    gets_replicas: bool = True
    preferred_for_replicas: bool = True
    preferred_as_voter: bool = True
    takes_leaderships: bool = True
    acks_ahead: bool = True
    may_control: bool = True
    coordinates_groups: bool = True
    is_up_to_date: bool = True
    takes_clients: bool = True
    is_ready: bool = True


class ShutdownPhase(Enum):
    RUNNING = auto()
    STOPPING = auto()
    LEAVING = auto()


class Fitness(Enum):
    """How far a server has gone in giving up its work because of a fault."""

    FIT = auto()
    UNFIT = auto()
    HANDING_OVER = auto()
    RESIGNED = auto()


class HealthEvent(Enum):
    STOP = auto()
    LEAVE = auto()
    BECOME_UNFIT = auto()
    RECOVER = auto()
    HAND_OVER = auto()
    RESIGN = auto()
    COME_UNSTUCK = auto()


# An event changes nothing in a state that its row does not list. A disk can fail or recover in any phase.
_TRANSITIONS: Mapping[HealthEvent, Mapping[Enum, Enum]] = {
    HealthEvent.STOP: {ShutdownPhase.RUNNING: ShutdownPhase.STOPPING},
    HealthEvent.LEAVE: {ShutdownPhase.STOPPING: ShutdownPhase.LEAVING},
    HealthEvent.BECOME_UNFIT: {Fitness.FIT: Fitness.UNFIT},
    HealthEvent.RECOVER: {Fitness.UNFIT: Fitness.FIT},
    HealthEvent.HAND_OVER: dict.fromkeys((Fitness.FIT, Fitness.UNFIT), Fitness.HANDING_OVER),
    HealthEvent.RESIGN: {Fitness.HANDING_OVER: Fitness.RESIGNED},
    HealthEvent.COME_UNSTUCK: dict.fromkeys((Fitness.HANDING_OVER, Fitness.RESIGNED), Fitness.UNFIT),
}


@dataclass(slots=True)
class ServerHealth:
    """The observations of one server, and what follows from them. The defaults are a healthy server.

    Only the metadata has the first four, and only the server itself knows the last three.
    """

    is_removed: bool = False
    is_removing: bool = False
    is_down: bool = False
    is_drained: bool = False
    shutdown: ShutdownPhase = ShutdownPhase.RUNNING
    fitness: Fitness = Fitness.FIT
    impairment: Impairment = Impairment.NONE
    is_stuck: bool = False
    is_cut_off: bool = False
    can_store: bool = True

    def transition(self, event: HealthEvent) -> None:
        row = _TRANSITIONS[event]
        self.shutdown = ShutdownPhase(row.get(self.shutdown, self.shutdown))
        self.fitness = Fitness(row.get(self.fitness, self.fitness))

    @property
    def states(self) -> list[HealthState]:
        """The states of the rows that match, in the order of the table."""
        return [state for state, row in TABLE.items() if row.matches(self)]

    @property
    def duties(self) -> Duties:
        rows = [TABLE[state].duties for state in self.states]
        return Duties(*map(all, zip(*rows, strict=True)))


class Row(NamedTuple):
    """When a server is in a state, and the duties that the state leaves it."""

    matches: Callable[[ServerHealth], bool]
    duties: Duties


_DOWN = Duties(may_lead=False, may_join_isr=False, gets_replicas=False, coordinates_groups=False)
_MARKED = Duties(gets_replicas=False, preferred_as_voter=False, may_control=False, coordinates_groups=False)
_GIVING_UP = Duties(takes_leaderships=False, acks_ahead=False)
_IMPAIRED = Duties(takes_leaderships=False, may_control=False, coordinates_groups=False, is_up_to_date=False)

TABLE: Mapping[HealthState, Row] = {
    HealthState.REMOVED: Row(lambda server: server.is_removed, _DOWN),
    HealthState.REMOVING: Row(lambda server: server.is_removing, _MARKED),
    HealthState.DOWN: Row(lambda server: server.is_down, _DOWN),
    HealthState.LEAVING: Row(
        lambda server: server.shutdown is ShutdownPhase.LEAVING,
        _GIVING_UP._replace(may_join_isr=False, gets_replicas=False),
    ),
    HealthState.DRAINED: Row(lambda server: server.is_drained, _MARKED),
    # It passes on the role of the controller last, because moving a partition needs a controller.
    HealthState.STOPPING: Row(lambda server: server.shutdown is ShutdownPhase.STOPPING, _GIVING_UP),
    HealthState.RESIGNED: Row(
        lambda server: server.fitness is Fitness.RESIGNED,
        _GIVING_UP._replace(may_control=False, sends_heartbeats=False),
    ),
    HealthState.HANDING_OVER: Row(
        lambda server: server.fitness is Fitness.HANDING_OVER, _GIVING_UP._replace(may_control=False)
    ),
    # It keeps its work until another server has shown that it is not stuck too.
    HealthState.STUCK: Row(lambda server: server.is_stuck, Duties(is_ready=False)),
    HealthState.CUT_OFF: Row(
        lambda server: server.is_cut_off, Duties(is_up_to_date=False, takes_clients=False, is_ready=False)
    ),
    # If all disks are full, nobody is impaired, so a balancer still admits readers and whoever frees space.
    HealthState.REFUSING: Row(
        lambda server: not server.can_store
        and server.impairment in (Impairment.CANNOT_STORE, Impairment.NO_NATS),
        Duties(is_ready=False),
    ),
    HealthState.CANNOT_STORE: Row(lambda server: server.impairment is Impairment.CANNOT_STORE, _IMPAIRED),
    # Raft does not need NATS.
    HealthState.NO_NATS: Row(
        lambda server: server.impairment is Impairment.NO_NATS, _IMPAIRED._replace(may_control=True)
    ),
    HealthState.SLOW_DISK: Row(lambda server: server.impairment is Impairment.SLOW_DISK, _IMPAIRED),
    HealthState.SLOW_NETWORK: Row(lambda server: server.impairment is Impairment.SLOW_NETWORK, _IMPAIRED),
    HealthState.UNFIT: Row(
        lambda server: server.fitness is not Fitness.FIT,
        Duties(preferred_for_replicas=False, takes_leaderships=False),
    ),
}


# -- how a server finds its impairment

# In seconds. A busy disk of any kind stays below the first, and a link between continents below the second.
SLOW_SYNC = 0.1
SLOW_ROUND_TRIP = 0.25
SLOWNESS_FACTOR = 4
# Longer than a reconnect to NATS, and than the stall of a disk that is otherwise healthy.
GRACE_POLLS = 5
FIRST_PROBATION_POLLS = 20
MAX_PROBATION_POLLS = 320
# After this many polls without an impairment, the next probation is the shortest one again.
FORGIVEN_POLLS = 1200


@dataclass(frozen=True, slots=True)
class Condition:
    """What a server observes of itself.

    Attributes:
        sync: the seconds that a sync takes, or None if that says nothing about its acks.
        round_trip: the seconds of its quickest recent request to another server.
    """

    has_disk: bool = True
    has_nats: bool = True
    sync: float | None = None
    round_trip: float = 0.0

    @property
    def can_store(self) -> bool:
        """Whether it can store all messages, including those from NATS."""
        return self.has_disk and self.has_nats


def judge(own: Condition, others: Collection[Condition], current: Impairment) -> Impairment:
    """Compare a server with the others, and return the first impairment of these that applies, or NONE.

    | impairment | this server | the other servers |
    |---|---|---|
    | `CANNOT_STORE` | its disk is full, read-only or failing | one has a disk that works |
    | `NO_NATS` | NATS refuses it or answers no pings | one has NATS, and a disk that works |
    | `SLOW_DISK` | a sync takes `SLOW_SYNC` or longer | most are `SLOWNESS_FACTOR` times as fast |
    | `SLOW_NETWORK` | its quickest round trip takes `SLOW_ROUND_TRIP` or longer | the same |

    A server that has NATS compares itself only with those that have it too.
    """
    able = [other for other in others if other.has_disk and (other.has_nats or not own.has_nats)]
    if not able:
        return Impairment.NONE
    if not own.has_disk:
        return Impairment.CANNOT_STORE
    if not own.has_nats and any(other.has_nats for other in able):
        return Impairment.NO_NATS
    # Idle servers prove nothing, so a slow disk then stays as it was judged while they were busy.
    without_evidence = 0 if current is Impairment.SLOW_DISK else math.inf
    syncs = [other.sync for other in able if other.sync is not None] or [without_evidence]
    if (own.sync or 0) >= max(SLOW_SYNC, SLOWNESS_FACTOR * median_high(syncs)):
        return Impairment.SLOW_DISK
    round_trips = [other.round_trip for other in able]
    if own.round_trip >= max(SLOW_ROUND_TRIP, SLOWNESS_FACTOR * median_high(round_trips)):
        return Impairment.SLOW_NETWORK
    return Impairment.NONE


def judge_links(followers: int, unlinked: Mapping[str, float], timeout: float) -> list[str]:
    """Return the in-sync followers that a partition's leader gives up, because their links to it are broken.

    If several have no link and are the majority, the fault is probably the leader's. They then stay, so that
    one of them can replace it (`stalled.py`).

    Arguments:
        followers: how many followers are in sync.
        unlinked: for how long each of them that has no link has been without one.
    """
    if len(unlinked) > max(1, followers // 2):
        return []
    return [follower for follower, seconds in unlinked.items() if seconds >= timeout]


class Verdict:
    """The impairment of a server, which follows the results of `judge` with a delay."""

    def __init__(self) -> None:
        self.impairment = Impairment.NONE
        self._matches = 0  # consecutive polls in which `judge` has found one
        self._misses = FORGIVEN_POLLS  # and in which it has not
        self._probation = FIRST_PROBATION_POLLS

    def observe(self, finding: Impairment, polls: int = 1) -> Impairment:
        """Count a result that has taken the time of `polls`, and return the impairment that is due.

        `accept` puts it into effect.
        """
        if finding is not Impairment.NONE:
            self._matches += polls
            return finding if self._matches >= GRACE_POLLS else self.impairment
        if self._matches and self.impairment is not Impairment.NONE:
            self._misses = 0
        self._matches = 0
        self._misses += 1
        required = self._probation if self.impairment.is_slowness else GRACE_POLLS
        return Impairment.NONE if self._misses >= required else self.impairment

    def accept(self, impairment: Impairment) -> None:
        if impairment.is_slowness and self.impairment is Impairment.NONE:
            is_relapse = self._misses < FORGIVEN_POLLS
            doubled = min(2 * self._probation, MAX_PROBATION_POLLS)
            self._probation = doubled if is_relapse else FIRST_PROBATION_POLLS
        self.impairment = impairment

"""The table that says whether a server should leave its work to the others.

`fitness.py` makes the observations, `failover.py` polls this table twice a second, and
`core/metadata/impairments.py` has the consequences for each partition. Nothing here does I/O.

| impairment | this server | the other servers |
|---|---|---|
| `CANNOT_STORE` | its disk is full, read-only or failing | one can store messages |
| `NO_NATS` | NATS refuses it or answers no pings | one can store messages |
| `SLOW_DISK` | a sync takes `SLOW_SYNC` or longer | most are `SLOWNESS_FACTOR` times as fast |
| `SLOW_NETWORK` | its quickest round trip takes `SLOW_ROUND_TRIP` or longer | the same |

The first row that matches applies. So nobody is impaired by a problem that all servers share.

Invariants:
- A server becomes impaired only after a row has matched in `GRACE_POLLS` consecutive polls.
- A slow server recovers only after a probation, which doubles each time that it soon becomes slow again.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from statistics import median_high

from liftbridge.core.metadata.broker_operations import Impairment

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
        return self.has_disk and self.has_nats


def judge(own: Condition, others: Collection[Condition], current: Impairment) -> Impairment:
    """Return the first row of the table that matches."""
    able = [other for other in others if other.can_store]
    if not able:
        return Impairment.NONE
    if not own.has_disk:
        return Impairment.CANNOT_STORE
    if not own.has_nats:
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


class Verdict:
    """The impairment of a server, which follows the results of `judge` with a delay."""

    def __init__(self) -> None:
        self.impairment = Impairment.NONE
        self._matches = 0  # consecutive polls in which a row has matched
        self._misses = FORGIVEN_POLLS  # and in which none has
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

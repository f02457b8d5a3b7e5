"""Records the periods in which this machine's clock was wrong, and by how much.

A record keeps the timestamp that it got when it was stored. When a slow clock is corrected, older records
appear older than they are, and retention would remove them too early. Each clock jump is therefore recorded
as a `ClockSkewPeriod`: between two readings, the clock was slow by a certain amount relative to the current
clock. All code that depends on the age of records uses this module to correct timestamps. Only the elapsed
time matters, not which of the two clocks was right.

An error is certain if the server observed the jump or the machine kept running. Otherwise it is only
possible: while the machine was off, its clock may have been corrected, or the time may really have passed.
Retention allows for possible errors too, so it never removes a record early. The expiry of records with a
time to live allows only for certain errors.

Invariant: an ambiguous timestamp is interpreted as the later time. A clock error may cost disk space for a
while, but never a message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from liftbridge._log import CLOCK_TOLERANCE_NS, MAX_CLOCK_ERRORS, ClockSkewPeriodTable

_NEVER = (1 << 63) - 1


@dataclass(frozen=True)
class ClockSkewPeriod:
    """A period between the clock readings `first` and `last` in which the clock was `behind` ns slow.

    `behind` is negative if the clock was fast.
    """

    first: int
    last: int
    behind: int
    certain: bool = True


@dataclass(frozen=True)
class ClockSkewHistory:
    """The known periods in which the system clock was wrong, oldest first.

    `since` is the clock's reading just after its most recent jump.
    """

    since: int = 0
    errors: tuple[ClockSkewPeriod, ...] = ()

    def after_jump(self, last: int, by: int, *, certain: bool = True, unnoticed: int = 0) -> ClockSkewHistory:
        """Return the history after the clock jumped `by` ns from `last`, its last reading before the jump.

        The jump may also have happened up to `unnoticed` ns earlier.
        """
        moved = [
            ClockSkewPeriod(each.first, each.last, each.behind + by, each.certain and certain)
            for each in self.errors
        ]
        errors = [*moved, ClockSkewPeriod(self.since, last, by, certain)]
        errors = [each for each in errors if abs(each.behind) > CLOCK_TOLERANCE_NS]
        while len(errors) > MAX_CLOCK_ERRORS:
            errors[:2] = [_merge_errors(*errors[:2])]
        return ClockSkewHistory(last + by - unnoticed, tuple(errors))

    def smallest_since(self, time_ns: int) -> int:
        """Return a lower bound on the timestamps of records that were stored at or after `time_ns`.

        The bound is lower than `time_ns` if the clock was slow when some of those records were stored.
        """
        smallest = time_ns
        for error in self.errors:
            if error.behind > 0 and time_ns - error.behind <= error.last:
                smallest = min(smallest, max(error.first, time_ns - error.behind))
        return smallest

    def largest_until(self, time_ns: int) -> int:
        """Return what the clock would show at `time_ns` without the steps back that it has yet to make up."""
        steps = (-each.behind for each in self.errors if each.certain and time_ns <= each.last)
        return time_ns + max([0, *steps])


def _merge_errors(one: ClockSkewPeriod, other: ClockSkewPeriod) -> ClockSkewPeriod:
    """Merge two periods of clock skew into one that covers both and assumes the slower clock."""
    return ClockSkewPeriod(
        min(one.first, other.first),
        max(one.last, other.last),
        max(one.behind, other.behind),
        one.certain and other.certain,
    )


class TimestampCorrector:
    """The clock history that corrects timestamps. `certain_errors` is the part that corrects expiry times.

    `check` makes the owner of the history look for a jump now. `confirmed_time` returns the time that the
    clocks of all servers have reached. Any thread may call them.
    """

    def __init__(self) -> None:
        self.check: Callable[[], object] = lambda: None
        self.confirmed_time: Callable[[], int] = lambda: _NEVER
        self.history = ClockSkewHistory()
        self._errors = self.certain_errors = ClockSkewPeriodTable()

    def learn(self, history: ClockSkewHistory) -> None:
        self.history = history
        self._errors = ClockSkewPeriodTable(_triples(history.errors))
        self.certain_errors = ClockSkewPeriodTable(_triples(each for each in history.errors if each.certain))

    def corrected(self, time_ns: int) -> int:
        """Correct a stored timestamp for clock skew. If it is ambiguous, return the latest possible time."""
        return self._errors.stored(time_ns, _NEVER)


def _triples(errors: Iterable[ClockSkewPeriod]) -> list[tuple[int, int, int]]:
    return [(each.first, each.last, each.behind) for each in errors]

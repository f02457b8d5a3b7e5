"""Decides how many records a group member gets at a time, so that it holds a few seconds of work.

Batches start at one record and follow the time that the handler needs. That time has two parts: a cost
for each record, and a fixed cost for each batch, such as a transaction or an upload. Smaller batches do not
reduce the second part, so the records of a batch may take as long as its fixed cost, and at least a second.
Only batches of different sizes tell the parts apart, so a handler that gets single records occasionally gets
two.

The commits of a `Consume` client also take a round trip, which responses without records show. It does not
count as the handler's time. A distant client's window has additional room for the records that its handler
finishes within the horizon of `adaptive_window.py`, and grows in larger steps, as each takes a round trip.

A `Consume` client may instead collect several batches until it has enough records or a timer expires. Its
commits say little about its speed, so it gets as much as it has shown to finish within its timeout.

Invariant: the window shrinks at once, and always has room for one record.

Tests: tests/protocol/test_group_window.py.
"""

from __future__ import annotations

import enum
import math

from liftbridge.protocol.adaptive_window import AdaptiveWindow

MAX_BATCH_RECORDS = 1_000
_MAX_RECORDS = 5_000
_MAX_BATCHES = 1_000  # bounds the bookkeeping for a member that gets many small batches
_COLLECTING_FRACTION = 3 / 4  # of the timeout, which is the work that a collecting client may hold
_STALL_FRACTION = 5 / 6  # of the timeout, after which a silent client may be waiting for more records
_BATCH_SECONDS = 1.0
_WINDOW_SECONDS = 3.0
_FULL_BATCHES = 5  # a window has at most the records of this many full batches
_MAX_PROBE_INTERVAL = 64  # in commits
_MIN_SECONDS = 1e-9
_MIN_ROUND_TRIP = 0.005  # a client that commits a notice sooner is on the local network
_MAX_ROUND_TRIP = 0.4  # a client that commits it later has been busy
_MAX_RECORDS_IN_TRANSIT = 45_000
_SECONDS_PER_DOUBLING = 0.04  # of the round trip
_MAX_GROWTH = 8  # per round trip, which bounds the excess if the first records are unusually quick


class _Mode(enum.Enum):
    UNKNOWN = enum.auto()  # the client gets at least two batches, which shows how it commits
    SEQUENTIAL = enum.auto()
    COLLECTING = enum.auto()
    STALLED = enum.auto()
    FIXED = enum.auto()


class WorkWindow:
    """The limits on what one member has received and not committed.

    Args:
        timeout: The seconds within which the member has to finish a batch.
        fixed_records: The window that the client has chosen, which never changes, or 0.

    Attributes:
        round_trip: The seconds to a distant client and back, or 0. They are not part of a handler's time.
    """

    def __init__(self, timeout: float = math.inf, fixed_records: int = 0) -> None:
        self._mode = _Mode.UNKNOWN
        self.max_records = self.max_batches = 2
        self.batch_records = 1
        if fixed_records:
            self._fix(fixed_records)
        self._timeout = timeout
        self._first_record_seconds = 0.0  # including the fixed cost of a batch
        self._next_record_seconds = math.inf
        self._probe_interval = 1
        self._commits_until_probe = 1
        self._link = AdaptiveWindow(0, 0)  # only its round trip and its horizon are used
        self.round_trip = 0.0
        self._step = 1.0  # by how many records the window may grow for each committed one

    def _fix(self, records: int) -> None:
        self._mode = _Mode.FIXED
        self.max_records = records
        self.max_batches = _MAX_BATCHES
        self.batch_records = min(records, MAX_BATCH_RECORDS)

    @property
    def is_fixed(self) -> bool:
        return self._mode is _Mode.FIXED

    @property
    def stall_timeout(self) -> float:
        """The seconds without a commit after which to call `on_stall`."""
        may_collect = self._mode in (_Mode.UNKNOWN, _Mode.COLLECTING)
        return self._timeout * _STALL_FRACTION if may_collect else math.inf

    def on_stall(self) -> None:
        """Open the window for a client that is about to time out, in case it waits for more records."""
        self._mode = _Mode.STALLED
        self.max_records = self.max_batches = _MAX_RECORDS

    def on_notice_committed(self, seconds: float) -> None:
        """Measure the round trip with a response that has no records."""
        if seconds <= _MAX_ROUND_TRIP:
            self._link.on_idle_round_trip(max(seconds, _MIN_SECONDS))
            self.round_trip = self._link.round_trip if self._link.round_trip >= _MIN_ROUND_TRIP else 0.0
            self._step = min(2 ** (1 + self.round_trip / _SECONDS_PER_DOUBLING), _MAX_GROWTH) - 1

    def on_commit(
        self, records: int, batches: int, seconds: float, *, has_more: bool = True, commits: int = 1
    ) -> None:
        """Adapt to a handler that has needed `seconds` for `records`, which came in `batches`.

        `has_more` is false if it has no other batch. Several `commits` that arrive together count as one
        measurement.
        """
        if self._mode is _Mode.FIXED or not records:
            return
        seconds = max(seconds, _MIN_SECONDS)
        if batches > commits and self._mode is _Mode.STALLED:
            self._fix(_MAX_RECORDS)
        elif batches > commits or self._mode is _Mode.COLLECTING:
            self._mode = _Mode.COLLECTING
            self._adapt_to_collector(records, seconds)
        else:
            self._adapt_to_batches(records, seconds, commits)
            has_more = has_more or commits > 1
            self._mode = _Mode.SEQUENTIAL if has_more or self._mode is _Mode.SEQUENTIAL else _Mode.UNKNOWN
            if self._mode is _Mode.UNKNOWN:
                self.max_batches = max(self.max_batches, 2)

    def _adapt_to_collector(self, records: int, seconds: float) -> None:
        fitting = records / seconds * self._timeout * _COLLECTING_FRACTION
        self.max_records = max(2, int(min(fitting, self.max_records + 3 * records, _MAX_RECORDS)))
        self.max_batches = _MAX_BATCHES
        self.batch_records = max(1, self.max_records // _FULL_BATCHES)

    def _adapt_to_batches(self, records: int, seconds: float, batches: int) -> None:
        size = records // batches
        seconds /= batches
        self._estimate_costs(size, seconds)
        rate = size / seconds
        wanted = max(rate * _BATCH_SECONDS, min(self._amortizing_size, max(self.batch_records, 2 * size)))
        if wanted < 2 and size == 1 and self._count_down_to_probe():
            wanted = 2
        growth = int(self._step * records)
        limit = min(rate * self._timeout / 2, self.batch_records + growth, MAX_BATCH_RECORDS)
        self.batch_records = max(1, int(min(wanted, limit)))
        in_transit = int(min(rate * self._link.horizon, _MAX_RECORDS_IN_TRANSIT)) if self.round_trip else 0
        self.max_records = min(_FULL_BATCHES * self.batch_records + in_transit, self.max_records + growth)
        fitting = int(min(_WINDOW_SECONDS, self._timeout / 2) / seconds)
        self.max_batches = max(1, min(fitting, self.max_batches + int(self._step * batches), _MAX_BATCHES))

    def _estimate_costs(self, size: int, seconds: float) -> None:
        if size >= 2:
            self._first_record_seconds = min(self._first_record_seconds, seconds)
            self._next_record_seconds = max((seconds - self._first_record_seconds) / (size - 1), _MIN_SECONDS)
            return
        if seconds > 2 * self._first_record_seconds:
            self._next_record_seconds = seconds  # the handler has slowed down, possibly for each record
        self._first_record_seconds = seconds

    @property
    def _amortizing_size(self) -> float:
        """The size of a batch whose further records take as long as its fixed cost."""
        return self._first_record_seconds / self._next_record_seconds

    def _count_down_to_probe(self) -> bool:
        self._commits_until_probe -= 1
        if self._commits_until_probe:
            return False
        self._commits_until_probe = self._probe_interval = min(4 * self._probe_interval, _MAX_PROBE_INTERVAL)
        return True

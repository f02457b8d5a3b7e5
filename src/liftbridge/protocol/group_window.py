"""Decides how many records a group member gets at a time, so that it holds a few seconds of work.

The window starts at one record and follows the time that the handler needs. That time has two parts: a cost
for each record, and a fixed cost for each batch, such as a transaction or an upload. Smaller batches do not
reduce the second part, so the records of a batch may take as long as its fixed cost, and at least a second.
Only batches of different sizes tell the parts apart, so a handler that gets single records occasionally gets
two.

Invariants:
- The window shrinks at once, but grows by no more than what was just committed.
- It always has room for one record.

Tests: tests/protocol/test_group_window.py.
"""

from __future__ import annotations

import math

MAX_BATCH_RECORDS = 1_000
MAX_BATCHES = 1_000  # bounds the bookkeeping for a member that gets many small batches
_BATCH_SECONDS = 1.0
_WINDOW_SECONDS = 3.0
_FULL_BATCHES = 5  # a window has at most the records of this many full batches
_MAX_PROBE_INTERVAL = 64  # in commits
_MIN_SECONDS = 1e-9


class WorkWindow:
    """The limits on what one member has received and not committed.

    Args:
        timeout: The seconds within which the member has to finish a batch.
        fixed_records: The window that the client has chosen, which never changes, or 0.
    """

    def __init__(self, timeout: float = math.inf, fixed_records: int = 0) -> None:
        self.is_fixed = fixed_records > 0
        self.max_records = fixed_records or 1
        self.max_batches = MAX_BATCHES if self.is_fixed else 1
        self.batch_records = min(self.max_records, MAX_BATCH_RECORDS)
        self._max_seconds = timeout / 2
        self._first_record_seconds = 0.0  # including the fixed cost of a batch
        self._next_record_seconds = math.inf
        self._probe_interval = 1
        self._commits_until_probe = 1

    def on_commit(self, records: int, batches: int, seconds: float) -> None:
        """Adapt to a handler that has needed `seconds` for `records`, which came in `batches`."""
        if self.is_fixed or not records:
            return
        size = records / batches
        batch_seconds = max(seconds / batches, _MIN_SECONDS)
        self._estimate_costs(size, batch_seconds)
        rate = size / batch_seconds
        wanted = max(rate * _BATCH_SECONDS, min(self._amortizing_size, max(self.batch_records, 2 * size)))
        if wanted < 2 and size == 1 and self._count_down_to_probe():
            wanted = 2
        limit = min(rate * self._max_seconds, self.batch_records + records, MAX_BATCH_RECORDS)
        self.batch_records = max(1, int(min(wanted, limit)))
        self.max_records = min(_FULL_BATCHES * self.batch_records, self.max_records + records)
        fitting = int(min(_WINDOW_SECONDS, self._max_seconds) / batch_seconds)
        self.max_batches = max(1, min(fitting, self.max_batches + batches, MAX_BATCHES))

    def _estimate_costs(self, size: float, seconds: float) -> None:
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

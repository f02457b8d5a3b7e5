"""Tells a slow disk from a stuck one, by the time since a blocking job last completed a sync.

The duration of a job says little, because a flush or a snapshot may consist of hundreds of syncs.

Tests: tests/virtual/test_virtual_disk_faults.py.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar


class SyncProgress:
    """The progress of one or more blocking jobs."""

    def __init__(self) -> None:
        self.advanced_at = time.perf_counter()

    def record(self) -> None:
        self.advanced_at = time.perf_counter()

    @property
    def seconds(self) -> float:
        """The time since the last progress."""
        return time.perf_counter() - self.advanced_at

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Count each sync of the block as progress, including those of the tasks and threads that inherit its
        context."""
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)


_current: ContextVar[SyncProgress | None] = ContextVar("sync_progress", default=None)


def record_sync() -> None:
    """Report that this thread has completed a sync."""
    if (progress := _current.get()) is not None:
        progress.record()

"""Limits how many logs keep the file of their active segment open, in least recently used order.

A log needs a descriptor to append messages, and to read its latest ones. A process may have few descriptors
and very many logs, most of them idle. When another log opens its file, a log that has been idle closes its
file, and reopens it on demand, which is one system call. Readers are not affected, because each
has its own reference.

The order is the second-chance form of LRU. The logs are in a queue, and a log that was used since it last
reached the front moves to the end instead of closing its file. So using a log only sets a flag
and needs no lock.

A log closes its file only when everything is on disk. The kernel reports a failed writeback only to open
descriptors, so the file must stay open until then. `add` skips logs that wait for a sync, so the number of
open files may exceed the limit until `sync_waiting` syncs them, regularly, in a worker thread. If it exceeds
the limit by half, `make_room` syncs one of them immediately.

Invariants: a log with an open file is in the queue, or is being considered for eviction. The queue has no
lock, because each step is one operation on a dictionary. So the caller of `add` may hold the lock of a log.
"""

from __future__ import annotations

import threading
import weakref
from collections import OrderedDict
from contextlib import suppress
from typing import Protocol

from liftbridge.log.errors import LogError

DEFAULT_OPEN_FILES = 8192
# The maximum number of logs that are asked to close their files when another log opens its file. It is small,
# because a publisher is waiting meanwhile.
MAX_EVICTION_ATTEMPTS = 8


class LogWriter(Protocol):
    """What closing the file of an idle log needs of the class of this name in `writer.py`."""

    @property
    def sync_lock(self) -> threading.Lock: ...

    def take_used(self) -> bool: ...

    def release_descriptor(self) -> bool: ...

    def sync(self) -> int: ...


class OpenLogFileLimiter:
    """A thread-safe LRU set of the logs whose active file is open, limited to about `capacity` logs."""

    def __init__(self, capacity: int = DEFAULT_OPEN_FILES) -> None:
        self.capacity = capacity
        self._on_collected = self._drop  # bound once, so all weak references share one callback
        self._queue: OrderedDict[weakref.ref[LogWriter], None] = OrderedDict()

    def __len__(self) -> int:
        return len(self._queue)

    def make_room(self) -> None:
        """Close the files of idle logs if the number of open files exceeds the capacity by half.

        Call this before opening a file. It may block, so the caller must not hold any lock.
        """
        most = self.capacity + self.capacity // 2
        for _ in range(2 * len(self._queue)):  # two passes, because the first may only clear the used flags
            if len(self._queue) < most:
                return
            self._evict_first(may_sync=True)

    def add(self, log: LogWriter) -> None:
        """Register a log that has opened its file, and evict others if too many are open. Does not block."""
        # A log that is garbage collected without being closed leaves the queue, too.
        self._queue[weakref.ref(log, self._on_collected)] = None
        for _ in range(MAX_EVICTION_ATTEMPTS):
            if len(self._queue) <= self.capacity:
                return
            self._evict_first(may_sync=False)

    def discard(self, log: LogWriter) -> None:
        self._drop(weakref.ref(log))

    def sync_waiting(self) -> None:
        """Close files until the capacity is respected, syncing logs first where necessary. Blocks.

        A log that is in constant use or has failed keeps its file open.
        """
        for _ in range(2 * len(self._queue)):
            if len(self._queue) <= self.capacity:
                return
            self._evict_first(may_sync=True)

    def _evict_first(self, *, may_sync: bool) -> None:
        """Close the file of the first log in the queue. If that log is in use, move it to the back."""
        try:
            reference, _ = self._queue.popitem(last=False)
        except KeyError:
            return
        # Dequeue before closing the file: a log that reopens it concurrently then re-enters the queue.
        log = reference()
        if log is None or (not log.take_used() and self._close_file(log, may_sync)):
            return
        self._queue[reference] = None

    def _close_file(self, log: LogWriter, may_sync: bool) -> bool:
        if log.release_descriptor():
            return True
        # Do not wait for a running sync: the caller may be the event loop, which has to complete that sync.
        if not may_sync or log.sync_lock.locked():
            return False
        with suppress(LogError):  # the next user of the log gets the error
            log.sync()
        return log.release_descriptor()

    def _drop(self, reference: weakref.ref[LogWriter]) -> None:
        self._queue.pop(reference, None)

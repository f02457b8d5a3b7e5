"""Limits how many logs keep the file of their active segment open, in least recently used order.

A log needs a descriptor to append messages, and to read its latest ones. A process may have few descriptors
and very many logs, most of them idle. When another log opens its file, one that was not used for a while
closes its own. It opens the file again when necessary, which is one system call. Readers are not affected,
because each has its own reference.

The order is the second-chance form of LRU. The logs are in a queue, and one that was used since its last turn
moves to the end instead of closing its file. So using a log only sets a flag and needs no lock.

A log closes its file only when everything is on disk. The kernel reports a failed write to those who have the
file open, so somebody must have it open until then. `add` skips logs that wait for a sync, so the number of
open files may exceed the limit until `sync_waiting` syncs them, regularly, in a worker thread. If it exceeds
the limit by half, `make_room` syncs one of them immediately.

Invariants: a log with an open file is in the queue, or is having its turn. The queue has no lock, because
each step is one operation on a dictionary. So the caller of `add` may hold the lock of a log.
"""

from __future__ import annotations

import weakref
from collections import OrderedDict
from contextlib import suppress
from typing import TYPE_CHECKING

from liftbridge.log.errors import LogError

if TYPE_CHECKING:
    from liftbridge.log.writer import LogWriter

DEFAULT_OPEN_FILES = 8192
# When a log opens its file, so many others are asked to close theirs. A publisher waits for this.
MAX_ASKED = 8


class OpenFiles:
    """The logs with an open file. `capacity` is how many there may be. Usable from several threads."""

    def __init__(self, capacity: int = DEFAULT_OPEN_FILES) -> None:
        self.capacity = capacity
        self._queue: OrderedDict[weakref.ref[LogWriter], None] = OrderedDict()

    def __len__(self) -> int:
        return len(self._queue)

    def make_room(self) -> None:
        """Call this before a log opens its file, without any lock. Blocks only if far too many are open."""
        most = self.capacity + self.capacity // 2
        for _ in range(2 * len(self._queue)):  # the first round only resets the flags
            if len(self._queue) < most:
                return
            self._give_turn(may_sync=True)

    def add(self, log: LogWriter) -> None:
        """A log has opened its file. If too many are open, others close theirs. Does not block."""
        # A log that is garbage collected without being closed leaves the queue, too.
        self._queue[weakref.ref(log, self._drop)] = None
        for _ in range(MAX_ASKED):
            if len(self._queue) <= self.capacity:
                return
            self._give_turn(may_sync=False)

    def discard(self, log: LogWriter) -> None:
        self._drop(weakref.ref(log))

    def sync_waiting(self) -> None:
        """Close files until the capacity is not exceeded, and sync logs for it. Blocks.

        A log that is in constant use or has failed keeps its file open.
        """
        for _ in range(2 * len(self._queue)):
            if len(self._queue) <= self.capacity:
                return
            self._give_turn(may_sync=True)

    def _give_turn(self, *, may_sync: bool) -> None:
        """Let the first log in the queue close its file, or move it to the end."""
        try:
            reference, _ = self._queue.popitem(last=False)
        except KeyError:
            return
        # Remove it first. If the log opens its file again meanwhile, it adds itself.
        log = reference()
        if log is None or (not log.take_used() and self._close_file(log, may_sync)):
            return
        self._queue[reference] = None

    def _close_file(self, log: LogWriter, may_sync: bool) -> bool:
        if log.release_descriptor():
            return True
        # The event loop must not wait for a sync that has begun, because it may have to end that sync itself.
        if not may_sync or log.sync_lock.locked():
            return False
        with suppress(LogError):  # the next user of the log gets the error
            log.sync()
        return log.release_descriptor()

    def _drop(self, reference: weakref.ref[LogWriter]) -> None:
        self._queue.pop(reference, None)


# The process has one limit for open files.
open_files = OpenFiles()

"""The cache of stream metadata, which the publishers and readers of a client share.

An entry expires after `Options.metadata_interval`, and is dropped when a call shows that it is wrong. Entries
that are in use are refreshed in the background before they expire, many in one request, so only a program
that has been idle waits for a refresh.

Invariants:
- An expired entry is used only if its refresh fails or takes longer than `_MAX_WAIT`. An outage therefore
  fails no publish that would have outlasted it.
- A response never restores an entry that was dropped after its request was sent.
- A server that lags behind cannot lower a stream's partition count, which would move keys back and forth.

Tests: tests/virtual/test_virtual_changing_streams.py.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace

import anyio

from liftbridge.client._util.background import BackgroundTaskGroup
from liftbridge.client.errors import LiftbridgeError
from liftbridge.client.values import StreamInfo

_MAX_WAIT = 1.0
_MAX_ENTRIES = 10_000

logger = logging.getLogger("liftbridge.client")


@dataclass(slots=True)
class _Entry:
    info: StreamInfo | None = None
    checked_at: float = -math.inf  # when a refresh last ended or was given up
    dropped_in: int = 0  # the generation in which the entry was last dropped
    refreshed: anyio.Event | None = None  # exists while a refresh is pending


class StreamMetadataCache:
    """The metadata of streams by name. `fetch` requests streams from a server, and must call `store`.

    Attributes:
        generation: A counter that `store` needs, as it was when the request was sent.
    """

    def __init__(
        self, tasks: BackgroundTaskGroup, max_age: float, fetch: Callable[[Sequence[str]], Awaitable[object]]
    ) -> None:
        self._tasks = tasks
        self._max_age = max_age
        self._fetch = fetch
        self._entries: dict[str, _Entry] = {}
        self._due: dict[str, _Entry] = {}
        self._refreshing = False
        self.generation = 0

    def peek(self, name: str, max_age: float = math.inf) -> StreamInfo | None:
        """Return what is cached, and refresh it in the background if it is older than `max_age`."""
        entry = self._entries.get(name) or self._entry(name)
        if max_age < math.inf and entry.refreshed is None and self._tasks.now() - entry.checked_at > max_age:
            self._tasks.check_loop()
            if not self._refreshing:
                self._tasks.start_soon(self._refresh)
                self._refreshing = True
            self._due[name], entry.refreshed = entry, anyio.Event()
        return entry.info

    async def recent(self, name: str) -> StreamInfo | None:
        """Like `current`, but wait only if nothing is cached. This suits facts that servers verify."""
        return self.peek(name, self._max_age / 2) or await self.current(name)

    async def current(self, name: str) -> StreamInfo | None:
        """Like `peek`, but wait for the refresh of an entry that has expired."""
        self.peek(name, self._max_age / 2)
        entry = self._entry(name)
        if entry.refreshed is not None and self._tasks.now() - entry.checked_at > self._max_age:
            with anyio.move_on_after(_MAX_WAIT) as waiting:
                await entry.refreshed.wait()
            if waiting.cancelled_caught:
                entry.checked_at = self._tasks.now()
        return entry.info

    def store(self, asked: Sequence[str], streams: Mapping[str, StreamInfo], generation: int) -> None:
        """Record the response to a request for the streams `asked`, or for all streams if that is empty."""
        for name in asked or {*self._entries, *streams}:
            entry = self._entry(name)
            info = streams.get(name)
            if entry.dropped_in > generation:
                continue
            old = entry.info
            if info and old and info.creation_timestamp == old.creation_timestamp:
                info = replace(info, partitions={**old.partitions, **info.partitions})
            entry.info = info
            entry.checked_at = self._tasks.now()

    def drop(self, name: str) -> None:
        """Discard a stream's metadata, because it is stale."""
        self.generation += 1
        entry = self._entry(name)
        entry.info = None
        entry.checked_at = -math.inf
        entry.dropped_in = self.generation

    def _entry(self, name: str) -> _Entry:
        entry = self._entries.get(name)
        if entry is None:
            if len(self._entries) >= _MAX_ENTRIES:
                del self._entries[next(iter(self._entries))]
            entry = self._entries[name] = _Entry()
        return entry

    async def _refresh(self) -> None:
        while self._due:
            due = self._due
            self._due = {}
            try:
                await self._fetch(list(due))
            except LiftbridgeError as error:  # calls that are affected too report it
                logger.debug("cannot refresh the metadata of streams: %s", error)
                for entry in due.values():
                    entry.checked_at = self._tasks.now()
            for entry in due.values():
                assert entry.refreshed is not None
                entry.refreshed.set()
                entry.refreshed = None
        self._refreshing = False

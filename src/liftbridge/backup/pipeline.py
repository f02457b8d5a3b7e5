"""Sends the `RestoreMessages` requests of a restore without waiting a round trip for each.

The requests of all partitions share one window (`protocol/adaptive_window.py`), and serve as its probes. The
window therefore follows whatever is slowest, be it the link, the disks or a quota, and no request waits long
enough to time out. Requests are a fraction of the window, so that they shrink with it on a narrow link.

A leader skips the messages before the end of its log, so a request that overtook another would leave a gap.
Each request therefore names the offset that must precede it, and the leader makes it wait for that.

Invariants:
- The requests of a partition are stored in the order in which they were given.
- Unanswered requests exceed the window by one request at most, and their number is bounded.

Tests: tests/virtual/test_virtual_distant_backups.py.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import asynccontextmanager
from dataclasses import dataclass

import trio

from liftbridge import client as lc
from liftbridge.backup.tasks import open_tasks
from liftbridge.protocol.adaptive_window import AdaptiveWindow
from liftbridge.util.concurrency import MAX_CONCURRENT_VISITS
from liftbridge.util.wakeup import Wakeup

_INITIAL_WINDOW = 512 << 10
_MIN_WINDOW = 64 << 10
_MAX_WINDOW = 32 << 20
_REQUESTS_PER_WINDOW = 4
_MAX_REQUEST_BYTES = 512 << 10  # above a server's window for a new call, 1 MiB, it would wait a round trip
_MAX_REQUESTS = 2 * MAX_CONCURRENT_VISITS  # a small partition needs one for its messages and one for its end
# The refusals that other requests can cause: one was overtaken for too long, or too many wait for a quota.
_CROWDED_OUT = lc.StatusCode.ABORTED, lc.StatusCode.RESOURCE_EXHAUSTED

Send = Callable[[int], Awaitable[None]]
"""Makes one idempotent call, given the offset that the partition must have reached before."""


@dataclass(eq=False)
class _Request:
    send: Send
    size: int
    after: int


class RestorePipeline:
    """The unanswered requests of one restore."""

    def __init__(self, tasks: trio.Nursery) -> None:
        self._tasks = tasks
        self._window = AdaptiveWindow(_INITIAL_WINDOW, _MAX_WINDOW, _MIN_WINDOW)
        self._unanswered: list[_Request] = []
        self._bytes = 0
        self._calls = 0
        self._refused: set[_Request] = set()
        self._reached: dict[Hashable, int] = {}
        self._changed = Wakeup()

    @property
    def request_bytes(self) -> int:
        """The size that the next request should have."""
        return min(self._window.size // _REQUESTS_PER_WINDOW, _MAX_REQUEST_BYTES)

    async def add(self, partition: Hashable, send: Send, size: int, next_offset: int) -> None:
        """Wait for room, and start a request with `size` bytes of messages that end before `next_offset`."""
        while self._refused or self._bytes >= self._window.size or len(self._unanswered) >= _MAX_REQUESTS:
            await self._changed.wait()
        after = self._reached.get(partition, 0)
        self._reached[partition] = max(after, next_offset)
        request = _Request(send, size, after)
        self._unanswered.append(request)
        self._bytes += size
        self._tasks.start_soon(self._deliver, request)
        await trio.lowlevel.checkpoint()  # lets the request leave before the next one is prepared

    async def drain(self) -> None:
        """Wait until all requests are answered."""
        while self._unanswered:
            await self._changed.wait()

    async def _deliver(self, request: _Request) -> None:
        try:
            await self._call(request)
        except lc.RpcError as error:
            if error.code not in _CROWDED_OUT or error.reason == lc.Reason.MESSAGE_TOO_LARGE:
                raise
            # If it is refused again when it is alone, the refusal has another cause.
            self._refused.add(request)
            while self._calls or self._unanswered[0] is not request:
                await self._changed.wait()
            await self._call(request)
            self._refused.remove(request)
        self._unanswered.remove(request)
        self._bytes -= request.size
        self._changed.wake()

    async def _call(self, request: _Request) -> None:
        window = self._window
        began = trio.current_time()
        # A request without messages may need no commit, so it says too little about the round trip.
        is_alone = request.size > 0 and not self._calls
        is_probe = request.size > 0 and window.wants_probe(began)
        if is_probe:
            window.begin_probe(began)
        self._calls += 1
        try:
            await request.send(request.after)
        except lc.RpcError:
            if is_probe:
                window.abandon_probe()
            raise
        finally:
            self._calls -= 1
            self._changed.wake()
        now = trio.current_time()
        if is_alone:
            window.on_idle_round_trip(now - began)
        window.on_delivered(request.size, now)
        if is_probe:
            window.end_probe(now)


@asynccontextmanager
async def open_pipeline() -> AsyncIterator[RestorePipeline]:
    """Yield a pipeline, and wait for its requests. The first that fails ends the block with its error."""
    async with open_tasks() as tasks:
        yield RestorePipeline(tasks)

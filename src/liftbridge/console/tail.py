"""Delivers the new messages of a stream to the browser as they arrive.

The page polls, and `LiveTailSessionRegistry` buffers the messages between polls. A never-ending HTTP response
would occupy one of the six connections per host that all browser tabs share, and some proxies would buffer
it. Programs can still request such a response (`LiveTailHttpResponse`), which has a JSON line for each batch.

Invariants:
- A fast stream cannot exhaust the memory of the browser or of this process. A batch has a limited number of
  messages and reports how many were dropped.
- A live view closes soon after its user leaves it or loses access.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial

import anyio
import anyio.abc
from starlette.types import Receive, Scope, Send

from liftbridge import client as lc
from liftbridge.console.message_model import PREVIEW_BYTES, MessageFilter, message_document
from liftbridge.console.responses import ApiError, to_api_error

BATCH_INTERVAL = 0.25
BATCH_MESSAGES = 100
KEEPALIVE_INTERVAL = 10.0
"""Seconds without messages after which an empty batch is sent to show that the connection works."""
ACCESS_CHECK_INTERVAL = 1.0
"""Seconds between checks that the user of a long-running response still has access."""
VIEW_IDLE_TIMEOUT = 90.0
"""Seconds without a poll after which a live view closes. Browsers let hidden tabs poll once a minute."""
MAX_VIEWS = 200


@dataclass
class LiveMessageFeed:
    """Subscriptions to some partitions, with a bounded buffer of the messages that are not yet fetched."""

    client: lc.Client
    stream: str
    partitions: Sequence[int]
    filter: MessageFilter
    _messages: deque[dict[str, object]] = field(default_factory=lambda: deque(maxlen=BATCH_MESSAGES))
    _problems: list[dict[str, object]] = field(default_factory=list)
    _match_count: int = 0
    _updated: anyio.Event = field(default_factory=anyio.Event)
    _opened: set[int] = field(default_factory=set)
    _all_opened: anyio.Event = field(default_factory=anyio.Event)

    async def run(self) -> None:
        """Receive messages until cancelled."""
        async with anyio.create_task_group() as tasks:
            for partition in self.partitions:
                tasks.start_soon(self._follow, partition)

    async def _follow(self, partition: int) -> None:
        try:
            only = self.filter.in_server()
            async with self.client.subscribe(self.stream, partition, start="new", **only) as subscription:
                self._mark_opened(partition)
                while batch := await subscription.batch():
                    matching = [message for message in batch if self.filter.matches(message)]
                    self._match_count += len(matching)
                    self._messages += [
                        message_document(message, PREVIEW_BYTES) for message in matching[-BATCH_MESSAGES:]
                    ]
                    if matching:
                        self._updated.set()
        except lc.LiftbridgeError as error:
            self._problems.append({"partition": partition, "text": str(to_api_error(error))})
            self._updated.set()
        finally:
            self._mark_opened(partition)  # also if the subscription failed to open

    def _mark_opened(self, partition: int) -> None:
        self._opened.add(partition)
        if len(self._opened) == len(self.partitions):
            self._all_opened.set()

    async def wait_opened(self) -> None:
        """Wait until all subscriptions are open, so that no new message can be missed."""
        await self._all_opened.wait()

    async def wait(self) -> None:
        """Wait until there are messages or problems to take."""
        await self._updated.wait()

    def take(self) -> dict[str, object]:
        """Return and clear the messages and problems that have arrived since the previous call."""
        left_out = self._match_count - len(self._messages)
        taken = {"messages": list(self._messages), "left_out": left_out, "problems": self._problems}
        self._messages.clear()
        self._problems = []
        self._match_count = 0
        self._updated = anyio.Event()
        return taken


@dataclass
class _LiveTailSession:
    """A feed that a page polls, with the time of its last poll."""

    feed: LiveMessageFeed
    scope: anyio.CancelScope
    last_polled: float


class LiveTailSessionRegistry:
    """The live message views of all open pages, keyed by an id that each page chooses."""

    def __init__(self) -> None:
        self._views: dict[Hashable, _LiveTailSession] = {}
        self._tasks: anyio.abc.TaskGroup | None = None

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the views' subscriptions for the duration of the block."""
        async with anyio.create_task_group() as tasks:
            self._tasks = tasks
            tasks.start_soon(self._close_idle_views)
            yield
            tasks.cancel_scope.cancel()

    async def news(
        self, name: Hashable, begin: Callable[[], Awaitable[LiveMessageFeed]]
    ) -> dict[str, object]:
        """Return the messages that the view `name` has received since its previous poll.

        If the view does not exist or has expired, `begin` creates its feed and the result has `begun` set.
        Raises ApiError if too many views are open.
        """
        view = self._views.get(name)
        if view is None:
            if len(self._views) >= MAX_VIEWS:
                raise ApiError(429, f"{MAX_VIEWS} live views are open already", "Close some of them.")
            feed = await begin()
            view = self._views.get(name)  # a retry by the page may have created the view meanwhile
            if view is None:
                return await self._first_news(name, feed)
        view.last_polled = anyio.current_time()
        return view.feed.take() | {"begun": False}

    async def _first_news(self, name: Hashable, feed: LiveMessageFeed) -> dict[str, object]:
        assert self._tasks is not None, "the application runs"
        view = self._views[name] = _LiveTailSession(feed, anyio.CancelScope(), anyio.current_time())
        self._tasks.start_soon(self._run, name, view)
        with anyio.move_on_after(KEEPALIVE_INTERVAL):
            await feed.wait_opened()
        return feed.take() | {"begun": True}

    async def _run(self, name: Hashable, view: _LiveTailSession) -> None:
        with view.scope:
            await view.feed.run()
            # All subscriptions have ended. Keep the view so that the page can fetch the reasons.
            await anyio.sleep(VIEW_IDLE_TIMEOUT)
        if self._views.get(name) is view:
            del self._views[name]

    async def _close_idle_views(self) -> None:
        while True:
            await anyio.sleep(VIEW_IDLE_TIMEOUT / 10)
            oldest = anyio.current_time() - VIEW_IDLE_TIMEOUT
            for view in self._views.values():
                if view.last_polled < oldest:
                    view.scope.cancel()


class LiveTailHttpResponse:
    """An endless ASGI response that streams a feed for as long as `still_allowed()` is true."""

    def __init__(self, feed: LiveMessageFeed, still_allowed: Callable[[], bool]) -> None:
        self._feed = feed
        self._still_allowed = still_allowed

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        await send_lines(receive, send, self._feed_for_ever, partial(self._write, send))

    async def _feed_for_ever(self) -> None:
        await self._feed.run()
        await anyio.sleep_forever()  # all subscriptions have ended, but the reasons must still be sent

    async def _write(self, send: Send) -> None:
        await self._feed.wait_opened()
        while self._still_allowed():
            body = json.dumps(self._feed.take(), separators=(",", ":")).encode() + b"\n"
            await send({"type": "http.response.body", "body": body, "more_body": True})
            await anyio.sleep(BATCH_INTERVAL)
            quiet_until = anyio.current_time() + KEEPALIVE_INTERVAL
            while self._still_allowed() and anyio.current_time() < quiet_until:
                with anyio.move_on_after(ACCESS_CHECK_INTERVAL) as limit:
                    await self._feed.wait()
                if not limit.cancelled_caught:
                    break


async def send_lines(receive: Receive, send: Send, *works: Callable[[], Awaitable[None]]) -> None:
    """Start a JSON lines response, and run the `works` functions concurrently to write its body.

    The response ends when one of them returns or the browser disconnects.
    """

    async def run(work: Callable[[], Awaitable[None]]) -> None:
        await work()
        tasks.cancel_scope.cancel()

    headers = [
        (b"content-type", b"application/x-ndjson"),
        (b"cache-control", b"no-store"),
        (b"x-accel-buffering", b"no"),  # disables response buffering in nginx
    ]
    await send({"type": "http.response.start", "status": 200, "headers": headers})
    async with anyio.create_task_group() as tasks:
        for work in works:
            tasks.start_soon(run, work)
        while (await receive())["type"] != "http.disconnect":
            pass
        tasks.cancel_scope.cancel()
    await send({"type": "http.response.body", "body": b"", "more_body": False})

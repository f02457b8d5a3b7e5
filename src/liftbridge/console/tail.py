"""New messages of a stream as they come.

The page asks for them again and again, and the console keeps them meanwhile (`LiveViews`). An answer without
an end would take one of the six connections that a browser has to a host, for all its tabs together, and some
proxies hold it back. For programs there is one all the same (`Tail`), with a line of JSON for each batch.

Invariants:
- A fast stream does not fill the browser or this process. A batch has a limited number of messages, and says
  how many it leaves out.
- A live view ends soon after its user has lost the right to see it, or has left it.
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
from liftbridge.console.answers import RefusedError, explained
from liftbridge.console.shown import PREVIEW, Filter, message_document

BATCH_SECONDS = 0.25
BATCH_MESSAGES = 100
QUIET_SECONDS = 10.0
"""After which an empty line shows that the connection works."""
CHECK_SECONDS = 1.0
"""How often an answer without an end checks whether it may go on."""
KEPT_SECONDS = 90.0
"""A live view ends when nobody has asked for so long. Browsers let hidden tabs ask once a minute."""
MOST_VIEWS = 200


@dataclass
class Feed:
    """Subscriptions to partitions, and the newest of their messages that nobody has fetched yet."""

    client: lc.Client
    stream: str
    partitions: Sequence[int]
    filter: Filter
    _messages: deque[dict[str, object]] = field(default_factory=lambda: deque(maxlen=BATCH_MESSAGES))
    _problems: list[dict[str, object]] = field(default_factory=list)
    _wanted: int = 0
    _news: anyio.Event = field(default_factory=anyio.Event)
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
                self._note_opened(partition)
                while batch := await subscription.batch():
                    wanted = [message for message in batch if self.filter.lets(message)]
                    self._wanted += len(wanted)
                    self._messages += [
                        message_document(message, PREVIEW) for message in wanted[-BATCH_MESSAGES:]
                    ]
                    if wanted:
                        self._news.set()
        except lc.LiftbridgeError as error:
            self._problems.append({"partition": partition, "text": str(explained(error))})
            self._news.set()
        finally:
            self._note_opened(partition)  # also when it could not be opened

    def _note_opened(self, partition: int) -> None:
        self._opened.add(partition)
        if len(self._opened) == len(self.partitions):
            self._all_opened.set()

    async def wait_opened(self) -> None:
        """Wait until no new message can be missed."""
        await self._all_opened.wait()

    async def wait(self) -> None:
        """Wait until there is something to take."""
        await self._news.wait()

    def take(self) -> dict[str, object]:
        """What has come since this was called before."""
        left_out = self._wanted - len(self._messages)
        taken = {"messages": list(self._messages), "left_out": left_out, "problems": self._problems}
        self._messages.clear()
        self._problems, self._wanted = [], 0
        self._news = anyio.Event()
        return taken


@dataclass
class _View:
    """A live view of a page."""

    feed: Feed
    scope: anyio.CancelScope
    asked: float


class LiveViews:
    """The live views of all pages, each with the name that its page has made up."""

    def __init__(self) -> None:
        self._views: dict[Hashable, _View] = {}
        self._tasks: anyio.abc.TaskGroup | None = None

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Receive messages during a block."""
        async with anyio.create_task_group() as tasks:
            self._tasks = tasks
            tasks.start_soon(self._end_forgotten)
            yield
            tasks.cancel_scope.cancel()

    async def news(self, name: Hashable, begin: Callable[[], Awaitable[Feed]]) -> dict[str, object]:
        """What has come since the question before.

        Args:
            name: of the view.
            begin: makes its feed if there is none, or none any more. Then the answer has `begun`.

        Raises:
            RefusedError: there are too many views.
        """
        view = self._views.get(name)
        if view is None:
            if len(self._views) >= MOST_VIEWS:
                raise RefusedError(429, f"{MOST_VIEWS} live views are open already", "Close some of them.")
            feed = await begin()
            view = self._views.get(name)  # a page that was tired of waiting may have asked again
            if view is None:
                return await self._first_news(name, feed)
        view.asked = anyio.current_time()
        return view.feed.take() | {"begun": False}

    async def _first_news(self, name: Hashable, feed: Feed) -> dict[str, object]:
        assert self._tasks is not None, "the application runs"
        view = self._views[name] = _View(feed, anyio.CancelScope(), anyio.current_time())
        self._tasks.start_soon(self._run, name, view)
        with anyio.move_on_after(QUIET_SECONDS):
            await feed.wait_opened()
        return feed.take() | {"begun": True}

    async def _run(self, name: Hashable, view: _View) -> None:
        with view.scope:
            await view.feed.run()
            # All partitions have ended, and the page has to hear why.
            await anyio.sleep(KEPT_SECONDS)
        if self._views.get(name) is view:
            del self._views[name]

    async def _end_forgotten(self) -> None:
        while True:
            await anyio.sleep(KEPT_SECONDS / 10)
            oldest = anyio.current_time() - KEPT_SECONDS
            for view in self._views.values():
                if view.asked < oldest:
                    view.scope.cancel()


class Tail:
    """The response without an end.

    Args:
        feed: the messages.
        still_allowed: whether the user may still see them.
    """

    def __init__(self, feed: Feed, still_allowed: Callable[[], bool]) -> None:
        self._feed = feed
        self._still_allowed = still_allowed

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the lines until the browser goes away, or its user may not see them any more."""
        await send_lines(receive, send, self._feed_for_ever, partial(self._write, send))

    async def _feed_for_ever(self) -> None:
        await self._feed.run()
        await anyio.sleep_forever()  # all partitions have ended, and the reasons are still to be sent

    async def _write(self, send: Send) -> None:
        await self._feed.wait_opened()
        while self._still_allowed():
            body = json.dumps(self._feed.take(), separators=(",", ":")).encode() + b"\n"
            await send({"type": "http.response.body", "body": body, "more_body": True})
            await anyio.sleep(BATCH_SECONDS)
            quiet_until = anyio.current_time() + QUIET_SECONDS
            while self._still_allowed() and anyio.current_time() < quiet_until:
                with anyio.move_on_after(CHECK_SECONDS) as limit:
                    await self._feed.wait()
                if not limit.cancelled_caught:
                    break


async def send_lines(receive: Receive, send: Send, *works: Callable[[], Awaitable[None]]) -> None:
    """Answer with lines of JSON that `works` send, until one of them returns or the browser goes away."""

    async def run(work: Callable[[], Awaitable[None]]) -> None:
        await work()
        tasks.cancel_scope.cancel()

    headers = [
        (b"content-type", b"application/x-ndjson"),
        (b"cache-control", b"no-store"),
        (b"x-accel-buffering", b"no"),  # nginx passes each line on at once
    ]
    await send({"type": "http.response.start", "status": 200, "headers": headers})
    async with anyio.create_task_group() as tasks:
        for work in works:
            tasks.start_soon(run, work)
        while (await receive())["type"] != "http.disconnect":
            pass
        tasks.cancel_scope.cancel()
    await send({"type": "http.response.body", "body": b"", "more_body": False})

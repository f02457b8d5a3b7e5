"""Exports the complete messages that match a search, merged by time.

The response has one JSON line for each chunk of the file, and the page assembles the file. This lets the page
show progress, and detect a response that a proxy or a restart has truncated.

Invariants:
- The last line has the field `end`, which reports whether the export was cut off by its size or count limit,
  which partitions could not be read, and which parts of the period may lack messages.
- A line is sent at least every second while the browser keeps reading, so that no proxy times out.
- An export stops when its request is cancelled, and soon after its user loses access.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import AsyncExitStack, aclosing
from functools import partial

import anyio
from starlette.types import Receive, Scope, Send

from liftbridge import client as lc
from liftbridge.admin.reading.time_order import Batches
from liftbridge.console.export_formats import ExportFormat
from liftbridge.console.message_model import MessagePosition
from liftbridge.console.messages import NO_LEADER, MessageQuery
from liftbridge.console.responses import to_api_error
from liftbridge.console.tail import ACCESS_CHECK_INTERVAL, send_lines
from liftbridge.util.concurrency import visit_all
from liftbridge.util.time_order import in_time_order

MAX_MESSAGES = 100_000
MAX_CHARACTERS = 100_000_000
"""The size limit of an export, which the browser holds in memory. The last message may overshoot it."""
_CHUNK_CHARACTERS = 256_000  # a chunk of the file is sent to the browser once it has this many characters


class ExportResponse:
    """The ASGI response that streams an export. `query.count` limits the number of messages."""

    def __init__(
        self, client: lc.Client, query: MessageQuery, form: ExportFormat, still_allowed: Callable[[], bool]
    ) -> None:
        self._client = client
        self._query = query
        self._form = form
        self._still_allowed = still_allowed
        self._piece = [form.head()]
        self._count = self._scanned = self._size = self._sent = 0
        self._problems: list[dict[str, object]] = []
        self._sending = anyio.Lock()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send lines until the file is complete or the browser disconnects."""
        await send_lines(receive, send, partial(self._write, send), partial(self._report, send))

    async def _report(self, send: Send) -> None:
        while self._still_allowed():
            await self._send(send)
            await anyio.sleep(ACCESS_CHECK_INTERVAL)

    async def _send(self, send: Send, **more: object) -> None:
        async with self._sending:
            line = {"text": "".join(self._piece), "count": self._count, "scanned": self._scanned, **more}
            self._piece = []
            self._sent = self._size
            body = json.dumps(line, separators=(",", ":"), ensure_ascii=False).encode() + b"\n"
            await send({"type": "http.response.body", "body": body, "more_body": True})

    async def _write(self, send: Send) -> None:
        async with AsyncExitStack() as stack:

            async def subscribe(number: int) -> lc.Subscription | lc.LiftbridgeError:
                subscription = self._query.subscription(self._client, number, self._query.start)
                try:
                    return await stack.enter_async_context(subscription)
                except lc.LiftbridgeError as error:
                    return error

            sources = {}
            numbers = [each for each in self._query.partitions if each not in self._query.leaderless]
            left_out = sorted({*self._query.partitions} - {*numbers})
            self._problems += [{"partition": number, "text": NO_LEADER} for number in left_out]
            for number, opened in zip(numbers, await visit_all(subscribe, numbers), strict=True):
                if isinstance(opened, lc.LiftbridgeError):
                    self._add_problem(number, opened)
                else:
                    sources[number] = await stack.enter_async_context(aclosing(self._found(number, opened)))
            uncovered = await self._query.uncovered(self._client, list(sources))
            merged = await stack.enter_async_context(
                aclosing(in_time_order(sources, reverse=self._query.backward))
            )
            limited = await self._add_all(merged, send)
        end = {"limited": limited, "problems": self._problems, "notes": self._form.notes()}
        await self._send(send, end={**end, "uncovered": uncovered})

    async def _add_all(self, merged: Batches, send: Send) -> bool:
        """Add messages to the file, and return whether a limit cut the export short."""
        async for batch in merged:
            for message in batch:
                if self._count == self._query.count or self._size >= MAX_CHARACTERS:
                    return True
                self._piece.append(row := self._form.row(message))
                self._count += 1
                self._size += len(row)
                if self._size - self._sent >= _CHUNK_CHARACTERS:
                    await self._send(send)
        return False

    async def _found(self, number: int, subscription: lc.Subscription) -> Batches:
        query = self._query
        try:
            while progress := await subscription.progress():
                self._scanned += len(progress.messages) + progress.skipped
                found = [
                    each
                    for each in progress.messages
                    if query.filter.matches(each)
                    and query.is_in_range(MessagePosition(each.timestamp, number, each.offset))
                ]
                if found:
                    yield found
        except lc.LiftbridgeError as error:
            self._add_problem(number, error)
        if subscription.missing:
            text = f"{subscription.missing:,} messages were removed before they were read"
            self._problems.append({"partition": number, "text": text})

    def _add_problem(self, number: int, error: lc.LiftbridgeError) -> None:
        self._problems.append({"partition": number, "text": str(to_api_error(error))})

"""Exports what a search finds: whole messages of some partitions, in the order of time.

The answer has a line of JSON for each piece of the file, and the page puts the file together. So the page can
show how far a search is, and it notices an answer that a proxy or a restart has cut off.

Invariants:
- The last line has `end`. It tells whether a limit was reached, and which partitions could not be read.
- A line is sent at least every second while the browser takes them, so nothing in between times out.
- An export ends with its request, and soon after its user has lost the right to see it.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import AsyncExitStack, aclosing
from functools import partial

import anyio
from starlette.types import Receive, Scope, Send

from liftbridge import client as lc
from liftbridge.cli.reading.time_order import Batches, in_time_order
from liftbridge.console.answers import explained
from liftbridge.console.export_formats import Format
from liftbridge.console.messages import Wanted
from liftbridge.console.shown import Place
from liftbridge.console.tail import CHECK_SECONDS, send_lines

MAX_MESSAGES = 100_000
MAX_CHARACTERS = 100_000_000
"""Of a file, which the browser has to keep. The last message may go beyond it."""
_PIECE = 256_000  # characters in a line, beside its last message


class Export:
    """The response. `wanted.count` limits the number of messages."""

    def __init__(
        self, client: lc.Client, wanted: Wanted, form: Format, still_allowed: Callable[[], bool]
    ) -> None:
        self._client = client
        self._wanted = wanted
        self._form = form
        self._still_allowed = still_allowed
        self._piece = [form.head()]
        self._count = self._scanned = self._size = self._sent = 0
        self._problems: list[dict[str, object]] = []
        self._sending = anyio.Lock()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the lines until the file is complete, or the browser goes away."""
        await send_lines(receive, send, partial(self._write, send), partial(self._report, send))

    async def _report(self, send: Send) -> None:
        while self._still_allowed():
            await self._send(send)
            await anyio.sleep(CHECK_SECONDS)

    async def _send(self, send: Send, **more: object) -> None:
        async with self._sending:
            line = {"text": "".join(self._piece), "count": self._count, "scanned": self._scanned, **more}
            self._piece, self._sent = [], self._size
            body = json.dumps(line, separators=(",", ":"), ensure_ascii=False).encode() + b"\n"
            await send({"type": "http.response.body", "body": body, "more_body": True})

    async def _write(self, send: Send) -> None:
        async with AsyncExitStack() as stack:
            sources = {}
            for number in self._wanted.partitions:
                subscription = self._wanted.subscription(self._client, number, self._wanted.start)
                try:
                    await stack.enter_async_context(subscription)
                except lc.LiftbridgeError as error:
                    self._note(number, error)
                else:
                    sources[number] = await stack.enter_async_context(
                        aclosing(self._found(number, subscription))
                    )
            merged = await stack.enter_async_context(
                aclosing(in_time_order(sources, reverse=self._wanted.backward))
            )
            limited = await self._add_all(merged, send)
        await self._send(
            send, end={"limited": limited, "problems": self._problems, "notes": self._form.notes()}
        )

    async def _add_all(self, merged: Batches, send: Send) -> bool:
        """Returns whether messages are left out because of a limit."""
        async for batch in merged:
            for message in batch:
                if self._count == self._wanted.count or self._size >= MAX_CHARACTERS:
                    return True
                self._piece.append(row := self._form.row(message))
                self._count += 1
                self._size += len(row)
                if self._size - self._sent >= _PIECE:
                    await self._send(send)
        return False

    async def _found(self, number: int, subscription: lc.Subscription) -> Batches:
        wanted = self._wanted
        try:
            while progress := await subscription.progress():
                self._scanned += len(progress.messages) + progress.skipped
                found = [
                    each
                    for each in progress.messages
                    if wanted.filter.lets(each)
                    and wanted.is_behind(Place(each.timestamp, number, each.offset))
                ]
                if found:
                    yield found
        except lc.LiftbridgeError as error:
            self._note(number, error)
        if subscription.missing:
            text = f"{subscription.missing:,} messages were removed before they were read"
            self._problems.append({"partition": number, "text": text})

    def _note(self, number: int, error: lc.LiftbridgeError) -> None:
        # These two only say that nothing lies between the start and the end.
        if not isinstance(error, (lc.InvalidArgumentError, lc.PartitionReadonlyError)):
            self._problems.append({"partition": number, "text": str(explained(error))})

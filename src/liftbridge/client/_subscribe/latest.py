"""Finds the newest message that passes a filter: `Client.latest`.

Each partition is read from its end with the filter; the server skips what it can. A key may be in any
partition, because publishers choose them. The search of a partition ends at its first message that passes,
or when it has come to older messages than the best one so far.

The request has `newestOnly`. So the server waits for the commit of what it has stored, and finds nothing for
a key that is deleted. Servers without filters ignore that.

Invariant: if a partition cannot be searched, the call fails. It never returns an older message instead.
"""

from __future__ import annotations

from dataclasses import replace

import anyio

from liftbridge.client._connections.routing import Router
from liftbridge.client._subscribe.subscription import Subscription, Wanted
from liftbridge.client._util.background import protected
from liftbridge.client.errors import DeadlineExceededError, LiftbridgeError, StatusCode
from liftbridge.client.options import Options
from liftbridge.client.values import Message

_PARTITIONS_AT_ONCE = 64


class Search:
    """One search. `wanted` has the stream, the filter, and whether to resume partitions."""

    def __init__(self, router: Router, options: Options, wanted: Wanted) -> None:
        self._router = router
        self._options = options
        self._wanted = replace(wanted, start="latest", reverse=True, newest_only=True)
        self._limiter = anyio.CapacityLimiter(_PARTITIONS_AT_ONCE)
        self._best: Message | None = None
        self._failure: LiftbridgeError | None = None

    async def run(self, partition: int | None, timeout: float | None) -> Message | None:
        """Search one partition, or all. Raises the errors of subscriptions, and DeadlineExceededError."""
        stream = self._wanted.stream
        with anyio.move_on_after(timeout) as limit:
            self._router.forget(stream)
            numbers = (
                list((await self._router.stream(stream)).partitions) if partition is None else [partition]
            )
            async with anyio.create_task_group() as tasks:
                for number in numbers:
                    wanted = replace(self._wanted, partition=number)
                    tasks.start_soon(protected(self._try), wanted, tasks.cancel_scope)
        if self._failure is not None:
            raise self._failure
        if limit.cancelled_caught:
            text = f"stream {stream!r} was not searched within {timeout:g} s; allow more time"
            raise DeadlineExceededError(StatusCode.DEADLINE_EXCEEDED, text)
        return self._best

    async def _try(self, wanted: Wanted, others: anyio.CancelScope) -> None:
        try:
            async with self._limiter:
                await self._search(wanted)
        except LiftbridgeError as error:
            self._failure = self._failure or error
            others.cancel()

    async def _search(self, wanted: Wanted) -> None:
        seconds = self._options.timeout
        async with Subscription(self._router, wanted, self._options) as messages:
            while True:
                # Servers report their position, so a long search is no silence.
                with anyio.move_on_after(seconds) as silence:
                    progress = await messages.progress()
                if silence.cancelled_caught:
                    name = f"partition {wanted.partition} of stream {wanted.stream!r}"
                    text = f"the search of {name} has made no progress for {seconds:g} s"
                    raise DeadlineExceededError(StatusCode.DEADLINE_EXCEEDED, text)
                if progress is None:
                    return
                best = self._best
                if progress.messages:
                    found = progress.messages[0]
                    if best is None or (found.timestamp, found.partition) > (best.timestamp, best.partition):
                        self._best = found
                    return
                if best is not None and 0 < progress.timestamp < best.timestamp:
                    return

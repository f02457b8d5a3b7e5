"""The search behind `Client.latest`, which finds the newest message that matches a filter.

Unless the stream is keyed, a key may be in any partition. Each partition is read backwards with the filter,
until a message matches or the messages are older than the best match so far.

The request sets the field `newestOnly`. The server then waits until the messages already in its log are
committed, and returns nothing for a deleted key. The original Liftbridge server ignores that field.

Invariant: if a partition cannot be searched, the call fails. It never returns an older message instead.
"""

from __future__ import annotations

from dataclasses import replace

import anyio

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._subscribe.subscription import Subscription, SubscriptionSpec
from liftbridge.client.errors import DeadlineExceededError, Reason
from liftbridge.client.options import Options
from liftbridge.client.values import Message
from liftbridge.util.concurrency import visit_all


class LatestMessageSearch:
    """One search for the newest matching message. `spec` gives the stream, filter and resume flag."""

    def __init__(self, router: RpcRouter, options: Options, spec: SubscriptionSpec) -> None:
        self._router = router
        self._options = options
        self._spec = replace(spec, start="latest", reverse=True, newest_only=True)
        self._best: Message | None = None

    async def run(self, partition: int | None, timeout: float | None) -> Message | None:
        """Search one partition, or all. Raises the errors of subscriptions, and DeadlineExceededError."""
        stream = self._spec.stream
        with anyio.move_on_after(timeout) as limit:
            self._router.forget(stream)
            keys = self._spec.keys
            numbers = (
                (await self._router.stream(stream)).partitions_with(keys)
                if partition is None
                else [partition]
            )
            await visit_all(self._search, numbers)
        if limit.cancelled_caught:
            text = f"stream {stream!r} was not searched within {timeout:g} s; allow more time"
            raise DeadlineExceededError.of(Reason.DEADLINE_EXCEEDED, text)
        return self._best

    async def _search(self, number: int) -> None:
        spec = replace(self._spec, partition=number)
        seconds = self._options.timeout
        async with Subscription(self._router, spec, self._options) as messages:
            while True:
                # The timeout applies to each progress report, not to the whole search. Servers send such
                # reports while they skip messages that do not match.
                with anyio.move_on_after(seconds) as silence:
                    progress = await messages.progress()
                if silence.cancelled_caught:
                    name = f"partition {spec.partition} of stream {spec.stream!r}"
                    text = f"the search of {name} has made no progress for {seconds:g} s"
                    raise DeadlineExceededError.of(Reason.DEADLINE_EXCEEDED, text)
                if progress is None:
                    return
                best = self._best
                if progress.messages:
                    message = progress.messages[0]
                    if best is None or (message.timestamp, message.partition) > (
                        best.timestamp,
                        best.partition,
                    ):
                        self._best = message
                    return
                if best is not None and 0 < progress.timestamp < best.timestamp:
                    return

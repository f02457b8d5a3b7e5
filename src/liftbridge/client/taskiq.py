"""A broker for taskiq on a work queue: `broker = LiftbridgeBroker("127.0.0.1:9292")`.

taskiq confirms a task when it has run, also after an exception: its middlewares do the retries. The queue
brings back the tasks of workers that die, and delays those with the label `delay`.

Tests: tests/client/test_client_queue_programs.py.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, suppress
from datetime import timedelta
from functools import partial
from typing import Any

from taskiq import AckableMessage, AsyncBroker, BrokerMessage

import liftbridge.client as lc


class LiftbridgeBroker(AsyncBroker):  # type: ignore[misc]
    """Keeps tasks in a stream. It creates the stream, with one partition and one replica, if there is none.

    Args:
        addresses: of servers, as for `connect`.
        group: the workers of a group share the tasks.
        lease: as for `Client.queue`.
        max_deliver: a task becomes a dead letter when so many workers have died with it.
        connecting: further arguments of `connect`, such as `tls` and `token`.
    """

    def __init__(
        self,
        *addresses: str,
        stream: str = "taskiq",
        group: str = "taskiq",
        lease: float = 10.0,
        max_deliver: int | None = None,
        **connecting: Any,
    ) -> None:
        super().__init__()
        self._connect = partial(lc.connect, *addresses, **connecting)
        self._queue = partial(
            lc.Client.queue, stream=stream, group=group, lease=lease, max_deliver=max_deliver
        )
        self._stream = stream
        self._partitioner = lc.RoundRobin()
        self._blocks = AsyncExitStack()
        self._client: lc.Client | None = None

    async def startup(self) -> None:
        """Connect. Raises as `connect` does."""
        async with AsyncExitStack() as blocks:
            client = await blocks.enter_async_context(self._connect())
            if self._stream not in (await client.metadata([self._stream])).streams:
                await client.create_stream(self._stream, exist_ok=True)
            self._client = client
            self._blocks.push_async_exit(blocks.pop_all())
        await super().startup()  # its handlers may send tasks

    async def shutdown(self) -> None:
        """Give back the tasks that have not finished, and disconnect."""
        try:
            await super().shutdown()
        finally:
            self._client = None
            await self._blocks.aclose()

    async def kick(self, message: BrokerMessage) -> None:
        """Publish a task. Raises as `Client.publish` does."""
        delay = message.labels.get("delay")
        await self._connected().publish(
            self._stream,
            message.message,
            partitioner=self._partitioner,
            ack_policy=lc.AckPolicy.ALL,
            deliver_at=None if delay is None else timedelta(seconds=float(delay)),
        )

    async def listen(self) -> AsyncGenerator[AckableMessage, None]:
        """Yield tasks. The worker stays in the queue until `shutdown`, so that running ones can finish."""
        jobs = await self._blocks.enter_async_context(self._queue(self._connected()))
        try:
            async for job in jobs:
                yield AckableMessage(data=job.value, ack=partial(_confirm, job))
        finally:
            jobs.stop()

    def _connected(self) -> lc.Client:
        if self._client is None:
            raise lc.ClientClosedError("the broker is not connected: call `await broker.startup()` first")
        return self._client


async def _confirm(job: lc.Job) -> None:
    with suppress(lc.JobLostError):  # the client has logged it
        await job.done()

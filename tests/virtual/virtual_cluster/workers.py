"""Workers of the queue `QUEUE` that use raw calls.

Invariant: a worker sends nothing by itself, not even heartbeats, and reads only while the scenario waits.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from virtual_cluster import raw_rpc
from virtual_cluster.calls import poll_for, rpc
from virtual_cluster.steps import STREAM

QUEUE = {"stream": STREAM, "group": "g"}


class Worker:
    def __init__(self, call: raw_rpc.RawCall) -> None:
        self._call = call
        self._sequences = itertools.count(2)  # the first request has opened the call
        self._received = 0
        self.reserve: list[int] = []  # the offsets that `offsets` has not returned yet
        self.deliveries: dict[int, int] = {}
        self.lost: list[int] = []
        self.confirmed = 0

    async def receive(self) -> None:
        response = await self._call.receive()
        for job, delivery in itertools.zip_longest(response.jobs, response.deliveries, fillvalue=1):
            self.deliveries[job.offset] = delivery
            self.reserve.append(job.offset)
        self.lost += response.lost
        self._received = max(self._received, response.received)
        self.confirmed = max(self.confirmed, response.confirmed)

    async def receive_until_end(self) -> None:
        """Raises CallEndedError."""
        while True:
            await self.receive()

    async def offsets(self, count: int) -> list[int]:
        """Wait for jobs, and return their offsets."""
        while len(self.reserve) < count:
            await self.receive()
        taken, self.reserve = self.reserve[:count], self.reserve[count:]
        return taken

    async def send(self, **fields: Any) -> int:
        """Send a request, and return its sequence."""
        await self._call.send(sequence=(sequence := next(self._sequences)), **fields)
        return sequence

    async def tell(self, **fields: Any) -> None:
        """Send a request, and wait until the server has read it."""
        sequence = await self.send(extend=True, **fields)
        while self._received < sequence:
            await self.receive()

    async def settle(self, **fields: Any) -> None:
        """Send results, and wait for their confirmation."""
        sequence = await self.send(**fields)
        while self.confirmed < sequence:
            await self.receive()


@asynccontextmanager
async def worker_at(server: str, credit: int = 10, **fields: Any) -> AsyncIterator[Worker]:
    """Open a `Work` call, by default as the worker "w". It breaks at the end of the block."""
    request = {"sequence": 1, "open": QUEUE | {"worker": "w"} | fields, "credit": credit}
    async with raw_rpc.open_call(server, "Work", **request) as call:
        yield Worker(call)


async def wait_figures(server: str, **expected: int) -> None:
    """Wait until the queue has these figures in partition 0."""

    async def figures() -> dict[str, Any]:
        (queue,) = (await rpc(server, "DescribeQueues", **QUEUE)).queues
        return {field: getattr(queue.partitions[0], field) for field in ("error", *expected)}

    await poll_for({"error": ""} | expected, figures)

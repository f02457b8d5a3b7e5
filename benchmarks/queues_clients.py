"""The publishers and workers of `queues.py`, one class for each system. All use the usual client on asyncio.

A worker calls the handler for one job after the other. It takes as many jobs ahead as ours does, and confirms
them in the fastest way that its client offers.

Tests: tests/bench/test_bench_queues.py.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Callable, MutableSequence
from contextlib import AsyncExitStack, suppress
from typing import Any

GROUP = "workers"
AHEAD = 1000  # jobs that a worker takes at a time
CHUNK = 1000  # jobs that are published at a time
KEYS = 10_000

Handler = Callable[[bytes], None]


class Liftbridge:
    """`client.work`."""

    ordered = False

    async def connect(self, address: str, stack: AsyncExitStack) -> None:
        import liftbridge.client

        self._client = await stack.enter_async_context(liftbridge.client.connect(address))

    async def create(self, name: str) -> None:
        await self._client.create_stream(name)

    async def delete(self, name: str) -> None:
        await self._client.delete_stream(name)

    async def publish(self, name: str, value: bytes) -> None:
        await self._client.publish(name, value)

    async def fill(self, name: str, values: list[bytes]) -> None:
        async with self._client.publisher(name) as publisher:
            await publisher.send_batch(values)

    async def unconfirmed(self, name: str) -> int:
        (queue,) = await self._client.cluster.queues(name, GROUP)
        return queue.waiting + queue.in_progress + queue.delayed

    async def work(self, name: str, handle: Handler) -> None:
        async def handler(job: Any) -> None:
            handle(job.value)

        await self._client.work(name, handler, group=GROUP, reserve=AHEAD, ordered=self.ordered)


class LiftbridgePublisher(Liftbridge):
    """The same workers. Jobs go through a publisher that stays open, instead of a call for each."""

    async def connect(self, address: str, stack: AsyncExitStack) -> None:
        await super().connect(address, stack)
        self._stack = stack

    async def create(self, name: str) -> None:
        await super().create(name)
        self._publisher = await self._stack.enter_async_context(self._client.publisher(name))

    async def publish(self, name: str, value: bytes) -> None:
        await (await self._publisher.send(value))


class LiftbridgeKeys(Liftbridge):
    """Each job has a random key."""

    async def fill(self, name: str, values: list[bytes]) -> None:
        from liftbridge.client import Outgoing

        await super().fill(name, [Outgoing(value, key=b"%d" % random.randrange(KEYS)) for value in values])


class LiftbridgeOrdered(LiftbridgeKeys):
    """The jobs of each key run in order."""

    ordered = True


class JetStream:
    """A durable pull consumer of nats-py. It sends an ack for each job, and waits for no answer."""

    async def connect(self, address: str, stack: AsyncExitStack) -> None:
        import nats

        connection = await nats.connect(address)
        stack.push_async_callback(connection.close)
        self._js = connection.jetstream(timeout=60)

    async def create(self, name: str) -> None:
        await self._js.add_stream(name=name, subjects=[name])
        await self._js.add_consumer(name, durable_name=GROUP, max_ack_pending=100_000)

    async def delete(self, name: str) -> None:
        await self._js.delete_stream(name)

    async def publish(self, name: str, value: bytes) -> None:
        await self._js.publish(name, value)

    async def fill(self, name: str, values: list[bytes]) -> None:
        await asyncio.gather(*[await self._js.publish_async(name, value) for value in values])

    async def unconfirmed(self, name: str) -> int:
        info = await self._js.consumer_info(name, GROUP)
        return info.num_pending + info.num_ack_pending

    async def work(self, name: str, handle: Handler) -> None:
        subscription = await self._js.pull_subscribe_bind(GROUP, name)
        wanted = 1
        while True:
            try:
                messages = await subscription.fetch(wanted, timeout=60)
            except asyncio.TimeoutError:
                messages = []
            for message in messages:
                handle(message.data)
                await message.ack()
            # A larger fetch from an empty consumer waits until it is full.
            wanted = AHEAD if messages and messages[-1].metadata.num_pending else 1


class Redis:
    """A consumer group of redis-py with hiredis. One XACK confirms all jobs of a read."""

    async def connect(self, address: str, stack: AsyncExitStack) -> None:
        import redis.asyncio

        self._redis = redis.asyncio.from_url(address, protocol=2, socket_timeout=None)
        stack.push_async_callback(self._redis.aclose)

    async def create(self, name: str) -> None:
        await self._redis.xgroup_create(name, GROUP, "0", mkstream=True)

    async def delete(self, name: str) -> None:
        await self._redis.delete(name)

    async def publish(self, name: str, value: bytes) -> None:
        await self._redis.xadd(name, {"v": value})

    async def fill(self, name: str, values: list[bytes]) -> None:
        pipeline = self._redis.pipeline(transaction=False)
        for value in values:
            pipeline.xadd(name, {"v": value})
        await pipeline.execute()

    async def unconfirmed(self, name: str) -> int:
        (group,) = await self._redis.xinfo_groups(name)
        return group["lag"] + group["pending"]

    async def work(self, name: str, handle: Handler) -> None:
        while True:
            ((_, entries),) = await self._redis.xreadgroup(GROUP, str(os.getpid()), {name: ">"}, AHEAD, 0)
            await self._handle(name, entries, handle)

    async def _handle(self, name: str, entries: list[Any], handle: Handler) -> None:
        for _, fields in entries:
            handle(fields[b"v"])
        await self._redis.xack(name, GROUP, *[number for number, _ in entries])


class RedisEach(Redis):
    """An XACK after each job, as taskiq-redis sends it. A worker that dies repeats one job, not a read."""

    async def _handle(self, name: str, entries: list[Any], handle: Handler) -> None:
        for number, fields in entries:
            handle(fields[b"v"])
            await self._redis.xack(name, GROUP, number)


Client = Liftbridge | JetStream | Redis


def stamped(size: int) -> bytes:
    """Return a value that begins with the time."""
    return time.monotonic_ns().to_bytes(8, "big").ljust(size, b".")


def work(
    kind: type[Client],
    address: str,
    name: str,
    start: Any,
    count: Any,
    waits: MutableSequence[int] | None,
) -> None:
    """Be a worker process until it is killed.

    Args:
        start: a barrier, which the worker passes when it is connected.
        count: gets the number of jobs that were handled.
        waits: gets the nanoseconds from the publishing of each job to its handler.
    """

    def counting(value: bytes) -> None:
        count.value += 1

    def timing(value: bytes) -> None:
        assert waits is not None
        waits[count.value] = time.monotonic_ns() - int.from_bytes(value[:8], "big")
        count.value += 1

    async def main() -> None:
        async with AsyncExitStack() as stack:
            client = kind()
            await client.connect(address, stack)
            await asyncio.to_thread(start.wait)
            await client.work(name, counting if waits is None else timing)

    with suppress(KeyboardInterrupt):
        asyncio.run(main())

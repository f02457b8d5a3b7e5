"""Our asynchronous Python client beside aiokafka, both on asyncio. The callers are tasks."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from common import Turn, serve

from liftbridge.client import Job, connect


async def _call_in_tasks(turn: Turn, publish: Callable[[bytes, bytes], Awaitable[object]]) -> None:
    async def call(messages: Iterable[tuple[bytes, bytes]]) -> None:
        for key, value in messages:
            await publish(key, value)

    await call(turn.opening())
    await asyncio.gather(*map(call, turn.shares()))
    turn.finish()


@dataclass
class Liftbridge:
    address: str

    async def pipelined(self, turn: Turn) -> None:
        async with connect(self.address) as client, client.publisher(turn.stream) as publisher:
            for messages in turn.opening, turn.rest:
                for key, value in messages():
                    await publisher.send(value, key=key)
                await publisher.flush()
            turn.finish()

    async def callers(self, turn: Turn) -> None:
        async with connect(self.address) as client:
            await _call_in_tasks(turn, lambda key, value: client.publish(turn.stream, value, key=key))

    async def group(self, turn: Turn) -> None:
        async with (
            connect(self.address) as client,
            client.consumer(turn.group, streams=[turn.stream], start="earliest") as consumer,
        ):
            while not turn.add(sum(len(each.value) == turn.size for each in await consumer.batch())):
                pass

    async def worker(self, turn: Turn) -> None:
        async def handle(job: Job) -> None:
            if turn.add(len(job.value) == turn.size):
                os.kill(os.getpid(), signal.SIGTERM)

        async with connect(self.address) as client:
            await client.work(turn.stream, handle, group=turn.group)


@dataclass
class Kafka:
    address: str

    def _producer(self, linger_ms: int) -> AIOKafkaProducer:
        return AIOKafkaProducer(
            bootstrap_servers=self.address,
            enable_idempotence=True,
            linger_ms=linger_ms,
            max_batch_size=256 << 10,
        )

    def _consumer(self, turn: Turn) -> AIOKafkaConsumer:
        return AIOKafkaConsumer(
            turn.stream, bootstrap_servers=self.address, group_id=turn.group, auto_offset_reset="earliest"
        )

    async def pipelined(self, turn: Turn) -> None:
        async with self._producer(linger_ms=5) as producer:
            for messages in turn.opening, turn.rest:
                for key, value in messages():
                    last = await producer.send(turn.stream, value, key)
                await producer.flush()
                await last
            turn.finish()

    async def callers(self, turn: Turn) -> None:
        async with self._producer(linger_ms=0) as producer:
            await _call_in_tasks(turn, lambda key, value: producer.send_and_wait(turn.stream, value, key))

    async def group(self, turn: Turn) -> None:
        async with self._consumer(turn) as consumer:
            while not turn.response:
                # Without a limit, the first batch, which is not timed, could have most of the messages.
                batches = await consumer.getmany(timeout_ms=100, max_records=1000)
                for batch in batches.values():
                    turn.add(sum(len(each.value) == turn.size for each in batch))

    async def worker(self, turn: Turn) -> None:
        """aiokafka has no share groups, so a member of a consumer group takes one message at a time."""
        async with self._consumer(turn) as consumer:
            async for job in consumer:
                if turn.add(len(job.value) == turn.size):
                    break


if __name__ == "__main__":
    logging.getLogger("aiokafka").setLevel(logging.CRITICAL)  # it logs each retry for a new topic
    serve({"liftbridge": Liftbridge, "kafka": Kafka}, asyncio.run)

"""Clients that use the stream during faults, and the checks of what they were told.

Each server has an impatient publisher, a subscriber and a caller of `latest` that start from it. The last two
use raw calls, so they stay with that server. One more client has the default options, and publishes,
subscribes, consumes in a group and works on a queue.

Invariants:
- Each number is published once, so a number that is stored twice was duplicated by the product.
- The history is judged only by what the clients saw, and by the logs at the end.
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio

from liftbridge.client import AckPolicy, Client, LiftbridgeError, PublishError
from liftbridge.proto import api_pb2
from virtual_cluster import raw_rpc
from virtual_cluster.cluster import Cluster
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.steps import KEY, STREAM, read_replica, until, within
from virtual_cluster.world import world

INTERVAL = 1.0  # between two calls of a client
IMPATIENT_TIMEOUT = 2.0
SILENCE_LIMIT = 10  # how long a subscription may neither end nor deliver a message that was acked
CLIENT_LIMIT = 30  # how long a client with default options may make no progress
DEFAULT = "default"  # the name of that client


@dataclass(frozen=True)
class Ack:
    publisher: str
    value: int
    offset: int
    sent: float
    received: float


class Workload:
    """Starts with the messages that `prepare` has published."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._values = itertools.count(11)
        self._acks = [Ack("", offset + 1, offset, 0, 0) for offset in range(10)]
        self._refused: dict[int, str] = {}
        self._seen: set[tuple[int, int]] = set()  # every offset and value that a reader was given
        self._committed = 9  # the highest offset that any client was told of
        self._next_offsets = dict.fromkeys((DEFAULT, *cluster.names), 0)  # of the subscribers
        self._consumed: set[int] = set()  # the offsets that the group has got
        self._worked: set[int] = set()  # the values that the queue's worker has got
        self._publishing = trio.CancelScope()

    def start(self) -> None:
        cluster, tasks = self._cluster, self._cluster.tasks
        tasks.start_soon(self._run_publishers)
        tasks.start_soon(self._keep_connected, (), self._subscribe)
        tasks.start_soon(self._keep_connected, (), self._consume)
        tasks.start_soon(self._keep_connected, (), self._work)
        for name in cluster.names:
            tasks.start_soon(self._repeat, partial(self._subscribe_at, name))
            tasks.start_soon(self._repeat, partial(self._ask_latest_at, name))

    # The clients.

    async def _repeat(self, step: Callable[[], Awaitable[None]]) -> None:
        while True:
            await trio.sleep(INTERVAL * world.choices.uniform(0.5, 1.5))
            with suppress(LiftbridgeError, CallEndedError, ConnectionError, trio.BrokenResourceError):
                await step()

    async def _keep_connected(
        self, servers: tuple[str, ...], step: Callable[[Client], Awaitable[None]]
    ) -> None:
        async def connected() -> None:
            async with self._cluster.client(*servers) as client:
                await self._repeat(partial(step, client))

        await self._repeat(connected)

    async def _run_publishers(self) -> None:
        with self._publishing:
            async with trio.open_nursery() as tasks:
                tasks.start_soon(self._keep_connected, (), partial(self._publish, DEFAULT, None))
                for name in self._cluster.names:
                    step = partial(self._publish, name, IMPATIENT_TIMEOUT)
                    tasks.start_soon(self._keep_connected, (name,), step)

    async def _publish(self, publisher: str, timeout: float | None, client: Client) -> None:
        value, sent = next(self._values), world.now()
        try:
            ack = await client.publish(
                STREAM, b"%d" % value, key=KEY, ack_policy=AckPolicy.ALL, timeout=timeout
            )
        except PublishError as error:
            world.log(f"{value} is refused: {error}", "client")
            self._refused[value] = str(error)
        else:
            self._acks.append(Ack(publisher, value, ack.offset, sent, world.now()))
            self._committed = max(self._committed, ack.offset)

    def _note(self, offset: int, value: bytes) -> None:
        self._seen.add((offset, int(value)))
        self._committed = max(self._committed, offset)

    def _deliver(self, subscriber: str, offset: int, value: bytes) -> None:
        expected = self._next_offsets[subscriber]
        assert offset == expected, f"the subscriber of {subscriber} got offset {offset} instead of {expected}"
        self._next_offsets[subscriber] += 1
        self._note(offset, value)

    async def _subscribe(self, client: Client) -> None:
        async with client.subscribe(STREAM, start=self._next_offsets[DEFAULT]) as messages:
            async for message in messages:
                self._deliver(DEFAULT, message.offset, message.value)

    async def _consume(self, client: Client) -> None:
        async with client.consumer("g", streams=[STREAM], start="earliest") as messages:
            async for message in messages:
                self._consumed.add(message.offset)
                self._note(message.offset, message.value)

    async def _work(self, client: Client) -> None:
        async with client.queue(STREAM, group="q") as jobs:
            async for job in jobs:
                self._worked.add(int(job.value))
                await job.done()

    async def _subscribe_at(self, name: str) -> None:
        async with trio.open_nursery() as watching:
            watching.start_soon(self._watch_silence, name)
            with suppress(CallEndedError, ConnectionError, trio.BrokenResourceError):
                async with raw_rpc.open_call(
                    name,
                    "Subscribe",
                    stream=STREAM,
                    startPosition=api_pb2.OFFSET,
                    startOffset=self._next_offsets[name],
                    readISRReplica=world.choices.random() < 0.5,
                ) as call:
                    await call.receive()
                    while True:
                        message = await call.receive()
                        self._deliver(name, message.offset, message.value)
            watching.cancel_scope.cancel()

    async def _watch_silence(self, name: str) -> None:
        since, position = world.now(), None
        while True:
            await trio.sleep(1)
            previous, position = position, self._next_offsets[name]
            runs = self._cluster.is_alive(name) and not self._cluster.is_paused(name)
            if position != previous or position > self._committed or not runs:
                since = world.now()
            assert world.now() - since <= SILENCE_LIMIT + 1, (
                f"a subscription at {name} has neither ended nor delivered offset {position}"
            )

    async def _ask_latest_at(self, name: str) -> None:
        known = self._committed
        request = {"stream": STREAM, "startPosition": api_pb2.LATEST, "reverse": True, "newestOnly": True}
        with trio.move_on_after(10):
            async with raw_rpc.open_call(name, "Subscribe", **request) as call:
                await call.receive()
                message = await call.receive()
            assert message.offset >= known, f"`latest` at {name} went back from {known} to {message.offset}"
            self._note(message.offset, message.value)

    # The checks.

    async def expect_progress(self, since: float, outage: float) -> None:
        """Check that a message which is sent from now on is acked in time, and that all clients go on."""
        now = world.now()

        def acks() -> list[Ack]:
            return [ack for ack in self._acks if ack.sent >= now]

        # A publisher notices that the cluster is back only with its next call.
        with within(outage + IMPATIENT_TIMEOUT + INTERVAL, "acks resume", since=since):
            await until(acks)
        offset = acks()[0].offset
        with within(max(outage, CLIENT_LIMIT), "the default publisher goes on", since=since):
            await until(lambda: any(ack.publisher == DEFAULT for ack in acks()))
        with within(max(outage, CLIENT_LIMIT), "the default subscriber goes on", since=since):
            await until(lambda: self._next_offsets[DEFAULT] > offset)
        with within(outage + CLIENT_LIMIT, "the group goes on", since=since):
            await until(lambda: offset in self._consumed)
        with within(outage + CLIENT_LIMIT, "the worker goes on", since=since):
            await until(lambda: acks()[0].value in self._worked)

    async def finish(self) -> None:
        """Stop publishing, and compare the history with all replicas. The cluster must be healthy."""
        self._publishing.cancel()
        await trio.sleep(1)
        async with self._cluster.client() as client:
            replicas = (await client.stream(STREAM)).partitions[0].replicas
            last = await client.publish(STREAM, b"0", key=KEY, ack_policy=AckPolicy.ALL)
        log, *others = [(await read_replica(name))[: last.offset + 1] for name in replicas]
        assert all(other == log for other in others), f"the replicas differ: {[log, *others]}"

        stored = set(enumerate(log))
        lost = [ack for ack in self._acks if (ack.offset, ack.value) not in stored]
        assert not lost, f"{len(lost)} acked messages are not at their offsets, such as {lost[0]}"
        refused = {value: reason for value, reason in self._refused.items() if value in log}
        assert not refused, f"refused messages are stored: {refused}"
        assert len(set(log)) == len(log), f"stored twice: {sorted({n for n in log if log.count(n) > 1})}"
        with within(CLIENT_LIMIT, "all readers have all messages"):
            await until(lambda: min(self._next_offsets.values()) >= len(log))
            await until(lambda: self._consumed >= set(range(len(log))))
            await until(lambda: self._worked >= set(log))
        phantoms = {(offset, value) for offset, value in self._seen - stored if offset < len(log)}
        assert not phantoms, f"readers got messages that are not stored: {sorted(phantoms)}"

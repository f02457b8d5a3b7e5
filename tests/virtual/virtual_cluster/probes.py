"""Clients that stay with one server, and so see what a stale or stuck one says.

They complement the programs of the chaos test, whose client would leave such a server, and record into the
same history.

Invariant: a message is sent again only with a `Nats-Msg-Id`, so none may be stored twice.
"""

from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import trio
from chaos import programs
from chaos.history import History
from chaos.progress import ACKS, CUT_OFF_SECONDS
from chaos.refusals import status_refuses

from liftbridge.proto import api_pb2
from virtual_cluster import raw_rpc
from virtual_cluster.cluster import Cluster
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.steps import STREAM
from virtual_cluster.world import world

INTERVAL = 0.5  # between two publishes, and between two questions
TIMEOUT = 10
GROUP = f"{STREAM}-group"
FAILURES = (CallEndedError, ConnectionError, trio.BrokenResourceError)


async def publish_at(
    name: str, stream: str, value: bytes, policy: int = api_pb2.ALL, **fields: object
) -> Any:
    """Publish a message through one server, and return its ack. Raises `FAILURES`."""
    fields |= {"stream": stream, "value": value, "ackPolicy": policy}
    return (await raw_rpc.call(name, "Publish", metadata={"grpc-timeout": f"{TIMEOUT}S"}, **fields)).ack


@contextmanager
def noting_refusal(history: History, value: bytes) -> Iterator[None]:
    try:
        yield
    except CallEndedError as ended:
        if status_refuses(ended.code.name, ended.trailers):
            world.log(f"{value!r} is refused: {ended}", "client")
            history.refuses(value, str(ended))
        raise


class Probes:
    """The probes of all servers.

    Attributes:
        existing: the names of streams that certainly exist at the moment.
        next_offsets: the first offset that the subscriber of each server has not got.
    """

    def __init__(self, cluster: Cluster, work: programs.Workload) -> None:
        self._cluster, self._work, self._history = cluster, work, work.history
        self.existing = {STREAM}
        self.next_offsets = dict.fromkeys(cluster.names, 0)

    async def run_publishers(self) -> None:
        async with trio.open_nursery() as tasks:
            tasks.start_soon(self._publish_with_ids)
            await self._in_turn(self._publish_and_forget)

    async def run_readers(self) -> None:
        async with trio.open_nursery() as tasks:
            for name in self.next_offsets:
                tasks.start_soon(self._stay_subscribed, name)
            await self._in_turn(self._ask)

    def _servers(self) -> Iterator[str]:
        while True:
            yield from self._cluster.names

    async def _in_turn(self, probe: Callable[[str], Awaitable[None]]) -> None:
        """Probe one server after the other without waiting, so that a silent one delays no other."""

        async def attempt(name: str) -> None:
            with trio.move_on_after(TIMEOUT), suppress(*FAILURES):
                await probe(name)

        async with trio.open_nursery() as attempts:
            for name in self._servers():
                await trio.sleep(INTERVAL * world.choices.uniform(0.8, 1.2))
                attempts.start_soon(attempt, name)

    # Publishers.

    async def _send(self, name: str, value: bytes, *, by_all: bool = True, **fields: object) -> None:
        ack = await publish_at(name, STREAM, value, api_pb2.ALL if by_all else api_pb2.LEADER, **fields)
        self._history.acks(value, ack.offset)
        self._work.succeeds(ACKS)

    async def publish(self, name: str, *, by_all: bool = True) -> None:
        """Publish a new message through a server. Raises `FAILURES`."""
        with noting_refusal(self._history, value := self._work.new_value(name)):
            await self._send(name, value, by_all=by_all)

    async def _publish_and_forget(self, name: str) -> None:
        await self.publish(name, by_all=world.choices.random() > 0.1)

    async def _publish_with_ids(self) -> None:
        value = None
        for name in self._servers():
            await trio.sleep(4 * INTERVAL)
            value = value or self._work.new_value("resent")
            with trio.move_on_after(1), suppress(*FAILURES):
                await self._send(name, value, headers={"Nats-Msg-Id": value})
                value = None

    # Questions whose answers claim to be current.

    async def _ask(self, name: str) -> None:
        others = (
            self._ask_high_watermark,
            self._ask_queue,
            self._ask_stream,
            self._ask_group,
            self._ask_health,
        )
        await world.choices.choice((self._ask_latest, world.choices.choice(others)))(name)

    async def _ask_latest(self, name: str) -> None:
        floor = self._history.latest_floor
        request = {"stream": STREAM, "startPosition": api_pb2.LATEST, "reverse": True, "newestOnly": True}
        async with raw_rpc.open_call(name, "Subscribe", **request) as call:
            await call.receive()  # confirms the subscription
            self._history.answers_latest(floor, await call.receive(), name)

    async def _ask_high_watermark(self, name: str) -> None:
        floor = self._history.latest_floor
        found = (await raw_rpc.call(name, "FetchPartitionMetadata", stream=STREAM)).metadata.highWatermark
        if found < floor:
            self._history.fails(f"{name} reports the high watermark {found} after {floor} was committed")

    async def _ask_queue(self, name: str) -> None:
        confirmed = self._work.confirmed_jobs
        for queue in (await raw_rpc.call(name, "DescribeQueues", stream=STREAM)).queues:
            if not (found := queue.partitions[0]).error and found.done < confirmed:
                self._history.fails(f"{name} reports {found.done} done jobs after {confirmed} were confirmed")

    async def _ask_stream(self, name: str) -> None:
        for found in (
            await raw_rpc.call(name, "FetchMetadata", streams=sorted(self.existing))
        ).streamMetadata:
            if found.error and found.name in self.existing:
                self._history.fails(f"{name} denies that the stream {found.name} exists")

    async def _ask_group(self, name: str) -> None:
        def is_cut_off() -> bool:
            reasons = self._cluster.readiness(name).reasons if self._cluster.is_serving(name) else ()
            return any("can reach no controller" in reason for reason in reasons)

        if is_cut_off():
            began = world.now()
            await raw_rpc.call(name, "FetchMetadata", groups=[GROUP])
            if world.now() < began + 0.1 and is_cut_off():
                self._history.fails(f"{name} names the coordinator of a group although it is cut off")

    async def _ask_health(self, name: str) -> None:
        if self._cluster.is_serving(name):
            began, ready = world.now(), self._cluster.readiness(name).ready
            self._cluster.metrics(name)  # must not fail in any state
            health = await self._cluster.health(name)
            unchanged = world.now() < began + 0.1 and self._cluster.readiness(name).ready == ready
            if unchanged and (health == "SERVING") != ready:
                self._history.fails(f"the gRPC health of {name} is {health}, but ready is {ready}")

    # Subscribers.

    async def _stay_subscribed(self, name: str) -> None:
        for read_replica in itertools.cycle((True, False)):
            async with trio.open_nursery() as watching:
                watching.start_soon(self._watch_silence, name)
                with suppress(*FAILURES):
                    await self._subscribe(name, read_replica)
                watching.cancel_scope.cancel()
            await trio.sleep(4 * INTERVAL)

    async def _subscribe(self, name: str, read_replica: bool) -> None:
        start = {"startPosition": api_pb2.OFFSET, "startOffset": self.next_offsets[name]}
        async with raw_rpc.open_call(
            name, "Subscribe", stream=STREAM, readISRReplica=read_replica, **start
        ) as call:
            await call.receive()
            while True:
                message = await call.receive()
                self._history.reads(self.next_offsets[name], message)
                self.next_offsets[name] = message.offset + 1

    async def _watch_silence(self, name: str) -> None:
        """A subscription at a running server must deliver each committed message in time, or end."""
        since, position = world.now(), None
        while world.now() <= since + CUT_OFF_SECONDS:
            await trio.sleep(1)
            previous, position = position, self.next_offsets[name]
            if position != previous or position > self._history.newest or not self._cluster.is_running(name):
                since = world.now()
        self._history.fails(f"a subscription at {name} has neither ended nor delivered offset {position}")

"""The programs of group members: loops over messages or batches in Python, and stub clients of `Consume`.

Invariants:
- Each member is a process of its own, so it can vanish without running any more code.
- A handler keeps its speed within a factor of two, or gets faster, unless it is told to hang.
- A member follows the documented rules, and an error that they do not mention is a finding.
"""

from __future__ import annotations

import math
import random
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any

import h2.exceptions
import trio

from liftbridge.client import (
    Consumer,
    DeadlineExceededError,
    Message,
    RpcError,
    StatusCode,
    Timestamp,
    UnavailableError,
)
from liftbridge.client.values import StartPosition
from liftbridge.proto import api_pb2
from liftbridge.protocol.reasons import Reason
from liftbridge.util.exception_groups import leaves
from virtual_cluster.balancer import open_balanced_call
from virtual_cluster.cluster import Cluster
from virtual_cluster.group_ledger import GroupLedger, Place
from virtual_cluster.raw_rpc import CallEndedError, RawCall
from virtual_cluster.steps import STREAM
from virtual_cluster.world import CURRENT, Process, describe, world

GROUP = "g"
MESSAGES = 600  # in each partition
OUTAGE = (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED)
CANNOT_JOIN_YET = (Reason.NO_CONTROLLER, Reason.STREAM_NOT_FOUND)
CALL_HAS_ENDED = (trio.BrokenResourceError, trio.ClosedResourceError, h2.exceptions.ProtocolError)


class HandlerError(Exception):
    pass


def places_of(messages: Iterable[Message]) -> list[Place]:
    return [Place(message.partition, message.offset, message.timestamp) for message in messages]


class Member:
    def __init__(self, cluster: Cluster, ledger: GroupLedger, name: str) -> None:
        self.name = name
        self.seconds_per_message = 0.2
        self.start: StartPosition | None = "earliest"  # None for the default
        self.joined = trio.Event()
        self._cluster = cluster
        self._ledger = ledger
        self._chance = random.Random(world.choices.random())
        self._process = Process("client")
        self._scope = trio.CancelScope()
        self._fails = False
        self._hangs_until = 0.0

    def leave(self) -> None:
        self._scope.cancel()

    def fail(self) -> None:
        """Let the handler raise an exception, after which the program starts again."""
        self._fails = True

    def hang(self) -> None:
        """Block the next handler, often for longer than the group waits."""
        self._hangs_until = world.now() + self._chance.choice((30, 70, 100))

    def kill(self) -> None:
        self._process.end()
        self._ledger.excuse(self.name)
        self._ledger.forget(self.name)

    def freeze(self) -> None:
        """Stop for good, but keep the connections open."""
        self._process.pause()
        self._ledger.excuse(self.name)
        self._ledger.forget(self.name)

    async def run(self) -> None:
        CURRENT.set(self._process)
        await trio.lowlevel.checkpoint()
        try:
            while not self._scope.cancel_called:
                self._scope = trio.CancelScope()
                try:
                    await self._consume()
                except (HandlerError, ConnectionError) as error:
                    world.log(f"ends with {error!r}", self.name)
                self._ledger.forget(self.name)
                await trio.sleep(self._chance.choice((0.05, 0.5, 2)))
        except Exception as error:
            self._ledger.report(f"{self.name} has crashed:\n{describe(error)}")

    async def _consume(self) -> None:
        raise NotImplementedError

    async def _work_on(self, places: list[Place]) -> None:
        if world.now() < self._hangs_until:
            self._ledger.note_hung(self.name)
            await trio.sleep_until(self._hangs_until)
        with self._ledger.handler(self.name, places):
            await trio.sleep(self.seconds_per_message * len(places) * self._chance.uniform(0.5, 1))
        if self._fails:
            self._fails = False
            self._ledger.excuse(self.name)
            raise HandlerError

    async def _handle(self, places: list[Place]) -> None:
        await self._work_on(places)
        self._ledger.note_handled(self.name, places)

    def _on_assign(self, stream: str, partition: int) -> None:
        self._ledger.assign(self.name, partition)

    def _on_revoke(self, stream: str, partition: int) -> None:
        self._ledger.revoke(self.name, partition)


class PythonMember(Member):
    async def _consume(self) -> None:
        with self._scope:
            async with self._joined() as consumer:
                await self._read(consumer)

    @asynccontextmanager
    async def _joined(self) -> AsyncIterator[Consumer]:
        options = self._options()
        consumer = None
        try:
            async with (
                self._cluster.client() as client,
                client.consumer(GROUP, self.name, streams=[STREAM], start=self.start, **options) as consumer,
            ):
                self.joined.set()
                yield consumer
        except RpcError as error:
            if consumer is None and (error.code in OUTAGE or error.reason in CANNOT_JOIN_YET):
                raise ConnectionError(f"cannot join: {error}") from error
            raise

    def _options(self) -> dict[str, Any]:
        interval = self._chance.choice((0.5, 5))
        return {"on_assign": self._on_assign, "on_revoke": self._on_revoke, "checkpoint_interval": interval}

    async def _handle(self, places: list[Place]) -> None:
        await super()._handle(places)
        self._ledger.hung.discard(self.name)  # the client knows which partitions it has lost meanwhile

    async def _read(self, consumer: Consumer) -> None:
        raise NotImplementedError

    async def _next_batch(self, consumer: Consumer) -> list[Place]:
        size = self._chance.randint(1, 8) if self.seconds_per_message else 200
        batch = await consumer.batch(max_messages=size, max_wait=self._chance.choice((0, 0.3)))
        assert 0 < len(batch) <= size
        return places_of(batch)


class LoopMember(PythonMember):
    """Has the default settings."""

    def _options(self) -> dict[str, Any]:
        return {}

    async def _read(self, consumer: Consumer) -> None:
        async for message in consumer:
            await self._handle(places_of([message]))


class DefaultBatchMember(LoopMember):
    async def _read(self, consumer: Consumer) -> None:
        async for batch in consumer.batches():
            await self._handle(places_of(batch))


class BatchMember(PythonMember):
    def _options(self) -> dict[str, Any]:
        return self._chance.choice(({}, super()._options()))

    async def _read(self, consumer: Consumer) -> None:
        while True:
            await self._handle(await self._next_batch(consumer))


class CommittingMember(PythonMember):
    """Collects several batches in a transaction, from which it drops the partitions that it loses."""

    _transaction: list[Place]

    def _options(self) -> dict[str, Any]:
        return super()._options() | {"auto_checkpoint": False}

    def _on_revoke(self, stream: str, partition: int) -> None:
        super()._on_revoke(stream, partition)
        self._transaction = [place for place in self._transaction if place.partition != partition]

    async def _read(self, consumer: Consumer) -> None:
        self._transaction = []
        while True:
            places = await self._next_batch(consumer)
            await self._work_on(places)
            self._transaction += places
            if self._chance.random() < 0.4 or any(place.offset == MESSAGES - 1 for place in places):
                await self._commit(consumer)

    async def _commit(self, consumer: Consumer) -> None:
        self._ledger.note_handled(self.name, self._transaction)
        self._transaction = []
        try:
            await consumer.checkpoint()
        except RpcError as error:
            is_outage = isinstance(error, (UnavailableError, DeadlineExceededError))
            if not is_outage and error.code is not StatusCode.ABORTED:
                raise
            world.log(f"cannot commit: {error}", self.name)


class StubMember(Member):
    """Reaches a random server with each call. Some calls supply their own start positions."""

    async def _consume(self) -> None:
        sender, responses = trio.open_memory_channel[Any](math.inf)
        async with open_balanced_call(self._cluster, "Consume") as call, trio.open_nursery() as tasks:
            limits = {"maxUncommitted": self._chance.randint(4, 10), "timeoutMs": 20_000}
            await call.send(open={"groupId": GROUP, "consumerId": self.name, "streams": [STREAM], **limits})
            tasks.start_soon(self._answer, call, responses)
            try:
                while True:
                    sender.send_nowait(await call.receive())
            except CallEndedError as error:
                if error.code is not StatusCode.OK or not call.is_half_closed:
                    raise

    async def _answer(self, call: RawCall, responses: trio.MemoryReceiveChannel[Any]) -> None:
        kinds = api_pb2.ConsumeResponse
        has_own_positions = self._chance.random() < 0.3
        with self._scope, suppress(HandlerError):
            async for response in responses:
                partition = response.partition
                starts = []
                assert response.kind != kinds.GAP, response
                if response.kind == kinds.RECORDS:
                    with trio.CancelScope(shield=True):  # a handler does not notice the end of the call
                        await self._handle(_places_in(response))
                elif response.kind == kinds.REVOKED:
                    self._on_revoke(STREAM, partition)
                elif response.kind == kinds.ASSIGNED:
                    self._on_assign(STREAM, partition)
                    if has_own_positions:
                        offset = self._ledger.first_unhandled[partition]
                        starts = [{"stream": STREAM, "partition": partition, "offset": offset}]
                with trio.CancelScope(shield=True):  # leaving must not cut a request in half
                    await call.send(commit=response.id, starts=starts)
        await call.half_close()


class DefaultStubMember(Member):
    """Has the default settings. As with gRPC libraries, it sees the end of a call after all responses."""

    _call: RawCall

    async def _consume(self) -> None:
        sender, responses = trio.open_memory_channel[Any](math.inf)
        async with trio.open_nursery() as tasks:
            tasks.start_soon(self._answer, responses)
            with sender:
                is_server_killed = await self._receive(sender)
        if is_server_killed:
            self._ledger.excuse(self.name)

    async def _receive(self, sender: trio.MemorySendChannel[Any]) -> bool:
        """Buffer the responses of one call, and return whether its server was killed."""
        kills = self._cluster.kills.copy()
        request = {"groupId": GROUP, "consumerId": self.name, "streams": [STREAM]}
        server = ""
        try:
            async with open_balanced_call(self._cluster, "Consume") as self._call:
                server = self._call.server
                world.log(f"calls {server}", self.name)
                await self._call.send(open=request | {"start": _group_start(self.start)})
                while True:
                    sender.send_nowait(await self._call.receive())
                    self.joined.set()
        except Exception as error:
            for cause in leaves(error):
                world.log(f"its call ends with {cause!r}", self.name)
                if not self._may_end_with(cause):
                    self._ledger.report(f"the call of the healthy {self.name} ends with {cause!r}")
        return self._cluster.kills[server] > kills[server]

    def _may_end_with(self, error: BaseException) -> bool:
        if not isinstance(error, CallEndedError):
            return isinstance(error, ConnectionError)
        if error.code in (StatusCode.DEADLINE_EXCEEDED, StatusCode.ABORTED):
            return self.name in self._ledger.hung
        if error.code is StatusCode.OK:
            return self._call.is_half_closed
        return error.trailers.get("liftbridge-reason") == Reason.STREAM_NOT_FOUND

    async def _answer(self, responses: trio.MemoryReceiveChannel[Any]) -> None:
        kinds = api_pb2.ConsumeResponse
        with suppress(HandlerError):
            async for response in responses:
                assert response.kind != kinds.GAP, response
                if response.kind == kinds.RECORDS:
                    await self._handle(_places_in(response))
                elif response.kind == kinds.REVOKED:
                    self._on_revoke(STREAM, response.partition)
                elif response.kind == kinds.ASSIGNED:
                    self._on_assign(STREAM, response.partition)
                with suppress(*CALL_HAS_ENDED):
                    await self._call.send(commit=response.id)
                if self._scope.cancel_called:
                    break
            else:
                return
        with suppress(*CALL_HAS_ENDED):
            await self._call.half_close()


def _places_in(response: api_pb2.ConsumeResponse) -> list[Place]:
    return [Place(response.partition, record.offset, record.timestamp) for record in response.records]


def _group_start(start: StartPosition | None) -> api_pb2.GroupStart | None:
    if start is None:
        return None
    if isinstance(start, Timestamp):
        return api_pb2.GroupStart(position=api_pb2.TIMESTAMP, timestamp=start.nanoseconds)
    if isinstance(start, int):
        return api_pb2.GroupStart(position=api_pb2.OFFSET, offset=start)
    return api_pb2.GroupStart(position="NEW_ONLY" if start == "new" else start.upper())


DEFAULT_KINDS = {"loop": LoopMember, "batches": DefaultBatchMember, "plain": DefaultStubMember}
KINDS = DEFAULT_KINDS | {"batch": BatchMember, "own": CommittingMember, "stub": StubMember}

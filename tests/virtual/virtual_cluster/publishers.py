"""Clients that publish steadily in four ways, and must notice nothing but a delay while leaders change.

They use raw calls to one server that stays, and NATS.

Invariant: each message is sent once, so a lost or repeated message is a fault of the servers.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any

import trio

from liftbridge.proto import api_pb2
from virtual_cluster import raw_rpc
from virtual_cluster.calls import all_values, poll, send
from virtual_cluster.cluster import Cluster
from virtual_cluster.nats_client import nats_subscriber
from virtual_cluster.steps import STREAM

POLICIES = (api_pb2.LEADER, api_pb2.ALL)
# The delays after each message. gRPC publishers are blocked during a leadership transfer, while messages from
# NATS must arrive in the middle of one.
PAUSE = 0.05
NATS_PAUSE = 0.01
BATCH = 3


class _Publishers:
    def __init__(self, server: str) -> None:
        self.sent: Counter[bytes] = Counter()
        self.acked: Counter[bytes] = Counter()
        self.over = False
        self._server = server

    def _values(self, kind: bytes) -> Iterator[tuple[bytes, int]]:
        for number in itertools.takewhile(lambda _: not self.over, itertools.count()):
            self.sent[value := b"%s %d" % (kind, number)] += 1
            yield value, POLICIES[number % 2]

    def _note(self, ack: Any) -> None:
        assert ack.ackError == api_pb2.Ack.OK, ack
        self.acked[ack.correlationId.encode()] += 1

    async def unary(self) -> None:
        for value, policy in self._values(b"unary"):
            self._note(await send(self._server, value, correlationId=value, ackPolicy=policy))
            await trio.sleep(PAUSE)

    async def pipelined(self) -> None:
        requests = (
            {"stream": STREAM, "value": value, "correlationId": value, "ackPolicy": api_pb2.ALL}
            for value, _ in self._values(b"async")
        )

        async def send_others() -> None:
            for request in requests:
                await call.send(**request)
                await trio.sleep(PAUSE)

        async with (
            raw_rpc.open_call(self._server, "PublishAsync", **next(requests)) as call,
            trio.open_nursery() as tasks,
        ):
            tasks.start_soon(send_others)
            while True:
                response = await call.receive()
                assert not response.HasField("asyncError"), response
                self._note(response.ack)

    async def batched(self) -> None:
        values = self._values(b"batch")
        while batch := [value for value, _ in itertools.islice(values, BATCH)]:
            request = {
                "stream": STREAM,
                "messages": [{"value": each} for each in batch],
                "ackPolicy": api_pb2.ALL,
            }
            response = await raw_rpc.call(self._server, "PublishBatches", **request)
            assert not response.refusals and response.offsets == sorted(response.offsets), response
            self.acked.update(batch)
            await trio.sleep(PAUSE * BATCH)

    async def through_nats(self, cluster: Cluster) -> None:
        async def send_all() -> None:
            for value, policy in self._values(b"nats"):
                message = api_pb2.Message(value=value, ackInbox="acks", correlationId=value, ackPolicy=policy)
                await nats.publish(STREAM, message)
                await trio.sleep(NATS_PAUSE)

        async with nats_subscriber(cluster, "acks") as nats, trio.open_nursery() as tasks:
            tasks.start_soon(send_all)
            while True:
                self._note(api_pb2.Ack.FromString(await nats.receive()))


@asynccontextmanager
async def undisturbed_publishers(cluster: Cluster, server: str) -> AsyncIterator[None]:
    """Publish during a block. No message may be refused, and each must be acked once and stored once."""
    publishers = _Publishers(server)
    async with trio.open_nursery() as tasks:
        tasks.start_soon(publishers.unary)
        tasks.start_soon(publishers.pipelined)
        tasks.start_soon(publishers.batched)
        tasks.start_soon(publishers.through_nats, cluster)
        await poll(lambda: publishers.acked.keys() >= {b"unary 0", b"async 0", b"batch 0", b"nats 0"})
        yield
        publishers.over = True
        await poll(lambda: publishers.sent - publishers.acked, lambda missing: not missing)
        # A message that was acked with the policy LEADER is committed a little later.
        stored = await poll(lambda: all_values(server), lambda found: len(found) >= len(publishers.sent))
        tasks.cancel_scope.cancel()
    assert publishers.acked == publishers.sent, publishers.acked - publishers.sent
    assert Counter(stored) == publishers.sent, Counter(stored) - publishers.sent

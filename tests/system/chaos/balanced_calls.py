"""The calls of `stub_producers.py` to real servers. Each goes through grpcio to a random server."""

from __future__ import annotations

import queue
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import trio
from harness import Api

from liftbridge.proto import api_pb2

from .network import Network
from .stub_producers import KEEPALIVE_SECONDS, BatchCall

KEEPALIVE = (
    ("grpc.keepalive_time_ms", 1000 * KEEPALIVE_SECONDS),
    ("grpc.keepalive_timeout_ms", 1000 * KEEPALIVE_SECONDS),
    ("grpc.http2.ping_timeout_ms", 1000 * KEEPALIVE_SECONDS),
    ("grpc.http2.max_pings_without_data", 0),
)


class _Call:
    def __init__(self, api: Api, server: str) -> None:
        self._server = server
        self._requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._responses = api.PublishBatches(iter(self._requests.get, None))

    async def send(self, **fields: Any) -> None:
        self._requests.put(api_pb2.PublishBatchRequest(**fields))

    async def receive(self) -> Any:
        try:
            return await trio.to_thread.run_sync(next, self._responses, abandon_on_cancel=True)
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.UNAVAILABLE:
                raise
            raise ConnectionError(f"{self._server}: {error.details()}") from error

    def close(self) -> None:
        self._responses.cancel()
        self._requests.put(None)


@asynccontextmanager
async def open_balanced_call(network: Network, chance: random.Random) -> AsyncIterator[BatchCall]:
    server = chance.choice(network.all)
    with network.channel(server, *KEEPALIVE) as channel:
        call = _Call(Api(channel), server.server_id)
        try:
            yield call
        finally:
            call.close()

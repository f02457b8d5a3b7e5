"""Liftbridge as a target: publishes over NATS or gRPC, and subscribes over gRPC."""

from __future__ import annotations

import argparse
import secrets
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial

from liftbridge.bench import common, messages, replay, streams
from liftbridge.bench._load import STREAM_ID, GrpcBatchPublisher, GrpcPublisher
from liftbridge.bench.server import ServerUnderTest
from liftbridge.bench.sockets import connect
from liftbridge.bench.target import (
    BenchmarkSubscriber,
    BenchmarkTarget,
    Publisher,
    PublisherLoadShare,
    PublishWorkload,
    nats_publisher,
)
from liftbridge.protocol import http2

# A publisher's HTTP/2 receive window. Acks are small, so the server never fills it.
RECEIVE_WINDOW = 16 << 20
BATCH_MESSAGES = 2048
BATCH_BYTES = 512 << 10


class LiftbridgeTarget(BenchmarkTarget):
    """A Liftbridge server, with a connection to its API."""

    name = "liftbridge"
    first_offset = 0

    def __init__(self, server: ServerUnderTest, api: streams.StreamAdminClient) -> None:
        self.server = server
        self._api = api

    def stream(self) -> AbstractAsyncContextManager[str]:
        return self._api.temporary()

    async def stored(self, stream: str) -> tuple[int, int]:
        high_watermark, newest = await self._api.offsets(stream)
        return high_watermark + 1, newest + 1

    def publisher(
        self, stream: str, load: PublishWorkload, share: PublisherLoadShare
    ) -> tuple[socket.socket, Publisher]:
        """Connect a publisher that uses NATS or gRPC, as `load.via` says."""
        value = messages.value(load.size, stamped=load.stamped)
        if load.via not in ("grpc", "async", "batches"):
            return self._nats_publisher(stream, load, share, value)
        return self._grpc_publisher(stream, load, share, value)

    def subscriber(
        self, window: int, *, stamped: int = 0, batches: bool = False
    ) -> AbstractAsyncContextManager[BenchmarkSubscriber]:
        return replay.connect(self.server.grpc, window, stamped=stamped, batches=batches)

    def _nats_publisher(
        self, stream: str, load: PublishWorkload, share: PublisherLoadShare, value: bytes
    ) -> tuple[socket.socket, Publisher]:
        inbox = f"_INBOX.{secrets.token_hex(8)}"
        if load.via == "plain":
            template = messages.plain(stream, inbox, value, load.policy)
            size = len(value)
        else:
            template = messages.envelope(stream, inbox, value, load.policy)
            size = len(template.data)
        return nats_publisher(self.server.nats, template, load, share, size=size, inbox=inbox)

    def _grpc_publisher(
        self, stream: str, load: PublishWorkload, share: PublisherLoadShare, value: bytes
    ) -> tuple[socket.socket, Publisher]:
        unary = load.unary
        create: Callable[..., GrpcPublisher]
        if load.batches:
            # At least two batches fit into the window, so that the server always has one to work on.
            batch = max(1, min(BATCH_MESSAGES, BATCH_BYTES // max(1, load.size), load.window // 2))
            template, entry_size = messages.batch_request(stream, value, load.policy, batch)
            method, create = "PublishBatches", partial(GrpcBatchPublisher, batch=batch, entry_size=entry_size)
        else:
            template = messages.request(stream, value, load.policy)
            method, create = "Publish" if unary else "PublishAsync", GrpcPublisher
        host, port = self.server.grpc
        headers = messages.headers(f"{host}:{port}", method, messages.CALL_SECONDS if unary else None)
        opening = messages.opening(RECEIVE_WINDOW)
        if not unary:
            opening += http2.frame(http2.HEADERS, http2.END_HEADERS, STREAM_ID, headers)
        connection = connect(self.server.grpc)
        try:
            connection.sendall(opening)
        except BaseException:
            connection.close()
            raise
        return connection, create(
            template.data,
            messages=share.messages,
            window=load.window,
            serial_at=template.serial_at,
            stamp_at=template.stamp_at,
            acked=load.acked,
            first_serial=share.first_serial,
            interval_ns=share.interval_ns,
            phase_ns=share.phase_ns,
            headers=headers if unary else b"",
            receive_window=RECEIVE_WINDOW,
            max_frame=http2.DEFAULT_FRAME_SIZE,
        )


@asynccontextmanager
async def liftbridge(options: argparse.Namespace, sync: str) -> AsyncIterator[LiftbridgeTarget]:
    """Yield a target for the server given with `--server`, or for a newly started one. Raises BenchError."""
    async with common.server_under_test(options, sync) as server:
        async with streams.connect(server) as api:
            yield LiftbridgeTarget(server, api)

"""Liftbridge as a target: publishes over NATS or gRPC, and subscribes over gRPC.

The load goes only to the servers that were named or started, because advertised addresses may be unreachable.
Publishers are spread over them. A subscriber connects to its partition's leader if that is one of them.
Otherwise another server forwards its call.
"""

from __future__ import annotations

import argparse
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial

from liftbridge.bench import common, grpc_sockets, messages, replay, streams
from liftbridge.bench._load import STREAM_ID, GrpcBatchPublisher, GrpcPublisher
from liftbridge.bench.errors import BenchError
from liftbridge.bench.server import ServerUnderTest
from liftbridge.bench.target import (
    BenchmarkSubscriber,
    BenchmarkTarget,
    ConnectedPublisher,
    PublisherLoadShare,
    PublishWorkload,
    nats_publisher,
)
from liftbridge.protocol import http2
from liftbridge.util.addresses import address_text

# A publisher's HTTP/2 receive window. Acks are small, so the server never fills it.
RECEIVE_WINDOW = 16 << 20
BATCH_MESSAGES = 2048
BATCH_BYTES = 512 << 10
# Bounds a batch of payloads that are larger than their mean, or have large headers.
MAX_REQUEST_BYTES = 1 << 20


class LiftbridgeTarget(BenchmarkTarget):
    """A Liftbridge server, with a connection to its API."""

    name = "liftbridge"
    first_offset = 0

    def __init__(self, server: ServerUnderTest, api: streams.StreamAdminClient, replicas: int = 1) -> None:
        self.server = server
        self.replicas = replicas
        self._api = api
        self._leaders: dict[int, tuple[str, int]] = {}
        self._publishers = 0

    @asynccontextmanager
    async def stream(self, partitions: int = 1) -> AsyncIterator[str]:
        async with self._api.temporary(partitions, self.replicas) as name:
            self._leaders = await self._api.leaders(name)
            self._publishers = 0
            yield name

    async def stored(self, stream: str) -> tuple[int, int]:
        return await self._api.stored(stream)

    async def reached_quotas(self) -> list[str] | None:
        return [] if self.server.remote is None else await self._api.reached_quotas()

    def _rotated(self, first: int) -> list[tuple[str, int]]:
        addresses = self.server.addresses
        first %= len(addresses)
        return addresses[first:] + addresses[:first]

    def _publisher_addresses(self) -> list[tuple[str, int]]:
        """Return the servers for the next publisher, in the order in which it tries them."""
        self._publishers += 1
        return self._rotated(self._publishers - 1)

    def publisher(self, stream: str, load: PublishWorkload, share: PublisherLoadShare) -> ConnectedPublisher:
        """Connect a publisher that uses NATS or gRPC, as `load.via` says."""
        value = messages.value(load.size, stamped=load.stamped)
        if load.via not in ("grpc", "async", "batches"):
            return self._nats_publisher(stream, load, share, value)
        return self._grpc_publisher(stream, load, share, value)

    def subscriber(
        self, window: int, *, stamped: int = 0, batches: bool = False, partition: int = 0
    ) -> AbstractAsyncContextManager[BenchmarkSubscriber]:
        leader = self._leaders.get(partition)
        addresses = sorted(self._rotated(partition), key=lambda address: address != leader)
        return replay.connect(
            addresses, self.server.connection, window, stamped=stamped, batches=batches, partition=partition
        )

    def _nats_publisher(
        self, stream: str, load: PublishWorkload, share: PublisherLoadShare, value: bytes
    ) -> ConnectedPublisher:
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
    ) -> ConnectedPublisher:
        unary = load.unary
        create: Callable[..., GrpcPublisher]
        if load.batches:
            template, create = _batch_publisher(stream, load, value)
            method = "PublishBatches"
        else:
            template = messages.request(stream, value, load.policy)
            method = "Publish" if unary else "PublishAsync"
            create = GrpcPublisher
        grpc = grpc_sockets.connect(self._publisher_addresses(), self.server.connection)
        headers = messages.headers(
            grpc.authority, method, messages.CALL_SECONDS if unary else None, grpc.fields
        )
        opening = messages.opening(RECEIVE_WINDOW)
        if not unary:
            opening += http2.frame(http2.HEADERS, http2.END_HEADERS, STREAM_ID, headers)
        connection = grpc.socket
        try:
            connection.sendall(opening)
        except BaseException:
            connection.close()
            raise
        publisher = create(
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
        return ConnectedPublisher(connection, publisher, f"server {grpc.authority}")


def _batch_publisher(
    stream: str, load: PublishWorkload, value: bytes
) -> tuple[messages.MessageTemplate, Callable[..., GrpcPublisher]]:
    """Return the template and the constructor of a publisher for PublishBatches."""
    values = [messages.stamped_payload(payload) for payload in load.payloads] or [value]
    entries = [messages.batch_entry(each, load.headers, keyed=load.keys > 0) for each in values]
    # At least two batches fit into the window, so that the server always has one to work on.
    batch = max(1, min(BATCH_MESSAGES, BATCH_BYTES // load.size, load.window // 2))
    largest = max(len(entry.data) for entry in entries)
    room = max(largest, min(batch * largest, MAX_REQUEST_BYTES))
    head = messages.batch_head(stream, load.policy, by_key=load.partitions > 1)
    create = partial(
        GrpcBatchPublisher, head_size=len(head.data), entries=entries, batch=batch, keys=max(1, load.keys)
    )
    return messages.MessageTemplate(head.data + bytes(room), head.serial_at), create


@asynccontextmanager
async def liftbridge(options: argparse.Namespace, sync: str) -> AsyncIterator[LiftbridgeTarget]:
    """Yield a target for the running servers of the options, or for newly started ones. Raises BenchError."""
    async with common.server_under_test(options, sync) as server:
        verbose = server.remote is not None and not options.json
        async with streams.connect(server, verbose=verbose) as api:
            if server.remote is not None:
                _check_cluster(server, await api.servers(), options.replicas, verbose)
            yield LiftbridgeTarget(server, api, options.replicas or 1)


def _check_cluster(
    server: ServerUnderTest, members: list[tuple[str, int]], replicas: int | None, verbose: bool
) -> None:
    """Raise BenchError if the cluster is too small, and point out what the run would not measure."""
    if replicas is not None and replicas > len(members):
        raise BenchError(
            f"--replicas {replicas} needs as many servers, but only {len(members)} "
            f"{'is' if len(members) == 1 else 'are'} available; start those that `liftbridge cluster status` "
            "shows as missing, or lower --replicas"
        )
    if not verbose or len(members) == 1:
        return
    if replicas is None:
        streams.say(f"measuring 1 replica in a cluster of {len(members)} servers; --replicas sets more")
    if unnamed := [address_text(member) for member in members if member not in server.addresses]:
        streams.say(
            f"calls for {', '.join(unnamed)} are forwarded; add them with --server to connect directly"
        )

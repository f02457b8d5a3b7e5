"""The recent publishers of streams, and the sources of their messages, for `DescribeReaders`.

Only the server to which a client is connected knows its name, so each server counts its own clients as their
messages enter the publish pipeline (native/wire/publishers.pxi). Only a leader sees what comes from NATS, so
the sources are counted there. Both include messages that the leader then refuses or drops as duplicates.

Invariant: memory is bounded. If there are too many publishers, further ones share less specific names, so
that a flood of short connections still shows under the name or the host of its client.

Tests: tests/broker/publishing/test_publishers.py, tests/system/clustering/test_stream_publishers.py.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import NamedTuple

import trio

from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.periodic import next_check
from liftbridge.broker.requests import PeerRequest
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.native._wire import PublisherCounter, PublisherTable
from liftbridge.net.rpc import CallContext
from liftbridge.proto import cluster_pb2

PUBLISHERS = PeerRequest("publishers.list", cluster_pb2.DescribeReadersRequest, cluster_pb2.StreamPublishers)
# A publisher is forgotten after so many seconds without a message.
IDLE_SECONDS = 60.0
# The limits of `PublisherTable`. An entry takes less than 1 KiB with its name.
MAX_PER_NAME = 250
MAX_ENTRIES = 20_000


class _PublisherName(NamedTuple):
    client: str = ""
    address: str = ""
    agent: str = ""


class PublisherRegistry:
    """The publishers that are connected to this server. `client_of` returns the login of a caller."""

    def __init__(self, broker: str, client_of: Callable[[CallContext], str]) -> None:
        self._broker = broker
        self._client_of = client_of
        self._table = PublisherTable(MAX_PER_NAME, MAX_ENTRIES)

    def counter(self, context: CallContext) -> PublisherCounter:
        """Return a counter for the messages of a caller. It can be reused for later calls."""
        client = self._client_of(context)
        address = context.address
        names = (
            _PublisherName(client, address, context.agent),
            _PublisherName(client, address.rpartition(":")[0]),
            _PublisherName(client),
            _PublisherName(),
        )
        return PublisherCounter(self._table, names)

    async def run(self) -> None:
        """Remove idle publishers, until cancelled."""
        while True:
            await trio.sleep_until(next_check(IDLE_SECONDS / 2))
            async for stream_id in in_slices(self._table.streams):
                self._table.remove_idle(stream_id, time.monotonic() - IDLE_SECONDS)

    async def describe(
        self, stream: StreamRecord, replicas: Iterable[PartitionReplica]
    ) -> cluster_pb2.StreamPublishers:
        """Return the publishers of a stream on this server, and what its local replicas have received."""
        response = cluster_pb2.StreamPublishers(sources=cluster_pb2.MessageSources())
        self._table.remove_idle(stream.stream_id.bytes, time.monotonic() - IDLE_SECONDS)
        async for name, traffic in in_slices(self._table.streams.get(stream.stream_id.bytes, {}).items()):
            messages, size = traffic.meter.rates(time.monotonic())
            response.publishers.add(
                broker=self._broker,
                **name._asdict(),
                since=traffic.since,
                messages=traffic.messages,
                messages_per_second=messages,
                bytes_per_second=size,
            )
        # A follower counts too, because it may have been the leader within the last minute.
        async for replica in in_slices(replicas):
            grpc, nats, other_streams = replica.counts.rates_by_source(time.monotonic())
            response.sources.grpc += grpc
            response.sources.nats += nats
            response.sources.other_streams += other_streams
        return response

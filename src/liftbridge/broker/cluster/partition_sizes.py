"""Finds out which partitions are small, so that their replicas need not wait for each other when they move.

Only the leader of a partition knows its size. It is part of the description that `stream_info/describer.py`
gives, on servers of all supported releases.

Invariant: a partition whose size is unknown does not count as small.

Tests: tests/virtual/test_virtual_command_round_trips.py.
"""

from __future__ import annotations

import math
import uuid
from collections.abc import Iterable

import trio

from liftbridge.broker.requests import PeerRequest, RequestRouter, answered
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.proto import cluster_pb2

DESCRIBE = PeerRequest(
    "streams.describe", cluster_pb2.DescribeStreamsRequest, cluster_pb2.DescribeStreamsResponse
)
SMALL_PARTITION_BYTES = 1 << 20
_RESPONSE_TIMEOUT = 2.0
# Each answer describes all partitions of a server, so it is reused for this many times as long as it took. A
# long fixed time would hold up the partitions whose leader was changing, and whose size is therefore unknown.
_REUSE_FACTOR = 3


class SmallPartitionFinder:
    """The partitions that had at most `SMALL_PARTITION_BYTES` a moment ago."""

    def __init__(self, requests: RequestRouter) -> None:
        self._requests = requests
        self._small = frozenset[PartitionKey]()
        self._expires_at = -math.inf

    async def find(self, servers: Iterable[str]) -> frozenset[PartitionKey]:
        """Return the small partitions that these servers lead."""
        if (began := trio.current_time()) >= self._expires_at:
            question = cluster_pb2.DescribeStreamsRequest()
            responses = await self._requests.ask_all(servers, DESCRIBE, question, _RESPONSE_TIMEOUT)
            self._small = frozenset(
                (uuid.UUID(stream.stream_id), number)
                for response in answered(responses).values()
                for stream in response.streams
                for number, size in zip(stream.partitions, stream.bytes, strict=False)
                if 0 <= size <= SMALL_PARTITION_BYTES
            )
            now = trio.current_time()
            self._expires_at = now + _REUSE_FACTOR * (now - began)
        return self._small

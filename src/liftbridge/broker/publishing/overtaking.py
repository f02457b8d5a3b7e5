"""Keeps the parts of a lane from overtaking messages that this server has published through NATS.

A client that calls `PublishToSubject` without waiting for an ack, and then `Publish`, expects its messages in
that order. The lane therefore sends only after its leader has received what NATS had for it.

Invariant: no part waits for NATS longer than `FLUSH_TIMEOUT`, because the lane also has the messages of other
clients.

Tests: tests/virtual/test_virtual_forwarded_publishes.py.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.requests import NOTHING, PeerRequest
from liftbridge.broker.services import ServiceRegistry
from liftbridge.native._wire import PublishLane
from liftbridge.net.nats.connection import NatsUnavailableError

FLUSH_INGEST = PeerRequest("publish.flush", NOTHING, NOTHING)
FLUSH_TIMEOUT = 0.9


class NatsFlusher:
    """Both ends of the request `FLUSH_INGEST`."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._requests = services[ClusterService].cluster.requests
        self._publisher = services[PartitionService].publisher
        nats_paths = services[ClusterService].nats_paths
        self._requests.serve(FLUSH_INGEST, lambda _: nats_paths.wait_received())

    async def flush(self, lane: PublishLane) -> None:
        """Let a lane send its next parts when it is safe."""
        try:
            lane.release_behind_nats()
            with trio.move_on_after(FLUSH_TIMEOUT) as waiting, suppress(NatsUnavailableError):
                await self._publisher.published()
                await self._requests.ask(lane.leader, FLUSH_INGEST, None)
            if waiting.cancelled_caught:
                lane.release_behind_nats()  # the parts that have come meanwhile would wait as long again
        finally:
            lane.end_flush()

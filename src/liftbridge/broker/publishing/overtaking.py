"""Keeps the parts of a lane from overtaking earlier messages that are still in NATS.

Those are messages that this server has published there, and the copies from *twins*, which are partitions of
other streams with an identical subject. Twins store each other's messages from these copies.

Invariants:
- A lane that may be behind NATS sends only after its leader has received what NATS had for it.
- The lanes of twins take turns, so that they store the messages of this server in the same order, which keeps
  that of each call. A twin that is stuck is left behind after a second.

Tests: tests/virtual/test_virtual_forwarded_publishes.py.
"""

from __future__ import annotations

from contextlib import suppress
from weakref import WeakValueDictionary

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.requests import NOTHING, PeerRequest
from liftbridge.broker.services import ServiceRegistry
from liftbridge.native._wire import PublishLane
from liftbridge.net.nats.connection import NatsUnavailableError

FLUSH_INGEST = PeerRequest("publish.flush", NOTHING, NOTHING)
FLUSH_TIMEOUT = 5.0
TURN_POLL_INTERVAL = 0.001


class NatsFlusher:
    """Both ends of the request `FLUSH_INGEST`."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._requests = services[ClusterService].cluster.requests
        self._publisher = services[PartitionService].publisher
        self._turns = WeakValueDictionary[bytes, trio.StrictFIFOLock]()  # by subject
        nats_paths = services[ClusterService].nats_paths
        self._requests.serve(FLUSH_INGEST, lambda _: nats_paths.wait_received())

    async def flush(self, lane: PublishLane) -> None:
        """Let a lane send its next parts when it is safe."""
        try:
            async with self._turns.setdefault(lane.subject, trio.StrictFIFOLock()):
                while lane.is_twin_sending():  # noqa: ASYNC110 (an event would add work to every part)
                    await trio.sleep(TURN_POLL_INTERVAL)
                may_send = lane.begin_flush()
            if not may_send:
                await trio.sleep(TURN_POLL_INTERVAL)
                return
            with trio.move_on_after(FLUSH_TIMEOUT), suppress(NatsUnavailableError):
                await self._publisher.published()
                await self._requests.ask(lane.leader, FLUSH_INGEST, None)
        finally:
            lane.end_flush()

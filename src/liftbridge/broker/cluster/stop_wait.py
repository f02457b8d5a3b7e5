"""Delays a graceful shutdown until the cluster can tolerate the loss of this server.

In a rolling restart, the next server should stop only when the previous one has caught up. With
`clustering.stop.wait`, a server enforces that itself: after SIGTERM it keeps serving until all servers are
active and all replicas are in sync.

When all servers stop at once, none will catch up. Servers therefore ask each other whether they are stopping,
and a server does not wait if all its connected peers are.

Tests: tests/virtual/test_virtual_leadership_transfer.py.
"""

from __future__ import annotations

import logging

import trio

from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.requests import NOTHING, Codec, PeerRequest
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.partition_problems import PartitionProblem, count_problems

STOPS = PeerRequest("server.stops", NOTHING, Codec[bool](lambda stops: b"1" if stops else b"", bool))
POLL_INTERVAL = 0.5
REQUEST_TIMEOUT = 1.0

logger = logging.getLogger("liftbridge.cluster")


class SafeShutdownWaiter:
    """Delays this server's shutdown until all servers are active and all replicas are in sync."""

    def __init__(self, cluster: ClusterMember, controller: MetadataController) -> None:
        self._cluster = cluster
        self._state = controller.state
        self._is_stopping = False
        cluster.requests.serve(STOPS, self._answer)

    async def _answer(self, _: None) -> bool:
        return self._is_stopping

    async def wait(self, seconds: float) -> None:
        """Mark this server as stopping, and wait at most `seconds` until it is safe to stop."""
        self._is_stopping = True
        if not seconds:
            return
        logged = ""
        with trio.move_on_after(seconds) as limit:
            while (
                not self._cluster.removal.reason
                and (reason := await self._wait_reason())
                and await self._any_peer_stays()
            ):
                if reason != logged:
                    logger.info("shutdown delayed; the stop waits for the other servers: %s", reason)
                    logged = reason
                await trio.sleep(POLL_INTERVAL)
        if limit.cancelled_caught:
            logger.warning("stopping after %g seconds although %s", seconds, logged)

    async def _wait_reason(self) -> str:
        """Return why it is not safe to stop yet, or "" if it is."""
        absent = [each.id for each in self._state.brokers.values() if each.state is BrokerState.FENCED]
        if absent:
            return f"{', '.join(sorted(absent))} {'is' if len(absent) == 1 else 'are'} down or still starting"
        count = 0
        async for stream in in_slices(list(self._state.streams.values())):
            count += count_problems([stream])[PartitionProblem.UNDER_REPLICATED]
        return f"{count} partition{'s lack' if count > 1 else ' lacks'} a replica in sync" if count else ""

    async def _any_peer_stays(self) -> bool:
        """Whether any connected server will keep running."""
        requests = self._cluster.requests
        responses = await requests.ask_all(requests.linked(), STOPS, None, REQUEST_TIMEOUT)
        # A connected server that does not answer may just be slow or busy.
        return any(responses.get(server) is not True for server in requests.linked())

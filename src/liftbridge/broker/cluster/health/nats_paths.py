"""Checks that NATS connects the servers of a cluster with each other.

The servers may use different NATS servers. If the route between those breaks, messages published at one do
not reach the partitions whose leader uses the other, and NATS reports no error. Each server therefore asks
the others, over their direct connections, to publish a probe for it on NATS. If two consecutive probes are
lost, the path is reported as a problem. When probes arrive again, the outage is recorded
(`broker/connections/gaps.py`).

A probe arrives after everything that its NATS server has forwarded before, so probes also drain the routes.

Invariant: a path is checked only while both servers are connected to a responsive NATS server. Other failures
are reported elsewhere.
"""

from __future__ import annotations

import itertools
import logging
import math
import secrets
import time
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio

from liftbridge.broker.connections.gaps import DeliveryGap, DeliveryGapTracker
from liftbridge.broker.request_coalescing import CoalescedCall
from liftbridge.broker.requests import BYTES, NOTHING, TEXT, NoResponse, PeerRequest, RequestRouter
from liftbridge.core.metadata.nats_gaps import Gap
from liftbridge.native._wire import MessageCollectingSink
from liftbridge.net.nats.connection import NatsConnection, NatsUnavailableError

NATS_PATH = PeerRequest("nats.path", BYTES, TEXT)
DRAIN = PeerRequest("standby.drain", NOTHING, NOTHING)
PROBE_INTERVAL = 5.0
PROBE_TIMEOUT = 3.0
MAX_LOST_PROBES = 2  # consecutive lost probes until a path counts as broken

logger = logging.getLogger("liftbridge.nats")


@dataclass
class _NatsRouteStatus:
    """The state of the route from another server's NATS server to this server's."""

    arrived: int  # when a message last arrived, ns since the epoch
    server: str = ""  # the name of the NATS server at which it was published
    misses: int = 0
    reason: str = ""  # why it is broken; empty while it works


class NatsRouteMonitor:
    """Probes whether NATS delivers each server's messages to this server. Call `run`.

    Arguments:
        publishes, receives: the NATS connections for publishing and for the partitions' subscriptions.
        inboxes: the subject prefix of the probes.
        gaps: records the periods in which a path was broken.
        drain_timeout: how long to wait for a server that drains its routes, in seconds.

    Attributes:
        drain: waits until this server has received the messages that are on their way to it.
    """

    def __init__(
        self,
        requests: RequestRouter,
        publishes: NatsConnection,
        receives: NatsConnection,
        inboxes: str,
        gaps: DeliveryGapTracker,
        drain_timeout: float,
    ) -> None:
        self._requests = requests
        self._publishes = publishes
        self._receives = receives
        self._inboxes = inboxes + "."
        self._inbox = f"{inboxes}.{secrets.token_hex(11)}"
        self._gaps = gaps
        self._paths: dict[str, _NatsRouteStatus] = {}
        self._sink = MessageCollectingSink(self)
        self._numbers = itertools.count(1)
        self._waiting: dict[bytes, trio.Event] = {}
        self._drain_timeout = drain_timeout
        self.drain = CoalescedCall(partial(self._check_all, drain_timeout / 2))
        requests.serve(NATS_PATH, self.answer)
        requests.serve(DRAIN, lambda _: self.drain.ask())

    @property
    def broken(self) -> dict[str, str]:
        """The reason for each broken NATS route, keyed by the id of the server at its far end."""
        return {broker: path.reason for broker, path in self._paths.items() if path.reason}

    def is_routed_to(self, broker: str, nats_cluster: str) -> bool:
        """Return False if a leaf node or a gateway is known to lie between a server and this one.

        `nats_cluster` is that server's `NatsConnection.cluster_name`, or "" if that is not known.
        """
        own = self._receives.cluster_name
        if nats_cluster:
            return nats_cluster == own
        has_routes = own != self._receives.server_name
        path = self._paths.get(broker)
        return has_routes or path is None or path.server in ("", own)

    async def answer(self, payload: bytes) -> str:
        """Publish a probe for another server. Returns the NATS server's name, or "" if nothing was sent."""
        subject = payload.decode("ascii", "replace")
        sent = (
            subject.startswith(self._inboxes)
            and subject.removeprefix(self._inboxes).replace(".", "").isalnum()
            and self._publishes.connected
            and self._publishes.enqueue(f"PUB {subject} 0\r\n\r\n".encode())
        )
        return self._publishes.server_name if sent else ""

    def on_messages(self) -> None:
        """Wake the checks whose probes have arrived. The NATS connection calls this."""
        for subject, _, _ in self._sink.take():
            if subject in self._waiting:
                self._waiting[subject].set()

    async def run(self) -> None:
        """Check all paths until cancelled."""
        await self._receives.subscriptions.subscribe(f"{self._inbox}.*", self._sink, on_change=lambda _: None)
        while True:
            await trio.sleep(PROBE_INTERVAL)
            brokers = {self._requests.own, *self._requests.linked()}
            for gone in self._paths.keys() - brokers:
                del self._paths[gone]
            await self._check_all(math.inf)

    async def drain_at(self, broker: str) -> None:
        """Wait until a server has received the messages that are on their way to it."""
        await self._requests.ask(broker, DRAIN, None, self._drain_timeout)

    async def wait_received(self) -> None:
        """Wait until this server has what the others have published so far, with probes only if needed."""
        own = self._receives.server_name
        if self._receives.cluster_name != own or any(path.server != own for path in self._paths.values()):
            await self.drain.ask()
        with suppress(NatsUnavailableError):
            await self._receives.flush()

    async def wait_subscriptions_routed(self) -> None:
        """Wait until the NATS servers of all servers know the subscriptions that have been confirmed.

        A route keeps subscriptions and messages in one order, so they arrive before a later probe does.
        """
        if self._receives.cluster_name != self._receives.server_name:
            brokers = [self._requests.own, *self._requests.linked()]
            await self._requests.ask_all(brokers, DRAIN, None, self._drain_timeout)

    async def _check_all(self, seconds: float) -> None:
        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                for broker in (self._requests.own, *self._requests.linked()):
                    nursery.start_soon(self._check, broker)

    async def _check(self, broker: str) -> None:
        """Ask a server to publish a probe, and wait for it to arrive."""
        receives = self._receives
        if not receives.connected or receives.silent or f"{self._inbox}.*" in receives.subscriptions.missing:
            return
        before = (receives.reconnects, receives.migrator.moves)
        subject = f"{self._inbox}.{next(self._numbers)}".encode()
        arrival = self._waiting[subject] = trio.Event()
        try:
            server = await self._requests.ask(broker, NATS_PATH, subject)
            if isinstance(server, NoResponse) or not server:
                return
            with trio.move_on_after(PROBE_TIMEOUT):
                await arrival.wait()
        finally:
            del self._waiting[subject]
        if arrival.is_set():
            self._works(broker, server)
        elif (
            receives.connected
            and not receives.silent
            and before == (receives.reconnects, receives.migrator.moves)
        ):
            self._fails(broker, server)

    def _works(self, broker: str, server: str) -> None:
        now = time.time_ns()
        path = self._paths.setdefault(broker, _NatsRouteStatus(now))
        if path.reason:
            logger.info("NATS delivers again: the route from the NATS server of %s has recovered", broker)
            gap = DeliveryGap(Gap(path.arrived, now, path.reason))
            gap.log()
            self._gaps.show(gap, is_new=True)
        path.arrived = now
        path.server = server
        path.misses = 0
        path.reason = ""

    def _fails(self, broker: str, server: str) -> None:
        path = self._paths.setdefault(broker, _NatsRouteStatus(time.time_ns()))
        path.misses += 1
        if path.misses < MAX_LOST_PROBES or path.reason:
            return
        path.reason = (
            f"NATS does not deliver from {server}, the NATS server of {broker}, to "
            f"{self._receives.server_name}, that of {self._requests.own}"
        )
        logger.warning(
            "%s: messages that are published there are lost for partitions that this server leads; check the "
            "routes between the NATS servers",
            path.reason,
        )

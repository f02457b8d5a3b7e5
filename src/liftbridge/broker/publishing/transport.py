"""Carries frames of parts to the leaders on other servers, and their results back.

Frames use a dedicated link, so that they delay neither Raft nor replication. If that cannot be opened, they
are sent as requests, which can take a detour through a third server. Nothing here has to keep their order,
because each part names its predecessor.

Frames to and from a server of 0.9.0 are translated (`native/wire/old_frames.pxi`).

Tests: tests/virtual/test_virtual_forwarded_publishes.py.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.peers import PublishLink
from liftbridge.broker.publishing.compressed_frames import FrameCompression
from liftbridge.broker.publishing.pacing import PROBE_FRAME, LinkPacer
from liftbridge.broker.requests import BYTES, NoResponse, PeerRequest
from liftbridge.broker.services import ServiceRegistry
from liftbridge.native._wire import (
    FrameWriter,
    PartReceiver,
    PublishLane,
    parts_from_old,
    parts_to_old,
    results_from_old,
    results_to_old,
)
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.util.containment import retrying, run_contained
from liftbridge.util.wakeup import Wakeup

PUBLISH_PARTS = PeerRequest("publish.records", BYTES, BYTES)
PUBLISH_OLD_PARTS = PeerRequest("publish.parts", BYTES, BYTES)
# A control link has room for 1,024 requests and 8 MiB, and heartbeats need some of it.
MAX_REQUESTS = 256
MAX_OPEN_BYTES = 4 << 20
# How long frames wait for a link before they are sent as requests. A link keeps their results in order.
LINK_WAIT_SECONDS = 0.5


class LinkWriters(NamedTuple):
    """The writers of one link. Each has frames of its own, so a lane rewinds if it changes between them."""

    plain: FrameWriter
    compressing: FrameWriter
    pacer: LinkPacer


class PartTransport:
    """The publish links of one server, in both directions. `on_change` is called when one opens or is lost.

    Attributes:
        writers: the writers of each open outgoing link, by server.
    """

    def __init__(
        self,
        services: ServiceRegistry,
        receiver: PartReceiver,
        tasks: trio.Nursery,
        on_change: Callable[[], None],
    ) -> None:
        publisher = services[PartitionService].publisher
        self.writers: dict[str, LinkWriters] = {}
        self._lanes = publisher.router.lanes
        self._routes = publisher.routes
        self._receiver = receiver
        self._state = services[ClusterService].controller.state
        self._peers = services[ClusterService].cluster.peers
        self._requests = services[ClusterService].cluster.requests
        self._tasks = tasks
        self._on_change = on_change
        self._dialing: dict[str, trio.CancelScope] = {}
        self._missed_since: dict[str, float] = {}  # when a lane first found no link to each server
        self._open_requests = 0
        self._open_bytes = 0
        self._peers.accept_publishes(self._serve_link)
        self._requests.serve(PUBLISH_PARTS, self._serve_request)
        self._requests.serve(PUBLISH_OLD_PARTS, self._serve_old_request)

    def retry_without_link(self, lane: PublishLane, seconds: float) -> None:
        """Start opening a link to the leader of a stalled lane, and use requests if that takes long."""
        server = lane.leader
        if server not in self._dialing:
            scope = self._dialing[server] = trio.CancelScope()
            self._tasks.start_soon(run_contained, "link", partial(self._keep_link, server, scope))
        frames: list[bytes] = []
        now = trio.current_time()
        is_overdue = now >= self._missed_since.setdefault(server, now) + LINK_WAIT_SECONDS
        room = MAX_OPEN_BYTES - self._open_bytes if self._open_requests < MAX_REQUESTS else 0
        can_ask = is_overdue and room > 0 and server in self._requests.linked()
        lane.retry(FrameWriter(frames.append) if can_ask else None, max(room, 0))
        if frame := b"".join(frames):
            self._open_requests += 1
            self._open_bytes += len(frame)
            ask = partial(self._ask, server, lane, frame, seconds)
            self._tasks.start_soon(run_contained, "publish", ask)

    def close_links(self, is_needed: Callable[[str], bool]) -> None:
        for server in [server for server in self._dialing if not is_needed(server)]:
            self._dialing.pop(server).cancel()
            self._missed_since.pop(server, None)

    async def _keep_link(self, server: str, scope: trio.CancelScope) -> None:
        with scope:
            await retrying(
                "link", partial(self._peers.publish_to, server, self._use_link), f"server {server}"
            )

    async def _use_link(self, link: PublishLink) -> None:
        server = link.other.server_id
        self._missed_since.pop(server, None)
        compression = FrameCompression(link.output.add_message)
        is_old = link.other.forwards_requests
        plain, compressing = (
            FrameWriter(_translating(parts_to_old, send) if is_old else send, self._peers.read_cycle)
            for send in (link.output.add_message, compression.send_compressed)
        )
        pacer = LinkPacer((plain, compressing), link.output)

        def handle(frame: bytes) -> None:
            if frame == PROBE_FRAME:
                pacer.on_answer()
            else:
                frame = compression.expand(frame)
                self._lanes.receive_results(results_from_old(frame) if is_old else frame)

        link.handle = handle
        writers = self.writers[server] = LinkWriters(plain, compressing, pacer)
        try:
            self._on_change()
            await trio.sleep_forever()
        finally:
            if self.writers.get(server) is writers:
                del self.writers[server]
            pacer.close()
            self._on_change()

    async def _serve_link(self, link: PublishLink) -> None:
        compression = FrameCompression(link.output.add_message)
        is_old = link.other.forwards_requests
        send = _translating(results_to_old, compression.send_results) if is_old else compression.send_results
        results = FrameWriter(send, self._peers.read_cycle)

        def handle(frame: bytes) -> None:
            if frame == PROBE_FRAME:
                link.output.add_message(PROBE_FRAME)
            else:
                frame = compression.expand(frame)
                self._receiver.receive(parts_from_old(frame, self._routes) if is_old else frame, results)

        link.handle = handle
        await trio.sleep_forever()

    async def _ask(self, server: str, lane: PublishLane, frame: bytes, seconds: float) -> None:
        is_old = not self._state.in_effect(FeatureLevel.STORED_PARTS)  # no handshake has told its release
        request, parts = (PUBLISH_OLD_PARTS, parts_to_old(frame)) if is_old else (PUBLISH_PARTS, frame)
        try:
            results = await self._requests.ask(server, request, parts, seconds)
        finally:
            self._open_requests -= 1
            self._open_bytes -= len(frame)
        if not isinstance(results, NoResponse):
            self._lanes.receive_results(results_from_old(results) if is_old else results)
        elif lane.leader == server:
            lane.rewind(f"the leader {server} has not answered: {results}")

    async def _serve_request(self, frame: bytes) -> bytes:
        results: list[bytes] = []
        arrived = Wakeup()

        def collect(result: bytes) -> None:
            results.append(result)
            arrived.set()

        with self._peers.read_cycle:
            count = self._receiver.receive(frame, FrameWriter(collect))
        while len(results) < count:
            await arrived.wait()
        return b"".join(results)

    async def _serve_old_request(self, frame: bytes) -> bytes:
        return results_to_old(await self._serve_request(parts_from_old(frame, self._routes)))


def _translating(
    translate: Callable[[bytes], bytes], send: Callable[[bytes], object]
) -> Callable[[bytes], object]:
    return lambda frame: send(translate(frame))

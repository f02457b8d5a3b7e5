"""Data links, which carry replication from a server with partition leaders to a server with their followers.

Fetch positions travel from follower to leader, and batches from leader to follower. The follower grants
credit, and the leader sends only as much as it has credit for. `native/replication/link.pxi` has the methods
of both ends.

The leader sends a timestamp with every heartbeat, and the follower echoes it at once. Leaders therefore
know that their followers are connected, even without new messages and without a controller.
"""

from __future__ import annotations

import trio

from liftbridge.native._replication import LinkToFollowerBase, LinkToLeaderBase
from liftbridge.net.sockets import ReadCycle

from . import link_limits
from .call_pipe import HandshakeChannel
from .link import PeerLink
from .model import PeerLinkKind, ServerIdentity


class LinkToLeader(LinkToLeaderBase, PeerLink):
    """The follower's end of a replication link."""

    kind = PeerLinkKind.DATA

    def __init__(
        self, messages: HandshakeChannel, other: ServerIdentity, read_cycle: ReadCycle, window: int
    ) -> None:
        PeerLink.__init__(self, messages, other, read_cycle)
        LinkToLeaderBase.__init__(self, self.output, window, link_limits.MAX_PAYLOAD_BYTES)

    def _add_periodic_records(self) -> None:
        self.return_credit()


class LinkToFollower(LinkToFollowerBase, PeerLink):
    """The leader's end of a replication link. Its user must set `receiver` before it first waits."""

    kind = PeerLinkKind.DATA

    def __init__(
        self, messages: HandshakeChannel, other: ServerIdentity, read_cycle: ReadCycle, window: int
    ) -> None:
        PeerLink.__init__(self, messages, other, read_cycle)
        LinkToFollowerBase.__init__(self, self.output, other.server_id, window, link_limits.QUANTUM)
        self._due.set()  # a new leader may need the first echo for its lease

    def _add_periodic_records(self) -> None:
        now = trio.current_time()
        if now >= self.sent_clock + link_limits.CLOCK_INTERVAL:
            self.send_clock(now)

    def _on_sent(self) -> None:
        self.receiver.send_soon()

"""Data links, which carry replication from a server with partition leaders to a server with their followers.

Fetch positions travel from follower to leader, and batches from leader to follower. All partitions share one
window, which the leader sizes (`link_window.py`). `native/replication/link.pxi` has the methods of both ends.

The leader sends a timestamp with every heartbeat, and the follower echoes it at once. Leaders therefore
know that their followers are connected, even without new messages and without a controller. The same
timestamps are the marks of the window, so the leader also sends them between batches.
"""

from __future__ import annotations

import math

import trio

from liftbridge.native._replication import LinkToFollowerBase, LinkToLeaderBase
from liftbridge.net.sockets import ReadCycle

from . import link_limits
from .call_pipe import HandshakeChannel
from .link import PeerLink
from .link_window import LinkWindow
from .model import PeerLinkKind, ServerIdentity


class LinkToLeader(LinkToLeaderBase, PeerLink):
    """The follower's end of a replication link."""

    kind = PeerLinkKind.DATA

    def __init__(self, messages: HandshakeChannel, other: ServerIdentity, read_cycle: ReadCycle) -> None:
        PeerLink.__init__(self, messages, other, read_cycle)
        LinkToLeaderBase.__init__(self, self.output, link_limits.MAX_PAYLOAD_BYTES)


class LinkToFollower(LinkToFollowerBase, PeerLink):
    """The leader's end of a replication link. Its user must set `receiver` before it first waits."""

    kind = PeerLinkKind.DATA

    def __init__(self, messages: HandshakeChannel, other: ServerIdentity, read_cycle: ReadCycle) -> None:
        PeerLink.__init__(self, messages, other, read_cycle)
        self.window = LinkWindow()
        LinkToFollowerBase.__init__(self, self.output, other.server_id, self.window.size, link_limits.QUANTUM)
        self.sends_copied = other.knows_copy_positions
        self._mark = -math.inf
        self._follow_window()
        self._due.set()  # a new leader may need the first echo for its lease

    def send_mark(self) -> None:
        now = trio.current_time()
        self._mark = max(now, math.nextafter(self._mark, math.inf))
        self.send_clock(now, self._mark)
        self.window.on_mark(self._mark, self.position, now)

    def on_echo(self, mark: float) -> None:
        before = self.window.limit
        self.window.on_echo(mark, trio.current_time())
        self.turns.grant(self.window.limit - before)
        self._follow_window()

    def _follow_window(self) -> None:
        self.round_trip = self.window.round_trip
        self.mark_step = self.window.step
        self.turns.quantum = min(self.mark_step, link_limits.QUANTUM)
        self.max_whole = max(2 * self.mark_step, link_limits.MIN_SPLIT_BYTES)
        if self.position - self.marked >= self.mark_step:  # the window has shrunk
            self.send_mark()

    def _add_periodic_records(self) -> None:
        if trio.current_time() >= self.sent_clock + link_limits.CLOCK_INTERVAL:
            self.send_mark()

    def _on_sent(self) -> None:
        self.receiver.send_soon()

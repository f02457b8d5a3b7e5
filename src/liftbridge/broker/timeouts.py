"""The timeouts with which servers detect each other's failures, derived from `clustering.session.timeout`.

The setting can differ between servers, because an operator changes it on one server at a time. It therefore
affects only how long a server waits for others, and never the timing that other servers rely on.

Invariants:
- Heartbeats have the same intervals on every server, so they are frequent enough for every receiver.
- The lease is the same on every server, and shorter than every permitted session timeout. Whichever server is
  the controller, it fences a leader only after the lease of that leader has expired.

Tests: tests/virtual/test_virtual_sessions.py.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

MIN_SESSION_SECONDS = 3
MAX_SESSION_SECONDS = 60


@dataclass(frozen=True)
class FailureDetectionTimeouts:
    """The timeouts of one server, in seconds.

    Attributes:
        session: the controller fences a server that has sent no heartbeat for this time.
        heartbeat_interval: the time between two heartbeats to the controller.
        lease: how long a leader may act after sending a heartbeat that the controller has confirmed. It is
            shorter than the minimum session timeout, to allow for clock drift.
        raft_tick: the resolution of the Raft clock.
        raft_heartbeat_interval: the time between two messages of the controller to a Raft follower.
    """

    session: float = MIN_SESSION_SECONDS
    heartbeat_interval: ClassVar[float] = 0.5
    lease: ClassVar[float] = 2.0
    raft_tick: ClassVar[float] = 0.05
    raft_heartbeat_interval: ClassVar[float] = 0.1

    @property
    def heartbeat_response(self) -> float:
        """How long a server waits for the controller's response to a heartbeat."""
        return self.session / 3

    @property
    def transfer_response(self) -> float:
        """How long a new partition leader waits for the old one to return the messages that it buffered."""
        return self.session / 3

    @property
    def transfer_start(self) -> float:
        """How long a leadership transfer blocks publishers while waiting for the new leader to take over."""
        return self.session * 2 / 3

    @property
    def transfer_expiry(self) -> float:
        """How long the old leader buffers messages for the new one, which can be slow to open its logs."""
        return self.session * 10 / 3

    @property
    def metadata_propagation(self) -> float:
        """How long a change of a stream waits for the servers that lead none of its partitions."""
        return min(self.session / 3, 3.0)  # well within the deadline of the client's call

    @property
    def cut_off(self) -> float:
        """A server counts as cut off after this time without a lease, which is longer than an election."""
        return self.session * 4 / 3

    @property
    def publish_response(self) -> float:
        """How long a server tries to get a published message acked, which leaves time for two failovers."""
        return 24 + self.session * 2

    @property
    def stuck_disk(self) -> float:
        """A disk counts as stuck when one write or sync has taken this long."""
        return self.session * 2

    @property
    def link_silence(self) -> float:
        """A link to another server is closed after this time without a message."""
        return self.session / 2

    @property
    def broken_link(self) -> float:
        """A leader gives up a follower after this time without a link. A dead one is fenced sooner."""
        return self.session * 4 / 3

    @property
    def election(self) -> float:
        """The Raft election timeout. Each node waits a random time between this value and twice as long."""
        return self.session / 6

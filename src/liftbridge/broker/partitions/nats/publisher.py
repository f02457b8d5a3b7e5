"""Opens the publish calls of this server, and owns the NATS connection for their messages and acks.

Most messages reach their leader through a lane (`broker/publishing`), and NATS gets a copy. For the others,
the leader sends the ack to an inbox on NATS. All inboxes of a server have the prefix
`<namespace>.ack.<random>`, and one wildcard subscription covers them, so a call needs no subscription of its
own.

Invariants:
- The inbox of a call is active before the first message is sent.
- When a call has ended, its inbox is released. Late acks for that call are dropped and counted.

Tests: tests/system/server/test_server_publish.py.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from typing import TYPE_CHECKING

from liftbridge.broker.partitions.nats.direct_paths import DirectPublishRegistry
from liftbridge.core.metadata.validation import shown
from liftbridge.native._wire import AckRouter, PublishCall, PublishCallKind, RouteTable
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.traces import SubjectTracer
from liftbridge.net.sockets import ReadCycle

if TYPE_CHECKING:
    from liftbridge.native._wire import CallOwner


class NatsPublisher:
    """What all publish calls of a server share, whether their messages take a lane or go through NATS.

    Attributes:
        router: has the open calls and the lanes, and passes the acks from NATS to their calls.
        routes: maps streams to subjects.
        paths: the direct paths to local leaders.
        tracer: asks NATS who listens.
        on_copy_refused: called with each subject that NATS refuses. `NatsCopier` sets it.
    """

    def __init__(self, connection: NatsConnection, namespace: str, read_cycle: ReadCycle) -> None:
        self._read_cycle = read_cycle
        self.connection = connection
        connection.on_lost = self._on_lost
        connection.refused_publishes.on_refused = self._on_refused
        self._refused: set[str] = set()  # subjects that NATS has refused in this read cycle
        self.routes = RouteTable()
        self.on_copy_refused: Callable[[str], None] = lambda _: None
        self.tracer = SubjectTracer(connection, f"{namespace}.ack.{secrets.token_hex(11)}")
        self.paths = DirectPublishRegistry(self.routes, read_cycle)
        prefix = f"{namespace}.ack.{secrets.token_hex(11)}"
        self._inboxes = f"{prefix}.*.*"
        self.router = AckRouter(prefix.encode())

    async def start(self) -> None:
        """Subscribe to the inboxes. Call this once, before the first call."""
        await self.connection.subscriptions.subscribe(self._inboxes, self.router)
        await self.tracer.start()

    def _on_lost(self) -> None:
        """Fail all messages that are waiting for an ack, because the connection was lost."""
        limit = self.connection.max_payload
        text = f"the message is larger than NATS accepts ({limit} bytes with its envelope, max_payload)"
        behind = "NATS has closed the connection because of another message, and has not read this one"
        self.router.refuse_larger(limit, text, behind)
        self.router.lose("the server lost its connection to NATS before the ack came")

    def _on_refused(self, subject: str) -> bool:
        if self.tracer.on_refused(subject):
            return True
        self.on_copy_refused(subject)
        self._refused.add(subject)
        if not self._read_cycle.before_end(self._answer_refused):
            self._answer_refused()
        return False

    def _answer_refused(self) -> None:
        """Fail the messages whose subjects NATS has refused in this read cycle."""
        refused = self._refused
        self._refused = set()
        for subject in refused:
            text = (
                f"NATS does not permit this server to publish to {shown(subject)}; "
                "let its NATS user publish there"
            )
            self.router.refuse_subject(subject.encode(), text)

    def open(self, owner: CallOwner | None, kind: PublishCallKind) -> PublishCall:
        """Return a publish call with its own ack inbox. The caller must release it with `router.close`."""
        return self.router.open(owner, self.routes, self.connection.writer, kind)

    def feed(self, call: PublishCall, frames: memoryview) -> int:
        """Call `PublishCall.feed` in a read cycle."""
        with self._read_cycle:
            return call.feed(frames)

    async def published(self) -> None:
        """Wait until NATS has the messages that this server has published through it so far.

        Raises NatsUnavailableError.
        """
        await self.connection.flush()

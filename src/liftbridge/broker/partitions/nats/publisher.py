"""The NATS connection on which this server publishes, and on which it gets the acks.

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
from typing import Any, TypeVar

import trio

from liftbridge.broker.partitions.nats.direct_paths import DirectPublishRegistry
from liftbridge.broker.partitions.nats.nats_copies import NatsRepublishQueue
from liftbridge.core.metadata.validation import shown
from liftbridge.native._wire import (
    AckRouter,
    PublishCall,
    PublishCallKind,
    RouteTable,
    encode_publish_envelope,
)
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.connection import NatsUnavailableError as NatsUnavailableError
from liftbridge.net.sockets import ReadCycle
from liftbridge.proto import api_pb2
from liftbridge.protocol.reasons import Reason

Owner = TypeVar("Owner")


class PublishRefusedError(Exception):
    """A message is too large for NATS."""


class NatsPublisher:
    """The publisher that sends this server's messages to NATS and routes their acks back to the calls.

    Attributes:
        routes: maps streams to subjects.
        paths, copies: the direct paths to local leaders, and the NATS copies of messages that take them.
    """

    def __init__(self, connection: NatsConnection, namespace: str, read_cycle: ReadCycle) -> None:
        self._read_cycle = read_cycle
        self.connection = connection
        connection.on_lost = self._on_lost
        connection.on_refused = self._on_refused
        self._refused: set[str] = set()  # subjects that NATS has refused in this read cycle
        self.copies = NatsRepublishQueue(connection, read_cycle)
        self.routes = RouteTable(self.copies)
        self.paths = DirectPublishRegistry(self.routes, self.copies)
        self._sending: set[trio.Event] = set()  # publishes that wait for space in the write buffer
        prefix = f"{namespace}.ack.{secrets.token_hex(11)}"
        self._inboxes = f"{prefix}.*.*"
        self.router = AckRouter(prefix.encode())

    async def start(self) -> None:
        """Subscribe to the inboxes. Call this once, before the first call."""
        await self.connection.subscribe(self._inboxes, self.router)

    def _on_lost(self) -> None:
        """Fail all messages that are waiting for an ack, because the connection was lost."""
        self.copies.lose()
        limit = self.connection.max_payload
        text = f"the message is larger than NATS accepts ({limit} bytes with its envelope, max_payload)"
        behind = "NATS has closed the connection because of another message, and has not read this one"
        self.router.refuse_larger(limit, text, behind)
        self.router.lose("the server lost its connection to NATS before the ack came")

    def _on_refused(self, subject: str) -> None:
        self._refused.add(subject)
        if not self._read_cycle.before_end(self._answer_refused):
            self._answer_refused()

    def _answer_refused(self) -> None:
        """Fail the messages whose subjects NATS has refused in this read cycle."""
        refused = self._refused
        self._refused = set()
        for subject in refused:
            text = (
                f"NATS does not permit this server to publish to {shown(subject)}; "
                "let its NATS user publish there"
            )
            self.paths.refuse_subject(subject, text)
            self.router.refuse_subject(subject.encode(), text)

    def open(self, owner: Owner, kind: PublishCallKind) -> PublishCall[Owner]:
        """Return a publish call with its own ack inbox. The caller must release it with `router.close`."""
        return self.router.open(owner, self.routes, self.connection.writer, kind)

    async def feed(
        self, call: PublishCall[Any], frames: memoryview, failure: tuple[Reason, str] | None
    ) -> int:
        """Wait for space in the send buffer, then call `PublishCall.feed`."""
        await self.connection.wait_room()
        with self._read_cycle:
            return call.feed(frames, failure)

    async def published(self) -> None:
        """Wait until NATS has all messages that this server has published so far.
        Raises NatsUnavailableError."""
        for left in list(self._sending):
            await left.wait()
        await self.connection.flush()

    async def publish(self, subject: str, message: api_pb2.Message) -> None:
        """Publish a message that the server generated, without waiting for an ack.

        Raises PublishRefusedError if it is too large for NATS, and NatsUnavailableError.
        """
        payload = encode_publish_envelope(message.SerializeToString())
        if len(payload) > self.connection.max_payload:
            await self.connection.payload_limit.refresh()  # the limit may have been raised
        if len(payload) > self.connection.max_payload:
            raise PublishRefusedError(
                f"the message takes {len(payload)} bytes with its envelope, NATS accepts "
                f"{self.connection.max_payload} (max_payload)"
            )
        left = trio.Event()
        self._sending.add(left)
        try:
            self.copies.send()
            await self.connection.send(b"PUB %s %d\r\n%s\r\n" % (subject.encode(), len(payload), payload))
            self.paths.mark_in_nats(subject)
        finally:
            self._sending.discard(left)
            left.set()

"""Publishes the messages of gRPC clients to NATS, and returns their acks.

Every message reaches NATS, so that other subscribers and other streams on the subject get it too. The leader
of the partition may be on any server. It sends the ack to an inbox on NATS. All inboxes of a server have the
prefix `<namespace>.ack.<random>`, and one wildcard subscription covers them. So a call needs no subscription
of its own. If this server is the leader, it may store the message first (`direct_paths.py`).

Invariants:
- The inbox of a call is active before the first message is sent.
- When a call has ended, its slot is free. Late acks for it are dropped and counted.

Tests: tests/server/test_server_publish.py.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import trio

from liftbridge._wire import (
    MAX_ANSWERS,
    MAX_OUTSTANDING,
    AckRouter,
    CollectingSink,
    Outgoing,
    PublishCall,
    RouteTable,
    decode_ack_envelope,
    encode_plain_copy,
    encode_publish_envelope,
)
from liftbridge.broker.partitions.copies import Copies
from liftbridge.broker.partitions.direct_paths import DirectPaths
from liftbridge.broker.partitions.plain_subjects import private_prefix
from liftbridge.metadata.validation import shown
from liftbridge.nats.connection import NatsConnection
from liftbridge.nats.connection import NatsPermissionError as NatsPermissionError
from liftbridge.nats.connection import NatsUnavailableError as NatsUnavailableError
from liftbridge.proto import api_pb2
from liftbridge.sockets import Turn

ACK_TIMEOUT_SECONDS = 5.0
# Clients recognize an unknown outcome by the end of these texts.
MAYBE_STORED = "the message may have been stored or not"
ACKS_LOST = f"the server lost its connection to NATS before the ack came: {MAYBE_STORED}"
NOT_READ = (
    "NATS has closed the connection because of another message, and has not read this one; publish again"
)
ACKS_TOO_LATE = f"the server stopped before the ack came: {MAYBE_STORED}"


Ready = Callable[[], Awaitable[None]]
"""Waits until a message may be sent."""

WaitReady = Callable[[bytes, int], Awaitable["str | None"]]
"""Waits until messages may be sent to a partition, given its stream name and its id. Returns the reason if
they cannot be sent."""


async def no_wait() -> None:
    """A `Ready` that returns at once."""


class PublishRefusedError(Exception):
    """NATS does not accept this message. The text has the reason, and says if NATS may have accepted it."""


class AckLostError(Exception):
    """No ack will arrive. It is unknown whether the message was stored."""


class NotAnAckError(Exception):
    """A message on an ack inbox is not an ack."""


class Signal:
    """An event that resets itself: `wait` returns once for all `set` calls since its last return."""

    def __init__(self) -> None:
        self._event = trio.Event()

    def set(self) -> None:
        """Wake the waiting task, or let its next `wait` return at once."""
        self._event.set()

    async def wait(self) -> None:
        """Wait for `set`."""
        await self._event.wait()
        self._event = trio.Event()


class Call:
    """A publish call.

    Attributes:
        news: set when answers have arrived that the call has to send (see `PublishCall.outlet`).
        closing: whether the client has sent its last request, and no more acks are expected.
        unanswered: whether messages were sent whose acks are not expected any more.
    """

    def __init__(self) -> None:
        self.wire: PublishCall[Call] | None = None
        self.news = Signal()
        self.closing = False
        self.unanswered = False
        self._progress = Signal()

    @property
    def messages(self) -> PublishCall[Call]:
        """The C part of the call."""
        assert self.wire is not None, "the call is not open"
        return self.wire

    def answered(self) -> None:
        """Handle answers that the router has received."""
        self.note_progress()
        self.news.set()

    def note_progress(self) -> None:
        """Record that answers have arrived or were sent."""
        self.messages.awaited = False
        self._progress.set()

    async def wait_news(self) -> None:
        """Wait for the ack of the only message. Raises PublishRefusedError or AckLostError if none comes."""
        if self.messages.failure is not None:
            raise (PublishRefusedError if self.messages.refused else AckLostError)(self.messages.failure)
        await self.news.wait()

    async def wait_progress(self) -> None:
        """Wait until answers have arrived or were sent."""
        self.messages.awaited = True
        await self._progress.wait()


class UnaryPublish:
    """A unary publish that waits for its ack without a task. `on_ack` is called with the ack, and must call
    `close`. So must a caller that stops waiting."""

    __slots__ = ("_router", "on_ack", "wire")

    def __init__(self, router: AckRouter, routes: RouteTable, upstream: Outgoing) -> None:
        self._router = router
        self.wire: PublishCall[UnaryPublish] = router.open(self, routes, upstream, True)
        self.on_ack: Callable[[UnaryPublish], None] | None = None

    def answered(self) -> None:
        """Handle an ack that the router has received."""
        if self.on_ack is not None:
            self.on_ack(self)

    def missing_ack_reason(self) -> str:
        """Return why there is no ack. Empty if that is unknown."""
        return _missing_ack_reason(self.wire)

    def close(self) -> None:
        """Stop waiting. A late ack is dropped and counted."""
        self._router.close(self.wire)
        self.on_ack = self.wire.owner = None  # cycles would wait for the garbage collector


def _missing_ack_reason(messages: PublishCall[Any]) -> str:
    if not messages.acks_of_others:
        return ""
    other = shown(messages.other)
    return f"the stream has not answered; only stream {other} has, which records the same subject"


class _Inbox:
    """An inbox that a client has chosen."""

    def __init__(self, news: Signal) -> None:
        self.sink = CollectingSink(self)
        self._news = news

    def on_messages(self) -> None:
        self._news.set()


class Publisher:
    """Publishes on a NATS connection of its own.

    Attributes:
        routes: maps streams to subjects.
        paths, copies: for the messages that this server stores directly.
    """

    def __init__(self, connection: NatsConnection, namespace: str, turn: Turn) -> None:
        self._turn = turn
        self.connection = connection
        connection.on_lost, connection.on_refused = self._on_lost, self._on_refused
        self._refused: set[str] = set()  # subjects, since the last turn
        self.copies = Copies(connection, turn)
        self.routes = RouteTable(self.copies)
        self.paths = DirectPaths(self.routes, self.copies)
        self._sending: set[trio.Event] = set()  # publishes that wait for space in the write buffer
        prefix = f"{namespace}.ack.{secrets.token_hex(11)}"
        self._inboxes = f"{prefix}.*.*"
        self.router = AckRouter(prefix.encode())

    async def start(self) -> None:
        """Subscribe to the inboxes. Call this once, before the first call."""
        await self.connection.subscribe(self._inboxes, self.router)

    def _on_lost(self) -> None:
        """Answer all messages that wait for an ack."""
        self.copies.lose()
        limit = self.connection.max_payload
        text = f"the message is larger than NATS accepts ({limit} bytes with its envelope, max_payload)"
        self.router.refuse_larger(limit, text, f"; {MAYBE_STORED}", NOT_READ)
        self.router.lose(ACKS_LOST)

    def _on_refused(self, subject: str) -> None:
        self.paths.close(subject)
        self._refused.add(subject)
        if not self._turn.before_end(self._answer_refused):
            self._answer_refused()

    def _answer_refused(self) -> None:
        """Answer the messages that NATS has refused in this turn."""
        refused, self._refused = self._refused, set()
        for subject in refused:
            text = (
                f"NATS does not permit this server to publish to {shown(subject)}; "
                "let its NATS user publish there"
            )
            self.router.refuse_subject(subject.encode(), text, f"; {MAYBE_STORED}")

    @asynccontextmanager
    async def call(
        self, *, first_only: bool = False, permit: Callable[[bytes], bytes | None] | None = None
    ) -> AsyncIterator[Call]:
        """Open a call with its own inbox.

        Arguments:
            first_only: keep only the first ack, without decoding it.
            permit: returns None if the call may publish to a stream, and the text of the refusal otherwise.
        """
        call = Call()
        call.wire = self.router.open(call, self.routes, self.connection.writer, first_only)
        call.wire.permit = permit
        try:
            yield call
        finally:
            self.router.close(call.wire)

    async def published(self) -> None:
        """Wait until NATS has all messages that were published before. Raises NatsUnavailableError."""
        for left in list(self._sending):
            await left.wait()
        await self.connection.flush()

    async def _send(self, subject: str, commands: bytes) -> None:
        left = trio.Event()
        self._sending.add(left)
        try:
            self.copies.send()
            await self.connection.send(commands)
            self.paths.close(subject)
        finally:
            self._sending.discard(left)
            left.set()

    def begin(self, request: bytes, *, wait: bool) -> UnaryPublish | None:
        """Publish a serialized PublishRequest without waiting.

        Returns None, without any effect, if the request is unusual. The other methods then process it or
        report the error. Without `wait`, no ack is requested. The caller has to call `wire.store` of the
        returned object, and to close it.
        """
        connection = self.connection
        if not connection.writer.has_room():
            return None
        publish = UnaryPublish(self.router, self.routes, connection.writer)
        if not publish.wire.begin(request, wait):
            publish.close()
            return None
        if publishes := publish.wire.take_publishes():
            connection.writer.write(publishes)
        return publish

    async def publish(self, subject: str, message: api_pb2.Message, ready: Ready = no_wait) -> int:
        """Publish an envelope after `ready` has returned, without waiting for an ack. Returns its size.

        Raises PublishRefusedError if it is too large for NATS, and NatsUnavailableError.
        """
        commands, size = self._encode(subject, message)
        if size > self.connection.max_payload:
            await self.connection.check_max_payload()  # it may have been raised
        if size > self.connection.max_payload:
            raise PublishRefusedError(
                f"the message takes {size} bytes with its envelope, NATS accepts "
                f"{self.connection.max_payload} (max_payload)"
            )
        await ready()
        await self._send(subject, commands)
        return size

    def _encode(self, subject: str, message: api_pb2.Message) -> tuple[bytes, int]:
        """Return the NATS commands that publish a message, and the size of the largest."""
        serialized = message.SerializeToString()
        envelope, public = encode_publish_envelope(serialized), subject.encode()
        route = self.routes.get(message.stream.encode())
        if route is None:
            plain, copy_subject = self.paths.plain_recorders(subject), public
        else:
            plain = [] if route.plain is None else [(route.plain, route.partition_of(public))]
            copy_subject = route.subject
        copy, size = b"", 0
        if plain:
            marks = b"".join(each.mark for each, _ in plain)
            try:
                copy, size = encode_plain_copy(copy_subject, marks, serialized, message.value)
            except ValueError as error:
                raise PublishRefusedError(str(error)) from error
        subjects = [private_prefix(*each) + public for each in plain] or [public]
        commands = (b"PUB %s %d\r\n%s\r\n" % (each, len(envelope), envelope) for each in subjects)
        return b"".join([copy, *commands]), max(size, len(envelope))

    async def publish_and_wait(
        self, subject: str, message: api_pb2.Message, ready: Ready = no_wait
    ) -> api_pb2.Ack:
        """Publish an envelope after `ready` has returned, and return its first ack, positive or negative.

        If the message names a stream, only its ack counts. The ack goes to `message.ackInbox`, or to an inbox
        of this server if that is empty. There is no timeout: the caller sets the deadline. Raises the errors
        of `publish`, AckLostError and NotAnAckError.
        """
        async with self.call(first_only=True) as call:
            if message.ackInbox:
                return await self._publish_to_inbox(subject, message, ready, call)
            inbox = call.messages.expect(message.stream.encode()) if message.stream else call.messages.inbox
            message.ackInbox = inbox.decode()
            size = await self.publish(subject, message, ready)
            call.messages.sent_by_others(subject.encode(), size)
            while (ack := call.messages.take_first_ack()) is None:
                await call.wait_news()
            return api_pb2.Ack.FromString(ack)

    async def _publish_to_inbox(
        self, subject: str, message: api_pb2.Message, ready: Ready, call: Call
    ) -> api_pb2.Ack:
        inbox = _Inbox(call.news)
        sid = await self.connection.subscribe(message.ackInbox, inbox.sink)
        try:
            size = await self.publish(subject, message, ready)
            call.messages.sent_by_others(subject.encode(), size)
            while not (arrived := inbox.sink.take()):
                await call.wait_news()
        finally:
            self.connection.unsubscribe(sid)
        ack = decode_ack_envelope(arrived[0][2])
        if ack is None:
            raise NotAnAckError(f"what arrived on {message.ackInbox!r} is not an ack")
        return api_pb2.Ack.FromString(ack)

    async def send_requests(
        self, call: Call, frames: bytes | bytearray | memoryview, wait_ready: WaitReady
    ) -> None:
        """Publish a batch of requests of an asynchronous call. Wait while too many acks of the call are
        missing.

        If a partition takes no messages yet, its requests and all later ones wait for `wait_ready`. Without
        NATS, every request is answered with an error. Raises ValueError if the batch contains something other
        than PublishRequests.
        """
        messages = call.messages
        rest = memoryview(frames)
        failure: str | None = None
        while rest := rest[await self._send_ready(call, rest, failure) :]:
            failure = None
            if messages.waits_for is not None:
                failure = await wait_ready(*messages.waits_for)
            elif messages.too_large:
                await self.connection.check_max_payload()  # it may have been raised
                messages.limit_checked = True
        messages.limit_checked = False
        while messages.answers_size > MAX_ANSWERS:
            await call.wait_progress()
        with trio.move_on_after(ACK_TIMEOUT_SECONDS) as timeout:
            while messages.outstanding > MAX_OUTSTANDING:
                await call.wait_progress()
        if timeout.cancelled_caught:
            # Acks are not guaranteed. After this time, missing ones are not expected any more.
            messages.forget_outstanding()
            call.unanswered = True

    async def _send_ready(self, call: Call, frames: memoryview, failure: str | None) -> int:
        """Publish requests up to the first that has to wait. Returns how many bytes were processed."""
        messages = call.messages
        await self.connection.wait_room()  # first, because nothing may overtake what was encoded
        with self._turn:
            try:
                return messages.feed(frames, failure)
            finally:
                call.news.set()  # refused requests have answers too
                if publishes := messages.take_publishes():
                    self.connection.writer.write(publishes)

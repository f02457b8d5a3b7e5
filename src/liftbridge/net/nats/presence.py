"""Detects whether anyone else subscribes to a subject, without waiting for a reply to time out.

NATS sends an immediate "no responders" status for a request without subscribers. A server that subscribes to
the subject itself would never get that status, so the probe uses a separate connection with `echo` disabled.
It subscribes before it sends the request. If several probes run on one NATS server, at most one finds no
other subscriber, because a later request always reaches the subscription of an earlier probe.

In a NATS cluster this holds once the servers know each other's subscriptions.

Invariant: the status cannot be forged. It must arrive on a random inbox, and before the PONG for a PING that
was sent together with the request.
"""

from __future__ import annotations

import secrets
import time

import trio

from liftbridge.native._wire import MessageCollectingSink, NatsParser, ProtocolError
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.transport import EstablishedConnection, NatsConnectError, open_connection

PROBE_TIMEOUT = 5.0
_SUBJECT_SID = 1  # the id of the subscription to the subject; reply inboxes use higher ids


class SubscriberPresenceProbe:
    """A separate NATS connection that checks whether it is the only subscriber of a subject. Use
    `async with`.

    Arguments:
        connection: provides the NATS addresses and credentials.
        subject: the subject of `subscribe` and `unsubscribe`.
        inboxes: the prefix of the reply inboxes.
    """

    def __init__(self, connection: NatsConnection, *, subject: str, inboxes: str) -> None:
        self._connection = connection
        self._subject = subject
        self._inboxes = inboxes
        self._opened: EstablishedConnection | None = None
        self._parser = NatsParser()
        self._last = _SUBJECT_SID

    async def __aenter__(self) -> SubscriberPresenceProbe:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._close()

    @property
    def is_clustered(self) -> bool:
        """Whether the NATS server is known to be in a cluster, whose other servers may have subscribers."""
        return self._opened is not None and bool(self._opened.server_info.get("cluster"))

    async def subscribe(self) -> bool | None:
        """Subscribe to the subject, and return whether there is no other subscriber.

        Returns None if that is unknown, because NATS is unreachable or denies the request.
        """
        request = f"SUB {self._subject} {_SUBJECT_SID}\r\n"
        return await self._ask(self._subject, b"", request)

    async def is_alone_on(self, subject: str, payload: bytes) -> bool | None:
        """Publish a message, and return whether it had no subscribers, or None if that is unknown."""
        return await self._ask(subject, payload, "")

    async def unsubscribe(self) -> None:
        if self._opened is not None:
            self._opened.stream.output.write(f"UNSUB {_SUBJECT_SID}\r\n".encode())
            self._opened.stream.output.flush()

    async def _ask(self, subject: str, payload: bytes, before: str) -> bool | None:
        self._last += 1
        sink = MessageCollectingSink(self)
        inbox = f"{self._inboxes}{secrets.token_hex(16)}"
        head = f"{before}SUB {inbox} {self._last}\r\nPUB {subject} {inbox} {len(payload)}\r\n"
        # Send the request and the PING in one write. NATS then sends the PONG before a subscriber can receive
        # the request and forge a status.
        request = head.encode() + payload + f"\r\nUNSUB {self._last}\r\nPING\r\n".encode()
        answered = False
        with trio.move_on_after(PROBE_TIMEOUT):
            try:
                opened = self._opened or await self._open()
                self._parser.attach(self._last, sink)
                opened.stream.output.write(request)
                answered = await self._wait_pong(opened)
            except (NatsConnectError, ProtocolError, OSError):
                pass
        if not answered:
            self._close()
            return None
        self._parser.detach(self._last)
        return bool(sink.take())

    async def _open(self) -> EstablishedConnection:
        dialer = self._connection.dialer
        opened = await open_connection(
            dialer.servers, f"{dialer.name}.presence", dialer.credentials, PROBE_TIMEOUT, echo=False
        )
        self._opened = opened
        self._parser = NatsParser()
        self._parser.feed(opened.early)
        return opened

    async def _wait_pong(self, opened: EstablishedConnection) -> bool:
        """Wait for the answer to a PING. Returns whether NATS has accepted everything before it."""
        accepted = True
        while True:
            while (line := self._parser.dispatch_messages(time.time_ns())) is not None:
                verb = line[:4].upper()
                if verb == b"PONG":
                    return accepted
                if verb == b"PING":
                    opened.stream.output.write(b"PONG\r\n")
                accepted = accepted and verb != b"-ERR"
            data = await opened.stream.receive()
            if not data:
                return False
            self._parser.feed(data)

    def on_messages(self) -> None:
        """Ignore the parser's notification, because `_ask` takes the messages from the sink."""

    def _close(self) -> None:
        opened = self._opened
        self._opened = None
        if opened is not None:
            opened.stream.close()

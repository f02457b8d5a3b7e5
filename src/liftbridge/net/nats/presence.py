"""Finds out whether anybody else listens on a subject, without waiting for an answer.

NATS reports at once that a request has no subscribers. A server that listens there itself would never learn
that, so this uses a connection of its own, on which NATS sends nothing back to the sender (`echo`). It
subscribes before it asks. Of several connections that do the same on one NATS server, at most one is told
that it is the only one, whatever the timing: for any two, the one that asks later finds the subscription of
the other.

In a NATS cluster this holds once the servers know each other's subscriptions.

Invariant: nobody else can forge the report. It comes before the PONG of a PING that was sent with the
request, and on a subject that nobody knew before.
"""

from __future__ import annotations

import secrets
import time

import trio

from liftbridge.native._wire import CollectingSink, NatsParser, ProtocolError
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.transport import NatsConnectError, OpenConnection, open_connection

TIMEOUT_SECONDS = 5.0
_HELD = 1  # the id of the subscription that is kept; questions use the following ones


class Presence:
    """A connection that asks whether it is alone on a subject. Use `async with`.

    Arguments:
        connection: its servers and credentials are used.
        subject: a subscription to it is held from `hold` to `release`.
        inboxes: the subject below which reports arrive.
    """

    def __init__(self, connection: NatsConnection, *, subject: str, inboxes: str) -> None:
        self._connection = connection
        self._subject = subject
        self._inboxes = inboxes
        self._opened: OpenConnection | None = None
        self._parser = NatsParser()
        self._last = _HELD

    async def __aenter__(self) -> Presence:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._close()

    @property
    def is_clustered(self) -> bool:
        """Whether the NATS server is known to be in a cluster, so that others may listen elsewhere."""
        return self._opened is not None and bool(self._opened.server_info.get("cluster"))

    async def hold(self) -> bool | None:
        """Subscribe to the subject, and return whether nobody else listens there. None if NATS does not say
        so: there is no connection, or it is not permitted."""
        request = f"SUB {self._subject} {_HELD}\r\n"
        return await self._ask(self._subject, b"", request)

    async def is_alone_on(self, subject: str, payload: bytes) -> bool | None:
        """Publish a message, and return whether nobody has received it. None if NATS does not say so."""
        return await self._ask(subject, payload, "")

    async def release(self) -> None:
        """End the subscription to the subject."""
        if self._opened is not None:
            self._opened.stream.output.write(f"UNSUB {_HELD}\r\n".encode())
            self._opened.stream.output.flush()

    async def _ask(self, subject: str, payload: bytes, before: str) -> bool | None:
        self._last += 1
        sink = CollectingSink(self)
        inbox = f"{self._inboxes}{secrets.token_hex(16)}"
        head = f"{before}SUB {inbox} {self._last}\r\nPUB {subject} {inbox} {len(payload)}\r\n"
        # In one piece, so that nobody can receive the request before NATS has answered the PING.
        request = head.encode() + payload + f"\r\nUNSUB {self._last}\r\nPING\r\n".encode()
        answered = False
        with trio.move_on_after(TIMEOUT_SECONDS):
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

    async def _open(self) -> OpenConnection:
        known = self._connection
        opened = await open_connection(
            known.servers, f"{known._name}.presence", known._credentials, TIMEOUT_SECONDS, echo=False
        )
        self._opened = opened
        self._parser = NatsParser()
        self._parser.feed(opened.early)
        return opened

    async def _wait_pong(self, opened: OpenConnection) -> bool:
        """Wait for the answer to a PING. Returns whether NATS has accepted everything before it."""
        accepted = True
        while True:
            while (line := self._parser.hand_out(time.time_ns())) is not None:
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
        """Messages stay in their sink. The parser calls this."""

    def _close(self) -> None:
        opened, self._opened = self._opened, None
        if opened is not None:
            opened.stream.close()

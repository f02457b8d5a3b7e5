"""Detects duplicate server ids, so that only one server runs under each id.

Two servers with the same id subscribe to the same subjects in the same queue groups, so each gets a part of
the messages. Usually one of them runs on a copy of the other's data directory. The lock of the data directory
does not prevent this, because the copy has its own lock. The two servers share only NATS, so each server
listens on a subject that contains its id.

- A server that starts sends a request to that subject. If no server listens there, NATS reports it at once.
  If a server answers, the new one stops. If a server listens but does not answer, it may be suspended, or
  NATS may not have noticed that its machine lost power. After `PROBE_TIMEOUT` it counts as gone.
- A running server repeats the request, because two servers may have missed each other: they started at the
  same time, the network was partitioned, or the first one was suspended. The one with the longer uptime
  stays. Clock skew and message delays could make the two disagree about that. Therefore only the one with the
  lower incarnation id compares the uptimes, and the other accepts its decision.
- A server that starts without NATS connects to the addresses at which its id was last registered instead.

With a cluster secret, only messages with a valid HMAC are trusted. Without a secret, any NATS client could
forge them, so a running server then stops only if the other one responds at the address that it gives. The
same holds in a recovered cluster, where the other one may be a former member, which has to stop instead.

Invariant: a running server never stops because another one starts.
"""

from __future__ import annotations

import logging
import math
import time
import uuid
from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime, timezone

import trio
from google.protobuf.message import DecodeError

from liftbridge.broker.metadata.initial_journal import BootstrapError
from liftbridge.broker.peers import ClusterSecrets
from liftbridge.native._wire import MessageCollectingSink
from liftbridge.net.nats.connection import NatsConnection, NatsUnavailableError
from liftbridge.net.nats.subscriber import NatsPermissionError
from liftbridge.proto import internal_pb2
from liftbridge.util.concurrency import visit_all
from liftbridge.util.printable import printable

logger = logging.getLogger("liftbridge.cluster")

PROBE_TIMEOUT = 1.5
PROBE_INTERVAL = 10.0  # long, because a stream that subscribes to `>` stores every probe as a message
MAX_PROBE_BYTES = 1024
# The size of the cache that records, for each duplicate process, whether it or this process has to stop.
MAX_REMEMBERED_DECISIONS = 64
WARNING_INTERVAL = 30.0
_CONTEXT = b"liftbridge server run\0"

# Connects to an address and returns the incarnation (the UUID of the process) of the server with the given
# id, or None if no such server responds there.
WhoIs = Callable[[str, tuple[str, int]], Awaitable[uuid.UUID | None]]


class DuplicateIdError(BootstrapError):
    """Another server runs under the same id. The text has its address, its start time and the remedy."""


class DuplicateIdDetector:
    """Detects other servers with the id `server_id`. Call `claim` first, and then `run`.

    Arguments:
        server_id, incarnation, address: the id of this server, its process, and its address for other
            servers.
        who_is: verifies a duplicate by connecting to it.
        is_recovered: returns whether this server's cluster may have former members.
    """

    def __init__(
        self,
        connection: NatsConnection,
        namespace: str,
        server_id: str,
        incarnation: uuid.UUID,
        address: tuple[str, int],
        secrets: ClusterSecrets,
        who_is: WhoIs,
        is_recovered: Callable[[], bool] = lambda: False,
    ) -> None:
        self._connection = connection
        self._server_id = server_id
        self._incarnation = incarnation.bytes
        self._address = address
        self._secrets = secrets
        self._who_is = who_is
        self._is_recovered = is_recovered
        self._began = trio.current_time()
        self._since = time.time_ns()
        self._subject = f"{namespace}.servers.id.{server_id}"
        self._inboxes = f"{namespace}.servers.run."
        self._requests = MessageCollectingSink(self)
        self._answers = MessageCollectingSink(self)
        self._claimed = False
        self._nobody = False
        self._other: internal_pb2.ServerRun | None = None  # the duplicate that this process must yield to
        # Maps the incarnation of each duplicate process to whether this process wins and keeps running.
        self._stays: dict[bytes, bool] = {}
        self._wakeup = trio.Event()
        self._logged: dict[str, float] = {}  # when each text was last logged

    async def claim(self, registered: Sequence[tuple[str, int]] = ()) -> None:
        """Check that the server id is free, then start responding to such checks. Raises DuplicateIdError.

        `registered` has the addresses that replace NATS for the check, if it is down.
        """
        try:
            await self._connection.subscriptions.subscribe(self._inbox(self._incarnation), self._answers)
            await (self._probe_directly(registered) if registered else self._probe())
            await self._connection.subscriptions.subscribe(self._subject, self._requests)
        except NatsPermissionError as error:
            logger.warning("a duplicate of this server's id cannot be detected: %s", error)
            return
        self._claimed = True
        await self._ask()  # detects a server that has started at the same moment

    async def _probe(self) -> None:
        """Probe for a server with the same id. Raises DuplicateIdError, NatsPermissionError."""
        await self._connection.wait_connected()
        refused = self._connection.refused_publishes.count
        await self._ask()
        await self._connection.drain()
        if self._connection.refused_publishes.count > refused:
            raise NatsPermissionError(f"NATS does not let this server publish on {self._subject}")
        with trio.move_on_after(PROBE_TIMEOUT):
            await self._wakeup.wait()
        if self._other is not None:
            raise self._error(self._other)
        if not self._nobody:
            logger.warning(
                "a subscriber on %s, the subject of this server id, has not answered for %g s: it counts as "
                "gone",
                self._subject,
                PROBE_TIMEOUT,
            )

    async def _probe_directly(self, addresses: Sequence[tuple[str, int]]) -> None:
        async def ask(address: tuple[str, int]) -> None:
            incarnation = await self._who_is(self._server_id, address)
            if incarnation is not None and incarnation.bytes != self._incarnation:
                self._other = internal_pb2.ServerRun(host=address[0], port=address[1])

        with trio.move_on_after(PROBE_TIMEOUT):
            await visit_all(ask, addresses)
        if self._other is not None:
            raise self._error(self._other)

    async def run(self) -> None:
        """Repeat the check until cancelled. Raises DuplicateIdError when this server has to stop."""
        while self._claimed:
            with trio.move_on_after(PROBE_INTERVAL):
                await self._wakeup.wait()
            self._wakeup = trio.Event()
            other = self._other
            self._other = None
            if other is not None:
                if (self._secrets.are_required and not self._is_recovered()) or await self._is_there(other):
                    raise self._error(other)
                self._warn(
                    "%s. It does not answer there, so the duplicate is unconfirmed and both keep running",
                    self._error(other),
                )
            await self._ask()

    def on_messages(self) -> None:
        """Process requests and answers. The connection calls this."""
        for _, _, payload in self._requests.take():
            if (other := _decoded(payload)) is not None and other.incarnation != self._incarnation:
                self._answer(other)
        for _, _, payload in self._answers.take():
            if not payload:
                self._nobody = True
                self._wakeup.set()
            elif (other := _decoded(payload)) is not None and other.asker == self._incarnation:
                self._handle_response(other)

    def _answer(self, other: internal_pb2.ServerRun) -> None:
        """Respond to the probe of another process with this server id."""
        # A process without the cluster secret is always told to stop, even if it has the longer uptime.
        older = not self._is_proven(other) or self._decided(other)
        self._warn(
            "another server was started under the id of this one, %s, %s: one of them has to stop",
            self._server_id,
            _where(other),
        )
        answer = self._own(asker=other.incarnation, older=older)
        inbox = self._inbox(other.incarnation).encode()
        self._connection.enqueue(b"PUB %s %d\r\n%s\r\n" % (inbox, len(answer), answer))

    def _handle_response(self, other: internal_pb2.ServerRun) -> None:
        """Process the answer of another process with this id."""
        if not self._is_proven(other):
            self._warn(
                "a process without the secret of this cluster claims to be server %s, %s. If it is one of "
                "your servers, stop it, because each of the two receives only some of the messages",
                self._server_id,
                _where(other),
            )
            return
        if not self._claimed or not (self._decided(other) if self._decides(other) else not other.older):
            self._other = other
            self._wakeup.set()

    def _warn(self, text: str, *arguments: object) -> None:
        """Log a warning, rate-limited per message because other processes can trigger it."""
        now = trio.current_time()
        if now >= self._logged.get(text, -math.inf) + WARNING_INTERVAL:
            self._logged[text] = now
            logger.warning(text, *arguments)

    def _decides(self, other: internal_pb2.ServerRun) -> bool:
        return self._incarnation < other.incarnation

    def _decided(self, other: internal_pb2.ServerRun) -> bool:
        """Return whether this process decides that it keeps running and the duplicate `other` must stop.

        Only the process with the lower incarnation id decides, so the result is False in the other one.
        """
        if other.incarnation not in self._stays:
            if len(self._stays) >= MAX_REMEMBERED_DECISIONS:
                del self._stays[next(iter(self._stays))]
            self._stays[other.incarnation] = self._decides(other) and self._age_ms() >= other.age_ms
        return self._stays[other.incarnation]

    async def _is_there(self, other: internal_pb2.ServerRun) -> bool:
        incarnation = await self._who_is(self._server_id, (other.host, other.port))
        return incarnation is not None and incarnation.bytes == other.incarnation

    async def _ask(self) -> None:
        question = self._own()
        inbox = self._inbox(self._incarnation)
        head = f"PUB {self._subject} {inbox} {len(question)}\r\n".encode()
        try:
            await self._connection.send(head + question + b"\r\n")
        except NatsUnavailableError as error:
            logger.debug("the check for a duplicate server id was skipped: %s", error)

    def _inbox(self, incarnation: bytes) -> str:
        return self._inboxes + incarnation.hex()

    def _age_ms(self) -> int:
        return int((trio.current_time() - self._began) * 1000)

    def _own(self, *, asker: bytes = b"", older: bool = False) -> bytes:
        host, port = self._address
        message = internal_pb2.ServerRun(
            incarnation=self._incarnation,
            asker=asker,
            host=host,
            port=port,
            age_ms=self._age_ms(),
            since_ns=self._since,
            older=older,
        )
        self._secrets.sign(message, self._covered)
        return message.SerializeToString()

    def _covered(self, message: internal_pb2.ServerRun) -> bytes:
        return _CONTEXT + self._subject.encode() + b"\0" + message.SerializeToString(deterministic=True)

    def _is_proven(self, message: internal_pb2.ServerRun) -> bool:
        return not self._secrets.are_required or self._secrets.verify(message, self._covered) is not None

    def _error(self, other: internal_pb2.ServerRun) -> DuplicateIdError:
        return DuplicateIdError(
            f"server {self._server_id} runs already, {_where(other)}, and this process has the same id, so "
            "each would receive only some of the messages. If this data directory is a copy, start it after "
            "that server has stopped, or with a separate NATS; otherwise use another --server-id with an "
            "empty directory"
        )


def _decoded(payload: bytes) -> internal_pb2.ServerRun | None:
    message = internal_pb2.ServerRun()
    if len(payload) > MAX_PROBE_BYTES:
        return None
    try:
        message.ParseFromString(payload)
    except DecodeError:
        return None
    return message if len(message.incarnation) == 16 and 0 < message.port < 65536 else None


def _where(other: internal_pb2.ServerRun) -> str:
    host = printable(other.host)
    if not other.since_ns:
        return f"at {host}:{other.port}"
    try:
        since = datetime.fromtimestamp(other.since_ns / 1e9, timezone.utc)
    except (ValueError, OverflowError, OSError):
        return f"at {host}:{other.port}"
    return f"at {host}:{other.port} since {since:%Y-%m-%d %H:%M:%S} UTC"

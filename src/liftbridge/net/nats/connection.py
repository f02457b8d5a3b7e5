"""A NATS connection that reconnects after a failure and migrates before its NATS server shuts down.

A server has several connections, so that a slow one does not delay the others: ingest (messages for
partitions), acks (sent by partitions) and publishes (messages of gRPC clients, and the acks for them).

The task `run` connects, restores the subscriptions, uses the resulting link (`link.py`) until it breaks, and
reconnects with backoff. Nothing is buffered while disconnected: `send` raises an error and `enqueue` returns
False. A publish that fails at once is better than one that arrives minutes later.

A NATS server in lame duck mode announces its shutdown some seconds before it closes its connections. During
that time, the connection migrates to another server without losing messages (`migration.py`).

A server that stops responding is replaced too. NATS may take minutes to notice, and meanwhile gives the old
link a share of the messages of its queue groups. `on_interrupted` therefore lets subscribers change their
groups before a new link subscribes.

Invariants:
* The send buffer is attached to the current link, except while a migration switches it between two links.
* At most `MAX_PENDING` bytes plus one write are buffered. `send` waits for space, whereas `enqueue` drops the
  data and counts that.
"""

from __future__ import annotations

import logging
import math
import secrets
from collections.abc import Awaitable, Callable, Sequence

import trio

from liftbridge.net.nats.dialer import NatsDialer
from liftbridge.net.nats.link import FLUSH_TIMED_OUT, LOST_PINGS, MIN_VERSION, LinkSet, NatsLink
from liftbridge.net.nats.migration import LinkMigrator
from liftbridge.net.nats.outage import OutageLogger
from liftbridge.net.nats.payload_limit import DEFAULT_MAX_PAYLOAD, PayloadLimit
from liftbridge.net.nats.probes import LeafNodes, anybody_may_publish, find_leaf_nodes
from liftbridge.net.nats.refused_publishes import RefusedPublishes
from liftbridge.net.nats.subscriber import NatsSubscriber
from liftbridge.net.nats.subscriptions import SubscriptionTable
from liftbridge.net.nats.transport import EstablishedConnection, NatsConnectError, NatsCredentials
from liftbridge.net.sockets import ReadCycle, SendBuffer, wait_sent
from liftbridge.util.backoff import ExponentialBackoff
from liftbridge.util.wakeup import Wakeup

FIRST_RECONNECT_DELAY = 0.05
MAX_RECONNECT_DELAY = 2.0
# The reconnect backoff is reset only after a connection has lasted this long.
STABLE_SECONDS = 5.0
PING_INTERVAL = 1.0
MAX_SILENCE = (LOST_PINGS + 1) * PING_INTERVAL  # before a link is given up
MAX_PENDING = 16 << 20

_OUTDATED = (
    "the NATS server at %s has version %s, which lacks current security fixes, so a client may be able to "
    "crash it; upgrade it to %d.%d.%d or later"
)
_TOO_LARGE = "maximum payload violation"
_RECONNECTING = "NATS has closed the connection because of another message; publish again"


class NatsUnavailableError(Exception):
    """There is no connection to NATS at the moment."""


class NatsConnection:
    """A connection to one of `servers` that is reopened after a failure.

    Arguments:
        servers: NATS URLs. Other servers of the same NATS cluster are discovered.
        name, purpose: identify the connection in NATS monitoring. `purpose` also names its logger.
        pace: gets the number of messages of each read, and may return an awaitable that delays the next.
        ping_interval: the seconds between keepalive PINGs.
        read_cycle: pass this to share read cycles with other connections.
        echo: whether the connection's subscriptions receive what it publishes itself.

    Attributes:
        dialer: knows the servers, and connects to them.
        links: the TCP connections that are open.
        subscriptions: subscribes and unsubscribes.
        migrator: moves the connection to another server.
        refused_publishes: handles the publishes that NATS does not permit.
        writer: the send buffer. Callers may write to it directly after checking that it has room.
        payload_limit: keeps `max_payload` up to date.
        on_lost: called when the connection is lost. If the cause was a message above `max_payload`, the call
            is deferred until after the next connection attempt, which reveals the new limit.
        on_interrupted: called when messages of a link may be missing, before later ones arrive. It gets the
            link's `covered_until`, and whether the link was given up for its silence.
        warns_if_outdated: whether this connection logs that NATS lacks security fixes.
        inboxes: the subject prefix for the probe messages of a migration. Subjects under its parent count as
            internal to the cluster.
        outage: logs failed connection attempts. Connections to the same servers share one.
        reconnects: the number of lost connections.
        interruptions: how often `on_interrupted` was due.
        resumed_at: when it was last interrupted, or became ready after that.
        refused_sends: the number of writes that `enqueue` has dropped.

    In a server, `IngestConnection` sets `pace`, `NatsPublisher` sets `on_lost`, and `IntakeUpdater` sets
    `on_interrupted`. They are in `broker/partitions`.
    """

    def __init__(
        self,
        servers: Sequence[str],
        *,
        name: str,
        purpose: str,
        credentials: NatsCredentials,
        pace: Callable[[int], Awaitable[None] | None] | None = None,
        ping_interval: float = PING_INTERVAL,
        read_cycle: ReadCycle | None = None,
        echo: bool = True,
    ) -> None:
        read_cycle = read_cycle or ReadCycle()
        self.purpose = purpose
        self._log = logging.getLogger(f"liftbridge.nats.{purpose}")
        self.dialer = NatsDialer(servers, f"{name}.{purpose}", credentials, read_cycle, echo=echo)
        self.writer = SendBuffer(read_cycle)
        self.writer.limit = MAX_PENDING
        table = SubscriptionTable(self._log)
        self.links = LinkSet(self, self.writer, table, self._log, ping_interval)
        self.subscriptions = NatsSubscriber(self.links, table, self._log)
        self.migrator = LinkMigrator(self.dialer, self.links, self.subscriptions, self._new_inbox, self._log)
        self.refused_publishes = RefusedPublishes(self._log)
        self.payload_limit = PayloadLimit(self.links, self.dialer, self._log)
        self.outage = OutageLogger()

        self.pace = pace
        self.on_lost: Callable[[], None] | None = None
        self.on_interrupted: Callable[[int, bool], None] | None = None
        self.inboxes = "_INBOX"
        self.warns_if_outdated = False

        self.connected = False  # whether there is a current link
        self.last_error = ""
        self.interruptions = 0
        self.resumed_at = -math.inf
        self.reconnects = 0
        self.refused_sends = 0
        self._changed = Wakeup()
        self._is_restoring = False  # from the loss of a link until a later one has the subscriptions
        self._too_large = False  # disconnected for an oversized message; `on_lost` is pending
        self._outdated_version = ""  # the last one that was logged

    # -- state -----------------------------------------------------------------------------------------

    @property
    def ready(self) -> bool:
        """Whether the connection is up and, after a reconnect, NATS has processed the subscriptions again.

        Until then, NATS drops messages that arrive on its other connections.
        """
        return self.links.current is not None and not self._is_restoring

    @property
    def silent(self) -> bool:
        """Whether the NATS server has stopped responding and no replacement has been found yet."""
        return self.links.current is not None and self.links.current.silent

    @property
    def is_intact(self) -> bool:
        """Whether the connection is ready, and its NATS server responds."""
        return self.ready and not self.silent

    @property
    def covered_until(self) -> int:
        """The current link's `covered_until`, or 0 without one."""
        return 0 if self.links.current is None else self.links.current.covered_until

    @property
    def server_name(self) -> str:
        """The name of the connected NATS server; "" without a connection."""
        return "" if self.links.current is None else self.links.current.server_name

    @property
    def cluster_name(self) -> str:
        """The name that the connected NATS server shares with those to which it has routes, or its own."""
        return (
            ""
            if self.links.current is None
            else str(self.links.current.info.get("cluster") or self.server_name)
        )

    @property
    def wants_login(self) -> bool:
        """Whether the connected NATS server requires authentication."""
        return self.links.current is not None and self.links.current.opened.wants_login

    async def is_open_to_anybody(self, subject: str) -> bool:
        """Check whether unauthenticated clients may publish to a subject, by publishing an empty message."""
        link = self.links.current
        return link is not None and await anybody_may_publish(link.opened, self.dialer.credentials, subject)

    async def find_leaf_nodes(self) -> LeafNodes | None:
        """Ask NATS whether it has leaf nodes. Returns None if it is unreachable."""
        if (link := self.links.current) is None:
            return None
        return await find_leaf_nodes(
            link.opened, self.dialer.name, self.dialer.credentials, self._new_inbox()
        )

    def _new_inbox(self) -> str:
        return f"{self.inboxes}.{secrets.token_hex(11)}"

    @property
    def max_payload(self) -> int:
        """The maximum payload of the server in bytes (1 MiB, NATS's default, until it is known)."""
        return self.writer.max_message

    @property
    def local_host(self) -> str:
        """The local IP address of the connection, or "" while disconnected."""
        return (
            ""
            if self.links.current is None
            else str(self.links.current.opened.stream.socket.getsockname()[0])
        )

    @property
    def pending_bytes(self) -> int:
        return self.writer.queued

    async def wait_connected(self) -> None:
        while not self.connected:
            await self._changed.wait()

    async def wait_silence_over(self) -> None:
        """Wait until a silent link responds, ends or is replaced."""
        while self.silent:
            await self._changed.wait()

    # -- writing ---------------------------------------------------------------------------------------

    async def send(self, data: bytes) -> None:
        """Write NATS protocol bytes, and wait for room. Raises NatsUnavailableError without a connection."""
        while True:
            if not self.connected:
                raise NatsUnavailableError((self.writer.closed_reason or b"not connected to NATS").decode())
            if self.writer.has_room():
                break
            await wait_sent(self.writer)
        self.writer.write(data)

    def enqueue(self, data: bytes) -> bool:
        """Write NATS protocol bytes without waiting. Return False if the buffer is full or closed."""
        if not self.writer.has_room():
            self.refused_sends += 1
            return False
        self.writer.write(data)
        return True

    async def send_if_supported(self, data: bytes, version: tuple[int, int, int]) -> bool:
        """Act like `enqueue`, but only if the receiving NATS server supports headers and `version`."""
        await self.migrator.wait_switched()
        link = self.links.current
        if link is None or (link.version or (0, 0, 0)) < version:
            return False
        if not (link.info.get("headers") and self.writer.has_room()):
            return False
        self.writer.write(data)
        return True

    async def wait_room(self) -> None:
        """Wait while the send buffer is full."""
        while self.writer.is_open and not self.writer.has_room():
            await wait_sent(self.writer)

    async def drain(self) -> None:
        """Wait until the server has received everything that was enqueued, or until `flush` gives up."""
        try:
            await self.flush()
        except NatsUnavailableError as error:
            if self.connected:
                self._log.warning("%s: messages in flight may be lost", error)

    def close_if_silent(self) -> None:
        """Give up a link whose NATS server does not respond, so that writes fail instead of piling up."""
        if self.links.current is not None and self.links.current.silent:
            self.links.current.error = "NATS does not respond"
            self.links.current.close()

    async def flush(self) -> None:
        """Wait until the server has processed everything sent so far.

        Raises NatsUnavailableError if the connection is lost, or as soon as it is silent.
        """
        await self.migrator.wait_switched()
        link = self.links.current
        if link is None:
            raise NatsUnavailableError("not connected to NATS")
        if link.silent:
            await trio.lowlevel.checkpoint()
            raise NatsUnavailableError(FLUSH_TIMED_OUT)
        ping = link.ping()
        await link.wait_answer(ping)
        if not ping.answered.is_set():
            raise NatsUnavailableError(FLUSH_TIMED_OUT)
        if ping.lost:
            raise NatsUnavailableError("the connection to NATS was lost")

    async def responds(self) -> bool:
        """Act like `flush`, but return whether that has succeeded."""
        try:
            await self.flush()
        except NatsUnavailableError:
            return False
        return True

    # -- the task --------------------------------------------------------------------------------------

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the connection open until cancelled. `started` is reported at once, not after connecting."""
        task_status.started()
        backoff = ExponentialBackoff(FIRST_RECONNECT_DELAY, MAX_RECONNECT_DELAY)
        lost = ""
        async with trio.open_nursery() as tasks:
            while True:
                try:
                    opened = await self.dialer.open(self.dialer.servers)
                except NatsConnectError as error:
                    self.last_error = str(error)
                    self._report_deferred_loss()
                    self.outage.failed(self, error.failures)
                    delay = backoff.next_delay()
                    self._log.debug("trying again in %.2f s: %s", delay, error)
                else:
                    self.outage.over(self)
                    since = trio.current_time()
                    await self._use(tasks, opened)
                    self.reconnects += 1
                    before = lost
                    lost = self.last_error or "NATS closed it"
                    stable = trio.current_time() - since > STABLE_SECONDS
                    if stable:
                        backoff.reset()
                    delay = backoff.next_delay()
                    # A server that repeatedly accepts and closes the connection must not fill the log.
                    level = logging.WARNING if stable or lost != before else logging.DEBUG
                    self._log.log(
                        level, "lost the connection to NATS (%s); reconnecting in %.2f s", lost, delay
                    )
                await trio.sleep(delay)

    async def _use(self, tasks: trio.Nursery, opened: EstablishedConnection) -> None:
        """Run a new link, and any links that replace it through migration, until the connection is lost."""
        first = self.links.start_current(tasks, opened)
        if self.ready:  # otherwise `_end_outage` logs it
            self._log_connected(first)
        link: NatsLink | None = first
        while link is not None:
            async with trio.open_nursery() as beside:
                beside.start_soon(self._retry_subscriptions, link)
                await link.leaving.wait()
                link = await self.migrator.leave(tasks, link)
                beside.cancel_scope.cancel()

    async def _retry_subscriptions(self, link: NatsLink) -> None:
        """Wait for the responses to the subscriptions of a new link, and keep retrying the refused ones."""
        await link.ping().answered.wait()  # the PONG follows the responses to all subscriptions
        self._end_outage()
        await self.subscriptions.table.retry_refused(link.ping)

    def _end_outage(self) -> None:
        """Become ready once a reconnect has restored the subscriptions."""
        if self.links.current is not None and self._is_restoring:
            self._is_restoring = False
            self.resumed_at = trio.current_time()
            self._log_connected(self.links.current)

    def _log_connected(self, link: NatsLink) -> None:
        self._log.info("connected to NATS %s at %s", link.info.get("version", "?"), link.opened.address)

    # -- what the links report (`LinkObserver`) ----------------------------------------------------------

    def on_current(self, link: NatsLink) -> None:
        """Handle that a link has become the current one."""
        self.connected = True
        self.on_info(link)
        if link.is_outdated and self.warns_if_outdated and link.info["version"] != self._outdated_version:
            self._outdated_version = link.info["version"]
            self._log.warning(_OUTDATED, link.opened.address, self._outdated_version, *MIN_VERSION)
        self._report_deferred_loss()
        self.last_error = ""
        self._changed.wake()

    def on_info(self, link: NatsLink) -> None:
        """Handle an INFO line, which has the NATS server's payload limit and the other members of
        its cluster."""
        if link is not self.links.current:
            return
        self.payload_limit.set(int(link.info.get("max_payload", DEFAULT_MAX_PAYLOAD)))
        self.dialer.discover(link)

    def on_error(self, link: NatsLink, text: str) -> None:
        """Handle an -ERR line. After most errors except permission violations, NATS disconnects."""
        if link.retired:
            self._log.debug("the NATS server at %s says: %s", link.opened.address, text)
            return
        if self.subscriptions.table.on_error(text, link.pings[0] if link.pings else None):
            return
        if not self.refused_publishes.on_error(text):
            link.error = text
            self._log.error("NATS says: %s", text)

    def on_silence_over(self, link: NatsLink) -> None:
        """Handle that a NATS server responds again. Others of its cluster may have gone on without it."""
        self._changed.wake()
        if "cluster" in link.info:
            self._interrupt(link)

    def _interrupt(self, link: NatsLink) -> None:
        self.interruptions += 1
        self.resumed_at = trio.current_time()
        if self.on_interrupted is not None:
            self.on_interrupted(link.covered_until, link.silent)

    def on_end(self, link: NatsLink) -> None:
        is_current = link is self.links.current
        self.links.remove(link)
        self._changed.wake()
        if is_current:
            self.connected = False
            self.last_error = link.error
            self._is_restoring = True
        if not link.is_drained:
            self._interrupt(link)
        if not is_current:
            return
        self._too_large = _TOO_LARGE in link.error.lower()
        if self._too_large:
            self.writer.closed_reason = _RECONNECTING.encode()
        elif self.on_lost is not None:
            self.on_lost()

    def _report_deferred_loss(self) -> None:
        """Call `on_lost` if it was deferred until the end of the first reconnect attempt."""
        self.writer.closed_reason = None
        if self._too_large and self.on_lost is not None:
            self.on_lost()
        self._too_large = False

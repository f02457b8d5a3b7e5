"""A NATS connection that reconnects after a failure and migrates before its NATS server shuts down.

A server has several connections, so that a slow one does not delay the others: ingest (messages for
partitions), acks (sent by partitions) and publishes (messages of gRPC clients, and the acks for them).

The task `run` connects, restores the subscriptions, uses the resulting link (`link.py`) until it breaks, and
reconnects with backoff. Nothing is buffered while disconnected: `send` raises an error and `enqueue` returns
False. A publish that fails at once is better than one that arrives minutes later.

A NATS server in lame duck mode announces its shutdown some seconds before it closes its connections. During
that time, the connection migrates to another server without losing messages (`migration.py`). `move_to_first`
begins the same migration, but only after a probe has shown that it will work.

A server that stops responding cannot take part in that. Its link is closed as soon as another server is
reachable. NATS may take minutes to notice, and meanwhile gives the old link a share of the messages of its
queue groups. `on_interrupted` therefore lets subscribers change their groups before a new link subscribes.

Invariants:
* A subscription is in `_subscriptions` from `subscribe` to `unsubscribe`, and is retried until NATS accepts
  it (`subscriptions.py`).
* The send buffer is attached to `_link`, except while a migration switches it between two links.
* At most `MAX_PENDING` bytes plus one write are buffered. `send` waits for space, whereas `enqueue` drops the
  data and counts that.
* Each server list from NATS replaces the previously discovered servers, so the list stays bounded.
"""

from __future__ import annotations

import ast
import logging
import math
import re
import secrets
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress

import trio

from liftbridge.native._wire import NatsParser, SubscriptionSink
from liftbridge.net.nats.link import FLUSH_TIMEOUT, MIN_VERSION, NatsLink
from liftbridge.net.nats.migration import LinkMigrator
from liftbridge.net.nats.outage import OutageLogger
from liftbridge.net.nats.payload_limit import DEFAULT_MAX_PAYLOAD, PayloadLimit
from liftbridge.net.nats.probes import LeafNodes, anybody_may_publish, find_leaf_nodes, identify
from liftbridge.net.nats.subscriptions import SubscriptionTable
from liftbridge.net.nats.transport import (
    EstablishedConnection,
    NatsAddress,
    NatsConnectError,
    NatsCredentials,
    discovered_servers,
    open_connection,
)
from liftbridge.net.sockets import ReadCycle, SendBuffer, wait_sent
from liftbridge.util.backoff import ExponentialBackoff

CONNECT_TIMEOUT = 5.0
FIRST_RECONNECT_DELAY = 0.05
MAX_RECONNECT_DELAY = 2.0
# The maximum delay between attempts to migrate away from a NATS server that is stopping or unresponsive.
MAX_MIGRATION_DELAY = 0.5
# The reconnect backoff is reset only after a connection has lasted this long.
STABLE_SECONDS = 5.0
# Refused publishes are logged at most this often, because clients can cause them at will.
REFUSAL_LOG_INTERVAL = 1.0
PING_INTERVAL = 2.0
MAX_PENDING = 16 << 20
# The time for all NATS servers to begin using new subscriptions. A migration keeps the old ones no longer
# than this, because the messages of two links have no order.
PROPAGATION_DELAY = 0.1

_NO_PUBLISH = re.compile(r"permissions violation for publish(?: to (?P<subject>\".*\"))?", re.IGNORECASE)
_SILENT = f"NATS has been silent for {FLUSH_TIMEOUT:.0f} s"
_OUTDATED = (
    "the NATS server at %s has version %s, which lacks current security fixes, so a client may be able to "
    "crash it; upgrade it to %d.%d.%d or later"
)
_TOO_LARGE = "maximum payload violation"
_RECONNECTING = "NATS has closed the connection because of another message; publish again"


class NatsUnavailableError(Exception):
    """There is no connection to NATS at the moment."""


class NatsPermissionError(Exception):
    """NATS does not permit the use of a subject."""


class NatsConnection:
    """A connection to one of `servers` that is reopened after a failure.

    After each read, `on_messages()` is called on the owner of every sink that has received messages.

    Arguments:
        servers: NATS URLs. Other servers of the same NATS cluster are discovered.
        name, purpose: identify the connection in NATS monitoring. `purpose` also names its logger.
        pace: gets the number of messages of each read, and may return an awaitable that delays the next.
        ping_interval: the seconds between keepalive PINGs.
        read_cycle: pass this to share read cycles with other connections.
        echo: whether the connection's subscriptions receive what it publishes itself.

    Attributes:
        writer: the send buffer. Callers may write to it directly after checking that it has room.
        payload_limit: keeps `max_payload` up to date.
        on_lost: called when the connection is lost. If the cause was a message above `max_payload`, the call
            is deferred until after the next connection attempt, which reveals the new limit.
        on_refused: called with the subject of each publish that NATS refuses. If it returns True, the
            refusal is not logged.
        on_interrupted: called when messages of a link may be missing, before later ones arrive. It gets the
            link's `covered_until`, and whether the link was given up for its silence.
        may_move: returns whether a migration that is not necessary may begin now.
        on_migrating: called before messages begin to arrive on two links.
        warns_if_outdated: whether this connection logs that NATS lacks security fixes.
        inboxes: the subject prefix for the probe messages of a migration. Subjects under its parent count as
            internal to the cluster.
        outage: logs failed connection attempts. Connections to the same servers share one.
        reconnects, moves: the numbers of lost connections and of moves to another server.
        interruptions: how often `on_interrupted` was due.
        refused_sends, refused_publishes: the numbers of writes that `enqueue` dropped and that NATS refused.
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
        self._echo = echo
        self.given_servers = [NatsAddress(url) for url in servers]
        self._first = 0  # the index of the given server that is tried first
        self._discovered: list[NatsAddress] = []
        self._name = f"{name}.{purpose}"
        self.purpose = purpose
        self._credentials = credentials
        self.pace = pace
        self.on_lost: Callable[[], None] | None = None
        self.on_refused: Callable[[str], bool] | None = None
        self._too_large = False  # disconnected for an oversized message; `on_lost` is pending
        self._ping_interval = ping_interval
        self._log = logging.getLogger(f"liftbridge.nats.{purpose}")
        self._subscriptions = SubscriptionTable(self._log)
        self._read_cycle = read_cycle or ReadCycle()
        self.writer = SendBuffer(self._read_cycle)
        self.writer.limit = MAX_PENDING
        self.payload_limit = PayloadLimit(self.writer, lambda: self._link, self._name, credentials, self._log)
        self.connected = False  # whether there is a `_link`
        self._parser = NatsParser()  # belongs to `_link`, or to the next link while disconnected
        self._link: NatsLink | None = None
        self._links: list[NatsLink] = []  # `_link` and, during a migration, the other link
        self._migrator = LinkMigrator(self, self._subscriptions, self._read_cycle, self._log, self._adopt)
        self._received = 0  # messages counted by the parsers of closed links
        self._up = trio.Event()
        self._is_restoring = False  # from the loss of a link until a later one has the subscriptions
        self._outdated_version = ""  # the last one that was logged
        self._unlogged_refusals = 0
        self._refusal_logged_at = -REFUSAL_LOG_INTERVAL
        self.outage = OutageLogger()
        self.inboxes = "_INBOX"
        self.on_interrupted: Callable[[int, bool], None] | None = None
        self.may_move: Callable[[], bool] = lambda: True
        self.on_migrating: Callable[[], None] | None = None
        self.warns_if_outdated = False
        self._migrated_at = -math.inf
        self.interruptions = 0
        self.last_error = ""
        self.reconnects = 0
        self.moves = 0
        self.refused_sends = 0
        self.refused_publishes = 0

    # -- state -----------------------------------------------------------------------------------------

    @property
    def ready(self) -> bool:
        """Whether the connection is up and, after a reconnect, NATS has processed the subscriptions again.

        Until then, NATS drops messages that arrive on its other connections.
        """
        return self._link is not None and not self._is_restoring

    @property
    def silent(self) -> bool:
        """Whether the NATS server has stopped responding and no replacement has been found yet."""
        return self._link is not None and self._link.silent

    @property
    def is_intact(self) -> bool:
        """Whether the connection is ready, and its NATS server responds."""
        return self.ready and not self.silent

    @property
    def is_migrating(self) -> bool:
        """Whether messages arrive on two links, and so in no order."""
        return sum(not link.is_drained for link in self._links) > 1

    def has_migrated_within(self, seconds: float) -> bool:
        """Return whether the messages of the last `seconds` may have arrived out of order."""
        return self.is_migrating or trio.current_time() < self._migrated_at + seconds

    @property
    def covered_until(self) -> int:
        """The current link's `covered_until`, or 0 without one."""
        return 0 if self._link is None else self._link.covered_until

    @property
    def servers(self) -> list[NatsAddress]:
        """All known servers, in the order of attempts: the given ones, then the discovered ones."""
        given = self.given_servers[self._first :] + self.given_servers[: self._first]
        urls = {address.url for address in given}
        return given + [address for address in self._discovered if address.url not in urls]

    def try_first(self, index: int) -> None:
        """Begin later attempts with another one of the given servers."""
        self._first = index

    async def can_move_to_first(self) -> bool:
        """Return whether the first of `servers` responds, and is not the one in use."""
        link = self._link
        first = self.servers[0]
        if link is None or link.opened.address.url == first.url or not self.may_move():
            return False
        return await identify(first, self._name, self._credentials) not in (None, link.info.get("server_id"))

    def move_to_first(self) -> None:
        """Begin one attempt to migrate to the first of `servers`."""
        if self._link is not None:
            self._link.leaving.set()

    @property
    def server_name(self) -> str:
        """The name of the connected NATS server; "" without a connection."""
        return "" if self._link is None else str(self._link.info.get("server_name", ""))

    @property
    def cluster_name(self) -> str:
        """The name that the connected NATS server shares with those to which it has routes, or its own."""
        return "" if self._link is None else str(self._link.info.get("cluster") or self.server_name)

    @property
    def wants_login(self) -> bool:
        """Whether the connected NATS server requires authentication."""
        return self._link is not None and self._link.opened.wants_login

    async def is_open_to_anybody(self, subject: str) -> bool:
        """Check whether unauthenticated clients may publish to a subject, by publishing an empty message."""
        link = self._link
        return link is not None and await anybody_may_publish(link.opened, self._credentials, subject)

    async def find_leaf_nodes(self) -> LeafNodes | None:
        """Ask NATS whether it has leaf nodes. Returns None if it is unreachable."""
        if self._link is None:
            return None
        inbox = f"{self.inboxes}.{secrets.token_hex(11)}"
        return await find_leaf_nodes(self._link.opened, self._name, self._credentials, inbox)

    @property
    def messages(self) -> int:
        others = [link.parser.messages for link in self._links if link.parser is not self._parser]
        return self._received + self._parser.messages + sum(others)

    @property
    def max_payload(self) -> int:
        """The maximum payload of the server in bytes (1 MiB, NATS's default, until it is known)."""
        return self.writer.max_message

    @property
    def local_host(self) -> str:
        """The local IP address of the connection, or "" while disconnected."""
        return "" if self._link is None else str(self._link.opened.stream.socket.getsockname()[0])

    @property
    def pending_bytes(self) -> int:
        return self.writer.queued

    async def wait_connected(self) -> None:
        while not self.connected:
            await self._up.wait()

    # -- subscriptions ---------------------------------------------------------------------------------

    @property
    def missing(self) -> Mapping[str, str]:
        """The subjects that NATS refuses, with its reasons. They are retained while disconnected."""
        return self._subscriptions.missing

    @property
    def refusals(self) -> int:
        """The number of refused and revoked subscriptions. Retries do not count."""
        return self._subscriptions.refusals

    async def subscribe(
        self,
        subject: str,
        sink: SubscriptionSink,
        queue: str = "",
        *,
        on_change: Callable[[str], None] | None = None,
    ) -> int:
        """Deliver the messages on `subject` to `sink`. Returns the id of the subscription.

        While connected, this waits for NATS to accept or refuse the subscription. Otherwise the next
        connection creates the subscription. A refused or revoked subscription is retried until NATS accepts
        it. Messages that are published until then are lost.

        `on_change` is called with the reason when NATS refuses or revokes the subscription, and with "" when
        it accepts it. The first call may come before this method returns. It must not raise, because the
        reader calls it. It is not called at the end of a connection; see `connected`.

        Without `on_change`, an initial refusal ends the subscription and raises NatsPermissionError.
        """
        subscription = self._subscriptions.add(subject, queue, sink, on_change)
        sid = subscription.sid
        self._parser.attach(sid, sink)
        link = self._link
        if link is None:
            return sid
        ping = link.ping(subscription)
        try:
            await link.wait_answer(ping)
        except BaseException:
            self.unsubscribe(sid)
            raise
        if ping.refusal and on_change is None:
            self.unsubscribe(sid)
            raise NatsPermissionError(f"NATS refuses the subscription to {subject!r}: {ping.refusal}")
        return sid

    def request(
        self,
        subject: str,
        sink: SubscriptionSink,
        queue: str,
        on_change: Callable[[str], None],
        *,
        is_optional: bool = False,
    ) -> int:
        """Subscribe like `subscribe`, but return immediately. Use `wait_answers` to wait for the response."""
        subscription = self._subscriptions.add(subject, queue, sink, on_change)
        subscription.is_optional = is_optional
        self._parser.attach(subscription.sid, sink)
        if self._link is not None:
            self._link.ping(subscription)
        return subscription.sid

    async def wait_answers(self) -> None:
        """Wait until NATS has responded to all requests so far, has timed out, or is disconnected."""
        link = self._link
        if link is None or not link.pings:
            return
        displacements = link.displacements
        await link.wait_answer(link.pings[-1])
        if link.displacements != displacements and link.pings:
            await link.wait_answer(link.pings[-1])  # for the second attempts

    def set_optional(self, sid: int, *, is_optional: bool) -> None:
        """Say whether a subscription gives way to others at NATS's limit (`subscriptions.py`)."""
        subscription = self._subscriptions.get(sid)
        if subscription is not None and subscription.is_optional != is_optional:
            self._subscriptions.set_optional(subscription, is_optional=is_optional)
            if subscription.refusal and not is_optional and self._link is not None:
                self._link.ping(subscription)

    def unsubscribe(self, sid: int) -> None:
        """Unsubscribe immediately, even during `finish`. Messages in flight are dropped and counted."""
        self._subscriptions.remove(sid)
        for link in self._links:
            link.unsubscribe([sid])
        self._detach(sid)

    def _detach(self, sid: int) -> list[NatsParser]:
        """Remove the sink of a subscription, and return the parsers that had it."""
        parsers = []
        for parser in {self._parser, *(link.parser for link in self._links)}:
            with suppress(KeyError):  # only one of two links may have it
                parser.detach(sid)
                parsers.append(parser)
        return parsers

    def change_sink(self, sid: int, sink: SubscriptionSink) -> None:
        """Deliver the messages of a subscription to another sink, including those in flight."""
        if (subscription := self._subscriptions.get(sid)) is not None:
            subscription.sink = sink
        for parser in self._detach(sid):
            parser.attach(sid, sink)

    def change_queue(self, sid: int, queue: str) -> None:
        """Move a subscription to another queue group, or cut its overlap short if `finish` was called.

        It misses messages that NATS routes at that moment. Two groups cannot overlap, because both would get
        every message.
        """
        if (subscription := self._subscriptions.get(sid)) is not None:
            subscription.queue = queue
        for link in self._links:
            if sid in link.requested:
                link.unsubscribe([sid])
                if subscription is not None and not link.retired:
                    link.ping(subscription)

    async def finish(self, sids: Collection[int], overlap: float = 0) -> None:
        """End subscriptions after `overlap` seconds, and wait until the messages in flight have arrived or
        NATS has timed out. They are not restored on a new link meanwhile."""
        for sid in sids:
            self._subscriptions.remove(sid)
        try:
            if sids:
                await self._retire(self._links, sids, overlap)
        finally:
            for sid in sids:
                self._detach(sid)

    async def _retire(self, links: Collection[NatsLink], sids: Collection[int], overlap: float) -> bool:
        """Unsubscribe on the given links after `overlap` seconds, and return whether the messages in flight
        have arrived.

        NATS first matches a message to subscriptions and then delivers it, and drops it if the subscription
        has ended in between. So a replaced subscription has to outlast the messages that were matched before
        its replacement began.
        """
        if overlap:
            await trio.sleep(overlap)
        pings = []
        for link in list(links):
            link.unsubscribe(sids)
            pings.append((link, link.ping()))
        for link, ping in pings:
            await link.wait_answer(ping)
            if not ping.answered.is_set():
                self._log.warning("%s: messages in flight may be lost", _SILENT)
        return all(ping.answered.is_set() and not ping.lost for _, ping in pings)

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
        await self._migrator.wait_switched()
        link = self._link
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
        if self._link is not None and self._link.silent:
            self._link.error = "NATS does not respond"
            self._link.close()

    async def flush(self) -> None:
        """Wait until the server has processed everything sent so far.

        Raises NatsUnavailableError if the connection is lost, or if the server is silent for 10 s.
        """
        await self._migrator.wait_switched()
        link = self._link
        if link is None:
            raise NatsUnavailableError("not connected to NATS")
        ping = link.ping()
        await link.wait_answer(ping)
        if not ping.answered.is_set():
            raise NatsUnavailableError(_SILENT)
        if ping.lost:
            raise NatsUnavailableError("the connection to NATS was lost")

    # -- the task --------------------------------------------------------------------------------------

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the connection open until cancelled. `started` is reported at once, not after connecting."""
        task_status.started()
        backoff = ExponentialBackoff(FIRST_RECONNECT_DELAY, MAX_RECONNECT_DELAY)
        lost = ""
        async with trio.open_nursery() as links:
            while True:
                try:
                    opened = await self._open(self.servers)
                except NatsConnectError as error:
                    self.last_error = str(error)
                    self._report_deferred_loss()
                    self.outage.failed(self, error.failures)
                    delay = backoff.next_delay()
                    self._log.debug("trying again in %.2f s: %s", delay, error)
                else:
                    self.outage.over(self)
                    since = trio.current_time()
                    await self._use(links, opened)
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

    async def _open(self, servers: Sequence[NatsAddress]) -> EstablishedConnection:
        return await open_connection(
            servers,
            self._name,
            self._credentials,
            CONNECT_TIMEOUT,
            echo=self._echo,
            read_cycle=self._read_cycle,
        )

    async def _use(self, links: trio.Nursery, opened: EstablishedConnection) -> None:
        """Run a new link, and any links that replace it through migration, until the connection is lost."""
        link: NatsLink | None = self._connect(links, opened)
        while link is not None:
            async with trio.open_nursery() as beside:
                beside.start_soon(self._retry_subscriptions, link)
                await link.leaving.wait()
                link = await self._migrate(links, link)
                beside.cancel_scope.cancel()

    def _connect(self, links: trio.Nursery, opened: EstablishedConnection) -> NatsLink:
        """Begin to use a link while there is no other one."""
        opened.stream.replace_output(self.writer)
        link = self._begin(links, opened, self._parser)
        for subscription in self._subscriptions.active:
            link.ping(subscription)
        self._adopt(link)
        if self.ready:
            self._log_connected(link)
        return link

    def _log_connected(self, link: NatsLink) -> None:
        self._log.info("connected to NATS %s at %s", link.info.get("version", "?"), link.opened.address)

    def _begin(self, links: trio.Nursery, opened: EstablishedConnection, parser: NatsParser) -> NatsLink:
        link = NatsLink(self, opened, parser, self._subscriptions, self._log, self._ping_interval)
        self._links.append(link)
        links.start_soon(link.run)
        return link

    def _adopt(self, link: NatsLink) -> None:
        """Make `link` the current link."""
        self._link = link
        self._parser = link.parser
        self.connected = True
        self.on_info(link)
        if link.is_outdated and self.warns_if_outdated and link.info["version"] != self._outdated_version:
            self._outdated_version = link.info["version"]
            self._log.warning(_OUTDATED, link.opened.address, self._outdated_version, *MIN_VERSION)
        self._report_deferred_loss()
        self.last_error = ""
        self._up.set()
        self._up = trio.Event()

    # -- callbacks of links

    def on_info(self, link: NatsLink) -> None:
        """Handle an INFO line, which has the NATS server's payload limit and the other members of
        its cluster."""
        if link is not self._link:
            return
        self.payload_limit.set(int(link.info.get("max_payload", DEFAULT_MAX_PAYLOAD)))
        if "connect_urls" in link.info:
            self._discovered = discovered_servers(link.info, link.opened.address)

    def on_error(self, link: NatsLink, text: str) -> None:
        """Handle an -ERR line. After most errors except permission violations, NATS disconnects."""
        if link.retired:
            self._log.debug("the NATS server at %s says: %s", link.opened.address, text)
            return
        if self._subscriptions.on_error(text, link.pings[0] if link.pings else None):
            return
        refused = _NO_PUBLISH.search(text)
        if refused:
            if refused["subject"] and self.on_refused and self.on_refused(_unquoted(refused["subject"])):
                return
            self.refused_publishes += 1
            self._unlogged_refusals += 1
            now = trio.current_time()
            if now - self._refusal_logged_at < REFUSAL_LOG_INTERVAL:
                return
            text += (
                f"; let the NATS user of this server publish there "
                f"({self._unlogged_refusals} such refusals since the last report)"
            )
            self._unlogged_refusals = 0
            self._refusal_logged_at = now
        else:
            link.error = text
        self._log.error("NATS says: %s", text)

    def on_silence_over(self, link: NatsLink) -> None:
        """Handle that a NATS server responds again. Others of its cluster may have gone on without it."""
        if "cluster" in link.info:
            self._interrupt(link)

    def _interrupt(self, link: NatsLink) -> None:
        self.interruptions += 1
        if self.on_interrupted is not None:
            self.on_interrupted(link.covered_until, link.silent)

    def on_end(self, link: NatsLink) -> None:
        if self.is_migrating:
            self._migrated_at = trio.current_time()
        self._links.remove(link)
        if link.parser is not self._parser:
            self._received += link.parser.messages
        is_current = link is self._link
        if is_current:
            self._link = None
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

    # -- migration to another NATS server

    async def _migrate(self, links: trio.Nursery, link: NatsLink) -> NatsLink | None:
        """Leave a NATS server that is stopping or unresponsive, retrying with backoff. One that works is
        left only for the first of `servers`, in a single attempt.

        Returns the link to use from now on, which may be `link`, or None if the connection was lost first.
        """
        backoff = ExponentialBackoff(FIRST_RECONNECT_DELAY, MAX_MIGRATION_DELAY)
        logged = False
        while link.is_open:
            link.leaving = trio.Event()
            must_leave = link.stops or link.silent
            # Try the old address too, but last: it may belong to a proxy that now leads to another server.
            servers = sorted(self.servers, key=lambda address: address.url == link.opened.address.url)
            try:
                if must_leave or link.opened.address.url != self.servers[0].url:
                    opened = await self._open(servers if must_leave else servers[:1])
                    if must_leave and link.is_open and not (link.stops or link.silent):
                        opened.stream.close()  # the old server has recovered meanwhile
                    elif (successor := await self._move(links, link, opened)) is not None:
                        return successor
            except NatsConnectError as error:
                if must_leave and not logged:
                    logged = True
                    text = "the NATS server at %s %s, and there is no other one yet: %s"
                    self._log.warning(text, link.opened.address, _migration_reason(link), error)
            if link.is_open and not (link.stops or link.silent):
                return link
            with trio.move_on_after(backoff.next_delay()):
                await link.over.wait()
        return None

    async def _move(
        self, links: trio.Nursery, old: NatsLink, opened: EstablishedConnection
    ) -> NatsLink | None:
        """Replace a link. Returns the new one, or None if that could not be used."""
        reason = _migration_reason(old)
        if old.silent or not old.is_open:
            old.error = old.error or "NATS does not respond"
            old.close()
            await old.over.wait()
            new = self._connect(links, opened)
        elif not await self._migrator.migrate(old, new := self._begin(links, opened, NatsParser())):
            await self._close_drained(new)
            return None
        self.moves += 1
        text = "switched to NATS %s at %s, because the server at %s %s"
        level = logging.WARNING if old.silent else logging.INFO
        self._log.log(level, text, new.info.get("version", "?"), opened.address, old.opened.address, reason)
        await self._close_drained(old)
        return new

    async def _close_drained(self, link: NatsLink) -> None:
        """Close a link that is not the current one, when its last messages have arrived."""
        link.retired = True
        if link.is_open and not (link.silent or link.is_drained):
            link.is_drained = await self._retire([link], set(link.requested), PROPAGATION_DELAY)
            self._migrated_at = trio.current_time()
        link.close()

    async def _retry_subscriptions(self, link: NatsLink) -> None:
        """Wait for the responses to the subscriptions of a new link, and keep retrying the refused ones."""
        await link.ping().answered.wait()  # the PONG follows the responses to all subscriptions
        self._end_outage()
        await self._subscriptions.retry_refused(link.ping)

    def _end_outage(self) -> None:
        """Become ready once a reconnect has restored the subscriptions."""
        if self._link is not None and self._is_restoring:
            self._is_restoring = False
            self._log_connected(self._link)


def _migration_reason(link: NatsLink) -> str:
    if link.stops:
        return "is about to stop"
    return "does not answer" if link.silent else "is not the first choice of this server"


def _unquoted(subject: str) -> str:
    """Unquote a subject from a NATS error. Go's string quoting is compatible with Python's."""
    try:
        return str(ast.literal_eval(subject))
    except (SyntaxError, ValueError):
        return subject

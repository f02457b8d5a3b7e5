"""A connection to NATS on Trio, which is reopened after a failure and moves before its server stops.

A server has several connections, so that a slow one does not delay the others: ingest (messages for
partitions), acks (sent by partitions) and publishes (messages of gRPC clients, and the acks for them).

The task `run` keeps the connection open: it connects, restores the subscriptions, uses the link (`link.py`)
until it breaks, waits for a growing interval, and starts again, until it is cancelled. Without a connection
nothing is buffered: `send` raises an error, and `enqueue` refuses. A publish that fails at once is better
than one that arrives minutes later.

A NATS server that stops in lame duck mode says so, and closes connections seconds later. Until then the
connection moves to another server:

1. The new link requests all subscriptions. A message that the old one publishes arrives at the new one when
   the old server knows them.
2. The writer changes to the new link when everything that it has sent has reached the new server.
3. The old link unsubscribes and reads what is still to come. A message that another NATS server sends to the
   old one meanwhile is passed on to the new one.

The connection also moves when its server does not answer any more and another one does, because that machine
may be dead. If it only stood still, the old link delivers what was kept there.

NATS gives each message to one member of a queue group, preferably at the server where it was published. So
each message reaches one of the two links, without a gap and without a copy. Subscriptions without a queue
group get copies for a moment.

Invariants:
* A subscription is in `_subscriptions` from `subscribe` to `unsubscribe`, and is requested until NATS has it
  (`subscriptions.py`).
* `_link` has the writer, except while `_moving` is set: then the writer is between two links.
* At most `MAX_PENDING` bytes, plus the last piece, wait to be written. `send` waits for space. `enqueue`,
  which cannot wait, refuses and counts.
* Discovered servers are forgotten when a later list does not contain them, so the list stays limited.
"""

from __future__ import annotations

import ast
import logging
import math
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress

import trio

from liftbridge.native._wire import CollectingSink, NatsParser, Sink
from liftbridge.net.nats.gaps import Gap
from liftbridge.net.nats.link import FLUSH_TIMEOUT, Link
from liftbridge.net.nats.outage import Outage
from liftbridge.net.nats.probes import anybody_may_publish, read_max_payload
from liftbridge.net.nats.subscriptions import Subscription, Subscriptions
from liftbridge.net.nats.transport import (
    NatsAddress,
    NatsConnectError,
    NatsCredentials,
    OpenConnection,
    discovered_servers,
    open_connection,
)
from liftbridge.net.sockets import SendBuffer, Turn, wait_sent

CONNECT_TIMEOUT = 5.0
FIRST_PAUSE = 0.05
LONGEST_PAUSE = 2.0
# The same while the server is about to stop.
LONGEST_PAUSE_BEFORE_STOP = 0.5
# After a shorter connection, the pause before the next attempt grows.
STABLE_SECONDS = 5.0
# Limits the log lines about refused publishes, because clients can cause them.
COMPLAINT_INTERVAL = 1.0
PING_INTERVAL = 5.0
MAX_PENDING = 16 << 20
DEFAULT_MAX_PAYLOAD = 1 << 20  # the default of nats-server
UNLIMITED_PAYLOAD = 64 << 20  # the most that nats-server permits
# Between two questions for the maximum payload: regular ones, and those because of a large message.
LIMIT_INTERVAL = 10.0
LIMIT_PAUSE = 1.0
# Pauses before refused subscriptions are retried, and the number of retries at once. NATS logs each refusal.
FIRST_RETRY = 0.1
LONGEST_RETRY = 3.0
RETRIES_AT_ONCE = 256
# How long a message may take from the old NATS server to the new one, and how much longer all others may take
# to learn of the new subscriptions.
PASSAGE_TIMEOUT = 2.0
SPREAD_SECONDS = 0.1

_NO_PUBLISH = re.compile(r"permissions violation for publish(?: to (?P<subject>\".*\"))?", re.IGNORECASE)
_TOO_LARGE = "maximum payload violation"
_RECONNECTING = "NATS has closed the connection because of another message; publish again"


class NatsUnavailableError(Exception):
    """There is no connection to NATS at the moment."""


class NatsPermissionError(Exception):
    """NATS does not permit the use of a subject."""


class NatsConnection:
    """A connection to one of `servers` that is reopened after a failure.

    `servers` are URLs; other servers of the same cluster are discovered. `purpose` names the connection in
    the log and, after `name`, in NATS monitoring. After a read, the method `on_messages()` is called for the
    owners of sinks that received messages. `pace`, if given, is called after every read. If it returns an
    awaitable, this is awaited before the next read, so the owner can slow down the connection. `turn`: the
    readers' turns of the event loop, if others share them. A server gets a PING every `ping_interval`
    (seconds). If two are not answered, the connection moves to another server, and it ends after twelve.

    `on_lost` is called after the end of a connection. If NATS has ended it because of a message larger than
    `max_payload`, the call comes after the next attempt to connect, which tells the new limit.
    `on_refused` is called with the subject of each publish that NATS refuses.

    `writer` receives the output of `send` and `enqueue`. Callers can use it directly if they check that it
    has room.

    `outage` logs why there is no connection. Connections to the same server share one, so the reason is
    logged once.

    `inboxes` begins the subjects on which this connection sends messages to itself, and its first part those
    that only servers use. `on_gap` is called when messages on other subjects may be missing, because the
    connection was lost.

    `reconnects` counts lost connections, `moves` those to another server without a loss, `refused_sends` the
    calls of `enqueue` without room, and `refused_publishes` the publishes that NATS refused.
    """

    def __init__(
        self,
        servers: Sequence[str],
        *,
        name: str,
        purpose: str,
        credentials: NatsCredentials,
        pace: Callable[[], Awaitable[None] | None] | None = None,
        ping_interval: float = PING_INTERVAL,
        turn: Turn | None = None,
    ) -> None:
        self._servers = [NatsAddress(url) for url in servers]
        self._discovered: list[NatsAddress] = []
        self._name = f"{name}.{purpose}"
        self.purpose = purpose
        self._credentials = credentials
        self.pace = pace
        self.on_lost: Callable[[], None] | None = None
        self.on_refused: Callable[[str], None] | None = None
        self._too_large = False  # NATS has ended the connection for this, and `on_lost` was not called yet
        self._ping_interval = ping_interval
        self._log = logging.getLogger(f"liftbridge.nats.{purpose}")
        self._subscriptions = Subscriptions(self._log)
        self._turn = turn or Turn()
        self.writer = SendBuffer(self._turn)
        self.writer.limit = MAX_PENDING
        self.writer.max_message = DEFAULT_MAX_PAYLOAD
        self._parser = NatsParser()  # of `_link`, or of the next one
        self._link: Link | None = None
        self._links: list[Link] = []  # `_link`, and the other one during a move
        self._moving: trio.Event | None = None
        self._received = 0  # by links that have ended, if they had a parser of their own
        self._up = trio.Event()
        self._lost: Link | None = None  # the last link, while messages may be missing since its end
        self._limit_asked = -math.inf
        self._limit_wanted = trio.Event()
        self._limit_known = trio.Event()
        self._complaints = 0
        self._complained_at = -COMPLAINT_INTERVAL
        self.outage = Outage()
        self.inboxes = "_INBOX"
        self.on_gap: Callable[[Gap], None] | None = None
        self.last_error = ""
        self.reconnects = 0
        self.moves = 0
        self.refused_sends = 0
        self.refused_publishes = 0

    # -- state -----------------------------------------------------------------------------------------

    @property
    def connected(self) -> bool:
        """Whether the connection is usable now."""
        return self._link is not None

    @property
    def silent(self) -> bool:
        """Whether the server has stopped to answer, and no other one has been found yet."""
        return self._link is not None and self._link.silent

    @property
    def servers(self) -> list[NatsAddress]:
        """All known servers, in the order of attempts: the configured ones, then the discovered ones."""
        urls = {address.url for address in self._servers}
        return self._servers + [address for address in self._discovered if address.url not in urls]

    @property
    def server_name(self) -> str:
        """The name of the connected NATS server; "" without a connection."""
        return "" if self._link is None else str(self._link.info.get("server_name", ""))

    @property
    def wants_login(self) -> bool:
        """Whether the connected server asks for a login."""
        return self._link is not None and self._link.opened.wants_login

    async def is_open_to_anybody(self, subject: str) -> bool:
        """Whether the server lets clients without a login publish on a subject. It gets an empty message."""
        link = self._link
        return link is not None and await anybody_may_publish(link.opened, self._credentials, subject)

    @property
    def parser(self) -> NatsParser:
        return self._parser

    @property
    def messages(self) -> int:
        """The number of received messages."""
        others = [link.parser.messages for link in self._links if link.parser is not self._parser]
        return self._received + self._parser.messages + sum(others)

    @property
    def max_payload(self) -> int:
        """The maximum payload of the server in bytes (1 MiB, NATS's default, until it is known)."""
        return self.writer.max_message

    @property
    def local_host(self) -> str:
        """The address of this machine towards NATS; "" without a connection."""
        return "" if self._link is None else str(self._link.opened.stream.socket.getsockname()[0])

    @property
    def pending_bytes(self) -> int:
        """Bytes that wait to be written."""
        return self.writer.queued

    async def wait_connected(self) -> None:
        """Wait until the connection is usable."""
        while not self.connected:
            await self._up.wait()

    # -- subscriptions ---------------------------------------------------------------------------------

    @property
    def missing(self) -> Mapping[str, str]:
        """The reasons for missing subscriptions, by subject. Without a connection, those of the last one."""
        return self._subscriptions.missing

    @property
    def refusals(self) -> int:
        """The number of refused and revoked subscriptions. Retries do not count."""
        return self._subscriptions.refusals

    async def subscribe(
        self, subject: str, sink: Sink, queue: str = "", *, on_change: Callable[[str], None] | None = None
    ) -> int:
        """Deliver the messages on `subject` to `sink`. Returns the id of the subscription.

        With a connection, this returns after the answer of NATS. Otherwise the next connection creates the
        subscription. A refused or revoked subscription is retried until NATS accepts it. Messages that are
        published until then are lost.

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

    def request(self, subject: str, sink: Sink, queue: str, on_change: Callable[[str], None]) -> int:
        """Do the same without waiting for the answer, which `wait_answers` does."""
        subscription = self._subscriptions.add(subject, queue, sink, on_change)
        self._parser.attach(subscription.sid, sink)
        if self._link is not None:
            self._link.ping(subscription)
        return subscription.sid

    async def wait_answers(self) -> None:
        """Wait until NATS has answered all requests so far, unless it is silent or there is no connection."""
        link = self._link
        if link is not None and link.pings:
            await link.wait_answer(link.pings[-1])

    def unsubscribe(self, sid: int) -> None:
        """End a subscription, also one that is being finished. Messages in flight are dropped and counted."""
        self._subscriptions.remove(sid)
        for link in self._links:
            link.unsubscribe([sid])
        self._detach(sid)

    def _detach(self, sid: int) -> None:
        for parser in {self._parser, *(link.parser for link in self._links)}:
            with suppress(KeyError):  # only one of two links may have it
                parser.detach(sid)

    async def finish(self, sids: Collection[int]) -> None:
        """End subscriptions. Returns after all their messages have arrived, or when NATS is silent."""
        for sid in sids:
            self._subscriptions.remove(sid)
        try:
            links = [link for link in self._links if not (link.retired and link.silent)]
            if sids:
                await self._finish(links, sids)
        finally:
            for sid in sids:
                self._detach(sid)

    async def _finish(self, links: Collection[Link], sids: Collection[int]) -> None:
        """Unsubscribe, and wait until the messages that NATS has sent before have arrived."""
        pings = []
        for link in links:
            link.unsubscribe(sids)
            pings.append((link, link.ping()))
        for link, ping in pings:
            await link.wait_answer(ping)
            if not ping.answered.is_set():
                self._log.warning("%s", _silent("messages in flight may be lost"))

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
        """Write NATS protocol bytes without waiting. Returns False, and counts it, if that is impossible."""
        if not self.writer.has_room():
            self.refused_sends += 1
            return False
        self.writer.write(data)
        return True

    @property
    def full(self) -> bool:
        """Whether the maximum number of bytes is waiting."""
        return self.writer.is_open and not self.writer.has_room()

    async def wait_room(self) -> None:
        """Wait while the connection is `full`."""
        while self.full:
            await wait_sent(self.writer)

    async def drain(self) -> None:
        """Wait until the server has received everything that was enqueued, or until `flush` gives up."""
        try:
            await self.flush()
        except NatsUnavailableError as error:
            if self.connected:
                self._log.warning("%s: messages in flight may be lost", error)

    async def flush(self) -> None:
        """Wait until the server has processed everything sent so far.

        Raises NatsUnavailableError if the connection is lost, or if the server is silent for 10 s.
        """
        while self._moving is not None:
            await self._moving.wait()
        link = self._link
        if link is None:
            raise NatsUnavailableError("not connected to NATS")
        ping = link.ping()
        await link.wait_answer(ping)
        if not ping.answered.is_set():
            raise NatsUnavailableError(_silent())
        if ping.lost:
            raise NatsUnavailableError("the connection to NATS was lost")

    # -- the task --------------------------------------------------------------------------------------

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the connection open until cancelled. `started` is reported at once, not after connecting."""
        task_status.started()
        pause = FIRST_PAUSE
        lost = ""
        async with trio.open_nursery() as links:
            while True:
                try:
                    opened = await self._open(self.servers)
                except NatsConnectError as error:
                    self.last_error = str(error)
                    self._note_lost()
                    self.outage.failed(self, error.failures)
                    self._log.debug("trying again in %.2f s: %s", pause, error)
                else:
                    self.outage.over(self)
                    since = trio.current_time()
                    await self._use(links, opened)
                    self.reconnects += 1
                    before, lost = lost, self.last_error or "NATS closed it"
                    stable = trio.current_time() - since > STABLE_SECONDS
                    if stable:
                        pause = FIRST_PAUSE
                    # A server that repeatedly accepts and closes the connection must not fill the log.
                    self._log.log(
                        logging.WARNING if stable or lost != before else logging.DEBUG,
                        "lost the connection to NATS (%s); reconnecting in %.2f s",
                        lost,
                        pause,
                    )
                await trio.sleep(pause)
                pause = min(pause * 2, LONGEST_PAUSE)

    async def _open(self, servers: Sequence[NatsAddress]) -> OpenConnection:
        return await open_connection(servers, self._name, self._credentials, CONNECT_TIMEOUT, turn=self._turn)

    async def _use(self, links: trio.Nursery, opened: OpenConnection) -> None:
        """Use a connection, and those to which it moves, until one is lost."""
        opened.stream.replace_output(self.writer)
        link: Link | None = self._begin(links, opened, self._parser)
        assert link is not None
        for subscription in self._subscriptions.wanted:
            link.ping(subscription)
        self._adopt(link)
        self._log.info("connected to NATS %s at %s", link.info.get("version", "?"), opened.address)
        while link is not None:
            async with trio.open_nursery() as beside:
                beside.start_soon(self._ask_again, link)
                await link.leaving.wait()
                link = await self._leave(links, link)
                beside.cancel_scope.cancel()

    def _begin(self, links: trio.Nursery, opened: OpenConnection, parser: NatsParser) -> Link:
        link = Link(self, opened, parser, log=self._log, ping_interval=self._ping_interval)
        self._links.append(link)
        links.start_soon(link.run)
        return link

    def _adopt(self, link: Link) -> None:
        """Use this link from now on."""
        self._link, self._parser = link, link.parser
        self.on_info(link)
        self._note_lost()
        self.last_error = ""
        self._up.set()
        self._up = trio.Event()

    # -- what links tell

    def on_info(self, link: Link) -> None:
        """Note the limits of the server, and the other servers of its cluster."""
        if link is not self._link:
            return
        self._limit_payload(int(link.info.get("max_payload", DEFAULT_MAX_PAYLOAD)))
        if "connect_urls" in link.info:
            self._discovered = discovered_servers(link.info, link.opened.address)

    def on_answer(self, subscription: Subscription, refusal: str) -> None:
        """Note whether NATS has a subscription."""
        self._subscriptions.resolve(subscription, refusal)

    def on_error(self, link: Link, text: str) -> None:
        """Handle an -ERR line. After most errors other than those of permissions, the server hangs up."""
        if link.retired:
            self._log.debug("the NATS server at %s says: %s", link.opened.address, text)
            return
        if self._subscriptions.on_error(text, link.pings[0] if link.pings else None):
            return
        refused = _NO_PUBLISH.search(text)
        if refused:
            self.refused_publishes += 1
            if refused["subject"] and self.on_refused is not None:
                self.on_refused(_unquoted(refused["subject"]))
            self._complaints += 1
            now = trio.current_time()
            if now - self._complained_at < COMPLAINT_INTERVAL:
                return
            text += (
                f"; let the NATS user of this server publish there "
                f"({self._complaints} such refusals since the last report)"
            )
            self._complaints, self._complained_at = 0, now
        else:
            link.error = text
        self._log.error("NATS says: %s", text)

    def on_end(self, link: Link) -> None:
        """Note that a link has ended."""
        self._links.remove(link)
        if link.parser is not self._parser:
            self._received += link.parser.messages
        if link is not self._link:
            return
        self._link = None
        self.last_error = link.error
        self._lost = self._lost or link
        self._too_large = _TOO_LARGE in link.error.lower()
        if self._too_large:
            self.writer.closed_reason = _RECONNECTING.encode()
        elif self.on_lost is not None:
            self.on_lost()

    def _note_lost(self) -> None:
        """The first attempt to connect again has ended: call `on_lost` if that is still to come."""
        self.writer.closed_reason = None
        if self._too_large and self.on_lost is not None:
            self.on_lost()
        self._too_large = False

    # -- the maximum payload

    def _limit_payload(self, limit: int) -> None:
        self.writer.max_message = limit if limit > 0 else UNLIMITED_PAYLOAD

    async def watch_max_payload(self) -> None:
        """Notice changes of the maximum payload until cancelled. NATS tells them to new connections only.

        Only this task asks: a handshake needs the asyncio loop, which tasks of clients do not have.
        """
        while True:
            with trio.move_on_after(LIMIT_INTERVAL):
                await self._limit_wanted.wait()
            self._limit_wanted = trio.Event()
            await self._ask_max_payload()
            self._limit_asked = trio.current_time()
            self._limit_known.set()
            self._limit_known = trio.Event()

    async def check_max_payload(self) -> None:
        """Ask for the maximum payload again, at most once per second. Needs `watch_max_payload`."""
        if trio.current_time() - self._limit_asked >= LIMIT_PAUSE:
            self._limit_wanted.set()
            await self._limit_known.wait()

    async def _ask_max_payload(self) -> None:
        link = self._link
        if link is None:
            return
        limit = await read_max_payload(link.opened, self._name, self._credentials)
        if limit is None or link is not self._link:
            return
        before = self.max_payload
        self._limit_payload(limit)
        if self.max_payload != before:
            self._log.info("the maximum payload of NATS is now %d bytes, no longer %d", limit, before)

    # -- to another server

    async def _leave(self, links: trio.Nursery, link: Link) -> Link | None:
        """Move to another server, because the one of `link` is about to stop or silent. Returns the link that
        is used then, or None if it was lost before."""
        pause = FIRST_PAUSE
        failure = ""
        while link.is_open:
            if not link.stops and not link.silent:
                link.leaving = trio.Event()
                return link
            try:
                successor = await self._move(links, link)
            except NatsConnectError as error:
                successor = None
                if not failure:
                    failure = str(error)
                    self._log.warning(
                        "the NATS server at %s %s, and there is no other one yet: %s",
                        link.opened.address,
                        _why_left(link),
                        failure,
                    )
            if successor is not None:
                return successor
            with trio.move_on_after(pause):
                await link.over.wait()
            pause = min(pause * 2, LONGEST_PAUSE_BEFORE_STOP)
        return None

    async def _move(self, links: trio.Nursery, old: Link) -> Link | None:
        """Move from one link to a new one; see the module. Returns None if the new one is lost before it is
        used. Raises NatsConnectError."""
        # The address of the old server may lead to another one, if it is that of a proxy.
        servers = sorted(self.servers, key=lambda address: address.url == old.opened.address.url)
        opened = await self._open(servers)
        reason = _why_left(old)
        new = self._begin(links, opened, NatsParser())
        try:
            await self._hand_over(old, new)
            while new.is_open and await self._request_all(new):
                pass
            if not new.is_open:
                return None
            old.retired = True
            self._adopt(new)
        finally:
            if self._link is not new:
                new.close()
            if self._moving is not None:
                self._moving.set()
                self._moving = None
        self.moves += 1
        self._log.info(
            "moved to NATS %s at %s, because the server at %s %s",
            new.info.get("version", "?"),
            opened.address,
            old.opened.address,
            reason,
        )
        if old.is_open and old.silent:
            links.start_soon(self._await_rest, old)
            if self.on_lost is not None:
                self.on_lost()
        elif old.is_open:
            await self._finish([old], [each.sid for each in self._subscriptions.wanted])
            old.close()
        return new

    async def _await_rest(self, silent: Link) -> None:
        """Wait for the messages that a silent server has kept, which is back soon or never."""
        until = time.time_ns()
        answer = silent.ping()
        await answer.answered.wait()
        if answer.lost:
            reason = f"the NATS server at {silent.opened.address} was silent"
            self._tell_gap(silent.received_at, until, reason)
            return
        # It reads what other NATS servers have sent to it, and knows no end of that.
        await trio.sleep(PASSAGE_TIMEOUT)
        await self._finish([silent], [each.sid for each in self._subscriptions.wanted])
        silent.close()

    async def _hand_over(self, old: Link, new: Link) -> None:
        """Move the writer when all NATS servers know the subscriptions of the new link."""
        arrival = _Arrival()
        subject = f"{self.inboxes}.{secrets.token_hex(11)}"
        passage = self._subscriptions.add(subject, "", arrival.sink, lambda _: None)

        async def passes() -> bool:
            """Whether a message of the old link arrives at the new one, behind all earlier ones."""
            arrival.event = trio.Event()
            if old.is_open and not old.silent:
                old.writer.write(f"PUB {subject} 0\r\n\r\n".encode())
                with trio.move_on_after(PASSAGE_TIMEOUT):
                    await arrival.event.wait()
            return arrival.event.is_set()

        try:
            while new.is_open and await self._request_all(new):
                pass
            if routed := await passes():
                await trio.sleep(SPREAD_SECONDS)
            self._moving = trio.Event()
            await self._move_writer(old, new, passes if routed else None)
        finally:
            self.unsubscribe(passage.sid)

    async def _request_all(self, link: Link) -> bool:
        """Request the subscriptions that a link lacks, and wait for answers. Returns whether any lacked."""
        pings = []
        for subscription in self._subscriptions.wanted:
            if subscription.sid not in link.requested:
                link.parser.attach(subscription.sid, subscription.sink)
                pings.append(link.ping(subscription))
        for ping in pings:
            await link.wait_answer(ping)
        return bool(pings)

    async def _move_writer(self, old: Link, new: Link, passes: Callable[[], Awaitable[bool]] | None) -> None:
        """Let the writer continue at the new link, after the old server has processed everything. `passes`
        waits for what is still on the route to the new server, which later messages would overtake."""
        if old.is_open:
            old.opened.stream.replace_output(SendBuffer(self._turn))
        if not old.silent:
            await old.wait_answer(old.ping())
        if passes is not None:
            await passes()
        link = new if new.is_open else old
        if link.is_open:
            link.opened.stream.replace_output(self.writer)
        else:
            self.writer.close()

    async def _ask_again(self, link: Link) -> None:
        """Retry refused subscriptions until NATS accepts them."""
        await link.ping().answered.wait()  # after the answers to the requests for all subscriptions
        self._end_gap()
        pause = FIRST_RETRY
        while True:
            with trio.move_on_after(pause) as waiting:
                await self._subscriptions.wait_news()
            if not waiting.cancelled_caught:
                pause = FIRST_RETRY
                await trio.sleep(pause)  # one cause refuses many, logged in one line
            self._subscriptions.report()
            asked = [link.ping(each) for each in self._subscriptions.longest_missing(RETRIES_AT_ONCE)]
            for ping in asked:
                await ping.answered.wait()
            pause = min(pause * 2, LONGEST_RETRY) if asked else math.inf

    def _end_gap(self) -> None:
        """Report that messages may be missing, if the connection was lost and is complete again."""
        link, lost = self._link, self._lost
        if link is None or lost is None:
            return
        self._lost = None
        if link.info.get("server_id") == lost.info.get("server_id"):
            reason = (
                "NATS had closed the connection, as it does when a server stands still or reads too slowly, "
                "or the network has failed"
            )
        else:
            reason = "the connection to NATS was lost"
        reason += f" ({lost.error})" if lost.error else ""
        self._tell_gap(lost.received_at, time.time_ns(), reason)

    def _tell_gap(self, since: int, until: int, reason: str) -> None:
        """Report that messages may be missing, if not only servers use the subjects here."""
        own = self.inboxes.rpartition(".")[0] + "."
        if self.on_gap is not None and any(
            not each.subject.startswith(own) for each in self._subscriptions.wanted
        ):
            self.on_gap(Gap(since, until, reason))


class _Arrival:
    """Waits for a message."""

    def __init__(self) -> None:
        self.event = trio.Event()
        self.sink = CollectingSink(self)

    def on_messages(self) -> None:
        self.event.set()


def _why_left(link: Link) -> str:
    return "is about to stop" if link.stops else "does not answer"


def _unquoted(subject: str) -> str:
    """Return a subject that NATS has quoted as Go does, which is how Python quotes, too."""
    try:
        return str(ast.literal_eval(subject))
    except (SyntaxError, ValueError):
        return subject


def _silent(consequence: str = "") -> str:
    text = f"NATS has been silent for {FLUSH_TIMEOUT:.0f} s"
    return f"{text}: {consequence}" if consequence else text

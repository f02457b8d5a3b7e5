"""A link: one TCP connection to one NATS server, after its handshake.

A `NatsConnection` has one link, or two while it migrates between NATS servers (`migration.py`). Incoming
data is parsed in C. NATS processes commands in order, so a command is confirmed by sending a PING after it
and waiting for the PONG.

Invariants:
* `pings` has one entry for each outstanding PING, in order, so each PONG matches the first entry.
* When the send buffer is detached, this link still sends what was written earlier. Later writes wait for the
  next link.
* A link to an unresponsive server stays open for a minute unless the connection finds another server, because
  it may still recover and deliver buffered messages.
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
import re
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from typing import Any, Protocol

import trio

from liftbridge.native._wire import NatsParser, ProtocolError
from liftbridge.net.nats.subscriptions import NatsSubscription, PendingPing, SubscriptionTable
from liftbridge.net.nats.transport import EstablishedConnection
from liftbridge.net.sockets import SendBuffer
from liftbridge.util.containment import report_failure

FLUSH_TIMED_OUT = "NATS does not respond"
# After this many unanswered PINGs, a link is silent: nobody waits for it, and a migration begins. The second
# number closes it.
SILENT_PINGS = 4
LOST_PINGS = 60
# Any client can crash an older server that requires no login (GHSA-q59r-vq66-pxc2). See also pyproject.toml.
MIN_VERSION = (2, 14, 3)


class LinkObserver(Protocol):
    """What links report to. `NatsConnection` in connection.py implements and documents it."""

    pace: Callable[[int], Awaitable[None] | None] | None

    def on_current(self, link: NatsLink) -> None: ...
    def on_info(self, link: NatsLink) -> None: ...
    def on_error(self, link: NatsLink, text: str) -> None: ...
    def on_silence_over(self, link: NatsLink) -> None: ...
    def on_end(self, link: NatsLink) -> None: ...


class NatsLink:
    """One TCP connection to a NATS server. The task `run` owns it.

    Attributes:
        over: set when the link has closed.
        leaving: set when the server announces its shutdown or stops responding, and when the link closes.
        retired: whether another link has replaced this one, after which errors are ignored.
        error: why the link has ended.
        requested: the ids of the subscriptions that were requested on this link.
        covered_until: when the last answered PING was sent, in ns since the epoch. Its PONG came behind all
            messages that the server had for this link at that time.
        is_drained: whether it has no subscriptions, and all their messages have arrived.
        displacements: how often an optional subscription has given way to a required one.
    """

    def __init__(
        self,
        observer: LinkObserver,
        opened: EstablishedConnection,
        parser: NatsParser,
        subscriptions: SubscriptionTable,
        log: logging.Logger,
        ping_interval: float,
    ) -> None:
        self.opened = opened
        self.parser = parser
        self.is_open = True
        self.over = trio.Event()
        self.leaving = trio.Event()
        self.retired = False
        self.error = ""
        self.covered_until = time.time_ns()
        self.is_drained = False
        self.displacements = 0
        self.pings: deque[PendingPing] = deque()  # outstanding PINGs, oldest first
        self.requested: set[int] = set()
        self._observer = observer
        self._subscriptions = subscriptions
        self._log = log
        self._ping_interval = ping_interval
        self._now = trio.lowlevel.current_clock().current_time  # faster than `trio.current_time`
        self._last_received = self._now()
        self._unanswered = 0  # PINGs that have timed out since data last arrived
        self._pause: Awaitable[None] | None = None  # awaited before the next read
        self._pacing = False
        self._scope = trio.CancelScope()
        self._waiting: set[trio.CancelScope] = set()  # the calls of `wait_answer`
        parser.reset()
        parser.feed(opened.early)

    @property
    def writer(self) -> SendBuffer:
        """The send buffer, which `NatsConnection` replaces with its own."""
        return self.opened.stream.output

    @property
    def info(self) -> dict[str, Any]:
        """The fields of the NATS server's INFO lines."""
        return self.opened.server_info

    @property
    def server_name(self) -> str:
        return str(self.info.get("server_name", ""))

    @property
    def stops(self) -> bool:
        """Whether the NATS server is in lame duck mode, and so about to stop."""
        return bool(self.info.get("ldm"))

    @property
    def version(self) -> tuple[int, ...] | None:
        """The version of the NATS server, or None if that is unknown."""
        version = re.match(r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})", str(self.info.get("version")))
        return None if version is None else tuple(map(int, version.groups()))

    @property
    def is_outdated(self) -> bool:
        """Whether the NATS server is older than `MIN_VERSION`."""
        return (self.version or MIN_VERSION) < MIN_VERSION

    @property
    def silent(self) -> bool:
        """Whether the NATS server has stopped responding to PINGs."""
        return self._unanswered >= SILENT_PINGS

    # -- requests

    def ping(self, subscription: NatsSubscription | None = None) -> PendingPing:
        """Send a PING, after a SUB for `subscription` if given. Its PONG confirms all earlier commands."""
        ping = PendingPing(subscription, lost=not self.is_open, sent_at=self._now())
        if ping.lost:
            ping.answered.set()
            return ping
        self.pings.append(ping)
        if subscription is not None:
            self.requested.add(subscription.sid)
        self.writer.write(b"PING\r\n" if subscription is None else subscription.command + b"PING\r\n")
        return ping

    def unsubscribe(self, sids: Collection[int]) -> None:
        """End subscriptions. Messages in flight still arrive."""
        self.requested.difference_update(sids)
        if self.is_open:
            self.writer.write(b"".join(b"UNSUB %d\r\n" % sid for sid in sids))

    async def wait_answer(self, ping: PendingPing) -> None:
        """Wait for a PONG, for the end of the link, or until it is silent.

        There is no fixed timeout, because all earlier messages have to be read before the PONG.
        """
        if ping.answered.is_set():
            return
        with trio.CancelScope() as scope:
            if self.silent:
                scope.cancel()
            self._waiting.add(scope)
            try:
                await ping.answered.wait()
            finally:
                self._waiting.remove(scope)

    def close(self) -> None:
        self._scope.cancel()

    # -- the task

    async def run(self) -> None:
        """Use the connection until it breaks or `close` is called."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    for task in (self._read, self._keep_alive):
                        nursery.start_soon(self._until_broken, task, nursery.cancel_scope)
        finally:
            self.is_open = False
            self.opened.stream.close()
            for ping in self.pings:
                ping.lost = True
                ping.answered.set()
            self.pings.clear()
            self._observer.on_end(self)
            self.leaving.set()
            self.over.set()

    async def _until_broken(self, task: Callable[[], Awaitable[None]], scope: trio.CancelScope) -> None:
        try:
            await task()
        except OSError as error:
            self.error = self.error or str(error)
        except ProtocolError as error:
            self.error = str(error)
            self._log.error("%s", error)
        except Exception as error:
            self.error = f"an unexpected {type(error).__name__}"
            report_failure("nats", None, error)
        scope.cancel()

    async def _read(self) -> None:
        self._parse()  # data that came with the handshake
        while await self.opened.stream.read(self._on_received):
            assert self._pause is not None, "the reader stops only for a pause"
            # While reading is paused, a lack of data does not mean that the server is unresponsive.
            self._pacing = True
            await self._pause
            self._pacing = False
            self._pause = None
            self._last_received = trio.current_time()

    def _on_received(self, data: memoryview) -> bool:
        """Handle data from the NATS server, and return whether reading may continue without a pause."""
        self.parser.feed(data)
        self._last_received = self._now()
        was_silent = self._unanswered >= SILENT_PINGS
        self._unanswered = 0
        if was_silent:
            self._observer.on_silence_over(self)
        before = self.parser.messages
        self._parse()
        if self._observer.pace is not None:
            self._pause = self._observer.pace(self.parser.messages - before)
        return self._pause is None

    def _parse(self) -> None:
        """Parse the received data and notify the owners of the sinks."""
        now = time.time_ns()
        while (line := self.parser.dispatch_messages(now)) is not None:
            self._control(line)

    def _control(self, line: bytes) -> None:
        verb = line[:4].upper()
        if verb == b"PING":
            self.writer.write(b"PONG\r\n")
        elif verb == b"PONG":
            if self.pings:
                self._on_pong(self.pings.popleft())
        elif verb == b"-ERR":
            self._observer.on_error(self, line[4:].decode("utf-8", "replace").strip().strip("'"))
        elif verb == b"INFO":
            with contextlib.suppress(ValueError, RecursionError):
                info = json.loads(line[4:])
                if isinstance(info, dict):
                    self.info.update(info)
                    self._observer.on_info(self)
                    if self.stops:
                        self.leaving.set()
        elif verb[:3] != b"+OK":
            raise ProtocolError(f"not the NATS protocol: {line[:80]!r}")

    def _on_pong(self, ping: PendingPing) -> None:
        self.covered_until = ping.sent_ns
        ping.answered_at = self._last_received
        subscription = ping.subscription
        table = self._subscriptions
        if subscription is not None and (displaced := table.displaced_by(subscription, ping.refusal)):
            self.writer.write(b"UNSUB %d\r\n" % displaced.sid + subscription.command + b"PING\r\n")
            refusal = ping.refusal
            ping.refusal = ""
            self.displacements += 1
            self.pings.append(ping)  # its caller waits for the second attempt
            table.resolve(displaced, refusal)
            return
        if subscription is not None:
            table.resolve(subscription, ping.refusal)
        ping.answered.set()

    async def _keep_alive(self) -> None:
        """Send PINGs and count the unanswered ones.

        Counting PINGs rather than seconds avoids blaming NATS for time in which this process was suspended.
        """
        asked = -math.inf
        while True:
            await trio.sleep(self._ping_interval)
            if self._pacing and self.opened.stream.error is not None:
                raise self.opened.stream.error  # a write error, which the paused reader cannot see
            if self._last_received < asked and not self._pacing:
                self._unanswered += 1
                if self._unanswered == LOST_PINGS:
                    raise OSError(f"NATS was silent for {trio.current_time() - self._last_received:.1f} s")
                if self.silent:
                    self.leaving.set()
                    for scope in self._waiting:
                        scope.cancel()
            asked = trio.current_time()
            self.ping()


class LinkSet:
    """Starts the links of one connection, and knows which of them are open.

    Attributes:
        writer: the connection's send buffer.
        current: the link on which the connection writes, or None while it is disconnected.
        all: `current` and, during a migration, the other link.
        parser: belongs to `current`, or to the next link while disconnected.
        migrated_at: when messages last arrived on two links.
    """

    def __init__(
        self,
        observer: LinkObserver,
        writer: SendBuffer,
        subscriptions: SubscriptionTable,
        log: logging.Logger,
        ping_interval: float,
    ) -> None:
        self.writer = writer
        self.current: NatsLink | None = None
        self.all: list[NatsLink] = []
        self.parser = NatsParser()
        self.migrated_at = -math.inf
        self._received = 0  # messages counted by the parsers of closed links
        self._observer = observer
        self._subscriptions = subscriptions
        self._log = log
        self._ping_interval = ping_interval

    @property
    def is_migrating(self) -> bool:
        """Whether messages arrive on two links, and so in no order."""
        return sum(not link.is_drained for link in self.all) > 1

    def has_migrated_within(self, seconds: float) -> bool:
        """Return whether the messages of the last `seconds` may have arrived out of order."""
        return self.is_migrating or trio.current_time() < self.migrated_at + seconds

    @property
    def messages(self) -> int:
        """The number of messages that all links have received, including closed ones."""
        others = [link.parser.messages for link in self.all if link.parser is not self.parser]
        return self._received + self.parser.messages + sum(others)

    def start(self, tasks: trio.Nursery, opened: EstablishedConnection, parser: NatsParser) -> NatsLink:
        """Create a link, and start its task."""
        link = NatsLink(self._observer, opened, parser, self._subscriptions, self._log, self._ping_interval)
        self.all.append(link)
        tasks.start_soon(link.run)
        return link

    def start_current(self, tasks: trio.Nursery, opened: EstablishedConnection) -> NatsLink:
        """Start a link while there is no other one, and give it the send buffer and all subscriptions."""
        opened.stream.replace_output(self.writer)
        link = self.start(tasks, opened, self.parser)
        for subscription in self._subscriptions.active:
            link.ping(subscription)
        self.make_current(link)
        return link

    def make_current(self, link: NatsLink) -> None:
        self.current = link
        self.parser = link.parser
        self._observer.on_current(link)

    def remove(self, link: NatsLink) -> None:
        """Forget a link that has closed."""
        if self.is_migrating:
            self.migrated_at = trio.current_time()
        self.all.remove(link)
        if link.parser is not self.parser:
            self._received += link.parser.messages
        if link is self.current:
            self.current = None

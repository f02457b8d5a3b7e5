"""One connection to one NATS server, from the end of its handshake to its end.

A `NatsConnection` has one link, and two while it moves from one NATS server to another (`connection.py`). The
reader parses in C. A PING follows what has to be confirmed, and its PONG comes after everything that NATS has
sent before.

Invariants:
* `pings` has an entry for each PING, in order, so that each PONG finds its own.
* When the send buffer is taken away, this link still sends what was written before. What is written later
  waits for the next link.
* A silent server is left for another one long before it is given up. It may be back, with messages that it
  has kept.
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING, Any

import trio

from liftbridge.native._wire import NatsParser, ProtocolError
from liftbridge.net.nats.subscriptions import Ping, Subscription
from liftbridge.net.nats.transport import OpenConnection
from liftbridge.net.sockets import SendBuffer

if TYPE_CHECKING:
    from liftbridge.net.nats.connection import NatsConnection

FLUSH_TIMEOUT = 10.0  # without data from the server
# The numbers of unanswered PINGs after which a link is left, and after which it is over.
SILENT_PINGS = 2
LOST_PINGS = 12
READ_BYTES = 512 * 1024


class Link:
    """See the module. `run` is the task that owns it.

    Arguments:
        parser: has the sinks.

    Attributes:
        is_open: whether the link is usable.
        over: set when it is not any more.
        leaving: set when the server says that it is about to stop, when it is silent, and at the end of the
            link.
        retired: whether another link has taken over. Then errors do not matter any more.
        error: why the link has ended.
        requested: the ids of subscriptions that were requested here.
        received_at: when the server has last sent something, ns since the epoch.
    """

    def __init__(
        self,
        owner: NatsConnection,
        opened: OpenConnection,
        parser: NatsParser,
        *,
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
        self.received_at = time.time_ns()
        self.pings: deque[Ping] = deque()  # without a PONG, the oldest first
        self.requested: set[int] = set()
        self._owner = owner
        self._log = log
        self._ping_interval = ping_interval
        self._last_received = trio.current_time()
        self._unanswered = 0  # PINGs since then, each with time for an answer
        self._pause: Awaitable[None] | None = None  # awaited before the next read
        self._pacing = False
        self._scope = trio.CancelScope()
        parser.reset()
        parser.feed(opened.early)
        opened.stream.max_read = READ_BYTES

    @property
    def writer(self) -> SendBuffer:
        """The send buffer, which `NatsConnection` replaces with its own."""
        return self.opened.stream.output

    @property
    def info(self) -> dict[str, Any]:
        """What the server says about itself."""
        return self.opened.server_info

    @property
    def stops(self) -> bool:
        """Whether the server is about to stop."""
        return bool(self.info.get("ldm"))

    @property
    def silent(self) -> bool:
        """Whether the server does not answer any more."""
        return self._unanswered >= SILENT_PINGS

    # -- requests

    def ping(self, subscription: Subscription | None = None) -> Ping:
        """Request a subscription, or only a confirmation that NATS has processed everything so far."""
        ping = Ping(subscription, lost=not self.is_open)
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

    async def wait_answer(self, ping: Ping) -> None:
        """Wait for a PONG, for the end of the link, or until the server is silent for FLUSH_TIMEOUT.

        All messages that NATS has sent before arrive before the PONG. Reading them may take longer.
        """
        while not ping.answered.is_set():
            since = trio.current_time()
            with trio.move_on_after(FLUSH_TIMEOUT):
                await ping.answered.wait()
            if self._last_received < since and not self._pacing:
                return

    def close(self) -> None:
        """End the link."""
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
            self._owner.on_end(self)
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
        scope.cancel()

    async def _read(self) -> None:
        self._parse()  # data that came with the handshake
        while await self.opened.stream.read(self._on_received):
            assert self._pause is not None, "the reader stops only for a pause"
            # While this side does not read, silence says nothing about the server.
            self._pacing = True
            await self._pause
            self._pacing = False
            self._pause = None
            self._last_received = trio.current_time()

    def _on_received(self, data: memoryview) -> bool:
        """Handle data from the server. Returns whether to continue at once."""
        self.parser.feed(data)
        self._last_received = trio.current_time()
        self._unanswered = 0
        self._parse()
        if self._owner.pace is not None:
            self._pause = self._owner.pace()
        return self._pause is None

    def _parse(self) -> None:
        """Parse the received data and notify the owners of the sinks."""
        self.received_at = now = time.time_ns()
        while (line := self.parser.hand_out(now)) is not None:
            self._control(line)

    def _control(self, line: bytes) -> None:
        verb = line[:4].upper()
        if verb == b"PING":
            self.writer.write(b"PONG\r\n")
        elif verb == b"PONG":
            if self.pings:
                ping = self.pings.popleft()
                if ping.subscription is not None:
                    self._owner.on_answer(ping.subscription, ping.refusal)
                ping.answered.set()
        elif verb == b"-ERR":
            self._owner.on_error(self, line[4:].decode("utf-8", "replace").strip().strip("'"))
        elif verb == b"INFO":
            with contextlib.suppress(ValueError, RecursionError):
                info = json.loads(line[4:])
                if isinstance(info, dict):
                    self.info.update(info)
                    self._owner.on_info(self)
                    if self.stops:
                        self.leaving.set()
        elif verb[:3] != b"+OK":
            raise ProtocolError(f"not the NATS protocol: {line[:80]!r}")

    async def _keep_alive(self) -> None:
        """Count unanswered PINGs, not seconds: if this process stood still, NATS was not silent."""
        asked = -math.inf
        while True:
            await trio.sleep(self._ping_interval)
            if self._pacing and self.opened.stream.error is not None:
                raise self.opened.stream.error  # of a write; the reader would only see it after its pause
            if self._last_received < asked and not self._pacing:
                self._unanswered += 1
                if self._unanswered == LOST_PINGS:
                    raise OSError(f"NATS was silent for {trio.current_time() - self._last_received:.1f} s")
                if self.silent:
                    self.leaving.set()
            asked = trio.current_time()
            self.ping()

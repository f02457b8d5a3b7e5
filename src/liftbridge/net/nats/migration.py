"""Migrates a `NatsConnection` from one working NATS server to another, without losing messages.

1. The new link requests all subscriptions. The old link then publishes a probe message, whose arrival on the
   new link proves that the old server knows the new subscriptions.
2. The send buffer switches to the new link once everything sent so far has reached the new server.
3. The connection takes the last step itself: after `PROPAGATION_DELAY`, the old link unsubscribes and reads
   the remaining messages. The old server forwards later messages from other NATS servers to the new one.

NATS gives each message to one member of a queue group. So each message reaches one of the two links, with no
loss or duplication, but in no particular order. Subscriptions without a queue group briefly get duplicates.

If the old server is not about to stop, the migration is optional. It then begins with an extra probe, and is
abandoned if that does not arrive.

Tests: tests/net/nats/test_nats_move.py.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Awaitable, Callable
from typing import Protocol

import trio

from liftbridge.native._wire import MessageCollectingSink
from liftbridge.net.nats.link import NatsLink
from liftbridge.net.nats.subscriptions import SubscriptionTable
from liftbridge.net.sockets import ReadCycle, SendBuffer

# The timeout for a message from the old NATS server to reach the new one.
ROUTING_TIMEOUT = 2.0
PROBE_INTERVAL = 0.05


class MigratingConnection(Protocol):
    """The part of `NatsConnection` that a migration uses. That class documents it."""

    writer: SendBuffer
    inboxes: str
    may_move: Callable[[], bool]
    on_migrating: Callable[[], None] | None

    @property
    def server_name(self) -> str: ...
    def unsubscribe(self, sid: int) -> None: ...


class LinkMigrator:
    """Carries out the migrations of one connection. `adopt` makes a link the connection's current one."""

    def __init__(
        self,
        owner: MigratingConnection,
        subscriptions: SubscriptionTable,
        read_cycle: ReadCycle,
        log: logging.Logger,
        adopt: Callable[[NatsLink], None],
    ) -> None:
        self._owner = owner
        self._subscriptions = subscriptions
        self._read_cycle = read_cycle
        self._log = log
        self._adopt = adopt
        self._switching: trio.Event | None = None  # exists while the send buffer changes links
        self._has_logged_no_route = False

    async def wait_switched(self) -> None:
        """Wait while the send buffer may be detached from the current link."""
        while self._switching is not None:
            await self._switching.wait()

    async def migrate(self, old: NatsLink, new: NatsLink) -> bool:
        """Take the first two steps, and return whether `new` has become the current link."""
        new.is_drained = True  # until it has the subscriptions
        try:
            if await self._switch(old, new):
                await self._request_all(new)
                if new.is_open:
                    self._adopt(new)
                    return True
            return False
        finally:
            if self._switching is not None:
                self._switching.set()
                self._switching = None

    async def _switch(self, old: NatsLink, new: NatsLink) -> bool:
        """Subscribe on the new link, and switch the send buffer once the old server knows of that.

        Returns False if the old link still works, and a migration is impossible or not permitted now.
        """
        arrival = _RoutingProbeReceiver()
        subject = f"{self._owner.inboxes}.{secrets.token_hex(11)}"
        probe_subscription = self._subscriptions.add(subject, "", arrival.sink, lambda _: None)

        async def probe_arrives() -> bool:
            """Publish probes on the old link, and return whether one arrives on the new link.

            They are repeated, because the old server drops them until it knows the new subscription.
            """
            payload = arrival.expect()
            with trio.move_on_after(ROUTING_TIMEOUT):
                while old.is_open and not old.silent and not arrival.event.is_set():
                    old.writer.write(f"PUB {subject} {len(payload)}\r\n{payload}\r\n".encode())
                    with trio.move_on_after(PROBE_INTERVAL):
                        await arrival.event.wait()
            return arrival.event.is_set()

        try:
            if not old.stops:
                new.parser.attach(probe_subscription.sid, probe_subscription.sink)
                new.ping(probe_subscription)
                is_routed = self._check_route(new, is_routed=await probe_arrives())
                if not (is_routed and self._owner.may_move()):
                    return False
                # The next probe proves something only if its subscription is requested after all others.
                self._owner.unsubscribe(probe_subscription.sid)
                probe_subscription = self._subscriptions.add(subject, "", arrival.sink, lambda _: None)
            new.is_drained = False
            if self._owner.on_migrating is not None:
                self._owner.on_migrating()
            await self._request_all(new)
            routed = await probe_arrives()
            self._switching = trio.Event()
            await self._switch_writer(old, new, probe_arrives if routed else None)
            return True
        finally:
            self._owner.unsubscribe(probe_subscription.sid)

    def _check_route(self, new: NatsLink, *, is_routed: bool) -> bool:
        if not (is_routed or self._has_logged_no_route):
            text = (
                "not switching to the NATS server at %s, because it gets no messages from %s; "
                "check its routes"
            )
            self._log.warning(text, new.opened.address, self._owner.server_name)
        self._has_logged_no_route = not is_routed
        return is_routed

    async def _request_all(self, link: NatsLink) -> None:
        """Request all subscriptions on a link, including those that are added while NATS responds."""
        while link.is_open and (
            missing := [s for s in self._subscriptions.active if s.sid not in link.requested]
        ):
            for subscription in missing:
                link.parser.attach(subscription.sid, subscription.sink)
            for ping in [link.ping(subscription) for subscription in missing]:
                await link.wait_answer(ping)

    async def _switch_writer(
        self, old: NatsLink, new: NatsLink, probe_arrives: Callable[[], Awaitable[bool]] | None
    ) -> None:
        """Attach the send buffer to the new link once the old server has processed everything.

        `probe_arrives` waits for messages that are still in transit between the two servers, which later
        messages could otherwise overtake.
        """
        if old.is_open:
            old.opened.stream.replace_output(SendBuffer(self._read_cycle))
        if not old.silent:
            await old.wait_answer(old.ping())
        if probe_arrives is not None:
            await probe_arrives()
        link = new if new.is_open else old
        if link.is_open:
            link.opened.stream.replace_output(self._owner.writer)
        else:
            self._owner.writer.close()


class _RoutingProbeReceiver:
    """The receiver of the probe messages. It sets `event` when the latest probe arrives."""

    def __init__(self) -> None:
        self.event = trio.Event()
        self.sink = MessageCollectingSink(self)
        self._round = 0

    def expect(self) -> str:
        """Return the payload of a new probe. Late repetitions of earlier ones are ignored from now on."""
        self.event = trio.Event()
        self._round += 1
        return str(self._round)

    def on_messages(self) -> None:
        if any(payload == b"%d" % self._round for _, _, payload in self.sink.take()):
            self.event.set()

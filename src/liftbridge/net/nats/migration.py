"""Migrates a `NatsConnection` from one working NATS server to another, without losing messages.

1. The new link requests all subscriptions. The old link then publishes a probe message, whose arrival on the
   new link proves that the old server knows the new subscriptions.
2. The send buffer switches to the new link once everything sent so far has reached the new server.
3. After `PROPAGATION_DELAY`, the old link unsubscribes and reads the remaining messages. The old server
   forwards later messages from other NATS servers to the new one.

NATS gives each message to one member of a queue group. So each message reaches one of the two links, with no
loss or duplication, but in no particular order. Subscriptions without a queue group briefly get duplicates.

If the old server is not about to stop, the migration is optional. It then begins with an extra probe, and is
abandoned if that does not arrive.

A server that stops responding cannot take part in these steps. Its link is closed as soon as another server
is reachable.

Tests: tests/net/nats/test_nats_move.py.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

import trio

from liftbridge.native._wire import MessageCollectingSink, NatsParser
from liftbridge.net.nats.dialer import NatsDialer
from liftbridge.net.nats.link import LinkSet, NatsLink
from liftbridge.net.nats.probes import identify
from liftbridge.net.nats.subscriber import NatsSubscriber
from liftbridge.net.nats.transport import EstablishedConnection, NatsConnectError
from liftbridge.net.sockets import SendBuffer
from liftbridge.util.backoff import ExponentialBackoff

# The timeout for a message from the old NATS server to reach the new one.
ROUTING_TIMEOUT = 2.0
PROBE_INTERVAL = 0.05
# The backoff between attempts to migrate away from a NATS server that is stopping or unresponsive.
FIRST_MIGRATION_DELAY = 0.05
MAX_MIGRATION_DELAY = 0.5
# The time for all NATS servers to begin using new subscriptions. A migration keeps the old ones no longer
# than this, because the messages of two links have no order.
PROPAGATION_DELAY = 0.1


class LinkMigrator:
    """Carries out the migrations of one connection.

    Arguments:
        new_inbox: returns an unused subject, for the probe messages.

    Attributes:
        may_move: returns whether a migration that is not necessary may begin now.
        on_migrating: called before messages begin to arrive on two links.
        moves: the number of moves to another server.

    In a server, `StandbyCoordinator` in `broker/partitions/intake` sets both callbacks.
    """

    def __init__(
        self,
        dialer: NatsDialer,
        links: LinkSet,
        subscriber: NatsSubscriber,
        new_inbox: Callable[[], str],
        log: logging.Logger,
    ) -> None:
        self.may_move: Callable[[], bool] = lambda: True
        self.on_migrating: Callable[[], None] | None = None
        self.moves = 0
        self._dialer = dialer
        self._links = links
        self._subscriber = subscriber
        self._new_inbox = new_inbox
        self._log = log
        self._switching: trio.Event | None = None  # exists while the send buffer changes links
        self._has_logged_no_route = False

    async def wait_switched(self) -> None:
        """Wait while the send buffer may be detached from the current link."""
        while self._switching is not None:
            await self._switching.wait()

    async def can_move_to_first(self) -> bool:
        """Return whether the first of the known servers responds, and is not the one in use."""
        link = self._links.current
        first = self._dialer.servers[0]
        if link is None or link.opened.address.url == first.url or not self.may_move():
            return False
        return await identify(first, self._dialer.name, self._dialer.credentials) not in (
            None,
            link.info.get("server_id"),
        )

    def move_to_first(self) -> None:
        """Begin one attempt to migrate to the first of the known servers."""
        if self._links.current is not None:
            self._links.current.leaving.set()

    async def leave(self, tasks: trio.Nursery, link: NatsLink) -> NatsLink | None:
        """Leave a NATS server that is stopping or unresponsive, retrying with backoff. One that works is
        left only for the first of the known servers, in a single attempt.

        Returns the link to use from now on, which may be `link`, or None if the connection was lost first.
        """
        backoff = ExponentialBackoff(FIRST_MIGRATION_DELAY, MAX_MIGRATION_DELAY)
        logged = False
        while link.is_open:
            link.leaving = trio.Event()
            must_leave = link.stops or link.silent
            # Try the old address too, but last: it may belong to a proxy that now leads to another server.
            servers = sorted(self._dialer.servers, key=lambda address: address.url == link.opened.address.url)
            try:
                if must_leave or link.opened.address.url != self._dialer.servers[0].url:
                    opened = await self._dialer.open(servers if must_leave else servers[:1])
                    if must_leave and link.is_open and not (link.stops or link.silent):
                        opened.stream.close()  # the old server has recovered meanwhile
                    elif (successor := await self._move(tasks, link, opened)) is not None:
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
        self, tasks: trio.Nursery, old: NatsLink, opened: EstablishedConnection
    ) -> NatsLink | None:
        """Replace a link. Returns the new one, or None if that could not be used."""
        reason = _migration_reason(old)
        if old.silent or not old.is_open:
            old.error = old.error or "NATS does not respond"
            old.close()
            await old.over.wait()
            new = self._links.start_current(tasks, opened)
        elif not await self._migrate(old, new := self._links.start(tasks, opened, NatsParser())):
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
            link.is_drained = await self._subscriber.retire([link], set(link.requested), PROPAGATION_DELAY)
            self._links.migrated_at = trio.current_time()
        link.close()

    async def _migrate(self, old: NatsLink, new: NatsLink) -> bool:
        """Take the first two steps, and return whether `new` has become the current link."""
        new.is_drained = True  # until it has the subscriptions
        try:
            if await self._switch(old, new):
                await self._request_all(new)
                if new.is_open:
                    self._links.make_current(new)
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
        subject = self._new_inbox()
        probe_subscription = self._subscriber.table.add(subject, "", arrival.sink, lambda _: None)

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
                is_routed = self._check_route(old, new, is_routed=await probe_arrives())
                if not (is_routed and self.may_move()):
                    return False
                # The next probe proves something only if its subscription is requested after all others.
                self._subscriber.unsubscribe(probe_subscription.sid)
                probe_subscription = self._subscriber.table.add(subject, "", arrival.sink, lambda _: None)
            new.is_drained = False
            if self.on_migrating is not None:
                self.on_migrating()
            await self._request_all(new)
            routed = await probe_arrives()
            self._switching = trio.Event()
            await self._switch_writer(old, new, probe_arrives if routed else None)
            return True
        finally:
            self._subscriber.unsubscribe(probe_subscription.sid)

    def _check_route(self, old: NatsLink, new: NatsLink, *, is_routed: bool) -> bool:
        if not (is_routed or self._has_logged_no_route):
            text = (
                "not switching to the NATS server at %s, because it gets no messages from %s; "
                "check its routes"
            )
            self._log.warning(text, new.opened.address, old.server_name)
        self._has_logged_no_route = not is_routed
        return is_routed

    async def _request_all(self, link: NatsLink) -> None:
        """Request all subscriptions on a link, including those that are added while NATS responds."""
        while link.is_open and (
            missing := [s for s in self._subscriber.table.active if s.sid not in link.requested]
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
            old.opened.stream.replace_output(SendBuffer(self._dialer.read_cycle))
        if not old.silent:
            await old.wait_answer(old.ping())
        if probe_arrives is not None:
            await probe_arrives()
        link = new if new.is_open else old
        if link.is_open:
            link.opened.stream.replace_output(self._links.writer)
        else:
            self._links.writer.close()


def _migration_reason(link: NatsLink) -> str:
    if link.stops:
        return "is about to stop"
    return "does not answer" if link.silent else "is not the first choice of this server"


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

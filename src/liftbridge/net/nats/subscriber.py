"""Begins, changes and ends the subscriptions of a `NatsConnection` on the links that it has at the moment.

Invariant: a subscription is in the table (`subscriptions.py`) from `subscribe` to `unsubscribe`. During that
time each new link requests it, and it is retried until NATS accepts it.

Tests: tests/net/nats/test_nats_subscriptions.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial

import trio

from liftbridge.native._wire import DiscardingSink, NatsParser, SubscriptionSink
from liftbridge.net.nats.link import FLUSH_TIMED_OUT, LinkSet, NatsLink
from liftbridge.net.nats.subscriptions import SubscriptionTable, is_at_limit


class NatsPermissionError(Exception):
    """NATS does not permit the use of a subject."""


class NatsSubscriber:
    """The subscriptions of one connection.

    After each read, `on_messages()` is called on the owner of every sink that has received messages.
    """

    def __init__(self, links: LinkSet, table: SubscriptionTable, log: logging.Logger) -> None:
        self.table = table
        self._links = links
        self._log = log

    @property
    def missing(self) -> Mapping[str, str]:
        """The subjects that NATS refuses, with its reasons. They are retained while disconnected."""
        return self.table.missing

    @property
    def refusals(self) -> int:
        """The number of refused and revoked subscriptions. Retries do not count."""
        return self.table.refusals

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
        reader calls it. It is not called at the end of a connection; see `NatsConnection.connected`.

        Without `on_change`, an initial refusal ends the subscription and raises NatsPermissionError.
        """
        subscription = self.table.add(subject, queue, sink, on_change)
        sid = subscription.sid
        self._links.parser.attach(sid, sink)
        link = self._links.current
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
        subscription = self.table.add(subject, queue, sink, on_change)
        subscription.is_optional = is_optional
        self._links.parser.attach(subscription.sid, sink)
        if self._links.current is not None:
            self._links.current.ping(subscription)
        return subscription.sid

    async def wait_answers(self) -> None:
        """Wait until NATS has responded to all requests so far, has timed out, or is disconnected."""
        link = self._links.current
        if link is None or not link.pings:
            return
        displacements = link.displacements
        await link.wait_answer(link.pings[-1])
        if link.displacements != displacements and link.pings:
            await link.wait_answer(link.pings[-1])  # for the second attempts

    async def find_forbidden(self, subjects: Collection[str], queue: str) -> dict[str, str]:
        """Try subscriptions, and return the subjects that NATS forbids, with its reasons.

        A limit on the number of subscriptions forbids no subject, and neither does a missing answer. The
        messages that arrive meanwhile are dropped.
        """
        answers: dict[str, str] = {}
        sink = DiscardingSink()
        sids = [
            self.request(subject, sink, queue, partial(answers.__setitem__, subject), is_optional=True)
            for subject in subjects
        ]
        try:
            await self.wait_answers()
        finally:
            for sid in sids:
                self.unsubscribe(sid)
        return {subject: why for subject, why in answers.items() if why and not is_at_limit(why)}

    def set_optional(self, sid: int, *, is_optional: bool) -> None:
        """Say whether a subscription gives way to others at NATS's limit (`subscriptions.py`)."""
        subscription = self.table.get(sid)
        if subscription is not None and subscription.is_optional != is_optional:
            self.table.set_optional(subscription, is_optional=is_optional)
            if subscription.refusal and not is_optional and self._links.current is not None:
                self._links.current.ping(subscription)

    def unsubscribe(self, sid: int) -> None:
        """Unsubscribe immediately, even during `finish`. Messages in flight are dropped and counted."""
        self.table.remove(sid)
        for link in self._links.all:
            link.unsubscribe([sid])
        self._detach(sid)

    def _detach(self, sid: int) -> list[NatsParser]:
        """Remove the sink of a subscription, and return the parsers that had it."""
        parsers = []
        for parser in {self._links.parser, *(link.parser for link in self._links.all)}:
            with suppress(KeyError):  # only one of two links may have it
                parser.detach(sid)
                parsers.append(parser)
        return parsers

    def change_sink(self, sid: int, sink: SubscriptionSink) -> None:
        """Deliver the messages of a subscription to another sink, including those in flight."""
        if (subscription := self.table.get(sid)) is not None:
            subscription.sink = sink
        for parser in self._detach(sid):
            parser.attach(sid, sink)

    def change_queue(self, sid: int, queue: str) -> None:
        """Move a subscription to another queue group, or cut its overlap short if `finish` was called.

        It misses messages that NATS routes at that moment. Two groups cannot overlap, because both would get
        every message.
        """
        if (subscription := self.table.get(sid)) is not None:
            subscription.queue = queue
        for link in self._links.all:
            if sid in link.requested:
                link.unsubscribe([sid])
                if subscription is not None and not link.retired:
                    link.ping(subscription)

    async def finish(self, sids: Collection[int], overlap: float = 0) -> None:
        """End subscriptions after `overlap` seconds, and wait until the messages in flight have arrived or
        NATS has timed out. They are not restored on a new link meanwhile."""
        for sid in sids:
            self.table.remove(sid)
        try:
            if sids:
                await self.retire(self._links.all, sids, overlap)
        finally:
            for sid in sids:
                self._detach(sid)

    async def retire(self, links: Collection[NatsLink], sids: Collection[int], overlap: float) -> bool:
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
                self._log.warning("%s: messages in flight may be lost", FLUSH_TIMED_OUT)
        return all(ping.answered.is_set() and not ping.lost for _, ping in pings)

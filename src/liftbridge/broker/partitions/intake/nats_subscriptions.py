"""The NATS subscriptions of a partition: one for each of its subjects, all in one queue group.

NATS gives a message to one member of a queue group, even if the members subscribe to different subjects. So a
message that matches two subjects arrives once, and this server need not check subjects for overlaps.
All subscriptions use one connection and one sink, so the messages of a publisher keep their order
over all subjects.

The subscription to a removed subject stays for `OVERLAP`, because NATS may still be routing a message to it
that an added subject matches too (`NatsSubscriber.finish`). Meanwhile it also gets a share of the new
messages that match both. A filter passes these on, and drops the ones that match no current subject.

A change of role on this server replaces no subscription: the new role attaches its own sink (`set_sink`).

Invariants:
- A message that matches both the old and the new subjects arrives exactly once.
- Messages in flight for a removed subject still reach the sink. Those published after `wait_changed` do not.

Tests: tests/system/server/test_server_subjects.py, tests/system/clustering/test_several_subjects.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Generic, TypeVar

import trio

from liftbridge.native._wire import PartitionSink, SubjectFilterSink, SubscriptionSink
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.migration import PROPAGATION_DELAY

# How long the subscription to a removed subject stays, in seconds.
OVERLAP = 30.0
# The overlap in a load-balance group, or if NATS refuses a new subject. Nothing is filtered during this time,
# and the edit of the stream waits for it.
SHORT_OVERLAP = 2.0

Sink = TypeVar("Sink", bound=SubscriptionSink)


class SubjectSubscriptions(Generic[Sink]):
    """Subscriptions in one queue group, and the sink that gets their messages.

    Arguments:
        spawn: starts a task that ends with the server.

    Attributes:
        active: whether the subscriptions have started and not yet ended.
        is_balanced: whether other streams are in the queue group.
    """

    __slots__ = (
        "_changed",
        "_connection",
        "_ended",
        "_is_optional",
        "_leaving",
        "_on_change",
        "_refused",
        "_sids",
        "_spawn",
        "_subjects",
        "active",
        "group",
        "is_balanced",
        "sink",
    )

    def __init__(
        self,
        connection: NatsConnection,
        spawn: Callable[[Callable[[], Awaitable[None]]], None],
        group: str,
        sink: Sink,
        *,
        is_balanced: bool,
    ) -> None:
        self._connection = connection
        self._spawn = spawn
        self._subjects: Sequence[str] = ()
        self._sids: dict[str, int] = {}
        # The subscriptions to removed subjects, by id. The subject is "" once its messages are dropped.
        self._leaving: dict[int, str] = {}
        self._refused: dict[str, str] = {}
        self._on_change: Callable[[], None] | None = None  # None until `begin`
        self._changed: trio.Event | None = None  # set when NATS has processed the last change
        self._ended = False
        self._is_optional = False
        self.active = False
        self.group = group
        self.is_balanced = is_balanced
        self.sink = sink

    @property
    def has_ended(self) -> bool:
        return self._ended

    @property
    def refused(self) -> dict[str, str]:
        """The subjects that NATS refuses, with its reasons."""
        return self._refused

    def set_subjects(self, subjects: Sequence[str]) -> None:
        """Change the subscribed subjects. Before `begin`, this only records them."""
        before = self._subjects
        self._subjects = subjects
        if self._on_change is None or self._ended or subjects == before:
            return
        self._request()
        removed = {self._sids.pop(subject): subject for subject in before if subject not in subjects}
        self._leaving |= removed
        self._update_filter()
        for subject in removed.values():
            self._update_refused(subject, "")
        self._changed = trio.Event()
        self._spawn(partial(self._complete_change, list(removed), self._changed))

    def set_group(self, group: str) -> None:
        """Move the subscriptions to another queue group."""
        if group != self.group:
            self.group = group
            for sid in (*self._leaving, *self._sids.values()):
                self._connection.subscriptions.change_queue(sid, group)

    def set_optional(self, *, is_optional: bool) -> None:
        """Set whether the subscriptions are dropped in favor of others when NATS limits their number."""
        if is_optional != self._is_optional:
            self._is_optional = is_optional
            for sid in self._sids.values():
                self._connection.subscriptions.set_optional(sid, is_optional=is_optional)

    def set_sink(self, sink: Sink) -> None:
        """Deliver all further messages to another sink."""
        self.sink = sink
        for sid in self._sids.values():
            self._connection.subscriptions.change_sink(sid, sink)
        self._update_filter()

    def _update_filter(self) -> None:
        if self._leaving:
            recorded = SubjectFilterSink(self.sink, [*self._subjects, *filter(None, self._leaving.values())])
            for sid in self._leaving:
                self._connection.subscriptions.change_sink(sid, recorded)

    def _request(self) -> None:
        for subject in self._subjects:
            if subject not in self._sids:
                answered = partial(self._update_refused, subject)
                self._sids[subject] = self._connection.subscriptions.request(
                    subject, self.sink, self.group, answered, is_optional=self._is_optional
                )

    async def _complete_change(self, removed: Sequence[int], changed: trio.Event) -> None:
        await self._connection.subscriptions.wait_answers()
        # In a load-balance group, the filter would drop messages that another stream has to store. And if
        # NATS refuses a subject, the old subscriptions may be what exceeds its `max_subscriptions`.
        must_end_soon = self.is_balanced or bool(self._refused)
        if removed and not must_end_soon:
            await trio.sleep(PROPAGATION_DELAY)
            await self._connection.drain()
            self._leaving |= {sid: "" for sid in removed if sid in self._leaving}
            self._update_filter()
            changed.set()
        await self._connection.subscriptions.finish(removed, SHORT_OVERLAP if must_end_soon else OVERLAP)
        self._leaving = {sid: subject for sid, subject in self._leaving.items() if sid not in removed}
        self._update_filter()
        changed.set()

    def _update_refused(self, subject: str, refusal: str) -> None:
        assert self._on_change is not None, "subscriptions are requested after `begin`"
        if refusal and subject in self._sids:
            self._refused[subject] = refusal
        elif self._refused.pop(subject, None) is None:
            return
        self._on_change()

    def start(self, on_change: Callable[[], None]) -> None:
        """Subscribe without waiting for NATS. `on_change` is called whenever `refused` changes."""
        self._on_change = on_change
        self.active = True
        self._request()

    async def begin(self, on_change: Callable[[], None]) -> None:
        """Call `start`, and wait for NATS to respond. A new role calls this again, with its own callback."""
        if self._ended:
            return
        self.start(on_change)
        self.active = False
        try:
            await self._connection.subscriptions.wait_answers()
        except BaseException:
            self.end()
            raise
        self.active = not self._ended

    async def wait_changed(self) -> None:
        """Wait until NATS has processed the last `set_subjects` call."""
        if self._changed is not None:
            await self._changed.wait()

    def detach(self) -> Sequence[int]:
        """Give up ownership of the subscriptions without ending them, and return their ids."""
        sids = [*self._sids.values(), *self._leaving]
        self._sids = {}
        self._leaving = {}
        self._ended = True
        self.active = False
        return sids

    def end(self) -> None:
        """Unsubscribe immediately. Messages in flight are dropped without an ack."""
        for sid in self.detach():
            self._connection.subscriptions.unsubscribe(sid)

    async def finish(self) -> None:
        """Unsubscribe, and wait until the messages that NATS has sent have arrived."""
        if sids := self.detach():
            await self._connection.subscriptions.finish(sids)


class NatsSubscriptions(SubjectSubscriptions[PartitionSink]):
    """The subscriptions of one replica."""

    __slots__ = ()

    can_join = True  # whether they can be in one queue group with those of another server

    def release(self) -> None:
        """After `detach`, stop the messages from other subscriptions (`shared_subscriptions.py`)."""

"""The NATS subscriptions of a partition: one for each of its subjects, all in one queue group.

NATS gives a message to one member of a queue group, even if the members subscribe to different subjects. So a
message that matches two subjects arrives once, and this server need not check subjects for overlaps.
All subscriptions use one connection and one sink, so the messages of a publisher keep their order
over all subjects.

When one set of subscriptions replaces another in the same queue group, no message reaches both. NATS drops a
message that it is routing to a subscription when that ends, so the sets have to overlap in time.

Invariants:
- A change of subjects subscribes `PROPAGATION_DELAY` before it unsubscribes, so a message that matches both
  the old and the new subjects arrives exactly once, unless NATS stalls for longer while routing it.
- Messages in flight for a removed subject still reach the sink.

Tests: tests/system/server/test_server_subjects.py, tests/system/clustering/test_several_subjects.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

import trio

from liftbridge.native._wire import PartitionSink
from liftbridge.net.nats.connection import PROPAGATION_DELAY, NatsConnection

OnChange = Callable[[Mapping[str, str]], None]


class NatsSubscriptions:
    """The subscriptions of a partition, and the sink that gets their messages.

    Arguments:
        spawn: starts a task that ends with the server.

    Attributes:
        active: whether the subscriptions have started and not yet ended.
    """

    __slots__ = (
        "_changed",
        "_connection",
        "_ended",
        "_leaving",
        "_on_change",
        "_refused",
        "_sids",
        "_spawn",
        "_subjects",
        "active",
        "group",
        "sink",
    )

    def __init__(
        self,
        connection: NatsConnection,
        spawn: Callable[[Callable[[], Awaitable[None]]], None],
        group: str,
        sink: PartitionSink,
    ) -> None:
        self._connection = connection
        self._spawn = spawn
        self._subjects: Sequence[str] = ()
        self._sids: dict[str, int] = {}
        self._leaving: tuple[int, ...] = ()  # ids of removed subscriptions that are still draining
        self._refused: dict[str, str] = {}
        self._on_change: OnChange | None = None  # None until `begin`
        self._changed: trio.Event | None = None  # set when NATS has processed the last change
        self._ended = False
        self.active = False
        self.group = group
        self.sink = sink

    def set_subjects(self, subjects: Sequence[str]) -> None:
        """Change the subscribed subjects. Before `begin`, this only records them."""
        before, self._subjects = self._subjects, subjects
        if self._on_change is None or self._ended or subjects == before:
            return
        self._request()
        removed = self._sids.keys() - set(subjects)
        sids = tuple(self._sids.pop(subject) for subject in removed)
        self._leaving += sids
        self._changed = trio.Event()
        self._spawn(partial(self._complete_change, sids, self._changed))
        for subject in removed:
            self._note_answer(subject, "")

    def set_group(self, group: str) -> None:
        """Move the subscriptions to another queue group."""
        if group != self.group:
            self.group = group
            for sid in self._sids.values():
                self._connection.change_queue(sid, group)

    def _request(self) -> None:
        for subject in self._subjects:
            if subject not in self._sids:
                answered = partial(self._note_answer, subject)
                self._sids[subject] = self._connection.request(subject, self.sink, self.group, answered)

    async def _complete_change(self, removed: Sequence[int], changed: trio.Event) -> None:
        if removed:
            # NATS drops a message that it has matched to a subscription that ends before the delivery. It
            # therefore needs time to finish the messages that it matched before the new subscriptions began.
            await self._connection.wait_answers()
            await trio.sleep(PROPAGATION_DELAY)
        await self._connection.finish(removed)
        self._leaving = tuple(set(self._leaving).difference(removed))
        await self._connection.wait_answers()
        changed.set()

    def _note_answer(self, subject: str, refusal: str) -> None:
        assert self._on_change is not None, "subscriptions are requested after `begin`"
        if refusal and subject in self._sids:
            self._refused[subject] = refusal
        elif self._refused.pop(subject, None) is None:
            return
        self._on_change(self._refused)

    async def begin(self, on_change: OnChange) -> None:
        """Subscribe, and wait for NATS to respond.

        `on_change` is called with the refused subjects and their reasons whenever that set changes.
        """
        if self._ended:
            return
        self._on_change = on_change
        self._request()
        try:
            await self._connection.wait_answers()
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
        self._sids, self._leaving = {}, ()
        self._ended, self.active = True, False
        return sids

    def end(self) -> None:
        """Unsubscribe immediately. Messages in flight are dropped without an ack."""
        for sid in self.detach():
            self._connection.unsubscribe(sid)

    async def finish(self) -> None:
        """Unsubscribe, and wait until the messages that NATS has sent have arrived."""
        if sids := self.detach():
            await self._connection.finish(sids)

"""Keeps NATS leaf nodes from dropping a message when the subscription of another server ends.

nats-server sends a message over a leaf link once, on behalf of one of the matching subscriptions behind it.
If that one ends at this moment, the message is dropped for all of them (`processMsgResults` in version 2.15).
Each replica listens in its own queue group, so a leader that dies could take a message from its successor.
Routes and gateways do not have this fault.

NATS prefers a subscription without a queue group for this, and a link has only one of those for each subject,
which lasts as long as any client behind it subscribes. Every replica therefore adds such an *anchor*, and
ignores its messages. It cannot replace the queue group, which prevents duplicates from overlapping subjects
and during a migration (`connection.py`). Anchors double what NATS delivers, so there are none while NATS
reports that it has no leaf nodes.

Invariant: an anchor lasts as long as its subject is wanted, because its own end could drop a message.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Set
from functools import partial

import trio

from liftbridge.native._wire import DiscardingSink
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.probes import LeafNodes
from liftbridge.protocol.subjects import NATS_ACCOUNT_STATISTICS, matches

LEAF_POLL_INTERVAL = 10.0

logger = logging.getLogger("liftbridge.nats")


class SubjectAnchors:
    """The anchors of a connection. Call `run`. `recorded` returns the subjects of all streams."""

    def __init__(self, connection: NatsConnection, recorded: Callable[[], Iterable[str]]) -> None:
        self._sink = DiscardingSink()
        self._connection = connection
        self._recorded = recorded
        self._leaves = LeafNodes.ABSENT
        self._subjects: Set[str] = frozenset()
        self._sids: dict[str, int] = {}
        self._changed = trio.Event()

    def set_subjects(self, subjects: Set[str]) -> None:
        """Anchor exactly these subjects, if NATS may have leaf nodes."""
        self._subjects = subjects
        self._changed.set()
        if self._leaves is not LeafNodes.ABSENT:
            for subject in sorted(subjects - self._sids.keys()):
                answered = partial(self._drop_if_refused, subject)
                self._sids[subject] = self._connection.subscriptions.request(
                    subject, self._sink, "", answered, is_optional=True
                )
        for subject in sorted(self._sids.keys() - subjects):
            self._connection.subscriptions.unsubscribe(self._sids.pop(subject))

    def _drop_if_refused(self, subject: str, refusal: str) -> None:
        if refusal:  # retries would compete with those of standbys for `max_subscriptions`
            self._connection.subscriptions.unsubscribe(self._sids[subject])
            text = "leaf nodes may drop a message on %r in a failover, as NATS refuses a subscription: %s"
            logger.warning(text, subject, refusal)

    async def run(self) -> None:
        """Look for leaf nodes while subjects are wanted, until the result is final."""
        while self._leaves in (LeafNodes.ABSENT, LeafNodes.UNKNOWN):
            while not self._subjects:
                self._changed = trio.Event()
                await self._changed.wait()
            await self._connection.wait_connected()
            if (leaves := await self._find_leaf_nodes()) is not None and leaves is not self._leaves:
                self._leaves = leaves
                self.set_subjects(self._subjects)
                if leaves is not LeafNodes.ABSENT:
                    logger.info("subscribing twice to the subjects of plain messages: %s", leaves.value)
            await trio.sleep(LEAF_POLL_INTERVAL)

    async def _find_leaf_nodes(self) -> LeafNodes | None:
        request = NATS_ACCOUNT_STATISTICS.split(".")
        if any(matches(subject.split("."), request) for subject in self._recorded()):
            return LeafNodes.UNKNOWN  # a stream would store the request
        return await self._connection.find_leaf_nodes()

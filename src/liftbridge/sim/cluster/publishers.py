"""Simulated producers that send duplicates, and expect each message to be stored only once.

`SimulatedProducerWithIds` gives each message an id, and `SimulatedSequencedProducer` numbers its messages.
Both send some messages twice, whether or not an ack arrives. The duplicate is delayed, so it may reach a
later leader.

When a leader refuses a message because an earlier one is missing, all unacked messages are resent in order.
They keep their numbers, because the refusal may come from a deposed leader whose successor has the message.

A separate random generator decides what is duplicated, so that these producers do not change the cluster
settings or the first faults that a seed produces.
"""

from __future__ import annotations

from collections import deque
from typing import Any

from liftbridge.sim.cluster.clients import SimulatedProducer
from liftbridge.sim.cluster.known_messages import SequencePosition
from liftbridge.sim.cluster.messages import OUT_OF_ORDER, PublishAck, PublishRequest, PublishRequestBatch
from liftbridge.sim.scheduler import MILLISECOND

_DUPLICATE_SHARE = 0.1  # share of the messages of which a second copy is sent after some time
_KEPT_SHARE = 0.6  # share of the other messages that are kept and resent after a leader change
_MAX_KEPT = 20  # maximum number of messages kept to be resent after a leader change
# Maximum delay of the second copy.
_MAX_COPY_DELAYS = (
    5 * MILLISECOND,
    100 * MILLISECOND,
    1000 * MILLISECOND,
)
_MAX_RETRY_DELAY = 20 * MILLISECOND  # maximum time between a refusal and the next attempt


class _DuplicatingProducer(SimulatedProducer):
    """A producer that sends some messages a second time, after a delay or after a leader change."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._kept: deque[PublishRequest | PublishRequestBatch] = deque(maxlen=_MAX_KEPT)
        self._epoch = 0

    def deliver(self, message: PublishRequest | PublishRequestBatch) -> None:
        super().deliver(message)
        rng = self.cluster.rng.random
        if rng() < _DUPLICATE_SHARE:
            self._deliver_later(message)
        elif rng() < _KEPT_SHARE:
            self._kept.append(message)
        epoch = self.cluster.checks.partitions[self.where].leader_epoch
        if epoch != self._epoch:
            self._epoch = epoch
            # Resend the kept messages now, or else save them for a later leader, whose log may no longer have
            # them.
            if rng() < 0.4:
                for kept in self._kept:
                    self._deliver_later(kept)
                self._kept.clear()

    def _deliver_later(self, message: PublishRequest | PublishRequestBatch) -> None:
        rng = self.cluster.rng
        delay = int(rng.random() * rng.choice(_MAX_COPY_DELAYS))
        self.cluster.world.scheduler.after(delay, super().deliver, message)


class SimulatedProducerWithIds(_DuplicatingProducer):
    """A producer that gives each message an id, the number of its first record."""

    def attempt(self, publish: PublishRequest, tries: int, after: int, unclean: int) -> PublishRequest:
        publish = publish._replace(message_id=publish.records[0])
        return super().attempt(publish, tries, after, unclean)


class SimulatedSequencedProducer(_DuplicatingProducer):
    """A producer that numbers its messages consecutively, and requests an ack for each."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._lane = self.cluster.rng.getrandbits(64)
        self._number = 0
        self._repeats = False  # whether a resend is scheduled

    def _send(self, publish: PublishRequest, tries: int, after: int, unclean: int) -> None:
        policy = "leader" if publish.policy == "none" else publish.policy
        place = SequencePosition(self._lane, self._number, len(self._sent))
        self._number += 1
        publish = publish._replace(policy=policy, expected=-1, place=place)
        self.deliver(self.attempt(publish, tries, after, unclean))

    def _give_up(self, number: int) -> None:
        sent = self._sent.get(number)
        if sent is None:
            return
        if sent[1] < 3 and self.cluster.publishing:
            self._repeat(1)
        else:
            del self._sent[number]

    def receive(self, source: int, message: Any) -> None:
        super().receive(source, message)
        if not isinstance(message, PublishAck) or message.refused != OUT_OF_ORDER:
            return
        if message.number in self._sent and not self._repeats:
            self._repeats = True
            delay = int(self.cluster.rng.random() * _MAX_RETRY_DELAY)
            self.cluster.world.scheduler.after(delay, self._repeat, 0)

    def _repeat(self, tries: int) -> None:
        """Resend all unacked messages in order. `tries` is 1 after a timeout, and 0 after a refusal."""
        self._repeats = False
        waiting = list(self._sent.values())
        self._sent.clear()
        copies: list[PublishRequest] = []
        for publish, before, after, unclean in waiting:
            assert publish.place is not None
            publish = publish._replace(place=publish.place._replace(unacked=len(copies)))
            copies.append(self.attempt(publish, before + tries, after, unclean))
        if copies:
            self.deliver(PublishRequestBatch(self.where, copies))

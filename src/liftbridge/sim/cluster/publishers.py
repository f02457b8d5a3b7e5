"""Publishers in a simulated cluster that send messages again, and have each of them stored once.

`IdProducer` gives each message an id. `LaneProducer` numbers its messages. Both send some messages twice,
whether an ack comes or not. The second copy is late, as if it had taken another way, and reaches whoever
leads by then.

When a leader refuses a message because an earlier one is missing, everything without an ack is sent again in
order. The numbers stay: a refusal may come from a leader that was replaced, while the next one has the
message.

A generator of their own decides what they repeat. So a seed begins with the same cluster and the same faults
as without them.
"""

from __future__ import annotations

from collections import deque
from typing import Any

from liftbridge.sim.cluster.clients import Producer
from liftbridge.sim.cluster.known_messages import Place
from liftbridge.sim.cluster.messages import OUT_OF_ORDER, Ack, Publish, PublishAll
from liftbridge.sim.world import MILLISECOND

_TWICE = 0.1  # share of the messages of which a second copy is sent after some time
_KEPT_SHARE = 0.6  # share of the others that are sent again when the leader has changed
_KEPT = 20  # maximum number of these
_LATE = (5 * MILLISECOND, 100 * MILLISECOND, 1000 * MILLISECOND)  # maximum delay of the second copy
_PAUSE = 20 * MILLISECOND  # maximum time between a refusal and the next attempt


class _Repeater(Producer):
    """Sends some messages twice: the second copy after some time, or when the leader has changed."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._kept: deque[Publish | PublishAll] = deque(maxlen=_KEPT)
        self._epoch = 0

    def deliver(self, message: Publish | PublishAll) -> None:
        super().deliver(message)
        chance = self.cluster.chance.random
        if chance() < _TWICE:
            self._deliver_later(message)
        elif chance() < _KEPT_SHARE:
            self._kept.append(message)
        epoch = self.cluster.checks.partitions[self.where].leader_epoch
        if epoch != self._epoch:
            self._epoch = epoch
            if chance() < 0.4:  # else a later leader gets them, perhaps one that has truncated them
                for kept in self._kept:
                    self._deliver_later(kept)
                self._kept.clear()

    def _deliver_later(self, message: Publish | PublishAll) -> None:
        chance = self.cluster.chance
        delay = int(chance.random() * chance.choice(_LATE))
        self.cluster.world.scheduler.after(delay, super().deliver, message)


class IdProducer(_Repeater):
    """Gives each message an id: the number of its first record."""

    def attempt(self, publish: Publish, tries: int, after: int, unclean: int) -> Publish:
        publish = publish._replace(message_id=publish.records[0])
        return super().attempt(publish, tries, after, unclean)


class LaneProducer(_Repeater):
    """Numbers its messages, which all need an ack. Those that wait for one are in the order of the lane."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._lane = self.cluster.chance.getrandbits(64)
        self._number = 0
        self._repeats = False  # whether the next attempt is due

    def _send(self, publish: Publish, tries: int, after: int, unclean: int) -> None:
        policy = "leader" if publish.policy == "none" else publish.policy
        place = Place(self._lane, self._number, len(self._sent))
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
        if not isinstance(message, Ack) or message.refused != OUT_OF_ORDER:
            return
        if message.number in self._sent and not self._repeats:
            self._repeats = True
            delay = int(self.cluster.chance.random() * _PAUSE)
            self.cluster.world.scheduler.after(delay, self._repeat, 0)

    def _repeat(self, tries: int) -> None:
        """Send everything without an ack again, in order. `tries`: 1 if this is because no ack came."""
        self._repeats = False
        waiting = list(self._sent.values())
        self._sent.clear()
        copies: list[Publish] = []
        for publish, before, after, unclean in waiting:
            assert publish.place is not None
            publish = publish._replace(place=publish.place._replace(unacked=len(copies)))
            copies.append(self.attempt(publish, before + tries, after, unclean))
        if copies:
            self.deliver(PublishAll(self.where, copies))

"""The direct path in a simulated cluster: a leader stores a request first, and NATS gets a copy afterwards.

`DirectProducer` sends each message once, to one broker, as a gRPC client does. A leader with a lease stores
it. Any other broker sends it through NATS. Copies are late, and come again as after a reconnect. So they
reach whoever leads by then.

From some time on, another partition may record the same subject. It stores the copies that are still on
their way, and later messages go through NATS. The real server gives copies a producer number; an id has the
same effect here.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.replication.leader import Leader
from liftbridge.sim.cluster.clients import Producer
from liftbridge.sim.cluster.messages import Copy, Publish, Request
from liftbridge.sim.world import MILLISECOND, SECOND

if TYPE_CHECKING:
    from liftbridge.sim.cluster.replica import Replica

_TO_LEADER = 0.8  # share of the requests that go to a broker that believes it leads
_AGAIN = 0.2  # share of the copies that are sent again
_LATE = (2 * MILLISECOND, 100 * MILLISECOND, SECOND)  # maximum delay of a copy


class DirectProducer(Producer):
    """Sends each message once, to one broker."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._untaken: set[int] = set()  # the simulated network repeats messages, a connection does not
        self._shared_from = int(self.cluster.chance.random() * 4 * SECOND)

    def _send(self, publish: Publish, tries: int, after: int, unclean: int) -> None:
        if tries:
            return  # it gives up
        publish, chance = self.attempt(publish, tries, after, unclean), self.cluster.chance
        brokers = self.cluster.leaders(self.where)
        if not brokers or chance.random() > _TO_LEADER:
            brokers = list(self.cluster.brokers.values())
        self._untaken.add(publish.number)
        request = Request(self.where, publish, self.take)
        self.cluster.world.network.send(self.number, chance.choice(brokers).host.number, request)

    def take(self, replica: Replica, publish: Publish) -> None:
        """Do what the broker of a replica does with a request."""
        if publish.number not in self._untaken:
            return
        self._untaken.remove(publish.number)
        broker, role, chance = replica.broker, replica.role, self.cluster.chance
        leads = isinstance(role, Leader) and not role.retired and broker.now < broker.lease.until
        if not leads or self._others():
            self.deliver(publish)
            for where in self._others():
                self._send_to(where, publish._replace(where=where, policy="none", expected=-1))
            return
        replica.story.once.direct.add(publish.records[0])
        broker.checks.direct += 1
        replica.publish(self.number, publish)
        for _ in range(1 + (chance.random() < _AGAIN)):
            delay = int(chance.random() * chance.choice(_LATE))
            self.cluster.world.scheduler.after(delay, self._send_copy, replica.epoch, publish)

    def _others(self) -> list[PartitionKey]:
        """Return the other partitions that record the subject now."""
        if self.cluster.world.scheduler.now < self._shared_from:
            return []
        stream_id, partition_id = self.where
        return [each for each in [(stream_id, partition_id + 1)] if each in self.cluster.checks.partitions]

    def _send_copy(self, epoch: int, publish: Publish) -> None:
        for where in (self.where, *self._others()):
            self._send_to(where, Copy(where, epoch, publish))

    def _send_to(self, where: PartitionKey, message: Copy | Publish) -> None:
        for broker in self.cluster.leaders(where):
            self.cluster.world.network.send(self.number, broker.host.number, message)

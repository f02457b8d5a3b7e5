"""Simulates direct publishing: the leader stores a gRPC publish first, and sends NATS a copy afterwards.

`DirectPublishProducer` sends each message once, to one broker, as a gRPC client does. A leader with a lease
stores it, and any other broker sends it through NATS. Copies are delayed and duplicated as after a reconnect,
so they may reach a later leader.

At a random time, a second partition subscribes to the same subject. It stores the copies that are still in
flight. Because the subject is then shared, all later messages go through NATS. The real server deduplicates
copies by producer number; a message id has the same effect here.
"""

from __future__ import annotations

from typing import Any

from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.replication.leader import LeaderStateMachine
from liftbridge.sim.cluster.clients import SimulatedProducer
from liftbridge.sim.cluster.messages import DirectPublishRequest, NatsMessageCopy, PublishRequest
from liftbridge.sim.cluster.replica import SimulatedReplica
from liftbridge.sim.scheduler import MILLISECOND, SECOND

_TO_LEADER = 0.8  # share of the requests that go to a broker that believes it leads
_DUPLICATE_SHARE = 0.2  # share of the NATS copies that are delivered twice
# Each NATS copy draws its maximum delay from these.
_MAX_COPY_DELAYS = (2 * MILLISECOND, 100 * MILLISECOND, SECOND)


class DirectPublishProducer(SimulatedProducer):
    """A simulated producer that sends each message once, to one broker, as a gRPC client does."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        # The requests that no broker has handled yet. Duplicates of the others are dropped, because gRPC
        # never delivers a request twice.
        self._untaken: set[int] = set()
        self._shared_from = int(self.cluster.rng.random() * 4 * SECOND)

    def _send(self, publish: PublishRequest, tries: int, after: int, unclean: int) -> None:
        if tries:
            return  # this producer never retries
        publish, rng = self.attempt(publish, tries, after, unclean), self.cluster.rng
        brokers = self.cluster.leaders(self.where)
        if not brokers or rng.random() > _TO_LEADER:
            brokers = list(self.cluster.brokers.values())
        self._untaken.add(publish.number)
        request = DirectPublishRequest(self.where, publish, self.take)
        self.cluster.world.network.send(self.number, rng.choice(brokers).host.number, request)

    def take(self, replica: SimulatedReplica, publish: PublishRequest) -> None:
        """Handle a publish request on the broker of `replica`: store it directly, or relay it to NATS."""
        if publish.number not in self._untaken:
            return
        self._untaken.remove(publish.number)
        broker, role, rng = replica.broker, replica.role, self.cluster.rng
        leads = isinstance(role, LeaderStateMachine) and not role.retired and broker.now < broker.lease.until
        if not leads or self._others():
            self.deliver(publish)
            for where in self._others():
                self._send_to(where, publish._replace(where=where, policy="none", expected=-1))
            return
        replica.history.once.direct.add(publish.records[0])
        broker.checks.direct += 1
        replica.publish(self.number, publish)
        for _ in range(1 + (rng.random() < _DUPLICATE_SHARE)):
            delay = int(rng.random() * rng.choice(_MAX_COPY_DELAYS))
            self.cluster.world.scheduler.after(delay, self._send_copy, replica.epoch, publish)

    def _others(self) -> list[PartitionKey]:
        """Return the other partitions that are currently subscribed to this producer's subject."""
        if self.cluster.world.scheduler.now < self._shared_from:
            return []
        stream_id, partition_id = self.where
        return [each for each in [(stream_id, partition_id + 1)] if each in self.cluster.checks.partitions]

    def _send_copy(self, epoch: int, publish: PublishRequest) -> None:
        for where in (self.where, *self._others()):
            self._send_to(where, NatsMessageCopy(where, epoch, publish))

    def _send_to(self, where: PartitionKey, message: NatsMessageCopy | PublishRequest) -> None:
        for broker in self.cluster.leaders(where):
            self.cluster.world.network.send(self.number, broker.host.number, message)

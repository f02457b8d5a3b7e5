"""The clients of a simulated cluster: producers, consumers, and users of cursors.

NATS delivers a message to every subscriber, so a message reaches every broker that believes it is the leader.
A client without a response retries or gives up. Each record has a unique number, so the checks can trace it.
"""

from __future__ import annotations

from typing import Any

from liftbridge.core.metadata.model import PartitionKey
from liftbridge.sim.cluster.cluster import SimulatedCluster
from liftbridge.sim.cluster.messages import (
    CursorRequest,
    CursorResponse,
    PublishAck,
    PublishRequest,
    ReadRequest,
    ReadResponse,
)
from liftbridge.sim.cluster.replica import RECORDS_PER_PRODUCER
from liftbridge.sim.scheduler import MILLISECOND

_TIMEOUT = 400 * MILLISECOND
# Possible batch sizes, which model how many NATS messages a broker receives in one socket read.
_RECORDS_PER_READ = (1, 1, 5, 20, 50)


class SimulatedClient:
    """The base class of simulated clients, each of which has a host of its own.

    Attributes:
        number: the number of its host.
        name: the client's id, from which its record numbers are derived.
        where: the partition that it uses.
    """

    def __init__(self, cluster: SimulatedCluster, name: int, where: PartitionKey) -> None:
        self.cluster = cluster
        self.name = name
        self.where = where
        self.number = cluster.world.add_host()
        self._requests = name << 32
        cluster.world.network.attach(self.number, self.receive)

    def receive(self, source: int, message: Any) -> None:
        """Handle a response from the host `source`."""
        raise NotImplementedError

    def request(self) -> int:
        """Return the number of the next request."""
        self._requests += 1
        return self._requests

    def random_delay(self, most: int) -> int:
        """Return a random delay below `most`."""
        return int(self.cluster.world.random.random() * most)


class SimulatedProducer(SimulatedClient):
    """A simulated client that publishes records, one message at a time or pipelined.

    Attributes:
        depth: maximum number of unanswered messages.
        pause: maximum time between two messages, in microseconds.
        policies: the ack policies, from which each message gets a random one.
        acked: number of acked messages.
        checks_cursor: whether it requests its newest record after each ack.
    """

    def __init__(
        self,
        cluster: SimulatedCluster,
        name: int,
        where: PartitionKey,
        *,
        depth: int,
        pause: int,
        policies: tuple[str, ...],
        checks_cursor: bool = False,
    ) -> None:
        super().__init__(cluster, name, where)
        self.depth = depth
        self.pause = pause
        self.policies = policies
        self.acked = 0
        self.checks_cursor = checks_cursor
        self._last = 0
        self._next_offset = 0
        # Unacked messages, keyed by attempt number. Each value holds the message, its retry count, and two
        # values from when it was first sent: the highest acked offset and the epoch of the last unclean
        # election.
        self._sent: dict[int, tuple[PublishRequest, int, int, int]] = {}
        self._acked_to = -1
        self._unclean = 0
        self._floor = 0
        # Pending cursor reads: request number -> (lowest record number that the response may have, epoch of
        # the last unclean election).
        self._asked: dict[int, tuple[int, int]] = {}
        self._later(self.pause, self._next)

    def _later(self, most: int, action: Any, *arguments: Any) -> None:
        self.cluster.world.scheduler.after(self.random_delay(most), action, *arguments)

    def _next(self) -> None:
        self._later(2 * self.pause, self._next)
        if not self.cluster.publishing or len(self._sent) >= self.depth:
            return
        random = self.cluster.world.random
        if random.random() < 0.3:
            self.ask()
        policy = random.choice(self.policies)
        self.publish(policy, random.choice(_RECORDS_PER_READ) if self.depth > 1 else 1)

    def publish(self, policy: str, count: int = 1) -> None:
        """Publish the given number of records as one message."""
        random = self.cluster.world.random
        first = self.name * RECORDS_PER_PRODUCER + self._last + 1
        self._last += count
        self.cluster.operations += count
        expected = self._next_offset if policy == "all" and random.random() < 0.1 else -1
        unclean = self.cluster.checks.histories[self.where].unclean
        if unclean != self._unclean:
            self._unclean = unclean
            self._acked_to = -1
            self._floor = 0
        publish = PublishRequest(self.where, 0, tuple(range(first, first + count)), policy, expected)
        self._send(publish, 0, self._acked_to, unclean)

    def _send(self, publish: PublishRequest, tries: int, after: int, unclean: int) -> None:
        """Send an attempt to all brokers that believe they are the leader, as NATS does."""
        number = self.request()
        publish = publish._replace(number=number)
        if publish.policy != "none":
            self._sent[number] = (publish, tries, after, unclean)
            self.cluster.world.scheduler.after(_TIMEOUT, self._give_up, number)
        for broker in self.cluster.leaders(self.where):
            self.cluster.world.network.send(self.number, broker.host.number, publish)

    def _give_up(self, number: int) -> None:
        sent = self._sent.pop(number, None)
        if sent is None:
            return
        publish, tries, after, unclean = sent
        if tries < 3 and self.cluster.publishing and publish.expected < 0:
            self._send(publish, tries + 1, after, unclean)

    def receive(self, source: int, message: Any) -> None:
        if isinstance(message, CursorResponse):
            self._cursor(message)
            return
        assert isinstance(message, PublishAck)
        sent = self._sent.get(message.number)
        if sent is None:
            return
        publish, _, after, unclean = sent
        if message.refused:
            # Keep waiting: another broker may have stored the message, and a timeout causes a retry.
            return
        del self._sent[message.number]
        self.acked += 1
        self.cluster.count_ack()
        self._next_offset = message.offset + len(publish.records)
        if publish.policy != "all":
            return
        history = self.cluster.checks.histories[self.where]
        if not unclean == self._unclean == history.unclean:
            return
        if history.forced and history.unclean:
            # Skip the order check after a forced election, because the old leader may still ack if it is
            # isolated and alone in its ISR.
            return
        if message.offset <= after:
            self.cluster.checks.fail(
                f"J-09: a message sent after the ack of {after} is stored at {message.offset}"
            )
        self._acked_to = max(self._acked_to, message.offset)
        self._floor = max(self._floor, publish.records[-1])
        self.ask()

    def ask(self) -> None:
        """Request this producer's newest record from a leader, which models a cursor read."""
        leaders = self.cluster.leaders(self.where)
        if not leaders or not self.checks_cursor:
            return
        self.cluster.operations += 1
        number = self.request()
        history = self.cluster.checks.histories[self.where]
        self._asked = {number: (self._floor, history.unclean)}
        broker = self.cluster.world.random.choice(leaders)
        self.cluster.world.network.send(
            self.number, broker.host.number, CursorRequest(self.where, number, self.name)
        )

    def _cursor(self, cursor: CursorResponse) -> None:
        least, unclean = self._asked.pop(cursor.number, (0, 0))
        if unclean != self.cluster.checks.histories[self.where].unclean:
            return
        if cursor.record < least and not self.cluster.checks.may_be_removed(self.where, least):
            self.cluster.checks.fail(f"J-18: a cursor is at {cursor.record}, it was set to {least} before")


class SimulatedConsumer(SimulatedClient):
    """A simulated client that reads committed records from random replicas. `position` is its next offset."""

    def __init__(self, cluster: SimulatedCluster, name: int, where: PartitionKey, *, pause: int) -> None:
        super().__init__(cluster, name, where)
        self.position = 0
        self._pause = pause
        self._waits = 0
        self._unclean = 0
        cluster.world.scheduler.after(self.random_delay(pause), self._next)

    def _next(self) -> None:
        self.cluster.world.scheduler.after(self.random_delay(2 * self._pause), self._next)
        history = self.cluster.checks.histories[self.where]
        if history.unclean != self._unclean or history.losses_unknown:
            # An unclean election may have lost records that this consumer has already read.
            self._unclean = history.unclean
            self.position = min(self.position, len(history.exposed))
            self._waits = 0
        brokers = [broker for broker in self.cluster.brokers.values() if self.where in broker.replicas]
        if not brokers:
            return
        broker = self.cluster.world.random.choice(brokers)
        self._waits = self.request()
        self.cluster.world.network.send(
            self.number, broker.host.number, ReadRequest(self.where, self._waits, self.position)
        )

    def receive(self, source: int, message: Any) -> None:
        assert isinstance(message, ReadResponse)
        history = self.cluster.checks.histories[self.where]
        if message.number != self._waits or history.unclean != self._unclean or history.losses_unknown:
            return
        self._waits = 0
        if message.offset not in (self.position, message.log_start):
            self.cluster.checks.fail(f"J-04: {message.offset} follows {self.position - 1}")
        self.position = message.offset + len(message.records)

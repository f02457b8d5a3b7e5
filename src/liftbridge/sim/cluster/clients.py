"""The clients of a simulated cluster: producers, consumers, and users of cursors.

NATS delivers a message to every subscriber, so a message reaches every broker that believes it is the leader.
A client without an answer sends again, or gives up. Each record has a unique number, so its way can be
followed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.replication.leader import Leader
from liftbridge.sim.cluster.messages import Ack, Cursor, Fetch, FetchCursor, Fetched, Publish, PublishAll
from liftbridge.sim.cluster.replica import PRODUCER
from liftbridge.sim.world import MILLISECOND

if TYPE_CHECKING:
    from liftbridge.sim.cluster.cluster import SimulatedCluster

_TIMEOUT = 400 * MILLISECOND
_RECORDS_PER_READ = (1, 1, 5, 20, 50)  # messages that a broker receives in one read


class Client:
    """A client that sends messages to brokers and receives answers.

    Attributes:
        number: of its host.
        name: a number, which its records contain.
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
        """Handle an answer."""
        raise NotImplementedError

    def request(self) -> int:
        """Return the number of the next request."""
        self._requests += 1
        return self._requests

    def some(self, most: int) -> int:
        """Return a random time."""
        return int(self.cluster.world.random.random() * most)


class Producer(Client):
    """Publishes records, one after the other or several at a time.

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
        # By attempt: the records, number of earlier attempts, number of earlier acks, and the unclean epoch
        # at that time.
        self._sent: dict[int, tuple[Publish, int, int, int]] = {}
        self._acked_to = -1
        self._unclean = 0
        self._floor = 0
        self._asked: dict[int, tuple[int, int]] = {}  # by request: the minimum record and the unclean epoch
        self._later(self.pause, self._next)

    def _later(self, most: int, action: Any, *arguments: Any) -> None:
        self.cluster.world.scheduler.after(self.some(most), action, *arguments)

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
        first = self.name * PRODUCER + self._last + 1
        self._last += count
        self.cluster.operations += count
        expected = self._next_offset if policy == "all" and random.random() < 0.1 else -1
        unclean = self.cluster.checks.stories[self.where].unclean
        if unclean != self._unclean:
            self._unclean, self._acked_to, self._floor = unclean, -1, 0
        publish = Publish(self.where, 0, tuple(range(first, first + count)), policy, expected)
        self._send(publish, 0, self._acked_to, unclean)

    def _send(self, publish: Publish, tries: int, after: int, unclean: int) -> None:
        self.deliver(self.attempt(publish, tries, after, unclean))

    def attempt(self, publish: Publish, tries: int, after: int, unclean: int) -> Publish:
        """Return a copy of a message with the number of a new attempt, whose ack is expected from now on."""
        number = self.request()
        publish = publish._replace(number=number)
        if publish.policy != "none":
            self._sent[number] = (publish, tries, after, unclean)
            self.cluster.world.scheduler.after(_TIMEOUT, self._give_up, number)
        return publish

    def deliver(self, message: Publish | PublishAll) -> None:
        """Send something to all brokers that believe they are the leader, as NATS does."""
        for broker in self.cluster.leaders(self.where):
            self.cluster.world.network.send(self.number, broker.host.number, message)

    def _give_up(self, number: int) -> None:
        sent = self._sent.pop(number, None)
        if sent is None:
            return
        publish, tries, after, unclean = sent
        if tries < 3 and self.cluster.publishing and publish.expected < 0:
            self._send(publish, tries + 1, after, unclean)

    def receive(self, source: int, message: Any) -> None:
        """Handle an ack, a refusal or the answer to a cursor request."""
        if isinstance(message, Cursor):
            self._cursor(message)
            return
        assert isinstance(message, Ack)
        sent = self._sent.get(message.number)
        if sent is None:
            return
        publish, _, after, unclean = sent
        if message.refused:
            # Another broker may have stored it. A client without an ack sends it again.
            return
        del self._sent[message.number]
        self.acked += 1
        self.cluster.acked(message, publish)
        self._next_offset = message.offset + len(publish.records)
        if publish.policy != "all":
            return
        if not unclean == self._unclean == self.cluster.checks.stories[self.where].unclean:
            return
        if message.offset <= after:
            self.cluster.checks.fail(f"J-09: {message.offset} was sent after {after} was acked")
        self._acked_to = max(self._acked_to, message.offset)
        self._floor = max(self._floor, publish.records[-1])
        self.ask()

    def ask(self) -> None:
        """Request the newest record, like a cursor, from a broker that believes it is the leader."""
        leaders = self.cluster.leaders(self.where)
        if not leaders or not self.checks_cursor:
            return
        self.cluster.operations += 1
        number = self.request()
        story = self.cluster.checks.stories[self.where]
        self._asked = {number: (self._floor, story.unclean)}
        broker = self.cluster.world.random.choice(leaders)
        self.cluster.world.network.send(
            self.number, broker.host.number, FetchCursor(self.where, number, self.name)
        )

    def _cursor(self, cursor: Cursor) -> None:
        least, unclean = self._asked.pop(cursor.number, (0, 0))
        if unclean != self.cluster.checks.stories[self.where].unclean:
            return
        if cursor.record < least and not self.cluster.checks.may_be_removed(self.where, least):
            self.cluster.checks.fail(f"J-18: a cursor is at {cursor.record}, it was set to {least} before")


class Consumer(Client):
    """Reads committed records from changing brokers, and continues after the last one.

    Attributes:
        position: the next offset to read.
    """

    def __init__(self, cluster: SimulatedCluster, name: int, where: PartitionKey, *, pause: int) -> None:
        super().__init__(cluster, name, where)
        self.position = 0
        self._pause = pause
        self._waits = 0
        self._unclean = 0
        cluster.world.scheduler.after(self.some(pause), self._next)

    def _next(self) -> None:
        self.cluster.world.scheduler.after(self.some(2 * self._pause), self._next)
        story = self.cluster.checks.stories[self.where]
        if story.unclean != self._unclean or story.losses_unknown:
            # Some records that it has read may be lost, which was recorded.
            self._unclean = story.unclean
            self.position = min(self.position, len(story.exposed))
            self._waits = 0
        brokers = [broker for broker in self.cluster.brokers.values() if self.where in broker.replicas]
        if not brokers:
            return
        broker = self.cluster.world.random.choice(brokers)
        self._waits = self.request()
        self.cluster.world.network.send(
            self.number, broker.host.number, Fetch(self.where, self._waits, self.position)
        )

    def receive(self, source: int, message: Any) -> None:
        """Handle records."""
        assert isinstance(message, Fetched)
        story = self.cluster.checks.stories[self.where]
        if message.number != self._waits or story.unclean != self._unclean or story.losses_unknown:
            return
        self._waits = 0
        if message.offset not in (self.position, message.log_start):
            self.cluster.checks.fail(f"J-04: {message.offset} follows {self.position - 1}")
        self.position = message.offset + len(message.records)


def leads(broker: Any, where: PartitionKey) -> bool:
    """Whether a broker believes it leads a partition."""
    replica = broker.replicas.get(where)
    return replica is not None and isinstance(replica.role, Leader) and not replica.role.retired

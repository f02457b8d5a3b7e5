"""The workers of a queue in a simulated cluster, and the checks of J-23 and J-24.

Workers follow proto/queue.proto. They are killed and frozen, and their calls break. Some jobs fail once, and
some always. The queue has its own randomness and connections, so it changes nothing else in a run.

An unclean election gives offsets to other records. After one, the queue only has to finish.
"""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import TYPE_CHECKING

from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.queues.core import Queue
from liftbridge.core.queues.table import QueueTable
from liftbridge.core.replication.leader import Leader
from liftbridge.proto import queue_pb2 as pb
from liftbridge.sim.cluster.queue import Connection, QueueLeader
from liftbridge.sim.world import MILLISECOND

if TYPE_CHECKING:
    from collections.abc import Sequence

    from liftbridge.sim.cluster.cluster import SimulatedCluster

_STEP = 30 * MILLISECOND
_BAD, _FLAKY = 17, 7  # each such offset fails always, or at its first delivery
_DELAYS = {13: 50 * MILLISECOND, 11: 1500 * MILLISECOND}  # of each such offset; the longer one is for spans
_FAULT = 0.01  # the chance of each fault of a worker at a step


class SimulatedQueue:
    """A queue with its workers, its stored state, and all claims about its jobs.

    Attributes:
        faulty: whether workers and their connections fail.
        host: where workers, state and letters are in the network.
        is_cut: whether cuts of the network affect them. If not, a deposed leader still has workers.
        letters: the offsets of the jobs in the dead-letter stream.
        succeeded, confirmed: the jobs that a worker has done, and of which it has the confirmation.
    """

    def __init__(self, cluster: SimulatedCluster, where: PartitionKey) -> None:
        self.where = where
        self.chance = Random(f"queue {cluster.world.seed}")
        self.later = cluster.world.scheduler.after
        self.scheduler, self.network = cluster.world.scheduler, cluster.world.network
        self.host: int = cluster.producers[0].number
        self.max_open: int = self.chance.choice((60, 1000))
        self.lease_ms = self.chance.choice((400, 400, 1600))  # shorter or longer than an election
        self.reserve = self.lease_ms * MILLISECOND * 3 // 4
        self.is_cut: bool = self.chance.random() < 0.5
        self.faulty = True
        self.table: QueueTable = QueueTable()
        self.letters: list[int] = []
        self.succeeded: set[int] = set()
        self.confirmed: set[int] = set()
        self._dues: dict[int, int] = {}
        self._cluster = cluster
        self._story = cluster.checks.stories[where]
        self._leaders: dict[str, QueueLeader] = {}
        for number in range(self.chance.choice((2, 3))):
            SimulatedWorker(self, number)

    def delay(self) -> int:
        """Return the time that a message takes."""
        luck = self.chance.random() if self.faulty else 1.0
        return int(self.chance.random() * (1200 if luck < 0.01 else 150 if luck < 0.04 else 6) * MILLISECOND)

    def due(self, offset: int) -> int:
        """Return when a job is due, 0 for at once. Its delay counts from its first read."""
        if offset not in self._dues:
            delay = max((delay for each, delay in _DELAYS.items() if not offset % each), default=0)
            self._dues[offset] = delay and self.scheduler.now + delay
        return self._dues[offset]

    def leader(self) -> QueueLeader | None:
        """Return the queue of some broker that believes it leads, if it is loaded."""
        brokers = self._cluster.leaders(self.where)
        broker = self.chance.choice(brokers) if brokers else None
        if broker is None or broker.host.stopped:
            return None
        found = self._leaders.get(broker.name)
        if found is not None and found.runs:
            return None if found.core is None else found
        role = broker.replicas[self.where].role
        if isinstance(role, Leader) and role.established:
            self._leaders[broker.name] = QueueLeader(self, broker)
        return None

    def started(self, worker: str, offset: int) -> None:
        """A worker begins a job. Raises Violation."""
        if offset in self.confirmed and not self._story.unclean:
            self._cluster.checks.fail(f"J-23: a confirmed job is delivered again: {offset} to {worker}")

    def went_back(self) -> None:
        """A leader has found that its log lacks messages that were read. Raises Violation."""
        if not self._story.unclean:
            self._cluster.checks.fail("J-23: a queue goes back, and no committed message was given up")

    def _core(self) -> Queue | None:
        running = [leader.core for leader in self._leaders.values() if leader.runs]
        return running[0] if len(running) == 1 else None

    @property
    def end(self) -> int:
        """The offset after the last job. The cluster is at rest."""
        (broker,) = self._cluster.leaders(self.where)
        return broker.replicas[self.where].log.next_offset

    def has_read(self, offset: int) -> bool:
        """Whether the leader has read the messages below an offset."""
        core = self._core()
        return core is not None and core.state.next >= offset

    def is_finished(self) -> bool:
        """Whether the leader has no open jobs and no unread messages."""
        core = self._core()
        if core is None or len(core.state.jobs) or core.state.spans.count:
            return False
        return core.state.next >= core.end

    def check(self) -> None:
        """Check how the jobs have ended. Raises Violation."""
        core, fail = self._core(), self._cluster.checks.fail
        if self._story.unclean or core is None or not self.is_finished():
            return
        counts = core.state.counts
        if twice := [offset for offset, count in Counter(self.letters).items() if count > 1]:
            fail(f"J-24: dead letters are stored twice: {twice}")
        if both := self.confirmed.intersection(self.letters):
            fail(f"J-24: confirmed jobs are dead letters: {sorted(both)}")
        undone = set(range(core.state.next)) - self.succeeded - set(self.letters)
        if len(undone) > counts.removed:
            fail(f"J-24: jobs are lost: {sorted(undone)}, and {counts.removed} were removed")
        if (counts.done + counts.dead + counts.removed, counts.dead) != (core.state.next, len(self.letters)):
            fail(f"J-24: the counts are wrong: {counts} of {core.state.next}, {len(self.letters)} letters")


class SimulatedWorker:
    """A worker, over all runs of its process."""

    def __init__(self, queue: SimulatedQueue, number: int) -> None:
        self._queue = queue
        self._number = number
        self._runs = 0
        self._pace = queue.chance.choice((1, 10))  # jobs that it starts in a step
        # It gives up a silent leader after this time. So workers are with different leaders for a while.
        self._patience = 2 * queue.reserve if number else 200 * MILLISECOND
        self._frozen_until = 0
        self._connection: Connection | None = None
        self._reserve: dict[int, int] = {}  # deliveries by offset
        self._sent: list[int] = []  # when each request of the call left
        self._fresh_until = self._heard = 0
        self._restart()
        queue.later(queue.delay(), self._step)

    @property
    def frozen(self) -> bool:
        """Whether its process is stopped."""
        return self._queue.scheduler.now < self._frozen_until

    def _restart(self) -> None:
        self._runs += 1
        self._id = f"w{self._number}.{self._runs}"
        self._running: dict[int, int] = {}
        self._results: dict[int, tuple[int, bool, int]] = {}  # delivery, success and sequence by offset

    def _step(self) -> None:
        queue, chance = self._queue, self._queue.chance
        now = queue.scheduler.now
        queue.later(int(chance.random() * 2 * _STEP), self._step)
        if self.frozen:
            return
        fault = int(chance.random() / _FAULT) if queue.faulty else -1
        if fault == 0:
            self._frozen_until = now + int(chance.random() * 3 * queue.reserve)
            return
        if fault == 1:
            self._restart()
        if self._connection is not None and (fault in (1, 2) or now > self._heard + self._patience):
            self._connection.up.send(self._connection.leader.receive, self._connection, None)
            self.broken(self._connection)
        self._work(now)

    def _work(self, now: int) -> None:
        queue, request = self._queue, pb.WorkRequest(extend=True)
        if self._connection is None:
            if (leader := queue.leader()) is None:
                return
            self._connection, self._sent, self._heard = Connection(self, leader), [], now
            request.credit = queue.chance.choice((20, 100)) if queue.faulty else 500
            request.open.MergeFrom(pb.Open(worker=self._id, lease_ms=queue.lease_ms))
            self._running |= {offset: result[0] for offset, result in self._results.items()}
            request.open.working.extend(pb.Started(offset=o, delivery=d) for o, d in self._running.items())
        self._sent.append(now)
        request.sequence = len(self._sent)
        speed = 0.1 if queue.faulty and self._pace == 1 else 0.8  # the chance that a job ends in this step
        for offset in [
            each for each in self._running if each in self._results or queue.chance.random() < speed
        ]:
            delivery = self._running.pop(offset)
            succeeds = bool(offset % _BAD and (offset % _FLAKY or delivery > 1))
            self._results[offset] = delivery, succeeds, request.sequence
            if succeeds:
                queue.succeeded.add(offset)
                request.done.append(offset)
            else:
                request.retry.add(offset=offset)
        if now < self._fresh_until:
            for offset in list(self._reserve)[: self._pace if queue.faulty else 500]:
                queue.started(self._id, offset)
                self._running[offset] = self._reserve.pop(offset)
                request.start.append(offset)
        self._connection.up.send(self._connection.leader.receive, self._connection, request)

    def receive(
        self,
        connection: Connection,
        jobs: Sequence[tuple[int, int]],
        lost: set[int],
        received: int,
        confirmed: int,
    ) -> None:
        """Handle a response."""
        if connection is not self._connection:
            return
        for offset in lost:
            for held in (self._reserve, self._running, self._results):
                held.pop(offset, None)
        for offset in [each for each, result in self._results.items() if result[2] <= confirmed]:
            if self._results.pop(offset)[1]:
                self._queue.confirmed.add(offset)
        for offset, _ in jobs:
            self._results.pop(offset, None)  # its failure was read
        self._reserve.update(jobs)
        if received:
            self._fresh_until, self._heard = (
                self._sent[received - 1] + self._queue.reserve,
                self._queue.scheduler.now,
            )

    def broken(self, connection: Connection) -> None:
        """A call has ended."""
        if connection is self._connection:
            self._connection, self._reserve, self._fresh_until = None, {}, 0

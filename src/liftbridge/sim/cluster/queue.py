"""A work queue in a simulated cluster: its leader, its workers, and the checks of J-23 to J-25.

`SimulatedQueueLeader` drives the real queue core as `broker/queues/` does. The jobs are the committed records
of a replica. The stored state is a real `QueueStateTable`, and the dead letters are a list. Both live on a
host that never fails, because replication is simulated elsewhere, but requests to that host can arrive after
their sender has died.

Workers follow proto/queue.proto. They are killed and suspended, and their calls break. Some jobs fail once,
and some always. The queue has its own random generator and connections, so it affects nothing else in a run.
An unclean election reuses offsets, so after such an election the only check is that the queue finishes.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.queues.core import QueueStateMachine
from liftbridge.core.queues.state import ClockReading, QueueState, RetrySettings, WorkerCallState
from liftbridge.core.queues.stored import HEAD, decode
from liftbridge.core.queues.table import Answer, QueueStateTable, Request
from liftbridge.core.replication.leader import LeaderStateMachine
from liftbridge.proto import queue_pb2 as pb
from liftbridge.proto import queue_state_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.sim.cluster.broker import SimulatedBroker
from liftbridge.sim.cluster.cluster import SimulatedCluster
from liftbridge.sim.scheduler import MILLISECOND

_TICK = 20 * MILLISECOND
_NS = 1000  # nanoseconds per unit of simulated time
_STEP = 30 * MILLISECOND
_BAD = 17  # jobs at multiples of this offset always fail
_FLAKY = 7  # and jobs at multiples of this one fail once
# A job is delayed if its offset is a multiple of one of these keys. The longer delay makes the queue track
# the job in a range of offsets instead of individually (`core/queues/spans.py`).
_DELAYS = {13: 50 * MILLISECOND, 11: 1500 * MILLISECOND}
_FAULT_PROBABILITY = 0.01  # the probability of each worker fault per step


def _key_of(offset: int) -> int:
    """Return the key of a job, which it shares with three nearby ones."""
    return offset // 16 * 4 + offset % 4 + 1


class OrderedPipe:
    """One direction of a connection. It delivers in order, and stalls while `passes` returns False."""

    def __init__(self, queue: SimulatedQueue, passes: Callable[[], bool]) -> None:
        self._queue = queue
        self._passes = passes
        self._waiting: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()

    def send(self, action: Callable[..., None], *arguments: Any) -> None:
        """Call `action` on the receiving side, after the network delay."""
        self._waiting.append((action, arguments))
        if len(self._waiting) == 1:
            self._queue.later(self._queue.delay(), self._arrive)

    def _arrive(self) -> None:
        if not self._passes():
            self._queue.later(_TICK, self._arrive)
            return
        arrived = self._waiting
        self._waiting = deque()
        for action, arguments in arrived:
            action(*arguments)


class WorkerConnection:
    """A worker's `Work` call to a queue leader. `call` is None until the leader reads the first request."""

    def __init__(self, worker: SimulatedWorker, leader: SimulatedQueueLeader) -> None:
        self.worker = worker
        self.leader = leader
        self.call: WorkerCallState | None = None
        self.up = OrderedPipe(leader.queue, leader.hears)
        self.down = OrderedPipe(leader.queue, lambda: leader.is_heard() and not worker.frozen)


class SimulatedQueueLeader:
    """The work queue on one broker during one leader epoch. `core` is None until its state is loaded."""

    def __init__(self, queue: SimulatedQueue, broker: SimulatedBroker) -> None:
        self.queue = queue
        self.broker = broker
        self.core: QueueStateMachine | None = None
        self._replica = broker.replicas[queue.where]
        assert isinstance(self._replica.role, LeaderStateMachine)
        self._role = self._replica.role
        self._fenced = self._burying = False
        self._connections: dict[WorkerCallState, WorkerConnection] = {}
        self._to_store = OrderedPipe(queue, self.is_heard)
        self._from_store = OrderedPipe(queue, self.hears)
        self._fence = queue_state_pb2.Fence(
            name=queue_state_pb2.Name(stream="s", group="g"),
            stream_id=queue.where[0].bytes,
            epoch=self._role.epoch,
            run=queue.rng.getrandbits(64),
        )
        self._ask(Request(kind=Request.CREATE, fence=self._fence), self._loaded)

    @property
    def runs(self) -> bool:
        """Whether the broker's process is alive and still believes it is the leader."""
        current = self.broker.running and self.broker.replicas.get(self.queue.where) is self._replica
        return current and self._replica.role is self._role and not self._role.retired and not self._fenced

    def hears(self) -> bool:
        """Whether messages from workers and the state store currently reach this broker."""
        reaches = not self.queue.is_cut or self.queue.network.reaches(
            self.queue.host, self.broker.host.number
        )
        return not self.runs or (reaches and not self.broker.host.stopped)

    def is_heard(self) -> bool:
        """Whether this broker's messages currently reach the workers and the state store."""
        return not self.queue.is_cut or self.queue.network.reaches(self.broker.host.number, self.queue.host)

    def _now(self) -> ClockReading:
        # Only the monotonic clock drifts. Skewing the wall clock too would just make the run longer.
        return ClockReading(self.broker.now * _NS, self.broker.scheduler.now * _NS)

    def _ask(self, request: Request, answered: Callable[[Answer], None]) -> None:
        def decide() -> None:
            answer, records = self.queue.table.decide(request)
            self.queue.table.apply(records)
            self._from_store.send(self._answer, answered, answer)

        self._to_store.send(decide)

    def _answer(self, answered: Callable[[Answer], None], answer: Answer) -> None:
        self._fenced |= answer.outcome != Answer.OK
        if self.runs:
            answered(answer)
            self._step()

    def _loaded(self, answer: Answer) -> None:
        state = QueueState(settings=RetrySettings(max_deliver=3, retry_delay_ms=10, max_retry_delay_ms=40))
        if HEAD in answer.parts:
            state = decode(answer.parts, self._now(), self.broker.settings.lease * _NS)
        self.core = QueueStateMachine(state, self.queue.max_open, self._role.high_watermark + 1, self._now())
        if self.core.check_log(self._replica.log.epochs, self._replica.log.next_offset):
            self.queue.went_back()
        self.broker.log_event("queue", "loaded at", state.next)
        self._tick()

    def _tick(self) -> None:
        if self.runs and self.core is not None:
            self.core.tick(self._now())
            self._step()
            self.broker.later(_TICK, self._tick)

    def receive(self, connection: WorkerConnection, request: pb.WorkRequest | None) -> None:
        """Handle a request. None means that the connection is broken."""
        core = self.core
        call = connection.call
        if core is None or not self.runs or (call is not None and call.worker.call is not call):
            connection.down.send(connection.worker.broken, connection)
        elif request is not None:
            if call is None:
                if not request.HasField("open"):
                    return  # the call's opening request was refused, so ignore its later requests
                try:
                    call = connection.call = core.open(request.open, self._now())
                except MetadataError:
                    connection.down.send(connection.worker.broken, connection)
                    return
                self._connections[call] = connection
            core.handle(call, request, self._now())
            self._step()
        elif call is not None:
            core.disconnect(call)

    def _step(self) -> None:
        core = self.core
        log = self._replica.log
        assert core is not None
        core.end = self._role.high_watermark + 1
        core.trim(log.start_offset)
        leased = self._role.has_lease(self.broker.lease, self.broker.now)
        while leased and (plan := core.plan_next_read()) is not None:
            now = self._now()
            offsets = list(range(plan.first, plan.stop))
            dues = {offset: due * _NS for offset in offsets if (due := self.queue.due(offset))}
            keys = [_key_of(offset) for offset in offsets]
            for call, part, deliveries in core.offer(plan, plan.stop, offsets, dues, now, keys):
                self._respond(call, leased, [*zip(part, deliveries or [1] * len(part), strict=True)])
        updates = core.updates
        core.updates = {}
        for call in updates:
            self._respond(call, leased, [])
        if core.changed and core.begun == core.written:
            core.state.log_epoch = log.last_epoch
            parts = core.begin_write()
            self._fence.number = core.begun
            self._ask(Request(kind=Request.WRITE, fence=self._fence, parts=parts), lambda _: core.end_write())
        if not self._burying and (dying := core.dying()[:3]):
            self._burying = True
            self._to_store.send(self._store_letters, dying, core.since(dying))

    def _respond(self, call: WorkerCallState, leased: bool, jobs: Sequence[tuple[int, int]]) -> None:
        connection = self._connections[call]
        if call.ended:
            connection.down.send(connection.worker.broken, connection)
            return
        lost = call.lost
        call.lost = set()
        updates = jobs, lost, call.received if leased else 0, call.confirmed
        connection.down.send(connection.worker.receive, connection, *updates)

    def _store_letters(self, offsets: list[int], since: int) -> None:
        letters = self.queue.letters
        letters += [offset for offset in offsets if offset not in letters[since:]]
        until = len(letters)

        def stored(_: Answer) -> None:
            assert self.core is not None
            self._burying = False
            self.core.buried(offsets, (), until)

        self._from_store.send(self._answer, stored, Answer())


class SimulatedQueue:
    """A simulated work queue with its workers, its stored state, and the checks of its jobs.

    Attributes:
        faulty: whether workers and their connections fail.
        host: the network location of the workers, the stored state and the dead letters.
        is_cut: whether network cuts affect that host. If not, a deposed leader keeps its workers.
        letters: the offsets of the jobs in the dead-letter stream.
        succeeded, confirmed: the jobs that a worker has completed, and those whose completion was confirmed.
    """

    def __init__(self, cluster: SimulatedCluster, where: PartitionKey, host: int) -> None:
        self.where = where
        self.rng = Random(f"queue {cluster.world.seed}")
        self.later = cluster.world.scheduler.after
        self.scheduler = cluster.world.scheduler
        self.network = cluster.world.network
        self.host = host
        self.max_open: int = self.rng.choice((60, 1000))
        # A job lease may or may not outlast a leader election.
        self.lease_ms = self.rng.choice((400, 400, 1600))
        self.reserve = self.lease_ms * MILLISECOND * 3 // 4
        self.is_cut: bool = self.rng.random() < 0.5
        self.faulty = True
        self.ordered = cluster.world.seed % 5 > 2
        self._last_started: dict[int, int] = {}  # the offset, by key
        self.table: QueueStateTable = QueueStateTable()
        self.letters: list[int] = []
        self.succeeded: set[int] = set()
        self.confirmed: set[int] = set()
        self._dues: dict[int, int] = {}
        self._cluster = cluster
        self._history = cluster.checks.histories[where]
        self._leaders: dict[str, SimulatedQueueLeader] = {}
        self._workers = [SimulatedWorker(self, number) for number in range(self.rng.choice((2, 3)))]

    def delay(self) -> int:
        """Return a random network delay."""
        luck = self.rng.random() if self.faulty else 1.0
        return int(self.rng.random() * (1200 if luck < 0.01 else 150 if luck < 0.04 else 6) * MILLISECOND)

    def due(self, offset: int) -> int:
        """Return the due time of a job, or 0 if it is not delayed. Its delay starts at the first call."""
        if offset not in self._dues:
            delay = max((delay for each, delay in _DELAYS.items() if not offset % each), default=0)
            self._dues[offset] = delay and self.scheduler.now + delay
        return self._dues[offset]

    def leader(self) -> SimulatedQueueLeader | None:
        """Return the queue of a random broker that believes it is the leader; None until it is loaded."""
        brokers = self._cluster.leaders(self.where)
        broker = self.rng.choice(brokers) if brokers else None
        if broker is None or broker.host.stopped:
            return None
        found = self._leaders.get(broker.name)
        if found is not None and found.runs:
            return None if found.core is None else found
        role = broker.replicas[self.where].role
        if isinstance(role, LeaderStateMachine) and role.established:
            self._leaders[broker.name] = SimulatedQueueLeader(self, broker)
        return None

    def started(self, worker: str, offset: int) -> None:
        """Check that a job that a worker starts has not been confirmed already, and that it is its turn."""
        if offset in self.confirmed and not self._history.unclean:
            self._cluster.checks.fail(f"J-23: a confirmed job is delivered again: {offset} to {worker}")
        if self.ordered and not self._history.unclean:
            key = _key_of(offset)
            if offset < (last := self._last_started.get(key, 0)):
                self._cluster.checks.fail(
                    f"J-25: job {offset} starts at {worker} after job {last} of its key"
                )
            if beside := [job for each in self._workers for job in each.leased_jobs() if _key_of(job) == key]:
                self._cluster.checks.fail(f"J-25: job {offset} starts at {worker} beside {beside} of its key")
            self._last_started[key] = offset

    def taken_early(self, worker: str, offsets: set[int]) -> None:
        """Report that a worker has lost running jobs within its lease, so their keys can run elsewhere."""
        if not self._history.unclean:
            self._cluster.checks.fail(f"J-25: {worker} loses the running jobs {sorted(offsets)}")

    def went_back(self) -> None:
        """Check that the queue's read position is rewound only after an unclean election."""
        if not self._history.unclean:
            self._cluster.checks.fail("J-23: a queue was rewound without an unclean election")

    def _core(self) -> QueueStateMachine | None:
        running = [leader.core for leader in self._leaders.values() if leader.runs]
        return running[0] if len(running) == 1 else None

    @property
    def end(self) -> int:
        """The offset after the last job. Valid only while the partition has exactly one leader."""
        (broker,) = self._cluster.leaders(self.where)
        return broker.replicas[self.where].log.next_offset

    def has_read(self, offset: int) -> bool:
        """Whether the leader has read the messages below an offset."""
        core = self._core()
        return core is not None and core.state.next >= offset

    def is_finished(self) -> bool:
        """Whether the leader has no open jobs and no unread messages."""
        core = self._core()
        if core is None or len(core.state.jobs) or core.state.spans.count or core.state.order.waiting:
            return False
        return core.state.next >= core.end

    def check(self) -> None:
        """Check that every job was completed, dead-lettered or removed, exactly once."""
        core = self._core()
        fail = self._cluster.checks.fail
        if self._history.unclean or core is None or not self.is_finished():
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
    """A simulated queue worker, across all restarts of its process."""

    def __init__(self, queue: SimulatedQueue, number: int) -> None:
        self._queue = queue
        self._number = number
        self._runs = 0
        self._pace = queue.rng.choice((1, 10))  # the number of jobs that the worker starts per step
        # Workers abandon a silent leader after different times, so they briefly use different leaders.
        self._patience = 2 * queue.reserve if number else 200 * MILLISECOND
        self._frozen_until = 0
        self._connection: WorkerConnection | None = None
        self._reserve: dict[int, int] = {}  # jobs received but not started: offset -> delivery number
        self._sent: list[int] = []  # the send time of each request of the call
        self._fresh_until = self._heard = 0
        self._restart()
        queue.later(queue.delay(), self._step)

    @property
    def frozen(self) -> bool:
        """Whether the worker's process is suspended."""
        return self._queue.scheduler.now < self._frozen_until

    def leased_jobs(self) -> list[int]:
        """Return the running jobs, without those during which the worker's lease may have ended."""
        if self._queue.scheduler.now >= self._leased_until:
            self._leased.clear()
        return sorted(self._leased)

    def _restart(self) -> None:
        self._leased: set[int] = set()
        self._leased_until = 0
        self._runs += 1
        self._id = f"w{self._number}.{self._runs}"
        self._running: dict[int, int] = {}
        # Unconfirmed results: offset -> (delivery number, whether the job succeeded, request sequence
        # number).
        self._results: dict[int, tuple[int, bool, int]] = {}

    def _step(self) -> None:
        queue = self._queue
        rng = self._queue.rng
        now = queue.scheduler.now
        queue.later(int(rng.random() * 2 * _STEP), self._step)
        if self.frozen:
            return
        fault = int(rng.random() / _FAULT_PROBABILITY) if queue.faulty else -1
        if fault == 0:
            self._frozen_until = now + int(rng.random() * 3 * queue.reserve)
            return
        if fault == 1:
            self._restart()
        if self._connection is not None and (fault in (1, 2) or now > self._heard + self._patience):
            self._connection.up.send(self._connection.leader.receive, self._connection, None)
            self.broken(self._connection)
        self._work(now)

    def _work(self, now: int) -> None:
        queue = self._queue
        request = pb.WorkRequest(extend=True)
        if self._connection is None:
            if (leader := queue.leader()) is None:
                return
            self._connection = WorkerConnection(self, leader)
            self._sent = []
            self._heard = now
            request.credit = queue.rng.choice((20, 100)) if queue.faulty else 500
            request.open.MergeFrom(
                pb.Open(worker=self._id, lease_ms=queue.lease_ms, ordered=queue.ordered, attempt=now)
            )
            self._running |= {offset: result[0] for offset, result in self._results.items()}
            request.open.working.extend(pb.Started(offset=o, delivery=d) for o, d in self._running.items())
        self._sent.append(now)
        request.sequence = len(self._sent)
        speed = 0.1 if queue.faulty and self._pace == 1 else 0.8  # the chance that a job ends in this step
        for offset in [each for each in self._running if each in self._results or queue.rng.random() < speed]:
            delivery = self._running.pop(offset)
            self._leased.discard(offset)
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
                self._leased.add(offset)
        self._connection.up.send(self._connection.leader.receive, self._connection, request)

    def receive(
        self,
        connection: WorkerConnection,
        jobs: Sequence[tuple[int, int]],
        lost: set[int],
        received: int,
        confirmed: int,
    ) -> None:
        """Handle a response."""
        if connection is not self._connection:
            return
        if taken := self._queue.ordered and lost.intersection(self.leased_jobs()):
            self._queue.taken_early(self._id, taken)
        for offset in lost:
            self._leased.discard(offset)
            for held in (self._reserve, self._running, self._results):
                held.pop(offset, None)
        for offset in [each for each, result in self._results.items() if result[2] <= confirmed]:
            if self._results.pop(offset)[1]:
                self._queue.confirmed.add(offset)
        for offset, _ in jobs:
            self._results.pop(offset, None)  # a redelivery shows that the leader has seen the failure
        self._reserve.update(jobs)
        if received:
            # A tenth of the lease allows for the drift of the leader's clock.
            self._leased_until = self._sent[received - 1] + self._queue.lease_ms * MILLISECOND * 9 // 10
            self._fresh_until = self._sent[received - 1] + self._queue.reserve
            self._heard = self._queue.scheduler.now

    def broken(self, connection: WorkerConnection) -> None:
        """Handle the end of a call by dropping its connection and its unstarted jobs."""
        if connection is self._connection:
            self._connection = None
            self._reserve = {}
            self._fresh_until = 0

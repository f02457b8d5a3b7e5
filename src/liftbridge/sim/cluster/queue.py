"""The leader's side of a work queue in a simulated cluster. It drives the real `Queue` as
`broker/queues/running.py` does.

The jobs are the committed records of a replica. The stored state is a real `QueueTable`, and the dead letters
are a list. Both are on a host that never fails, because replication is simulated elsewhere. Their requests
can be late, and arrive after their leader has died.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from liftbridge.core.queues.core import Queue
from liftbridge.core.queues.state import Call, QueueState, Settings, Time
from liftbridge.core.queues.stored import HEAD, decode
from liftbridge.core.queues.table import Answer, Request
from liftbridge.core.replication.leader import Leader
from liftbridge.proto import queue_pb2 as pb
from liftbridge.proto import queue_state_pb2
from liftbridge.sim.world import MILLISECOND

if TYPE_CHECKING:
    from liftbridge.sim.cluster.broker import Broker
    from liftbridge.sim.cluster.workers import SimulatedQueue, SimulatedWorker

_TICK = 20 * MILLISECOND
_NS = 1000  # in a unit of simulated time


class Pipe:
    """One direction of a connection. It keeps the order, and waits while the network is cut or the receiver
    is frozen."""

    def __init__(self, queue: SimulatedQueue, passes: Callable[[], bool]) -> None:
        self._queue = queue
        self._passes = passes
        self._waiting: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()

    def send(self, action: Callable[..., None], *arguments: Any) -> None:
        """Have the receiver do something."""
        self._waiting.append((action, arguments))
        if len(self._waiting) == 1:
            self._queue.later(self._queue.delay(), self._arrive)

    def _arrive(self) -> None:
        if not self._passes():
            self._queue.later(_TICK, self._arrive)
            return
        arrived, self._waiting = self._waiting, deque()
        for action, arguments in arrived:
            action(*arguments)


class Connection:
    """A call of a worker. `call` is None until the leader has read the first request."""

    def __init__(self, worker: SimulatedWorker, leader: QueueLeader) -> None:
        self.worker = worker
        self.leader = leader
        self.call: Call | None = None
        self.up = Pipe(leader.queue, leader.hears)
        self.down = Pipe(leader.queue, lambda: leader.is_heard() and not worker.frozen)


class QueueLeader:
    """A queue in one leadership of a broker.

    Attributes:
        core: None until the state is loaded.
    """

    def __init__(self, queue: SimulatedQueue, broker: Broker) -> None:
        self.queue = queue
        self.broker = broker
        self.core: Queue | None = None
        self._replica = broker.replicas[queue.where]
        assert isinstance(self._replica.role, Leader)
        self._role = self._replica.role
        self._fenced = self._burying = False
        self._connections: dict[Call, Connection] = {}
        self._to_store, self._from_store = Pipe(queue, self.is_heard), Pipe(queue, self.hears)
        self._fence = queue_state_pb2.Fence(
            name=queue_state_pb2.Name(stream="s", group="g"),
            stream_id=queue.where[0].bytes,
            epoch=self._role.epoch,
            run=queue.chance.getrandbits(64),
        )
        self._ask(Request(kind=Request.CREATE, fence=self._fence), self._loaded)

    @property
    def runs(self) -> bool:
        """Whether its process lives and believes it leads."""
        current = self.broker.running and self.broker.replicas.get(self.queue.where) is self._replica
        return current and self._replica.role is self._role and not self._role.retired and not self._fenced

    def hears(self) -> bool:
        """Whether messages from outside the cluster arrive now."""
        reaches = not self.queue.is_cut or self.queue.network.reaches(
            self.queue.host, self.broker.host.number
        )
        return not self.runs or (reaches and not self.broker.host.stopped)

    def is_heard(self) -> bool:
        """Whether its messages leave the cluster now."""
        return not self.queue.is_cut or self.queue.network.reaches(self.broker.host.number, self.queue.host)

    def _now(self) -> Time:
        # The faults set wall clocks by a minute, which would only make the run longer.
        return Time(self.broker.now * _NS, self.broker.scheduler.now * _NS)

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
        state = QueueState(settings=Settings(max_deliver=3, retry_delay_ms=10, max_retry_delay_ms=40))
        if HEAD in answer.parts:
            state = decode(answer.parts, self._now(), self.broker.settings.lease * _NS)
        self.core = Queue(state, self.queue.max_open, self._role.high_watermark + 1, self._now())
        if self.core.check_log(self._replica.log.epochs, self._replica.log.next_offset):
            self.queue.went_back()
        self.broker.note("queue", "loaded at", state.next)
        self._tick()

    def _tick(self) -> None:
        if self.runs and self.core is not None:
            self.core.tick(self._now())
            self._step()
            self.broker.later(_TICK, self._tick)

    def receive(self, connection: Connection, request: pb.WorkRequest | None) -> None:
        """Handle a request. None means that the connection is broken."""
        core, call = self.core, connection.call
        if core is None or not self.runs or (call is not None and call.worker.call is not call):
            connection.down.send(connection.worker.broken, connection)
        elif request is not None:
            if call is None:
                if not request.HasField("open"):
                    return  # the call was refused
                call = connection.call = core.open(request.open, self._now())
                self._connections[call] = connection
            core.handle(call, request, self._now())
            self._step()
        elif call is not None:
            core.disconnect(call)

    def _step(self) -> None:
        core, log = self.core, self._replica.log
        assert core is not None
        core.end = self._role.high_watermark + 1
        core.trim(log.start_offset)
        leased = self._role.leased(self.broker.lease, self.broker.now)
        while leased and (wanted := core.wanted()) is not None:
            now, offsets = self._now(), list(range(*wanted))
            dues = {offset: due * _NS for offset in offsets if (due := self.queue.due(offset))}
            for call, part, deliveries in core.offer(*wanted, offsets, dues, now):
                self._respond(call, leased, [*zip(part, deliveries or [1] * len(part), strict=True)])
        news, core.news = core.news, {}
        for call in news:
            self._respond(call, leased, [])
        if core.changed and core.begun == core.written:
            core.state.log_epoch = log.last_epoch
            parts = core.begin_write()
            self._fence.number = core.begun
            self._ask(Request(kind=Request.WRITE, fence=self._fence, parts=parts), lambda _: core.end_write())
        if not self._burying and (dying := core.dying()[:3]):
            self._burying = True
            self._to_store.send(self._store_letters, dying, core.since(dying))

    def _respond(self, call: Call, leased: bool, jobs: Sequence[tuple[int, int]]) -> None:
        connection = self._connections[call]
        if call.ended:
            connection.down.send(connection.worker.broken, connection)
            return
        lost, call.lost = call.lost, set()
        news = jobs, lost, call.received if leased else 0, call.confirmed
        connection.down.send(connection.worker.receive, connection, *news)

    def _store_letters(self, offsets: list[int], since: int) -> None:
        letters = self.queue.letters
        letters += [offset for offset in offsets if offset not in letters[since:]]
        until = len(letters)

        def stored(_: Answer) -> None:
            assert self.core is not None
            self._burying = False
            self.core.buried(offsets, (), until)

        self._from_store.send(self._answer, stored, Answer())

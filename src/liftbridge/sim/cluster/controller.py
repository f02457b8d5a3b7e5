"""The controller of a simulated cluster, which drives the real `ControllerDecisionMaker`.

A broker acts as the controller while it is the Raft leader and has applied an entry of its own term, so that
it knows all committed metadata. It confirms a heartbeat only after a majority has confirmed its leadership
since the heartbeat arrived. Otherwise a disconnected or suspended controller could extend leases while its
successor fences the same brokers.

Invariant: each leadership has its own `ControllerDecisionMaker`.
"""

from __future__ import annotations

from typing import NamedTuple

from liftbridge.core.metadata.controller_decisions import ControllerDecisionMaker, HeartbeatResult
from liftbridge.core.metadata.operations import Operation
from liftbridge.sim.cluster.context import BrokerContext
from liftbridge.sim.cluster.messages import (
    BrokerHeartbeat,
    CommitIndexRequest,
    HeartbeatResponse,
    LogEndRequest,
    LogEndResponse,
)


class HeartbeatBarrier(NamedTuple):
    """Heartbeat responses that are held until a majority has confirmed the controller's leadership."""

    control: ControllerDecisionMaker
    answers: tuple[tuple[int, HeartbeatResponse], ...]


class CommitIndexBarrier(NamedTuple):
    """A broker's request for the commit index, held until a majority has confirmed the controller."""

    source: int
    refresh: CommitIndexRequest


class SimulatedController:
    """The controller role of a simulated broker. `control` is None unless the broker is the Raft leader."""

    def __init__(self, broker: BrokerContext) -> None:
        self.control: ControllerDecisionMaker | None = None
        self._broker = broker
        self._term = 0
        self._answers: list[tuple[int, HeartbeatResponse]] = []
        self._waiting = False
        self._asked_at = 0.0

    def poll(self) -> None:
        """Take or give up the controller role, and propose the operations that are due."""
        broker = self._broker
        core = broker.host.core
        if core is None or not core.leads_durably or broker.machine.index < _start(broker):
            self._end()
            return
        now = broker.now
        if self.control is None or self._term != core.term:
            self._end()
            self._term = core.term
            self.control = ControllerDecisionMaker(
                broker.machine.cluster, now, session=broker.settings.session
            )
            broker.log_event("decide", core.term)
        for operation in self.control.poll(now):
            self._propose(self.control, operation)
        if now >= self._asked_at + broker.settings.beat:
            self._asked_at = now
            for name, partitions in self.control.missing_log_ends().items():
                broker.send(broker.number_of(name), LogEndRequest(partitions))
            self._ask()

    def _end(self) -> None:
        self.control = None
        self._answers.clear()
        self._waiting = False

    def _propose(self, control: ControllerDecisionMaker, operation: Operation) -> None:
        broker = self._broker
        broker.log_event("due", operation)

        def on_answer(index: int | None) -> None:
            if index is not None:
                control.record_outcome(operation, broker.now)

        if not broker.host.propose(operation.encode(), on_answer):
            control.record_outcome(operation, broker.now)

    def beat(self, source: int, beat: BrokerHeartbeat) -> None:
        if self.control is None:
            return
        broker = self._broker
        result = self.control.record_heartbeat(
            beat.broker, beat.broker_epoch, broker.now, leaving=beat.leaving
        )
        answer = HeartbeatResponse(beat.broker_epoch, beat.sent, result, broker.machine.index)
        if result is HeartbeatResult.CONFIRMED:
            self._answers.append((source, answer))
        else:
            broker.send(source, answer)

    def _ask(self) -> None:
        """Start one Raft read that confirms this controller's leadership for all waiting heartbeats."""
        core = self._broker.host.core
        if not self._answers or self._waiting or core is None or self.control is None:
            return
        if core.read_index(HeartbeatBarrier(self.control, tuple(self._answers))):
            self._answers.clear()
            self._waiting = True
            self._broker.host.work()

    def confirmed(self, barrier: HeartbeatBarrier) -> None:
        """Send the heartbeat responses that were waiting for the leadership confirmation."""
        self._waiting = False
        if barrier.control is self.control:
            for source, answer in barrier.answers:
                self._broker.send(source, answer)

    def refresh(self, source: int, refresh: CommitIndexRequest) -> None:
        """Handle a broker's request for the commit index."""
        host = self._broker.host
        if host.core is not None and host.core.read_index(CommitIndexBarrier(source, refresh)):
            host.work()

    def positions(self, positions: LogEndResponse) -> None:
        """Handle a broker's report of its log ends."""
        if self.control is not None:
            self.control.record_log_ends(positions.broker, positions.broker_epoch, positions.positions)
            for where in positions.positions:
                self._broker.checks.stated(where, positions.broker)


def _start(broker: BrokerContext) -> int:
    core = broker.host.core
    assert core is not None and core.leadership is not None
    return core.leadership.start

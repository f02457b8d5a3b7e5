"""The controller of a simulated cluster: it receives heartbeats and proposes what `Control` returns.

A broker acts as the controller while it leads Raft and has applied an entry of its own term. So it knows
everything that was agreed on before. It confirms a heartbeat only after a majority has confirmed, since the
heartbeat arrived, that it still leads. Otherwise a controller that was disconnected or paused could confirm
leases while another one fences the same brokers.

Invariant: each leadership has its own `Control`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from liftbridge.core.metadata.controller_decisions import Control, HeartbeatResult
from liftbridge.core.metadata.operations import Operation
from liftbridge.sim.cluster.messages import Beat, BeatAnswer, Positions, Question, Refresh

if TYPE_CHECKING:
    from liftbridge.sim.cluster.broker import Broker


class Barrier(NamedTuple):
    """Heartbeats that wait until a majority has confirmed the controller, with their answers."""

    control: Control
    answers: tuple[tuple[int, BeatAnswer], ...]


class Asked(NamedTuple):
    """A broker that waits for the same confirmation, to learn the commit index."""

    source: int
    refresh: Refresh


class Controller:
    """The controller part of a broker, active while it leads Raft.

    Attributes:
        control: the decisions; None if this broker is not the controller.
    """

    def __init__(self, broker: Broker) -> None:
        self.control: Control | None = None
        self._broker = broker
        self._term = 0
        self._answers: list[tuple[int, BeatAnswer]] = []
        self._waiting = False
        self._asked_at = 0.0

    def look(self) -> None:
        """Periodically start or stop to act as controller, and propose due operations."""
        broker = self._broker
        core = broker.host.core
        if core is None or not core.leads_durably or broker.machine.index < _start(broker):
            self._end()
            return
        now = broker.now
        if self.control is None or self._term != core.term:
            self._end()
            self._term = core.term
            self.control = Control(broker.machine.cluster, now, session=broker.settings.session)
            broker.note("decide", core.term)
        for operation in self.control.due(now):
            self._propose(self.control, operation)
        if now >= self._asked_at + broker.settings.beat:
            self._asked_at = now
            for name, partitions in self.control.wanted().items():
                broker.send(broker.number_of(name), Question(partitions))
            self._ask()

    def _end(self) -> None:
        self.control = None
        self._answers.clear()
        self._waiting = False

    def _propose(self, control: Control, operation: Operation) -> None:
        broker = self._broker
        broker.note("due", operation)

        def on_answer(index: int | None) -> None:
            if index is not None:
                control.resolved(operation, broker.now)

        if not broker.host.propose(operation.encode(), on_answer):
            control.resolved(operation, broker.now)

    def beat(self, source: int, beat: Beat) -> None:
        """Handle a heartbeat."""
        if self.control is None:
            return
        broker = self._broker
        result = self.control.heartbeat(beat.broker, beat.broker_epoch, broker.now, leaving=beat.leaving)
        answer = BeatAnswer(beat.broker_epoch, beat.sent, result, broker.machine.index)
        if result is HeartbeatResult.CONFIRMED:
            self._answers.append((source, answer))
        else:
            broker.send(source, answer)

    def _ask(self) -> None:
        """Ask a majority whether this broker still leads, for all waiting heartbeats."""
        core = self._broker.host.core
        if not self._answers or self._waiting or core is None or self.control is None:
            return
        if core.read_index(Barrier(self.control, tuple(self._answers))):
            self._answers.clear()
            self._waiting = True
            self._broker.host.work()

    def confirmed(self, barrier: Barrier) -> None:
        """A majority has confirmed it."""
        self._waiting = False
        if barrier.control is self.control:
            for source, answer in barrier.answers:
                self._broker.send(source, answer)

    def refresh(self, source: int, refresh: Refresh) -> None:
        """A broker requests the commit index."""
        host = self._broker.host
        if host.core is not None and host.core.read_index(Asked(source, refresh)):
            host.work()

    def positions(self, positions: Positions) -> None:
        """A broker has reported positions."""
        if self.control is not None:
            self.control.stated(positions.broker, positions.broker_epoch, positions.positions)
            for where in positions.positions:
                self._broker.checks.stated(where, positions.broker)


def _start(broker: Broker) -> int:
    core = broker.host.core
    assert core is not None and core.leadership is not None
    return core.leadership.start

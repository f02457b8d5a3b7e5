"""A cluster state with a `ControllerDecisionMaker` that decides on it; heartbeats come when a test says
so."""

from __future__ import annotations

import itertools
import uuid
from contextlib import suppress

from metadata_cases import create

from liftbridge.core.metadata.broker_operations import (
    RegisterBrokerOperation,
    ShutdownKind,
    UnfenceBrokerOperation,
)
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.comparison import LogEndPosition
from liftbridge.core.metadata.controller_decisions import ControllerDecisionMaker, HeartbeatResult
from liftbridge.core.metadata.model import DurabilitySettings, PartitionRecord
from liftbridge.core.metadata.operations import Operation
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.replica_operations import AlterIsrOperation, IsrChange
from liftbridge.core.metadata.state import ClusterState
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError

STREAM = uuid.UUID(int=1)
WHERE = (STREAM, 0)
TICK = 0.25


class Controlled:
    """Brokers that are active, and one stream on the first of them, led by the first.

    Arguments:
        brokers: their ids, a letter each.
        partitions: of the stream.
        replicas: of each partition.
        guarantees: of the stream.
    """

    def __init__(self, brokers: str = "abc", *, partitions: int = 1, replicas: int = 3, **guarantees) -> None:
        self.state = ClusterState()
        self.now = 100.0
        self.up = set(brokers)
        self.leaving: set[str] = set()
        self.done: list[Operation] = []
        self._incarnations = itertools.count(1000)
        for name in brokers:
            self.register(name)
            self.apply(UnfenceBrokerOperation(name, self.epoch(name)))
        placed = (ReplicaPlacement(tuple(brokers[:replicas]), brokers[0]),) * partitions
        self.apply(create(partitions=placed, guarantees=DurabilitySettings(**guarantees)))
        self.begin()

    def begin(self) -> None:
        """A controller begins to decide."""
        self.control = ControllerDecisionMaker(self.state, self.now)

    @property
    def partition(self) -> PartitionRecord:
        return self.state.partition("orders", 0)

    def epoch(self, name: str) -> int:
        return self.state.brokers[name].epoch

    def is_(self, name: str, state: BrokerState) -> bool:
        return self.state.brokers[name].state is state

    def apply(self, operation: Operation):
        return self.state.apply(self.state.applied_index + 1, operation)

    def register(self, name: str, ended: ShutdownKind = ShutdownKind.CLEAN) -> None:
        run = uuid.UUID(int=next(self._incarnations))
        self.apply(RegisterBrokerOperation(name, run, feature_level=FeatureLevel.CURRENT, ended=ended))

    def isr(self, *members: str, partition: int = 0, stream: str = "orders") -> None:
        found = self.state.partition(stream, partition)
        change = IsrChange(
            self.state.stream(stream).stream_id,
            partition,
            found.epoch,
            found.leader,
            found.leader_epoch,
            tuple((name, self.epoch(name)) for name in members),
        )
        assert self.apply(AlterIsrOperation((change,))).results[0].refusal is None

    def beat(self, name: str, *, leaving: bool = False) -> HeartbeatResult:
        return self.control.record_heartbeat(name, self.epoch(name), self.now, leaving=leaving)

    def state_positions(
        self, *names: str, lost: str = "", damaged: str = "", doubtful: str = "", **ends: tuple[int, int]
    ) -> None:
        """Those servers, or all, answer what they are asked; `ends`: last epoch and next offset."""
        for name, questions in self.control.missing_log_ends().items():
            if not names or name in names:
                epoch, end = ends.get(name, (1, 0))
                position = LogEndPosition(
                    epoch, end, end, name in lost, int(name in damaged), name in doubtful
                )
                self.control.record_log_ends(name, self.epoch(name), dict.fromkeys(questions, position))

    def due(self) -> list[Operation]:
        return self.control.poll(self.now)

    def carry_out(self) -> list[Operation]:
        """Apply what is due, until nothing is."""
        done: list[Operation] = []
        for _ in range(20):
            operations = self.due()
            if not operations:
                return done
            for operation in operations:
                with suppress(MetadataError):
                    self.apply(operation)
                self.control.record_outcome(operation, self.now)
                done.append(operation)
        raise AssertionError(f"there is no end to what is due: {done}")

    def run(self, seconds: float) -> list[Operation]:
        """Time passes: those who are up send heartbeats, and what is due is carried out."""
        done = []
        end = self.now + seconds
        while self.now < end:
            self.now += TICK
            for name in sorted(self.up):
                self.beat(name, leaving=name in self.leaving)
            done += self.carry_out()
        return done

"""Applies committed Raft entries and snapshots to the metadata, and notifies subscribers.

A result is a whole record, which can have megabytes, so it is kept only while a proposer waits for it.

Invariants:
- Subscribers are called in index order, and never for a refused operation.
- An operation or snapshot that this version does not understand is an error, and is never skipped.

Tests: tests/broker/metadata/test_metadata_controller.py, tests/broker/metadata/test_forwarding.py.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeAlias

from google.protobuf.message import DecodeError

from liftbridge.broker.metadata.forwarding import OUTCOME_UNKNOWN_TEXT
from liftbridge.broker.metadata.journal_format import snapshot_path
from liftbridge.broker.metadata.journal_opening import ControllerStartError
from liftbridge.core.metadata import operations
from liftbridge.core.metadata.operations import Operation, OperationError
from liftbridge.core.metadata.state import ClusterState, Outcome, SnapshotError
from liftbridge.core.raft import RaftStateSnapshot
from liftbridge.proto.internal_pb2 import ClusterSnapshot
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

Subscriber = Callable[[int, Operation, Outcome], None]
# Returns the operation to commit in the given state, if any.
Decide: TypeAlias = Callable[[ClusterState], Operation | None]


@dataclass(slots=True)
class AppliedOperation:
    """An applied operation with its result."""

    index: int
    operation: Operation
    outcome: Outcome | MetadataError

    def unwrap(self) -> Outcome:
        """Return the result. Raises the MetadataError of a refused operation."""
        if isinstance(self.outcome, MetadataError):
            raise MetadataError(*self.outcome.args)
        return self.outcome


@dataclass(eq=False, slots=True)
class OutcomeWatch:
    """The results that one operation has had since the watch began, by index.

    Attributes:
        is_complete: false once a snapshot has replaced operations, whose results are unknown.
    """

    operation: Operation
    applied: dict[int, AppliedOperation] = field(default_factory=dict)
    is_complete: bool = True

    def outcome_at(self, index: int) -> Outcome:
        """Return the result at an applied index. Raises MetadataError."""
        if index not in self.applied:
            raise MetadataError(Reason.INTERNAL, OUTCOME_UNKNOWN_TEXT)
        return self.applied[index].unwrap()

    def success(self) -> Outcome | None:
        """Return the latest result, or None if there were only refusals. Raises MetadataError if unknown."""
        for applied in reversed(self.applied.values()):
            if not isinstance(applied.outcome, MetadataError):
                return applied.outcome
        if not self.is_complete:
            raise MetadataError(Reason.INTERNAL, OUTCOME_UNKNOWN_TEXT)
        return None


class MetadataStateMachine:
    """The metadata as the replicated state machine.

    Attributes:
        subscribers: called for every operation that has changed it. They belong to higher layers, such as
            `ReplicaManager.on_operation` (`partitions/replicas.py`), which changes the roles of replicas.
        restore_subscribers: called when a snapshot has replaced it.
        store_level: awaited before its feature level rises.
        replay_seconds: the processor time for applying the operations, without their subscribers.
    """

    def __init__(self, directory: Path) -> None:
        self.state = ClusterState()
        self.subscribers: list[Subscriber] = []
        self.restore_subscribers: list[Callable[[], None]] = []
        self.store_level: Callable[[int], Awaitable[None]] | None = None
        self.replay_seconds = 0.0
        self._directory = directory
        self._watches: set[OutcomeWatch] = set()

    @contextmanager
    def watching(self, operation: Operation) -> Iterator[OutcomeWatch]:
        """Collect the results of an operation that this server is about to propose."""
        watch = OutcomeWatch(operations.decode(operation.encode()))  # as it will come from the journal
        self._watches.add(watch)
        try:
            yield watch
        finally:
            self._watches.remove(watch)

    async def prepare(self, change: bytes | RaftStateSnapshot) -> None:
        """Call `store_level` if an operation or a snapshot is about to raise the feature level."""
        if self.store_level is None or self.state.in_effect(FeatureLevel.CURRENT):
            return
        try:
            if isinstance(change, RaftStateSnapshot):
                level = ClusterSnapshot.FromString(change.state).feature_level
            else:
                self.state.check(operation := operations.decode(change))
                level = operation.level
        except (DecodeError, OperationError, MetadataError):
            return  # `apply` or `restore` refuses it
        if self.state.feature_level < level <= FeatureLevel.CURRENT:
            await self.store_level(level)

    def apply(self, index: int, data: bytes) -> AppliedOperation:
        """Apply an operation.

        Raises ControllerStartError when another version wrote an operation that this one does not know.
        """
        started_at = time.thread_time()
        try:
            operation = _decode_supported(data)
        except OperationError as error:
            raise ControllerStartError(
                f"operation {index} of the metadata journal in {self._directory} cannot be applied: {error}"
            ) from error
        outcome: Outcome | MetadataError
        try:
            outcome = self.state.apply(index, operation)
        except MetadataError as error:
            outcome = error
        self.replay_seconds += time.thread_time() - started_at
        if not isinstance(outcome, MetadataError):
            for subscriber in self.subscribers:
                subscriber(index, operation, outcome)
        applied = AppliedOperation(index, operation, outcome)
        for watch in self._watches:
            if watch.operation == operation:
                watch.applied[index] = applied
        return applied

    def snapshot(self) -> bytes:
        """Serialize the complete metadata for a Raft snapshot."""
        return self.state.snapshot()

    def restore(self, snapshot: RaftStateSnapshot) -> None:
        """Replace the metadata with that of a snapshot. Raises ControllerStartError."""
        path = snapshot_path(self._directory, snapshot.meta.index)
        try:
            self.state.restore(snapshot.state)
        except SnapshotError as error:
            raise ControllerStartError(f"{path} cannot be used: {error}") from error
        if self.state.applied_index > snapshot.meta.index:
            raise ControllerStartError(
                f"{path} holds the state of index {self.state.applied_index}, which does not match its "
                "name; restore the directory from a copy"
            )
        for watch in self._watches:
            watch.is_complete = False
        for subscriber in self.restore_subscribers:
            subscriber()


def _decode_supported(data: bytes) -> Operation:
    operation = operations.decode(data)
    if operation.level > FeatureLevel.CURRENT:
        raise OperationError(
            f"it needs feature level {operation.level}, and this version of liftbridge has "
            f"{FeatureLevel.CURRENT}; start the version that wrote it, or a newer one"
        )
    return operation

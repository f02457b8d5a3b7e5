"""The state machine of a simulated cluster: the metadata, applied from Raft entries.

It uses the real `ClusterState`. The broker is notified of each operation but reacts in a later event, so that
its reaction cannot make applying the operation fail.
"""

from __future__ import annotations

import struct
from collections.abc import Callable

from liftbridge.core.metadata.operations import Operation, decode
from liftbridge.core.metadata.state import ClusterState, Outcome
from liftbridge.core.raft import EntryKind, RaftLogEntry
from liftbridge.protocol.metadata_errors import MetadataError

_SNAPSHOT_HEADER = struct.Struct("<QQ")


class DecodedOperationCache:
    """A cache of decoded metadata operations, shared by all brokers of a run."""

    def __init__(self) -> None:
        self._known: dict[bytes, Operation] = {}

    def __call__(self, data: bytes) -> Operation:
        operation = self._known.get(data)
        if operation is None:
            operation = self._known[data] = decode(data)
        return operation


class SimulatedMetadataStore:
    """The Raft state machine of a simulated broker, which holds the cluster metadata.

    Attributes:
        index, term: those of the last applied entry.
        cluster: the state.
        outcome: the result of the last operation, or the reason for its refusal.

    Arguments:
        decoded: the cache of decoded operations, which all brokers of a run share.
        applied: called for each applied operation, refused or not.
    """

    def __init__(
        self,
        decoded: DecodedOperationCache,
        applied: Callable[[int, Operation, Outcome | MetadataError], None],
    ) -> None:
        self.index = 0
        self.term = 0
        self.cluster = ClusterState()
        self.outcome: Outcome | MetadataError | None = None
        self._decoded = decoded
        self._applied = applied

    def apply(self, entry: RaftLogEntry) -> None:
        self.index = entry.index
        self.term = entry.term
        if entry.kind is not EntryKind.COMMAND:
            return
        operation = self._decoded(entry.data)
        try:
            self.outcome = self.cluster.apply(entry.index, operation)
        except MetadataError as error:
            self.outcome = error
        self._applied(entry.index, operation, self.outcome)

    def state(self) -> bytes:
        return _SNAPSHOT_HEADER.pack(self.index, self.term) + self.cluster.snapshot()

    def restore(self, state: bytes) -> None:
        self.index, self.term = _SNAPSHOT_HEADER.unpack_from(state)
        self.cluster.restore(state[_SNAPSHOT_HEADER.size :])

"""Finds the identity of a server in its metadata, when the identity file is missing or damaged.

The journal names the Raft node that wrote it. A server registers together with its node, so the registration
of that node has the server id. With any other id, the server could not use its own replicas.

Invariant: the result is never a guess. An unreadable journal is an error. A node that never registered has no
id, and also no replicas.

The calls block. Use them in worker threads.
"""

from __future__ import annotations

import uuid
from pathlib import Path

from liftbridge.broker.metadata.journal import JournalError, MetadataJournal, RecoveredJournal
from liftbridge.core.metadata import operations
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation
from liftbridge.core.metadata.operations import OperationError
from liftbridge.core.metadata.state import ClusterState, SnapshotError
from liftbridge.core.raft import EntryKind


class ServerIdentityLostError(Exception):
    """The metadata does not reveal the identity of the server. The text has the reason."""


def identity_in(directory: Path) -> tuple[str, uuid.UUID] | None:
    """Return the server id and the cluster id in a metadata directory, or None if it has no journal.

    The server id is "" for a server that never registered.

    Raises ServerIdentityLostError.
    """
    try:
        if not MetadataJournal.exists(directory):
            return None
        journal, recovered = MetadataJournal.open(directory)
        journal.close()
        return _server_id(recovered, journal.node_id), journal.cluster_id
    except (JournalError, SnapshotError, OSError) as error:
        raise ServerIdentityLostError(str(error)) from error


def _server_id(recovered: RecoveredJournal, node_id: int) -> str:
    """Return the id with which a node registered last, or ""."""
    for entry in reversed(recovered.entries):
        if entry.kind is not EntryKind.COMMAND:
            continue
        try:
            operation = operations.decode(entry.data)
        except OperationError:
            continue  # an operation type that a newer version added, hence not a registration
        if isinstance(operation, RegisterBrokerOperation) and operation.node_id == node_id:
            return operation.broker
    if recovered.snapshot is None:
        return ""
    state = ClusterState()
    state.restore(recovered.snapshot.state)
    known = [broker for broker in state.brokers.values() if broker.node_id == node_id]
    return max(known, key=lambda broker: broker.epoch).id if known else ""

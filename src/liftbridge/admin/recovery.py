"""Plans `liftbridge recover`: the recovery of a data directory, with the positions of its consumers.

Tests: tests/admin/test_recovery.py.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from liftbridge.admin.errors import CommandError
from liftbridge.admin.logs.stored_consumers import StoredConsumerState
from liftbridge.broker.offline.directory import OfflineDirectoryError
from liftbridge.broker.offline.recovery import ClusterRecovery, locked_recovery
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.state import ClusterState


@contextmanager
def planned_recovery(path: Path, note: Callable[[str], None]) -> Iterator[ClusterRecovery]:
    """Lock a data directory, and yield its recovery. Errors of the block become CommandError too."""

    def read_offsets(state: ClusterState, incomplete: Container[PartitionKey]) -> Mapping[PartitionKey, int]:
        return StoredConsumerState(path, state, note).read_offsets(incomplete)

    try:
        with locked_recovery(path, read_offsets, note) as recovery:
            yield recovery
    except OfflineDirectoryError as error:
        raise CommandError(str(error)) from error

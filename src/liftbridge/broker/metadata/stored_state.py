"""Reads the metadata in a data directory without a server.

The journal does not record which entries were committed, so all of them are applied. Each may have been
confirmed to a client, and none has been reported as failed.

Invariant: nothing in the directory is modified or locked, so a server may be running on it.

Tests: tests/admin/test_recovery.py.
"""

from __future__ import annotations

import shutil
import tempfile
import uuid
from contextlib import suppress
from pathlib import Path

from liftbridge.broker.datadir.identity import METADATA_DIRECTORY
from liftbridge.broker.metadata.journal_format import JournalError
from liftbridge.broker.metadata.journal_recovery import JournalRecoveryReader
from liftbridge.core.metadata import operations
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.raft import EntryKind
from liftbridge.protocol.metadata_errors import MetadataError


class StoredStateError(JournalError):
    """The metadata in a data directory cannot be read."""


def read_stored_state(data_dir: Path) -> tuple[uuid.UUID, ClusterState]:
    """Return the cluster of a data directory and its metadata. This blocks.

    Raises StoredStateError and OSError.
    """
    directory = data_dir / METADATA_DIRECTORY
    state = ClusterState()
    # Recovery writes to the journal to repair crash damage, so run it on a copy.
    with tempfile.TemporaryDirectory() as copy:
        for file in directory.iterdir():
            with suppress(FileNotFoundError, IsADirectoryError):  # a running server replaces files
                shutil.copyfile(file, Path(copy) / file.name)
        journal = JournalRecoveryReader(Path(copy))
        try:
            journal.run()
            if journal.snapshot is not None:
                state.restore(journal.snapshot.state)
            for entry in journal.entries:
                if entry.kind is EntryKind.COMMAND:
                    operation = operations.decode(entry.data)
                    with suppress(MetadataError):  # the server rejected this operation too
                        state.apply(entry.index, operation)
        except (JournalError, ValueError) as error:
            reason = str(error).replace(copy, str(directory))
            raise StoredStateError(f"the metadata in {data_dir} cannot be read: {reason}") from error
    assert journal.cluster_id is not None, "each journal file names its cluster"
    return journal.cluster_id, state

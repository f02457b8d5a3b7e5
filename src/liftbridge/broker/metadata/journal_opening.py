"""Opens the metadata journal at startup, and checks it against the rest of the data directory.

Invariant: an opened journal belongs to the directory's cluster, and has all that the manifest records.

Tests: tests/broker/metadata/test_metadata_controller.py, tests/virtual/test_virtual_lost_data.py.
"""

from __future__ import annotations

from liftbridge.broker.datadir.identity import METADATA_DIRECTORY, DataDirectory, DataDirectoryError
from liftbridge.broker.metadata.initial_journal import (
    BootstrapError,
    NewClusterDecision,
    create_initial_journal,
)
from liftbridge.broker.metadata.journal import (
    JournalError,
    JournalIncompleteError,
    MetadataJournal,
    RecoveredJournal,
)


class ControllerStartError(Exception):
    """The metadata cannot be loaded. The text has the reason and the remedy."""


def open_journal(data: DataDirectory, bootstrap: bool) -> tuple[MetadataJournal, RecoveredJournal]:
    """Open the journal of the data directory, or create one. This blocks. Raises ControllerStartError."""
    directory = data.path / METADATA_DIRECTORY
    try:
        if not MetadataJournal.exists(directory):
            if not bootstrap and data.cluster_id is None:
                raise ControllerStartError(
                    f"data directory {data.path} belongs to no cluster yet; start the first server of a new "
                    "cluster with --raft-bootstrap-seed, or use `liftbridge dev` to try things out"
                )
            create_initial_journal(data, NewClusterDecision())
        journal, recovered = MetadataJournal.open(directory)
        try:
            _check_complete(journal, data)
            data.join_cluster(journal.cluster_id)
        except BaseException:
            journal.close()
            raise
    except (JournalError, DataDirectoryError, BootstrapError) as error:
        raise ControllerStartError(str(error)) from error
    except OSError as error:
        raise ControllerStartError(f"the metadata in {directory} cannot be opened: {error}") from error
    return journal, recovered


def _check_complete(journal: MetadataJournal, data: DataDirectory) -> None:
    """Raise JournalIncompleteError if the journal has lost entries or votes according to the manifest.

    Such a node must not vote, because it could elect a controller that lacks those entries too.
    """
    recorded = data.manifest.journal
    if journal.node_id == recorded.node_id and journal.end < recorded:
        raise JournalIncompleteError(
            f"the journal in {journal.directory} has lost its end, after entry {journal.last_index}; start "
            "two other servers of the cluster, from which this one then copies the metadata. If they are "
            "gone for good, use `liftbridge recover`"
        )

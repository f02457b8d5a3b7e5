"""What an import of the original server's data has to write as a server would (`liftbridge.importing`)."""

from __future__ import annotations

import uuid

from liftbridge.broker.datadir.boot_marker import remember_boot
from liftbridge.broker.datadir.identity import METADATA_DIRECTORY, DataDirectory, DataDirectoryError
from liftbridge.broker.internal_streams.activity import POSITION_FILE
from liftbridge.broker.internal_streams.creation import ACTIVITY_SETTINGS, CURSORS_SETTINGS
from liftbridge.broker.metadata.initial_journal import create_journal_from
from liftbridge.broker.metadata.journal import JournalError
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import ACTIVITY_STREAM, CURSORS_STREAM
from liftbridge.util.durable_files import replace_file

INTERNAL_STREAM_SETTINGS = {ACTIVITY_STREAM: ACTIVITY_SETTINGS, CURSORS_STREAM: CURSORS_SETTINGS}


def write_metadata(data: DataDirectory, state: ClusterState, cluster_id: uuid.UUID, node_id: int) -> None:
    """Write the metadata that turns a directory of imported logs into a server's data directory.

    Raises DataDirectoryError or OSError.
    """
    directory = data.path / METADATA_DIRECTORY
    try:
        create_journal_from(directory, state, cluster_id, node_id)
    except JournalError as error:
        raise DataDirectoryError(str(error)) from error
    # The imported operations exist only in the snapshot. Mark them as already published to the activity
    # stream.
    replace_file(directory / POSITION_FILE, b"%d\n" % state.applied_index)
    remember_boot(data.path)
    data.join_cluster(cluster_id)

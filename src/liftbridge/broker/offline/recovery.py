"""Turns the data directory of a stopped server into that of a cluster of one (`liftbridge recover`).

Only the metadata is replaced (`core/metadata/recovery.py`). The logs stay as they are, and with them offsets,
encryption, cursors and queues.

Invariants:
- Nothing changes before `apply`, and no server runs on the directory meanwhile.
- After a crash, the directory belongs to the old cluster or to the new one, or a server refuses it. The
  recovery can always be repeated, and then keeps what the first one has kept.

Tests: tests/admin/test_recovery.py, tests/virtual/test_virtual_recovery.py.
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path

from liftbridge.broker.cluster.safeguards.former_members import REPLACED_FILE
from liftbridge.broker.datadir.boot_marker import power_may_be_lost
from liftbridge.broker.datadir.format_version import store_format_version
from liftbridge.broker.datadir.identity import (
    METADATA_DIRECTORY,
    STATE_FILE,
    DataDirectory,
    DataDirectoryError,
)
from liftbridge.broker.datadir.manifest import complete_migration
from liftbridge.broker.datadir.replica_files import ReplicaDirectoryManager
from liftbridge.broker.datadir.revision import DataDirRevisionStore
from liftbridge.broker.metadata.initial_journal import (
    create_journal_from,
    expected_refill,
    finish_replacement,
    new_node_id,
    refill_known,
    swap_metadata,
)
from liftbridge.broker.metadata.journal import JournalError
from liftbridge.broker.metadata.stored_state import read_stored_state
from liftbridge.broker.offline.directory import OfflineDirectory, OfflineDirectoryError, Purpose
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.recovery import has_never_run, recovered_state, successor_id
from liftbridge.core.metadata.state import ClusterState
from liftbridge.log.inspect import InspectionFinding, LogInspector, segment_files
from liftbridge.log.manifest import UNKNOWN_START, ManifestEntry

_WITHOUT_METADATA = "Use another survivor, or copy its streams to a new cluster with `liftbridge log restore`"

ReadOffsets = Callable[[ClusterState, Container[PartitionKey]], Mapping[PartitionKey, int]]
"""Returns how far consumers have read, given the old metadata and the partitions that may be incomplete."""


@contextmanager
def locked_recovery(
    path: Path, read_offsets: ReadOffsets, note: Callable[[str], None]
) -> Iterator[ClusterRecovery]:
    """Lock a data directory, and yield its recovery. Errors of the block become OfflineDirectoryError too."""
    try:
        if not [*path.glob(STATE_FILE), *path.glob(METADATA_DIRECTORY)]:
            raise OfflineDirectoryError(f"{path} is not the data directory of a server; name its `data.dir`")
        directory = OfflineDirectory.open(path, Purpose.CHANGE)
        directory.check_writable()
        with closing(DataDirectory.open(path)) as data:
            finish_replacement(data)
            yield ClusterRecovery(directory, data, read_offsets, note)
    except DataDirectoryError as error:
        raise OfflineDirectoryError(str(error)) from error
    except (JournalError, OSError) as error:
        raise OfflineDirectoryError(f"{error}; fix the cause, and run the command again") from error


class ClusterRecovery:
    """The recovery of one data directory.

    Attributes:
        state: the metadata of the old cluster, as far as this server knew it.
        former_members: the feature levels of the other servers, by id.
        losses: for each partition that may lack committed messages, "missing" or "incomplete", and why.
    """

    def __init__(
        self,
        directory: OfflineDirectory,
        data: DataDirectory,
        read_offsets: ReadOffsets,
        note: Callable[[str], None],
    ) -> None:
        self._directory = directory
        self._data = data
        self.server_id = data.server_id
        self._files = ReplicaDirectoryManager(data.path / "streams", data.server_id)
        try:
            old_id, self.state = read_stored_state(data.path)
        except (JournalError, FileNotFoundError) as error:
            raise OfflineDirectoryError(f"{error}. {_WITHOUT_METADATA}") from error
        if not self.state.brokers:
            raise OfflineDirectoryError(
                f"{data.path} never received the metadata of its cluster. {_WITHOUT_METADATA}"
            )
        if has_never_run(self.state, old_id):
            note(f"{data.path} was recovered before, so what it lacked then may not be listed again")
        self.cluster_id = successor_id(old_id, uuid.uuid4())
        self.former_members = {
            each.id: each.feature_level
            for each in self.state.brokers.values()
            if each.id != self.server_id and each.state is not BrokerState.REMOVED
        }
        self._write_ahead_damage = directory.replay_and_keep(data.manifest)
        self.losses = dict(self._find_losses())
        self._read = read_offsets(self.state, self.losses)

    def _find_losses(self) -> Iterator[tuple[PartitionKey, tuple[str, str]]]:
        refill = expected_refill(self._data)
        rebooted = power_may_be_lost(self._data.path)
        for stream in self.state.streams.values():
            for partition in stream.partitions:
                where = stream.stream_id, partition.id
                if not segment_files(self._files.directory(*where)):
                    yield where, ("missing", f"no files here; replicas: {', '.join(partition.replicas)}")
                elif self._lacks_committed(where):
                    yield where, ("incomplete", "its log is damaged; see `liftbridge log verify`")
                elif self.server_id not in (*partition.isr, *partition.elr):
                    yield where, ("incomplete", "this server was not in sync")
                elif refill:
                    yield where, ("incomplete", f"this server was catching up, because {refill}")
                elif rebooted and not stream.guarantees.synced:
                    yield where, ("incomplete", "a reboot may have lost messages that were not synced")
                elif self._write_ahead_damage:
                    yield where, ("incomplete", "the write-ahead log is missing or damaged")

    def _lacks_committed(self, where: PartitionKey) -> bool:
        """Whether files are missing at the start of a log, or its last segment is damaged or too short."""
        directory = self._files.directory(*where)
        entry = self._data.manifest.get(where)
        last = int(segment_files(directory)[-1].stem)
        items = LogInspector(directory, promised=entry, first_offset=last - 1).items()
        return any(isinstance(item, InspectionFinding) and item.damage for item in items)

    def apply(self) -> Path:
        """Replace the metadata. Returns the directory with the old metadata."""
        data = self._data
        self._directory.replay_and_delete(data.manifest)
        node_id = new_node_id()
        state = recovered_state(self.state, self.server_id, self.cluster_id, node_id, self._read)
        old = swap_metadata(data, lambda new: create_journal_from(new, state, self.cluster_id, node_id))
        # Servers refuse the directory until the last step, because its identity names the old cluster.
        if data.format_version:
            store_format_version(data.path, data.format_version)  # part of it was in the old metadata
        (data.path / REPLACED_FILE).unlink(missing_ok=True)
        self._update_manifest()
        refill_known(data)
        # Former members may know a newer revision of this directory, which must not count as outdated.
        revisions = DataDirRevisionStore(data.path, self.server_id, data.manifest)
        revisions.keep(())
        revisions.begin_anew()
        revisions.rise()
        data.change_cluster(self.cluster_id)
        return old

    def _update_manifest(self) -> None:
        """Accept the loss of the missing logs, which continue after the offsets that they had.

        Any other log starts with its first file, because it may have been copied from another survivor.
        """
        manifest = self._data.manifest
        for where in manifest.logs():
            entry = manifest.get(where) or ManifestEntry()
            if segment_files(self._files.directory(*where)):
                manifest.put(where, entry._replace(start=UNKNOWN_START))
            else:
                manifest.put(where, ManifestEntry(start=max(entry.start, entry.committed)))
        complete_migration(manifest)

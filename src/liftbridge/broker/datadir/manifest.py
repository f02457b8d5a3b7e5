"""Opens the manifest of a data directory (`log/manifest.py`), and decides whether it can be trusted.

A manifest is written with each new revision of the directory (`revision.py`), before the revision's own file.
One with a lower revision is therefore an outdated copy. If the manifest is missing, damaged or outdated, what
is left of it still holds, but a log may once have been longer. Its entry is not trusted until the log has
been compared with the other replicas (`core/replication/verdict.py`).

Releases before 0.6.0 have no manifest. They list the replicas that had files in the file `replicas`, one per
line with the UUID of the stream, the partition and the replication factor. The migration deletes that file,
and such a release creates it again. While it exists, any manifest therefore dates from before a rollback.
If all streams are replicated, that release may not write the file. The rollback then shows in a newer
revision of a directory whose upgrade is not finished.

Invariant: a loss that an earlier release would have noticed is still noticed after the migration.

The calls block.
"""

from __future__ import annotations

import logging
import uuid
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from liftbridge.broker.datadir.boot_marker import power_may_be_lost
from liftbridge.broker.datadir.format_version import NewerFormatError, read_format_version
from liftbridge.broker.datadir.revision import stored_revision
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.log import has_log_files
from liftbridge.log.files import LogKey, log_directory, stored_logs
from liftbridge.log.manifest import MANIFEST_FILE, UNKNOWN_START, Manifest, ManifestEntry, read_manifest
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.util.durable_files import sync_directory

OLD_INVENTORY_FILE = "replicas"

logger = logging.getLogger("liftbridge.cluster")


def load_manifest(data_dir: Path) -> Manifest:
    """Return the manifest of a data directory, without changing any file."""
    path = data_dir / MANIFEST_FILE
    revision = stored_revision(data_dir)
    if (data_dir / OLD_INVENTORY_FILE).exists():
        with suppress(OSError, ValueError):
            return Manifest(path, _migrated_entries(data_dir, _old_inventory(data_dir)), revision=revision)
        return Manifest(path, revision=revision, is_intact=False)
    content = read_manifest(path)
    power_lost = power_may_be_lost(data_dir)
    if not content.is_damaged and content.revision < revision and _allows_rollback(data_dir):
        return Manifest(path, _migrated_entries(data_dir, content.entries), revision=revision)
    is_intact = (
        not content.is_damaged and content.revision >= revision and (power_lost or not content.is_torn)
    )
    entries = content.entries
    copied = {key: entry.committed for key, entry in entries.items()} | content.copied
    for key, entry in entries.items():
        if power_lost and entry.synced < entry.committed:
            epochs = tuple(epoch for epoch in entry.epochs if epoch[1] < entry.synced)
            entries[key] = entry._replace(committed=entry.synced, epochs=epochs)
        if not is_intact:  # retention may have advanced the start since
            entries[key] = entries[key]._replace(start=UNKNOWN_START, trusted=False)
    revision = max(revision, content.revision)
    manifest = Manifest(
        path, entries, revision=revision, is_intact=is_intact, journal=content.journal, copied=copied
    )
    if is_intact:
        manifest.set_write_ahead_id(content.write_ahead_id)
    return manifest


def store_manifest(manifest: Manifest, broker: str, streams: Collection[StreamRecord]) -> None:
    """Write the manifest of a server that is starting. A failure is logged."""
    if not manifest.is_intact and manifest.revision and streams:
        logger.warning(
            "%s is missing, damaged or outdated, so messages that were lost before this start may go "
            "unnoticed, and NATS may not get the copies that it was owed. Its replicas lead only after they "
            "are compared with all others",
            manifest.path,
        )
    try:
        mark_unrecorded(manifest, broker, streams)
        complete_migration(manifest)
    except OSError as error:
        logger.warning("%s cannot be written: %s", manifest.path, error)


def mark_unrecorded(manifest: Manifest, broker: str, streams: Collection[StreamRecord]) -> None:
    """Add the logs that a damaged manifest has lost, which would otherwise look new once it is written."""
    if manifest.is_intact or manifest.path is None:
        return
    replicated = (
        (stream.stream_id, partition.id)
        for stream in streams
        for partition in stream.partitions
        if broker in partition.replicas and len(partition.replicas) > 1
    )
    for key in {*replicated, *stored_logs(manifest.path.parent)}.difference(manifest.logs()):
        manifest.put(key, ManifestEntry(trusted=False))


def complete_migration(manifest: Manifest) -> None:
    """Write the manifest, and delete the file of earlier releases that it replaces. Raises OSError."""
    manifest.flush()
    if manifest.path is not None and (old := manifest.path.with_name(OLD_INVENTORY_FILE)).exists():
        old.unlink()
        sync_directory(old.parent)


def _allows_rollback(data_dir: Path) -> bool:
    try:
        return 0 < read_format_version(data_dir) < FeatureLevel.MANIFEST
    except (NewerFormatError, OSError):
        return False


def _old_inventory(data_dir: Path) -> list[LogKey]:
    """Return the replicas that had files according to an earlier release. Raises OSError, ValueError."""
    lines = map(str.split, (data_dir / OLD_INVENTORY_FILE).read_text().splitlines())
    return [(uuid.UUID(stream_id), int(partition)) for stream_id, partition, _ in lines]


def _migrated_entries(data_dir: Path, logs: Iterable[LogKey]) -> dict[LogKey, ManifestEntry]:
    """Return the entries of logs that an earlier release has used. One without files is not trusted."""
    entries = {}
    for key in logs:
        has_files = True  # if the directory cannot be read, opening the log reports that
        with suppress(OSError):
            has_files = has_log_files(log_directory(data_dir, key))
        entries[key] = ManifestEntry(trusted=has_files)
    return entries

"""Discards the damaged messages of a log in a stopped server's data directory (`liftbridge log repair`)."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path

from liftbridge.broker.datadir.manifest import complete_migration, mark_unrecorded
from liftbridge.broker.metadata.stored_state import StoredStateError, read_stored_state
from liftbridge.broker.offline.directory import OfflineDirectory, OfflineDirectoryError
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.offset_ranges import joined
from liftbridge.log.accept_loss import RepairedSegment, repair
from liftbridge.log.errors import LogError
from liftbridge.log.files import LogKey, log_key
from liftbridge.log.inspect import LogInspector
from liftbridge.log.manifest import Manifest
from liftbridge.log.segments import PassThroughCodecFactory


def repair_partition(
    directory: OfflineDirectory, partition: Path, inspector: LogInspector
) -> Sequence[RepairedSegment]:
    """Discard the damaged messages of a log that `inspector` has read. Raises OfflineDirectoryError."""
    if inspector.stream_id is None or inspector.partition is None:
        raise OfflineDirectoryError(
            f"{partition}: no segment header identifies the stream; restore one segment file from a copy"
        )
    key = (inspector.stream_id, inspector.partition)
    with directory.locked() as manifest:
        streams = _stored_streams(directory.path)
        is_in_place = log_key(partition.absolute()) == key
        entry = manifest.get(key) if is_in_place else None
        # Without the metadata, leave the decision to the server that the manifest belongs to.
        replicated = entry is not None if streams is None else is_in_place and _is_replicated(streams, key)
        if replicated:  # recovery may write the manifest
            mark_unrecorded(manifest, directory.server_id, streams or ())
            complete_migration(manifest)
        else:
            manifest = Manifest(entries=None if entry is None else {key: entry})
        try:
            repaired = repair(partition, *key, PassThroughCodecFactory(), manifest, replicated=replicated)
        except LogError as error:
            raise OfflineDirectoryError(str(error)) from error
        if left := [damage for each in repaired if not each.is_rewritten for damage in each.damage]:
            accepted = joined((each.first_offset, each.next_offset) for each in left)
            manifest.put(key, manifest.promise_of(key)._replace(accepted=accepted))
            manifest.flush()
    return repaired


def _is_replicated(streams: Collection[StreamRecord], key: LogKey) -> bool:
    partitions = (each for stream in streams if stream.stream_id == key[0] for each in stream.partitions)
    return any(each.id == key[1] and len(each.replicas) > 1 for each in partitions)


def _stored_streams(data_dir: Path) -> Collection[StreamRecord] | None:
    """Return the streams in the metadata of a data directory, or None if that cannot be read."""
    try:
        return read_stored_state(data_dir)[1].streams.values()
    except (StoredStateError, OSError):
        return None

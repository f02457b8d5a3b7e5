"""Takes the inventory of a partition in a data directory, as its leader would.

The end of the files counts as the end of the stream only beside a running server whose replica is in sync.
Any other directory may be old, and is complete only up to a time that its content proves. The times of files
prove nothing, because a copy has new ones.

Tests: tests/cli/transfer/test_complete_reads.py.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cached_property, partial

from liftbridge.broker.offline.directory import OfflineDirectory
from liftbridge.broker.offline.promises import newest_timestamp, promise_of
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord
from liftbridge.log.lost_offsets import read_lost_offsets
from liftbridge.log.manifest import ManifestEntry
from liftbridge.log.survey import LogSurvey
from liftbridge.native._table import PartitionScanCursor
from liftbridge.proto import api_pb2
from liftbridge.protocol.coverage import Cause, Inventory
from liftbridge.protocol.grpc_messages import PREFIX, PREFIX_SIZE
from liftbridge.tables.partition_files import PartitionSegmentReader


class DirectoryInventory:
    """The inventories of one stream in a data directory at the time `now`.

    `stream` is None if the directory is read without its metadata.
    """

    def __init__(self, directory: OfflineDirectory, name: str, stream: StreamRecord | None, now: int) -> None:
        self._directory = directory
        self._name = name
        self._stream = stream
        self._now = now

    def of(self, files: PartitionSegmentReader) -> Inventory:
        """Return the inventory of a partition. Raises OSError and LogError."""
        unknown = PartitionRecord(files.number, (), (), "", 0, 0)
        partition = unknown if self._stream is None else self._stream.partitions[files.number]
        promise = promise_of(files.directory) or ManifestEntry()
        stored = files.offsets()
        offsets = range(min(max(stored.start, partition.purged), stored.stop), stored.stop)
        survey = LogSurvey(offsets, partial(_first_message, files, self._now), [])
        if promise.committed == stored.stop and promise.timestamp > 0:
            end_times = [promise.timestamp]  # which is known even if the last message is gone
        else:
            end_times = [mark.time for mark in survey.marks_before(stored.stop)]
        beyond_end = self._beyond_end(partition)
        if beyond_end is None:
            end_times.append(self._now)
        elif beyond_end is Cause.NOT_IN_DIRECTORY and len(partition.replicas) == 1 and self._last_activity:
            end_times.append(self._last_activity)  # no other server can have stored anything for it by then
        lost = *promise.accepted, *read_lost_offsets(files.directory)
        survey = replace(survey, end_times=end_times)
        inventory = survey.inventory(self._name, partition, promise.epochs, promise.committed, lost)
        inventory.beyond_end = beyond_end
        return inventory

    def _beyond_end(self, partition: PartitionRecord) -> Cause | None:
        if self._stream is not None and self._stream.mirror is not None:
            return Cause.MIRROR_LAGS
        server = self._directory.server_id
        is_behind = server in partition.replicas and server not in partition.isr
        return None if self._directory.has_server and not is_behind else Cause.NOT_IN_DIRECTORY

    @cached_property
    def _last_activity(self) -> int:
        return newest_timestamp(self._directory.path)


def _first_message(files: PartitionSegmentReader, now: int, offsets: range) -> api_pb2.Message | None:
    for frames in files.read(PartitionScanCursor(offsets.start, offsets.stop - 1), now) if offsets else ():
        if frames and not isinstance(frames, range):
            size = PREFIX.unpack_from(frames)[1]
            return api_pb2.Message.FromString(bytes(frames[PREFIX_SIZE : PREFIX_SIZE + size]))
    return None

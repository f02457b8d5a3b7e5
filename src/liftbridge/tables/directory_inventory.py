"""Takes the inventory of a partition in a data directory, as its leader would.

The files cannot show what other replicas have beyond their end, so that counts as the end of the stream.

Tests: tests/cli/transfer/test_complete_reads.py.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from liftbridge.broker.datadir.manifest import promise_of
from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.broker.partitions.reading.inventory import LogSurvey
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord
from liftbridge.log.lost_offsets import read_lost_offsets
from liftbridge.log.manifest import ManifestEntry
from liftbridge.native._table import PartitionScanCursor
from liftbridge.proto import api_pb2
from liftbridge.protocol.coverage import Cause, Inventory
from liftbridge.tables.partition_files import PartitionSegmentReader


def inventory_of_files(
    name: str, stream: StreamRecord | None, files: PartitionSegmentReader, now: int
) -> Inventory:
    """Return the inventory at the time `now`. `stream` is None without metadata. Raises OSError, LogError."""
    unknown = PartitionRecord(files.number, (), (), "", 0, 0)
    partition = unknown if stream is None else stream.partitions[files.number]
    stored = files.offsets()
    offsets = range(min(max(stored.start, partition.purged), stored.stop), stored.stop)
    survey = LogSurvey(offsets, partial(_first_message, files, now), [now])
    is_mirror = stream is not None and stream.mirror is not None
    if is_mirror:  # only its last message shows how far it had copied
        survey = replace(survey, end_times=[mark.time for mark in survey.marks_before(offsets.stop)])
    promise = promise_of(files.directory) or ManifestEntry()
    lost = *promise.accepted, *read_lost_offsets(files.directory)
    inventory = survey.inventory(name, partition, promise.epochs, promise.committed, lost)
    inventory.beyond_end = Cause.MIRROR_LAGS if is_mirror else None
    return inventory


def _first_message(files: PartitionSegmentReader, now: int, offsets: range) -> api_pb2.Message | None:
    for frames in files.read(PartitionScanCursor(offsets.start, offsets.stop - 1), now) if offsets else ():
        if frames and not isinstance(frames, range):
            return next(messages_in(bytes(frames)))
    return None

"""Reports the gaps of this server's partitions, and records them in the metadata.

`core/metadata/nats_gaps.py` defines the record. Changes are kept here until the controller has committed
them.

Invariant: a partition's record is the one in the metadata, merged with the change that waits here.

Tests: tests/virtual/test_virtual_gaps.py.
"""

from __future__ import annotations

import logging
import uuid
from itertools import islice

import trio

from liftbridge.broker.connections.gaps import DeliveryGap, DeliveryGapTracker
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord
from liftbridge.core.metadata.nats_gaps import NO_GAPS, Gap, GapRecord
from liftbridge.core.metadata.replica_operations import GapChange, RecordGapsOperation
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.util.wakeup import Wakeup

MAX_CHANGES = 512  # in one operation
RETRY_DELAY = 0.5

logger = logging.getLogger("liftbridge.nats")


class GapRecorder:
    """The changes to gap records that this server has yet to commit. Call `run`.

    Attributes:
        tracker: shows reported gaps in the status and the metrics.
    """

    def __init__(self, controller: MetadataController, tracker: DeliveryGapTracker) -> None:
        self.tracker = tracker
        self._controller = controller
        self._pending: dict[uuid.UUID, dict[int, GapRecord]] = {}
        self._changed = Wakeup()
        self._committed = Wakeup()

    def record_of(self, stream: StreamRecord, partition: PartitionRecord) -> GapRecord:
        pending = self._pending.get(stream.stream_id, {}).get(partition.id)
        return partition.gaps if pending is None else partition.gaps.merged(pending)

    def add(self, stream: StreamRecord, partition: PartitionRecord, change: GapRecord) -> None:
        """Merge a change into the record of a partition."""
        record = self.record_of(stream, partition)
        if record.merged(change) == record:
            return
        pending = self._pending.setdefault(stream.stream_id, {})
        pending[partition.id] = pending.get(partition.id, NO_GAPS).merged(change)
        self._changed.set()

    def forget_stream(self, stream_id: uuid.UUID) -> None:
        self._pending.pop(stream_id, None)

    async def wait_skips_committed(self, stream: StreamRecord, partition_id: int) -> None:
        """Wait until the metadata records that the leader has skipped messages.

        A listener that is elected afterwards knows that it must not store them.
        """
        while self._pending.get(stream.stream_id, {}).get(partition_id, NO_GAPS).skips:
            await self._committed.wait()

    async def run(self) -> None:
        """Commit the changes, until cancelled."""
        while True:
            while not self._pending:
                await self._changed.wait()
            try:
                await self._commit_some()
            except MetadataError as error:
                logger.debug("gaps are not recorded yet: %s", error.text)
                await trio.sleep(RETRY_DELAY)

    async def _commit_some(self) -> None:
        waiting = (
            GapChange(stream_id, partition_id, record)
            for stream_id, records in self._pending.items()
            for partition_id, record in records.items()
        )
        changes = tuple(islice(waiting, MAX_CHANGES))
        await self._controller.propose(RecordGapsOperation(changes))
        for change in changes:
            records = self._pending.get(change.stream_id, {})
            if records.get(change.partition) is change.gaps:
                del records[change.partition]
            if not records:
                self.forget_stream(change.stream_id)
        self._committed.wake()


def shown_gap(stream: StreamRecord, partition: PartitionRecord, gap: Gap) -> DeliveryGap:
    return DeliveryGap(gap, (stream.name, partition.id))

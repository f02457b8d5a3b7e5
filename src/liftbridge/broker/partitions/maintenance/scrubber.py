"""Checks the stored messages of this server in the background.

Each sealed segment is read and checked once per `streams.scrub.interval`, at a total rate of at most
`streams.scrub.rate` bytes per second. Damage is reported to the repairer. For partitions that this server
leads, the messages are then compared with those of the other replicas (`replication/range_comparison.py`).

Invariants:
- One segment is checked at a time, in a worker thread.
- After a restart, an interrupted check is repeated, but completed checks are not.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from weakref import WeakKeyDictionary

import trio

from liftbridge.broker.partition_health import PartitionHealthProblem, PartitionProblemCategory
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.replication.range_comparison import ReplicaDifference, ReplicaRangeComparator
from liftbridge.broker.replication.value_comparison import CurrentValueComparator
from liftbridge.broker.time_slices import in_slices
from liftbridge.log import CleaningStoppedError, CorruptBatchError, DiskBandwidthThrottle, LogError
from liftbridge.log.segments import SealedSegment
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.containment import contained, retrying

# The scrubber looks for due segments this many times per scrub interval, but at most once per second.
POLLS_PER_INTERVAL = 100
MEND_VALUES = (
    "find its key with `liftbridge log dump` on that server, and publish the right value or a tombstone, or "
    "erase the key; if many keys differ, remove the log of the wrong replica while its server is stopped"
)
_CHECKED = (ReplicaState.LEADING, ReplicaState.FOLLOWING)

logger = logging.getLogger("liftbridge.partition")


@dataclass
class ScrubProgress:
    """The total size of a partition's sealed segments, and how much of it was verified within
    the scrub interval."""

    stored: int = 0
    checked: int = 0


class LogScrubber:
    """A task (`run`) that periodically verifies the stored segments of all partitions on a server.

    Arguments:
        comparison: compares segments with those of other replicas.
        values: compares the current values of compacted partitions, once per interval.
        throttle: limits the bytes per second.
        interval: the time between two checks of a segment, in seconds. 0 for no checks.
        clock: returns seconds since the epoch.

    Attributes:
        checked_bytes: the number of bytes that were read since the start.
        damaged_segments: in how many segments damage was found.
    """

    def __init__(
        self,
        partitions: Iterable[PartitionReplica],
        comparison: ReplicaRangeComparator,
        values: CurrentValueComparator,
        throttle: DiskBandwidthThrottle,
        *,
        interval: float,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.checked_bytes = 0
        self.damaged_segments = 0
        self._partitions = partitions
        self._comparison = comparison
        self._values = values
        self._throttle = throttle
        self._interval = interval
        self._clock = clock
        # The check times are also kept in memory, for segments that have no index file to store them in.
        self._checked: WeakKeyDictionary[SealedSegment, float] = WeakKeyDictionary()
        self._progress: dict[PartitionReplica, ScrubProgress] = {}
        self._differences: dict[PartitionReplica, dict[int, list[ReplicaDifference]]] = {}
        self._values_agreed_at: dict[PartitionReplica, float] = {}

    @property
    def progress(self) -> ScrubProgress:
        """The progress of all partitions together."""
        progresses = self._progress.values()
        return ScrubProgress(
            sum(each.stored for each in progresses), sum(each.checked for each in progresses)
        )

    @property
    def differing_offsets(self) -> int:
        """The number of offsets at which replicas have different messages."""
        return sum(
            difference.last - difference.first + 1
            for by_broker in self._differences.values()
            for differences in by_broker.values()
            for difference in differences
        )

    async def run(self) -> None:
        """Check segments until cancelled."""
        if not self._interval:
            return
        try:
            await retrying("scrub", self._check_regularly)
        finally:
            self._throttle.stop()

    async def _check_regularly(self) -> None:
        while True:
            pause = max(1.0, self._interval / POLLS_PER_INTERVAL)
            async for partition in in_slices(self._partitions):
                with contained("scrub", partition) as attempt:
                    if _has_open_log(partition) and partition.log.segments.sealed:
                        await self._check(partition)
                        await self._compare_values(partition)
                if attempt.failed:
                    pause = min(pause, attempt.retry_delay)
            self._forget_closed()
            await trio.sleep(pause)

    def _forget_closed(self) -> None:
        present = set(self._partitions)
        for kept in (self._progress, self._differences, self._values_agreed_at):
            for partition in [each for each in kept if each not in present]:
                del kept[partition]

    async def _check(self, partition: PartitionReplica) -> None:
        """Check the segments of a partition that are due."""
        sealed = partition.log.segments.sealed
        since = self._clock() - self._interval
        stored_times = await trio.to_thread.run_sync(lambda: [each.last_check for each in sealed])
        times = [
            max(time, self._checked.get(each, 0.0)) for each, time in zip(sealed, stored_times, strict=True)
        ]
        progress = self._progress[partition] = ScrubProgress(sum(each.size for each in sealed))
        progress.checked = sum(
            each.size for each, checked in zip(sealed, times, strict=True) if checked > since
        )
        for segment, checked in zip(sealed, times, strict=True):
            if checked > since:
                continue
            if not _has_open_log(partition) or segment not in partition.log.segments.sealed:
                continue  # the partition was closed, or the segment was removed or replaced
            try:
                await self._check_one(partition, segment)
            except CleaningStoppedError:
                return
            except (OSError, LogError) as error:
                logger.warning("%s: %s could not be checked: %s", partition, segment.path, error)
            self._checked[segment] = self._clock()
            progress.checked += segment.size

    async def _check_one(self, partition: PartitionReplica, segment: SealedSegment) -> None:
        check = partial(partition.log.reader.check, segment, self._clock(), self._spend)
        damage = await trio.to_thread.run_sync(check)
        if damage:
            self.damaged_segments += 1
            partition.report_damage(segment.base_offset, "scrub")
        elif partition.state is ReplicaState.LEADING and len(partition.metadata.isr) > 1:
            await self._compare(partition, segment)

    async def _compare(self, partition: PartitionReplica, segment: SealedSegment) -> None:
        """Compare a segment with those of the other replicas."""
        try:
            new_differences = await self._comparison.compare(
                partition, segment.base_offset, segment.next_offset
            )
        except CorruptBatchError:
            partition.report_damage(segment.base_offset, "scrub")
            return
        known = self._differences.setdefault(partition, {})
        if new_differences:
            for difference in new_differences:
                logger.error("%s: %s", partition, difference)
            known[segment.base_offset] = new_differences
        else:
            known.pop(segment.base_offset, None)
        texts = [str(difference) for differences in known.values() for difference in differences]
        partition.differences_changed(texts)

    async def _compare_values(self, partition: PartitionReplica) -> None:
        """Compare the current values if that is due. A difference is compared again at each poll."""
        leader = partition.leader_role
        difference = None
        if partition.state is not ReplicaState.LEADING:
            return
        if not partition.settings.log.compact or len(partition.metadata.isr) < 2:
            difference = ""
        elif self._values_agreed_at.get(partition, 0) <= self._clock() - self._interval:
            with suppress(CleaningStoppedError):
                difference = await self._values.compare(partition, self._throttle.take)
            if difference == "":
                self._values_agreed_at[partition] = self._clock()
        if difference is None or partition.leader_role is not leader:
            return
        if difference and partition.replica_log.problems.get(PartitionProblemCategory.VALUES) is None:
            logger.error("%s: %s", partition, difference)
        problem = PartitionHealthProblem(
            StatusCondition.REPLICAS_DIFFER, difference, MEND_VALUES, stores=True
        )
        partition.replica_log.problems.set(PartitionProblemCategory.VALUES, problem if difference else None)

    def _spend(self, size: int) -> None:
        """Count bytes that were read, and block the worker thread as the rate limit requires."""
        self.checked_bytes += size
        self._throttle.take(size)


def _has_open_log(partition: PartitionReplica) -> bool:
    """Whether a replica leads or follows, which includes a paused one that has other replicas."""
    if partition.state is ReplicaState.PAUSED:
        return partition.replica_log.is_open and not partition.closing and partition.offline_role is None
    return partition.state in _CHECKED

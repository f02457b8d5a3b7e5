"""Removes erased messages from the files of the replicas on this server.

The metadata names the erased offsets and keys (`core/metadata/erasures.py`), and each log hides them at once.
The eraser then removes these messages from the files. It does not trust any state from before a restart,
but checks all listed offsets again whenever a log is opened, truncated or repaired. It therefore does not
matter when a crash happened, or from which replica a log got its messages.

The metadata drops old erasures that all replicas have completed. A log that has not completed such an
erasure must be an old copy, for example from a disk snapshot. It is deleted, and the leader's log is copied.
If no other replica is in sync, the log is used anyway, and an error is logged.

A replica that still has offsets that the cluster has given up removes them too, so that it equals the others.

Invariants:
- An erasure is confirmed when it and all earlier ones are complete here, and their offsets are committed
  here. No truncation and no other replica can bring these messages back once all replicas have confirmed.
- An attempt begins only with current metadata.
- At most one thread works on a log, and none starts on a log that is closing or offline.
- Partitions without erasures cost nothing.

Tests: tests/system/clustering/test_erasures.py, tests/system/server/test_server_erasures.py.
"""

from __future__ import annotations

import logging
import math
import operator
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from pathlib import Path

import trio

from liftbridge.broker.partitions.replica import candidacy
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.replication.replica import KEPT_ASIDE
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.erasures import end_of_keys
from liftbridge.core.metadata.model import ErasedOffsetList
from liftbridge.log import (
    CleaningStoppedError,
    CorruptBatchError,
    DiskBandwidthThrottle,
    Log,
    LogClosedError,
    LogError,
)
from liftbridge.log.erasure import read_completed, write_completed
from liftbridge.util.allocator import release_free_memory
from liftbridge.util.backoff import ExponentialBackoff
from liftbridge.util.containment import contained, report_failure

# How often to check for new erasure work: a log was reopened or repaired, or has replicated an erased offset.
POLL_INTERVAL = 0.25
# The backoff after a failure. Each attempt interrupts any compaction of the same log.
FIRST_RETRY_DELAY = 1.0
MAX_RETRY_DELAY = 60.0
MAX_CONCURRENT_LOGS = 2
OLD_COPY = "its log is an old copy, and may have messages that were erased since"

logger = logging.getLogger("liftbridge.cleaner")


@dataclass(eq=False)
class _ErasureProgress:
    """The erasure progress of an open log since it was last truncated or repaired.

    Attributes:
        gone: the erased offsets that are known to be absent from all files.
        keys_gone: the same for `whole_keys`, as the length of that list, which only grows.
        keys_end: the offset that the log must reach before those keys can be gone.
        given_up: the ranges that the cluster has given up and that are absent too.
        confirmed: the number of completed erasures recorded in the log's directory. None until it is read.
        hindrance: why the last attempt failed, or "" if it succeeded.
        attempted: the erasures that the metadata listed at the last attempt.
        not_before: the earliest time to retry a failed attempt, on Trio's clock.
    """

    log: Log
    replacements: int
    gone: set[int] = field(default_factory=set)
    keys_gone: int = 0
    keys_end: int = 0
    given_up: set[tuple[int, int]] = field(default_factory=set)
    confirmed: int | None = None
    hindrance: str = ""
    attempted: ErasedOffsetList | None = None
    not_before: float = -math.inf
    backoff: ExponentialBackoff = field(
        default_factory=partial(ExponentialBackoff, FIRST_RETRY_DELAY, MAX_RETRY_DELAY)
    )


class LogEraser:
    """A task (`run`) that removes erased messages from the segment files of all replicas on a server.

    `throttle` limits the disk bandwidth. Stopping the throttle aborts any erasure in progress. `wait_current`
    waits until the metadata is current.
    """

    def __init__(self, throttle: DiskBandwidthThrottle, wait_current: Callable[[], Awaitable[None]]) -> None:
        self._throttle = throttle
        self._wait_current = wait_current
        self._partitions: dict[PartitionReplica, _ErasureProgress | None] = {}
        self._busy: dict[PartitionReplica, trio.Event] = {}  # each is set when its erasure attempt ends
        self._threads = trio.CapacityLimiter(MAX_CONCURRENT_LOGS)
        self._wake = trio.Event()
        self._attempt_ended = trio.Event()

    def add(self, partition: PartitionReplica) -> None:
        """Start applying the erasures that the metadata lists for a partition, until the
        partition is closed."""
        if partition.metadata.erasures.hides_messages or partition.metadata.erasures.given_up:
            self._partitions.setdefault(partition, None)
            self._wake.set()

    async def wait_idle(self, partition: PartitionReplica) -> None:
        """Wait until no thread uses the log of a partition."""
        if (busy := self._busy.get(partition)) is not None:
            await busy.wait()

    # -- reports -----------------------------------------------------------------------------------------

    @property
    def hindrance(self) -> str:
        """The reason why some replica on this server cannot complete an erasure, or "" if none is blocked."""
        for partition, progress in self._partitions.items():
            if progress is not None and progress.hindrance:
                return f"{partition} still has erased messages in its files: {progress.hindrance}"
        return ""

    def confirmed(self, partition: PartitionReplica) -> int:
        """Return how many erasures of a partition are complete here."""
        progress = self._progress(partition)
        return 0 if progress is None else min(progress.confirmed or 0, _complete(partition, progress))

    def state(self, partition: PartitionReplica, offsets: Collection[int]) -> tuple[bool, str]:
        """Return whether the offsets and all erased keys are gone from the files, and why that is delayed."""
        progress = self._progress(partition)
        erasures = partition.metadata.erasures
        if progress is None:
            return False, partition.offline_reason
        if progress.confirmed is None or progress.confirmed < erasures.forgotten:
            return False, progress.hindrance
        left = set(offsets).intersection(erasures.offsets) - progress.gone
        if not left and progress.keys_gone == len(erasures.whole_keys):
            return True, ""
        if min(left, default=progress.keys_end - 1) >= progress.log.next_offset:
            return False, "it has not copied the leader's log up to the erased offsets yet"
        return False, progress.hindrance if progress.attempted == erasures else ""

    def is_pending(self, partition: PartitionReplica) -> bool:
        """Whether the files of a partition may still contain erased messages."""
        erasures = partition.metadata.erasures
        return erasures.hides_messages and not _has_removed(self._progress(partition), erasures)

    async def wait_changed(self) -> None:
        """Wait until an erasure attempt ends, or at most POLL_INTERVAL. The caller then checks `state`
        again."""
        with trio.move_on_after(POLL_INTERVAL):
            await self._attempt_ended.wait()

    # -- work --------------------------------------------------------------------------------------------

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                self._wake = trio.Event()
                if due := await self._find_due():
                    await self._wait_current()
                for partition, progress in due.items():
                    self._busy[partition] = trio.Event()
                    nursery.start_soon(self._attempt, partition, progress)
                with trio.move_on_after(POLL_INTERVAL if self._partitions else math.inf):
                    await self._wake.wait()

    async def _find_due(self) -> dict[PartitionReplica, _ErasureProgress]:
        """Return the partitions that need an attempt, and forget those that are closing."""
        due = {}
        async for partition in in_slices(self._partitions):
            if partition in self._busy:
                continue
            with contained("erasure", partition):
                progress = self._progress(partition)
                if partition.closing:
                    del self._partitions[partition]
                elif progress is not None and _is_due(partition, progress):
                    due[partition] = progress
        return due

    def _progress(self, partition: PartitionReplica) -> _ErasureProgress | None:
        """Return the progress of a partition. None if it has no erasures, or no usable log."""
        replica_log = partition.replica_log
        ended = partition.closing or partition.state in (ReplicaState.DELETED, ReplicaState.MOVED)
        if (
            partition not in self._partitions
            or ended
            or not replica_log.is_open
            or partition.offline_role is not None
        ):
            return None
        log = replica_log.log
        progress = self._partitions[partition]
        if progress is None or progress.log is not log or progress.replacements != log.replacements:
            progress = self._partitions[partition] = _ErasureProgress(log, log.replacements)
        return progress

    async def _attempt(self, partition: PartitionReplica, progress: _ErasureProgress) -> None:
        erasures = partition.metadata.erasures
        hindrance = ""
        delay = progress.backoff.next_delay()
        try:
            async with self._threads:
                if self._progress(partition) is progress:
                    hindrance = await self._erase(partition, progress)
        except (LogClosedError, CleaningStoppedError):
            hindrance = "the server is stopping or closing the partition"
        except (OSError, LogError) as error:
            hindrance = str(error)
            if progress.log.failed is not None:
                partition.replica_log.fail(f"the log failed: {error}")
            elif hindrance != progress.hindrance:
                logger.error("%s: erasing messages failed and will be repeated: %s", partition, error)  # noqa: TRY400
        except Exception as error:
            hindrance = f"an unexpected {type(error).__name__}"
            delay = report_failure("erasure", partition, error)
        finally:
            self._busy.pop(partition).set()
            if not self._busy:
                # Each erasure replaces the record with a longer one, which never fits into the freed blocks.
                release_free_memory()
        progress.hindrance = hindrance
        progress.attempted = erasures
        if hindrance:
            progress.not_before = trio.current_time() + delay
        else:
            progress.backoff.reset()
        self._attempt_ended.set()
        self._attempt_ended = trio.Event()
        self._wake.set()

    async def _erase(self, partition: PartitionReplica, progress: _ErasureProgress) -> str:
        """Erase the remaining offsets and record the progress.

        Returns the reason why some remain, or "". Raises OSError and LogError.
        """
        log = progress.log
        hindrance = ""
        if progress.confirmed is None:
            progress.confirmed = await trio.to_thread.run_sync(read_completed, log.directory)
        erasures = partition.metadata.erasures
        if max(progress.confirmed, partition.replica_log.erasures_before) < erasures.forgotten:
            if candidacy.successors(partition.replica_log):
                partition.replica_log.replace_log(OLD_COPY)
            if partition.leader_role is None:
                return OLD_COPY
            logger.error("%s: %s; no other replica is in sync, so erase them again", partition, OLD_COPY)
        progress.gone.intersection_update(erasures.offsets)
        if not _has_removed(progress, erasures):
            left = [each for each in erasures.offsets if each not in progress.gone]
            new_keys = erasures.whole_keys[progress.keys_gone :]
            progress.keys_end = max(progress.keys_end, end_of_keys(new_keys))
            has_reached_keys = progress.keys_end <= log.next_offset
            done = await trio.to_thread.run_sync(partial(log.erasure.erase, left, self._throttle))
            progress.gone.update(done.gone)
            if has_reached_keys and not done.has_damaged_keys:
                progress.keys_gone = len(erasures.whole_keys)
            if done.removed:
                logger.info("%s: %d erased messages are removed from its files", partition, len(done.removed))
            if done.damaged and not partition.closing:
                partition.report_damage(done.damaged[0], "cleaner")
                hindrance = (
                    f"the segment with offset {done.damaged[0]} is damaged; if no replica can repair it, "
                    "accept the loss with `liftbridge log repair`"
                )
        await self._remove_given_up(partition, progress)
        complete = _complete(partition, progress)
        if complete > progress.confirmed and partition.metadata.erasures.forgotten == erasures.forgotten:
            await trio.to_thread.run_sync(write_completed, log.directory, complete)
            progress.confirmed = complete
        return hindrance

    async def _remove_given_up(self, partition: PartitionReplica, progress: _ErasureProgress) -> None:
        for offsets in _reached_given_up(partition, progress):
            remove = partial(progress.log.erasure.give_up, *offsets, self._throttle)
            try:
                for kept in await trio.to_thread.run_sync(remove):
                    partition.replica_log.on_messages_changed()
                    logger.warning(KEPT_ASIDE, partition, "messages that the cluster has given up", kept)
            except CorruptBatchError as error:
                partition.report_damage(int(Path(error.path).stem), "cleaner")
            progress.given_up.add(offsets)  # a repair starts a new `_ErasureProgress`


def _has_removed(progress: _ErasureProgress | None, erasures: ErasedOffsetList) -> bool:
    """Return whether the files of a log are known to have none of these messages."""
    return (
        progress is not None
        and progress.gone.issuperset(erasures.offsets)
        and progress.keys_gone == len(erasures.whole_keys)
    )


def _reached_given_up(partition: PartitionReplica, progress: _ErasureProgress) -> list[tuple[int, int]]:
    """Return the ranges that are given up and may be in the log. It would copy later ones from its leader."""
    ranges = partition.metadata.erasures.given_up
    end = progress.log.next_offset
    return [each for each in ranges if each[1] <= end and each not in progress.given_up]


def _complete(partition: PartitionReplica, progress: _ErasureProgress) -> int:
    """Return the number of completed erasures. Old erasures that were dropped from the metadata count as
    completed."""
    erasures = partition.metadata.erasures
    committed = partition.replica_log.high_watermark
    # Each waiting call asks this after each attempt, so it runs no bytecode for each offset.
    gone = takewhile(progress.gone.__contains__, erasures.offsets)
    return erasures.forgotten + len(list(takewhile(partial(operator.ge, committed), gone)))


def _is_due(partition: PartitionReplica, progress: _ErasureProgress) -> bool:
    """Return whether another erasure attempt could make progress now."""
    erasures = partition.metadata.erasures
    if progress.attempted is not erasures:
        return True
    if progress.hindrance:
        return progress.not_before <= trio.current_time()
    if _reached_given_up(partition, progress):
        return True
    if progress.keys_gone < len(erasures.whole_keys) and progress.keys_end <= progress.log.next_offset:
        return True
    if progress.confirmed == erasures.count and len(progress.gone) == len(erasures.offsets):
        return False
    end = progress.log.next_offset
    reached = any(each < end and each not in progress.gone for each in erasures.offsets)
    return reached or _complete(partition, progress) > (progress.confirmed or 0)

"""Repairs damaged logs with the messages of other replicas.

Every component that finds damage reports it here (see `FINDERS`). Each damaged partition gets a task that
fetches the damaged offsets from the other replicas (`hole_fetcher.py`), and writes them to the log
(`log/range_repair.py`).

Readers wait for the repair (`repaired`). They get an error if no replica has the offsets, or if no replica
that may have them responds in time. The task retries as long as the partition is open.

If an operator has accepted the loss (`log repair`) and no running replica has the offsets, the task asks the
cluster to give them up. Every replica then fills its hole with gaps, which readers skip.

Invariants:
- A hole is filled only with what the verdict allows (`core/replication/verdict.py`).
- The log of a partition is not used after `wait_idle` has returned and `discard` was called.
- Each damaged range is logged once, and so is each repair.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.replication.hole_fetcher import HoleFetcher
from liftbridge.broker.replication.replica import KEPT_ASIDE, PartitionReplica
from liftbridge.broker.requests import RequestRouter
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.stream_operations import GiveUpOffsetsOperation
from liftbridge.core.offset_ranges import OffsetRanges, joined, named_ranges, overlap, without
from liftbridge.core.replication.verdict import may_give_up
from liftbridge.log import DamagedLogRange, LogClosedError, LogError, given_up_range
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.util.backoff import ExponentialBackoff
from liftbridge.util.containment import retrying, run_contained

# How long a reader waits for a repair. This is long enough for the other servers to finish starting.
READER_TIMEOUT = 30.0
FIRST_RETRY_DELAY = 0.1
MAX_RETRY_DELAY = 60.0
MAX_CONCURRENT_REPAIRS = 2
# The components that find damage: opening a partition, a reader, the leader reading for a follower, the
# cleaner, the scrubber, and a range request from another replica.
FINDERS = ("start", "reader", "follower", "cleaner", "scrub", "replica")

_Result = TypeVar("_Result")

logger = logging.getLogger("liftbridge.partition")


@dataclass(eq=False)
class _SegmentDamage:
    """Damage in one segment.

    Attributes:
        finder: the component that found it, one of `FINDERS`.
        damage: the damaged ranges. None until the segment has been examined.
        lost: whether no replica has these offsets.
        unanswered: the replicas that may have them but did not answer the last request, with the reasons.
    """

    finder: str
    damage: list[DamagedLogRange] | None = None
    lost: bool = False
    unanswered: Mapping[str, str] = field(default_factory=dict)


@dataclass(eq=False)
class _PartitionRepairState:
    """The known damage of one partition and the state of its repair task.

    Attributes:
        findings: the known damage of each segment, keyed by an offset in that segment.
        departing: the servers that have offered the copy of a former replica, until they fail to answer.
        logged: the damaged ranges for which a log message was already written.
        changed: set and replaced after each repair attempt.
        reported: set when new damage is reported, or a reader begins to wait for a repair.
        changed_cluster: whether the backoff has to start over.
        scope: the cancel scope of the running repair task.
    """

    partition: PartitionReplica
    findings: dict[int, _SegmentDamage] = field(default_factory=dict)
    departing: set[str] = field(default_factory=set)
    logged: set[tuple[str, int, int]] = field(default_factory=set)
    changed: trio.Event = field(default_factory=trio.Event)
    reported: trio.Event = field(default_factory=trio.Event)
    changed_cluster: bool = False
    scope: trio.CancelScope | None = None

    @property
    def has_sources(self) -> bool:
        """Whether another server may have the messages."""
        return len(self.partition.metadata.replicas) > 1 or bool(self.departing)

    def at(self, offset: int) -> _SegmentDamage | None:
        """Return the known damage that covers `offset`, or None."""
        for place, finding in self.findings.items():
            if place == offset if finding.damage is None else _covers(finding.damage, offset):
                return finding
        return None

    def replace(
        self,
        offset: int,
        examined: Sequence[DamagedLogRange],
        left: Iterable[DamagedLogRange],
        unanswered: Mapping[str, str],
        *,
        lost: bool,
    ) -> None:
        """Update the known damage after a repair attempt at `offset`.

        The `examined` ranges are removed, and the ranges that are still damaged (`left`) are added.
        """
        finder = self.findings.pop(offset).finder
        for place, other in list(self.findings.items()):
            if other.damage is not None and all(_overlap(hole, examined) for hole in other.damage):
                del self.findings[place]
        for damaged in left:
            finding = self.findings.setdefault(
                int(damaged.path.stem), _SegmentDamage(finder, [], lost, unanswered)
            )
            if finding.damage is not None:  # otherwise the segment has yet to be examined
                finding.damage.append(damaged)


class DamagedLogRepairer:
    """Repairs the partitions of this server while `run` runs.

    Attributes:
        damage_by_finder: the number of damaged ranges, by the component that found them.
        repaired_ranges, repaired_offsets: counters of successful repairs.
    """

    def __init__(self, requests: RequestRouter, controller: MetadataController) -> None:
        self.damage_by_finder: Counter[str] = Counter()
        self.repaired_ranges = 0
        self.repaired_offsets = 0
        self._broker = requests.own
        self.requests = requests
        self._controller = controller
        self._cases: dict[PartitionReplica, _PartitionRepairState] = {}
        self._busy: dict[PartitionReplica, trio.Event] = {}  # set when the running thread has ended
        self._nursery: trio.Nursery | None = None
        self._limit = trio.Semaphore(MAX_CONCURRENT_REPAIRS)

    @property
    def damaged_offsets(self) -> int:
        """The number of offsets that are known to be damaged here."""
        return sum(
            _size(finding.damage or ()) for case in self._cases.values() for finding in case.findings.values()
        )

    @property
    def damaged_replicas(self) -> Collection[PartitionReplica]:
        return self._cases.keys()

    def missing_offsets(self, partition: PartitionReplica) -> int:
        """Return how many offsets a replica lacks that another one may have."""
        case = self._cases.get(partition)
        findings = () if case is None else case.findings.values()
        return sum(_size(finding.damage or ()) for finding in findings if not finding.lost)

    # -- reports -----------------------------------------------------------------------------------------

    def on_opened(self, partition: PartitionReplica, damage: Sequence[DamagedLogRange]) -> None:
        """Report the damage that was found while opening a log."""
        if damage:
            case = self._case(partition)
            for damaged in damage:
                self._log(case, damaged, "start")
                finding = case.findings.setdefault(int(damaged.path.stem), _SegmentDamage("start", []))
                finding.damage = [*(finding.damage or ()), damaged]
            self._describe(case)
            self._begin(case)

    def report(self, partition: PartitionReplica, offset: int, finder: str) -> None:
        """Report that the log is damaged at an offset. `finder` is one of `FINDERS`."""
        case = self._case(partition)
        if case.at(offset) is None:
            # The scrubber reports a segment by its first offset, which may be the key of its known holes.
            if (known := case.findings.get(offset)) is not None and (holes := _ranges(known.damage or ())):
                case.findings.setdefault(holes[0][0], known)
            case.findings[offset] = _SegmentDamage(finder)
            case.reported.set()
        self._begin(case)

    def add_source(self, partition: PartitionReplica, broker: str) -> None:
        """Add the former replica on `broker` as a source for repairing the damage that was just reported."""
        case = self._cases[partition]
        if broker not in case.departing:
            case.departing.add(broker)
            for finding in case.findings.values():
                finding.lost = False
            self.retry(partition)

    async def repaired(self, partition: PartitionReplica, offset: int, finder: str) -> bool:
        """Report damage and wait for its repair. Returns whether it was repaired in time."""
        self.report(partition, offset, finder)
        case = self._cases[partition]
        if not case.has_sources:
            return False
        if (finding := case.at(offset)) is not None and not finding.lost:
            case.reported.set()  # the backoff can be longer than a reader waits
        with trio.move_on_after(READER_TIMEOUT):
            while self._cases.get(partition) is case and (finding := case.at(offset)) is not None:
                if finding.lost:
                    return False
                await case.changed.wait()
            return case.at(offset) is None
        return False

    def retry(self, partition: PartitionReplica | None = None) -> None:
        """End the backoff of one partition or of all, because the metadata has changed."""
        for replica in self._cases if partition is None else [partition]:
            if (case := self._cases.get(replica)) is not None:
                case.changed_cluster = True
                case.reported.set()

    def _case(self, partition: PartitionReplica) -> _PartitionRepairState:
        if partition not in self._cases:
            self._cases[partition] = _PartitionRepairState(partition)
        return self._cases[partition]

    def _begin(self, case: _PartitionRepairState) -> None:
        if self._nursery is not None and case.scope is None:
            case.scope = trio.CancelScope()
            self._nursery.start_soon(run_contained, "repair", partial(self._work, case), case.partition)

    def discard(self, partition: PartitionReplica) -> None:
        """Stop repairing a partition, because its log is about to be closed."""
        case = self._cases.pop(partition, None)
        if case is not None:
            case.changed.set()
            if case.scope is not None:
                case.scope.cancel()

    async def wait_idle(self, partition: PartitionReplica) -> None:
        """Wait until no repair thread is using the partition's log."""
        busy = self._busy.get(partition)
        if busy is not None:
            await busy.wait()

    # -- work --------------------------------------------------------------------------------------------

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Repair partitions until cancelled."""
        async with trio.open_nursery() as self._nursery:
            for case in list(self._cases.values()):
                self._begin(case)
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    async def _work(self, case: _PartitionRepairState) -> None:
        """Repair a partition's log, retrying with backoff until no known damage remains."""
        assert case.scope is not None, "`_begin` has created it"
        partition = case.partition
        try:
            with case.scope:
                await retrying("repair", partial(self._repair_until_intact, case), partition)
        finally:
            case.scope = None
            case.changed.set()
            if self._cases.get(partition) is case:
                del self._cases[partition]

    async def _repair_until_intact(self, case: _PartitionRepairState) -> None:
        partition = case.partition
        backoff = ExponentialBackoff(FIRST_RETRY_DELAY, MAX_RETRY_DELAY)
        while case.findings and not partition.closing:  # damage can still be reported after `discard`
            await partition.ready.wait()
            case.reported = trio.Event()
            if case.changed_cluster:
                case.changed_cluster = False
                backoff.reset()
            if await self._repair_all(case):
                backoff.reset()
                continue
            delay = backoff.next_delay()
            with trio.move_on_after(delay if case.has_sources else math.inf):
                await case.reported.wait()

    async def _repair_all(self, case: _PartitionRepairState) -> bool:
        """Try once to repair each damaged segment. Returns whether any progress was made."""
        settled = False
        for offset in list(case.findings):
            if offset in case.findings:
                try:
                    async with self._limit:
                        settled |= await self._repair(case, offset)
                except LogClosedError:
                    return False  # the log is being closed or reopened
                except (OSError, LogError) as error:
                    self._handle_failure(case.partition, error)
            case.changed.set()
            case.changed = trio.Event()
        return settled

    def _handle_failure(self, partition: PartitionReplica, error: Exception) -> None:
        if partition.log.failed is not None:
            partition.replica_log.fail(f"the log failed: {error}")
        else:
            logger.error("%s: the repair of its log will be retried: %s", partition, error)

    async def _repair(self, case: _PartitionRepairState, offset: int) -> bool:
        """Repair the segment that contains `offset`. Returns whether any progress was made."""
        partition = case.partition
        log = case.partition.log
        if log.failed is not None:
            return False  # the log is about to be reopened
        finder = case.findings[offset].finder
        damage = await self._in_thread(partition, partial(log.reader.damage_at, offset))
        for damaged in damage:
            self._log(case, damaged, finder)
        holes = _ranges(damage)
        fetched = HoleFetcher(self.requests, partition)
        given_up = overlap(holes, partition.metadata.erasures.given_up)
        departing = sorted(case.departing)
        await fetched.fetch(damage, given_up, departing)
        if fetched.unanswered.keys() & departing:
            case.departing.difference_update(fetched.unanswered)
            case.reported.set()
        if fetched.copied and log.options.compact and await self._discard_old_files(case, finder):
            return True
        if start := fetched.decided_start(holes):
            await self._in_thread(partition, partial(log.retention.shorten_first_hole, start))
            if log.start_offset > holes[0][0]:  # the rest is in another segment now
                case.replace(offset, damage, (), {}, lost=False)
                case.findings.setdefault(log.start_offset, _SegmentDamage(finder))
                self._describe(case)
                return True
        given_up += await self._give_up(partition, without(holes, given_up), fetched)
        left = await self._fill(case, offset, damage, fetched, given_up)
        # The repair may have uncovered more damage. Other replicas have not been asked for those offsets yet,
        # so they do not count as lost.
        found_since = [hole for hole in left if not _overlap(hole, damage)]
        all_answered = not fetched.unanswered and case.departing.issubset(departing)
        lost = not found_since and all_answered and fetched.has_asked_for_all
        case.replace(offset, damage, left, fetched.unanswered, lost=lost)
        self._describe(case)
        return not left or bool(found_since) or _size(left) < _size(damage)

    async def _discard_old_files(self, case: _PartitionRepairState, finder: str) -> bool:
        """Discard the segments that would keep deleted values after a repair, so that they are copied again.

        Returns whether there were any.
        """
        partition = case.partition
        log = case.partition.log
        await self._controller.wait_current()
        discard = partial(log.repair.discard_uncompacted, partition.metadata.deletions.removed)
        offsets, kept = await self._in_thread(partition, discard)
        for offset in offsets:
            case.findings.setdefault(offset, _SegmentDamage(finder))
        if kept is not None:
            logger.warning(KEPT_ASIDE, partition, "segments from before its last compaction", kept)
        return bool(offsets)

    async def _fill(
        self,
        case: _PartitionRepairState,
        offset: int,
        damage: list[DamagedLogRange],
        fetched: HoleFetcher,
        given_up: OffsetRanges,
    ) -> list[DamagedLogRange]:
        """Write what was fetched or given up into the segment with `offset`, and return the damage left."""
        partition = case.partition
        log = partition.log
        copied = [*fetched.copied, *(given_up_range(*offsets, log.epochs) for offsets in given_up)]
        needs_no_message = any(damaged.first_offset == damaged.next_offset for damaged in damage)
        if not copied and not (needs_no_message and case.has_sources):
            return damage
        copied.sort(key=lambda copy: (copy.first, copy.next_offset))
        left = await self._in_thread(partition, partial(log.repair.fill, offset, copied))
        ids = await trio.to_thread.run_sync(log.ids_of, fetched.copied)
        log.deduplication.merge_ids(ids, partition.metadata.purged, log.next_offset)
        self._log_repaired(partition, damage, left, fetched, given_up)
        return left

    async def _give_up(
        self, partition: PartitionReplica, holes: OffsetRanges, fetched: HoleFetcher
    ) -> OffsetRanges:
        """Ask the cluster to give up the holes whose loss an operator has accepted. Returns those offsets."""
        state = self._controller.state
        stream = partition.stream
        metadata = partition.metadata
        accepted = overlap(partition.log.promised.accepted, without(holes, fetched.ranges))
        if not accepted or not fetched.has_asked_for_all:
            return ()
        running = [broker.id for broker in state.brokers.values() if broker.alive]
        if not may_give_up(fetched.unanswered, running, matches_leader=partition.matches_leader):
            return ()
        for offsets in accepted:
            operation = GiveUpOffsetsOperation(
                stream.name, stream.stream_id, metadata.id, *offsets, metadata.leader_epoch
            )
            try:
                await self._controller.propose(operation)
            except MetadataError as error:
                logger.warning("%s: the lost offsets were not given up yet: %s", partition, error.text)
                return ()
        return accepted

    async def _in_thread(self, partition: PartitionReplica, work: Callable[[], _Result]) -> _Result:
        self._busy[partition] = trio.Event()
        try:
            return await trio.to_thread.run_sync(work)
        finally:
            self._busy.pop(partition).set()

    # -- reporting ---------------------------------------------------------------------------------------

    def _log(self, case: _PartitionRepairState, damage: DamagedLogRange, finder: str) -> None:
        """Log and count damage, once."""
        key = damage.path.name, damage.first_offset, damage.next_offset
        if key not in case.logged and not 0 < damage.next_offset <= case.partition.log.doubtful_end:
            case.logged.add(key)
            self.damage_by_finder[finder] += 1
            logger.error("%s: %s", case.partition, damage)

    def _log_repaired(
        self,
        partition: PartitionReplica,
        damage: Sequence[DamagedLogRange],
        left: Sequence[DamagedLogRange],
        fetched: HoleFetcher,
        given_up: OffsetRanges,
    ) -> None:
        if given_up:
            logger.warning(
                "%s: the lost offsets %s are given up, and readers skip them",
                partition,
                named_ranges(given_up),
            )
        repaired = [
            hole for hole in damage if not _overlap(hole, left) and not overlap(given_up, _ranges([hole]))
        ]
        self.repaired_ranges += len(repaired)
        skipped = sum(next_offset - first for first, next_offset in given_up)
        self.repaired_offsets += max(0, _size(damage) - _size(left) - skipped)
        for damaged in repaired:
            what = "damage that affected no message is"
            if damaged.next_offset > damaged.first_offset:
                what = f"the offsets {damaged.first_offset} to {damaged.next_offset - 1} are"
            source = " and ".join(fetched.sources) or "the local data"
            logger.warning("%s: %s repaired from %s in %s", partition, what, source, damaged.path)

    def _describe(self, case: _PartitionRepairState) -> None:
        """Publish the remaining damage as a problem of the partition."""
        findings = case.findings.values()
        partition = case.partition
        lost = _ranges(damaged for finding in findings if finding.lost for damaged in finding.damage or ())
        repairable = _ranges(
            damaged for finding in findings if not finding.lost for damaged in finding.damage or ()
        )
        unanswered = {source: why for finding in findings for source, why in finding.unanswered.items()}
        parts = [f"no replica has the offsets {named_ranges(lost)} undamaged"] if lost else []
        if repairable and unanswered:
            sources = ", ".join(f"{source} ({why})" for source, why in unanswered.items())
            parts.append(
                f"the offsets {named_ranges(repairable)} are damaged, and can only be copied from {sources}"
            )
        elif repairable:
            parts.append(
                f"the offsets {named_ranges(repairable)} are damaged, "
                "and the other replicas are asked for them"
            )
        advice = ""
        if lost or unanswered:
            directory = partition.log.directory
            advice = (
                f"{'' if lost else 'if that lasts, '}stop {self._broker}, and either restore its files or "
                f"give these messages up with `liftbridge log repair {directory} --accept-loss`"
            )
        brokers = self._controller.state.brokers
        down = [broker for broker in brokers.values() if broker.state is BrokerState.FENCED]
        if lost and (names := [broker.id for broker in down if broker.id != self._broker]):
            advice = f"start {' or '.join(names)} if it has had a replica; otherwise {advice}"
        partition.damage_changed("; ".join(parts), advice)


def _ranges(damage: Iterable[DamagedLogRange]) -> OffsetRanges:
    return joined((damaged.first_offset, damaged.next_offset) for damaged in damage)


def _covers(damage: Iterable[DamagedLogRange], offset: int) -> bool:
    return any(damaged.first_offset <= offset < damaged.next_offset for damaged in damage)


def _size(damage: Iterable[DamagedLogRange]) -> int:
    return sum(damaged.next_offset - damaged.first_offset for damaged in damage)


def _overlap(damage: DamagedLogRange, others: Iterable[DamagedLogRange]) -> bool:
    return any(
        other.first_offset == damage.first_offset
        or (other.first_offset < damage.next_offset and damage.first_offset < other.next_offset)
        for other in others
    )

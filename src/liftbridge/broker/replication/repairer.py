"""Repairs damaged logs with the messages of other replicas.

Every component that finds damage reports it here (see `FINDERS`). Each damaged partition gets a task that
fetches the damaged offsets from in-sync replicas, the leader first, and writes them to the log
(`log/range_repair.py`). If several replicas are damaged in different places, their intact parts are combined.

Readers wait for the repair (`repaired`). They get an error if no replica has the offsets, or if no replica
that may have them responds in time. The task retries as long as the partition is open.

Invariants:
- Only in-sync replicas are asked, and only for committed offsets.
- The log of a partition is not used after `wait_idle` has returned and `discard` was called.
- Each damaged range is logged once, and so is each repair.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

import trio

from liftbridge.broker.replication.range_transfer import RangeRequestRefusedError, ask_range
from liftbridge.broker.replication.replica import RepairableReplica
from liftbridge.broker.requests import RequestRouter
from liftbridge.log import DamagedLogRange, LogClosedError, LogError, ReceivedBatches, ReplicaBatchRange
from liftbridge.util.backoff import ExponentialBackoff

# How long a reader waits for a repair. This is long enough for the other servers to finish starting.
READER_TIMEOUT = 30.0
FIRST_RETRY_DELAY = 0.1
MAX_RETRY_DELAY = 60.0
# At most this many bytes are fetched before they are written to the log.
MAX_FETCHED_BYTES = 64 << 20
MAX_CONCURRENT_REPAIRS = 2
# The components that find damage: opening a partition, a reader, the leader reading for a follower, the
# cleaner, the scrubber, and a range request from another replica.
FINDERS = ("start", "reader", "follower", "cleaner", "scrub", "replica")
# The maximum number of damaged ranges listed in a problem description.
MAX_NAMED = 3

logger = logging.getLogger("liftbridge.partition")


@dataclass(eq=False)
class _SegmentDamage:
    """Damage in one segment.

    Attributes:
        finder: the component that found it, one of `FINDERS`.
        damage: the damaged ranges. None until the segment has been examined.
        lost: whether no replica has these offsets.
    """

    finder: str
    damage: list[DamagedLogRange] | None = None
    lost: bool = False


@dataclass(eq=False)
class _PartitionRepairState:
    """The known damage of one partition and the state of its repair task.

    Attributes:
        findings: the known damage of each segment, keyed by an offset in that segment.
        logged: the damaged ranges for which a log message was already written.
        changed: set and replaced after each repair attempt.
        reported: set when new damage is reported, or a reader begins to wait for a repair.
        scope: the cancel scope of the running repair task.
    """

    partition: RepairableReplica
    findings: dict[int, _SegmentDamage] = field(default_factory=dict)
    logged: set[tuple[str, int, int]] = field(default_factory=set)
    changed: trio.Event = field(default_factory=trio.Event)
    reported: trio.Event = field(default_factory=trio.Event)
    scope: trio.CancelScope | None = None

    def at(self, offset: int) -> _SegmentDamage | None:
        """Return the known damage that covers `offset`, or None."""
        for place, finding in self.findings.items():
            if place == offset if finding.damage is None else _covers(finding.damage, offset):
                return finding
        return None

    def replace(
        self, offset: int, examined: Sequence[DamagedLogRange], left: Iterable[DamagedLogRange], *, lost: bool
    ) -> None:
        """Update the known damage after a repair attempt at `offset`.

        The `examined` ranges are removed, and the ranges that are still damaged (`left`) are added.
        """
        finder = self.findings.pop(offset).finder
        for place, other in list(self.findings.items()):
            if other.damage is not None and all(_overlap(each, examined) for each in other.damage):
                del self.findings[place]
        for each in left:
            finding = self.findings.setdefault(int(each.path.stem), _SegmentDamage(finder, [], lost))
            if finding.damage is not None:  # otherwise the segment has yet to be examined
                finding.damage.append(each)


@dataclass
class _FetchedRepairData:
    """The data that one repair attempt has fetched from other replicas.

    Attributes:
        copied: the fetched ranges, in offset order.
        sources: the brokers that supplied them.
        unanswered: the replicas that may have the missing offsets but did not supply them, with the reasons.
    """

    copied: list[ReplicaBatchRange] = field(default_factory=list)
    sources: dict[str, None] = field(default_factory=dict)
    unanswered: dict[str, str] = field(default_factory=dict)
    size: int = 0


class DamagedLogRepairer:
    """Repairs the partitions of this server while `run` runs.

    Attributes:
        found: the number of damaged ranges, by the component that found them.
        repaired_ranges, repaired_offsets: counters of successful repairs.
    """

    def __init__(self, requests: RequestRouter) -> None:
        self.found: Counter[str] = Counter()
        self.repaired_ranges = 0
        self.repaired_offsets = 0
        self._broker = requests.own
        self._requests = requests
        self._cases: dict[RepairableReplica, _PartitionRepairState] = {}
        self._busy: dict[RepairableReplica, trio.Event] = {}  # set when the running thread has ended
        self._nursery: trio.Nursery | None = None
        self._limit = trio.Semaphore(MAX_CONCURRENT_REPAIRS)

    @property
    def damaged_offsets(self) -> int:
        """The number of offsets that are known to be damaged here."""
        return sum(
            _size(finding.damage or ()) for case in self._cases.values() for finding in case.findings.values()
        )

    # -- reports -----------------------------------------------------------------------------------------

    def opened(self, partition: RepairableReplica, damage: Sequence[DamagedLogRange]) -> None:
        """Report the damage that was found while opening a log."""
        if damage:
            case = self._case(partition)
            for each in damage:
                self._log(case, each, "start")
                finding = case.findings.setdefault(int(each.path.stem), _SegmentDamage("start", []))
                finding.damage = [*(finding.damage or ()), each]
            self._describe(case)
            self._begin(case)

    def report(self, partition: RepairableReplica, offset: int, finder: str) -> None:
        """Report that the log is damaged at an offset. `finder` is one of `FINDERS`."""
        case = self._case(partition)
        if case.at(offset) is None:
            case.findings[offset] = _SegmentDamage(finder)
            case.reported.set()
        self._begin(case)

    async def repaired(self, partition: RepairableReplica, offset: int, finder: str) -> bool:
        """Report damage and wait for its repair. Returns whether it was repaired in time."""
        self.report(partition, offset, finder)
        if len(partition.model.replicas) < 2:
            return False
        case = self._cases[partition]
        if (finding := case.at(offset)) is not None and not finding.lost:
            case.reported.set()  # the backoff can be longer than a reader waits
        with trio.move_on_after(READER_TIMEOUT):
            while self._cases.get(partition) is case and (finding := case.at(offset)) is not None:
                if finding.lost:
                    return False
                await case.changed.wait()
            return case.at(offset) is None
        return False

    def _case(self, partition: RepairableReplica) -> _PartitionRepairState:
        if partition not in self._cases:
            self._cases[partition] = _PartitionRepairState(partition)
        return self._cases[partition]

    def _begin(self, case: _PartitionRepairState) -> None:
        if self._nursery is not None and case.scope is None:
            case.scope = trio.CancelScope()
            self._nursery.start_soon(self._work, case)

    def discard(self, partition: RepairableReplica) -> None:
        """Stop repairing a partition, because its log is about to be closed."""
        case = self._cases.pop(partition, None)
        if case is not None:
            case.changed.set()
            if case.scope is not None:
                case.scope.cancel()

    async def wait_idle(self, partition: RepairableReplica) -> None:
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
        partition, backoff = case.partition, ExponentialBackoff(FIRST_RETRY_DELAY, MAX_RETRY_DELAY)
        try:
            with case.scope:
                while case.findings:
                    await partition.ready.wait()
                    case.reported = trio.Event()
                    if await self._repair_all(case):
                        backoff.reset()
                        continue
                    delay = backoff.next_delay()
                    with trio.move_on_after(delay if len(partition.model.replicas) > 1 else math.inf):
                        await case.reported.wait()
        except Exception:  # a bug must affect only this partition
            logger.exception("%s: the repair of its log has failed", partition)
        finally:
            case.scope = None
            case.changed.set()
            if self._cases.get(partition) is case:
                del self._cases[partition]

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
                    self._note_failure(case.partition, error)
            case.changed.set()
            case.changed = trio.Event()
        return settled

    def _note_failure(self, partition: RepairableReplica, error: Exception) -> None:
        if partition.data.log.failed is not None:
            partition.data.fail(f"the log failed: {error}")
        else:
            logger.error("%s: the repair of its log will be retried: %s", partition, error)

    async def _repair(self, case: _PartitionRepairState, offset: int) -> bool:
        """Repair the segment that contains `offset`. Returns whether any progress was made."""
        partition, log = case.partition, case.partition.data.log
        if log.failed is not None:
            return False  # the log is about to be reopened
        damage = left = await self._in_thread(partition, partial(log.reader.damage_at, offset))
        for each in damage:
            self._log(case, each, case.findings[offset].finder)
        fetched = await self._fetch(partition, damage)
        alone = len(partition.model.replicas) < 2
        if fetched.copied or (not alone and any(each.first_offset == each.next_offset for each in damage)):
            left = await self._in_thread(partition, partial(log.maintenance.fill, offset, fetched.copied))
            ids = await trio.to_thread.run_sync(log.ids_of, fetched.copied)
            log.known.merge_ids(ids, partition.model.purged, log.next_offset)
            self._log_repaired(partition, damage, left, fetched)
        # The repair may have uncovered more damage. Other replicas have not been asked for those offsets yet,
        # so they do not count as lost.
        found_since = [each for each in left if not _overlap(each, damage)]
        lost = not found_since and not fetched.unanswered and fetched.size < MAX_FETCHED_BYTES
        case.replace(offset, damage, left, lost=lost)
        self._describe(case)
        return not left or bool(found_since) or _size(left) < _size(damage)

    async def _in_thread(
        self, partition: RepairableReplica, work: Callable[[], list[DamagedLogRange]]
    ) -> list[DamagedLogRange]:
        self._busy[partition] = trio.Event()
        try:
            return await trio.to_thread.run_sync(work)
        finally:
            self._busy.pop(partition).set()

    # -- fetching ----------------------------------------------------------------------------------------

    async def _fetch(
        self, partition: RepairableReplica, damage: Sequence[DamagedLogRange]
    ) -> _FetchedRepairData:
        """Fetch damaged ranges from the replicas in sync."""
        model, fetched = partition.model, _FetchedRepairData()
        others = [each for each in model.replicas if each != self._broker]
        in_sync = [each for each in others if each in model.isr]
        sources = sorted(in_sync, key=lambda each: each != model.leader)
        fetched.unanswered = {each: "is not in sync" for each in others if each not in sources}
        for each in damage:
            missing = [(each.first_offset, each.next_offset)]
            for source in sources:
                if missing and source not in fetched.unanswered:
                    missing = [
                        rest
                        for part in missing
                        for rest in await self._read(partition, source, part, fetched)
                    ]
        fetched.copied.sort(key=lambda each: (each.first, each.next_offset))
        return fetched

    async def _read(
        self, partition: RepairableReplica, source: str, part: tuple[int, int], fetched: _FetchedRepairData
    ) -> list[tuple[int, int]]:
        """Fetch a range from one replica. Returns the parts that it does not have."""
        place, following = part
        missing = []
        while fetched.size < MAX_FETCHED_BYTES:
            try:
                pieces = await ask_range(self._requests, source, partition, place, following)
                for piece in pieces:
                    if piece.damaged:
                        missing.append((piece.first, piece.next_offset))
                        continue
                    batches = ReceivedBatches(piece.batches, piece.first) if piece.batches else None
                    fetched.copied.append(ReplicaBatchRange(piece.first, piece.next_offset, batches))
                    fetched.sources[source] = None
                    fetched.size += len(piece.batches)
            except (RangeRequestRefusedError, ValueError) as error:
                fetched.unanswered[source] = str(error)
                return [*missing, (place, following)]
            place = pieces[-1].next_offset
            if place >= following:
                return missing
        return [*missing, (place, following)]

    # -- reporting ---------------------------------------------------------------------------------------

    def _log(self, case: _PartitionRepairState, damage: DamagedLogRange, finder: str) -> None:
        """Log and count damage, once."""
        key = damage.path.name, damage.first_offset, damage.next_offset
        if key not in case.logged:
            case.logged.add(key)
            self.found[finder] += 1
            logger.error("%s: %s", case.partition, damage)

    def _log_repaired(
        self,
        partition: RepairableReplica,
        damage: Sequence[DamagedLogRange],
        left: Sequence[DamagedLogRange],
        fetched: _FetchedRepairData,
    ) -> None:
        repaired = [each for each in damage if not _overlap(each, left)]
        self.repaired_ranges += len(repaired)
        self.repaired_offsets += max(0, _size(damage) - _size(left))
        for each in repaired:
            what = "damage that affected no message is"
            if each.next_offset > each.first_offset:
                what = f"the offsets {each.first_offset} to {each.next_offset - 1} are"
            source = " and ".join(fetched.sources) or "the local data"
            logger.warning("%s: %s repaired from %s in %s", partition, what, source, each.path)

    def _describe(self, case: _PartitionRepairState) -> None:
        """Publish the remaining damage as a problem of the partition."""
        texts = {
            True: "no replica has the offsets {} undamaged",
            False: "the offsets {} are damaged, and will be copied from other replicas that are in sync",
        }
        parts = []
        for lost, text in texts.items():
            findings = [each for each in case.findings.values() if each.lost is lost]
            damage = [each for finding in findings for each in finding.damage or ()]
            if named := _named([each for each in damage if each.next_offset > each.first_offset]):
                parts.append(text.format(named))
        case.partition.damage_changed("; ".join(parts))


def _covers(damage: Iterable[DamagedLogRange], offset: int) -> bool:
    return any(each.first_offset <= offset < each.next_offset for each in damage)


def _size(damage: Iterable[DamagedLogRange]) -> int:
    return sum(each.next_offset - each.first_offset for each in damage)


def _overlap(damage: DamagedLogRange, others: Iterable[DamagedLogRange]) -> bool:
    return any(
        each.first_offset == damage.first_offset
        or (each.first_offset < damage.next_offset and damage.first_offset < each.next_offset)
        for each in others
    )


def _named(damage: Sequence[DamagedLogRange]) -> str:
    """Format the first `MAX_NAMED` damaged ranges for a message."""
    names = [f"{each.first_offset} to {each.next_offset - 1}" for each in damage[:MAX_NAMED]]
    more = f" and {len(damage) - MAX_NAMED} more ranges" if len(damage) > MAX_NAMED else ""
    return ", ".join(names) + more

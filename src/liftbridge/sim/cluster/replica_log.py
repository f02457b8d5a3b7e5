"""The log of one replica on a simulated disk: its batches, leader epochs and synced offset.

Each record is just a number. The log follows the rules of the real log (`log/`) as far as replication can
observe them. Batches are consecutive, and an epoch starts with an empty batch. A process sees its writes at
once. A power loss leaves a prefix of the writes that includes everything synced. Each batch stores how many
earlier ones were synced when it was written, so recovery can distinguish a torn tail, which it truncates,
from damage to synced batches (`lost`). Retention only hides batches, which stay on the disk.

Invariants: a recovered or truncated log is synced before anything relies on it. A loss is recorded on disk
before the damaged records are removed.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import NamedTuple

from liftbridge.core.replication.messages import BatchInfo
from liftbridge.sim.disk import DAMAGED, SimulatedDisk

LOG = "log"
START = "start"
LOST = "lost"
_FIRST = attrgetter("first")
_BATCH_BYTES = 50
_RECORD_BYTES = 10


class SimulatedBatch(NamedTuple):
    """A batch in a simulated log. It holds the records of one message, or none to mark a new epoch."""

    first: int
    epoch: int
    records: tuple[int, ...] = ()

    @property
    def next_offset(self) -> int:
        """The offset after the last record."""
        return self.first + len(self.records)

    @property
    def span(self) -> BatchInfo:
        count = len(self.records)
        return BatchInfo(self.first, self.first + count, self.epoch, _BATCH_BYTES + _RECORD_BYTES * count)


class SimulatedLog:
    """A simulated partition log, which implements `LogView`. The constructor recovers it from the disk.

    Attributes:
        start_offset, next_offset, synced_offset: as in `LogView`.
        lost: whether synced records have been lost; stays set until `clear_loss`.
        batches: all batches, including those that retention has removed.
    """

    def __init__(self, disk: SimulatedDisk) -> None:
        self._disk = disk
        self.lost = bool(disk.read(LOST))
        self._tail = -1  # the length to which `mend` must truncate the file; -1 if it is intact
        self.batches: list[SimulatedBatch] = []
        self._base = 0  # offset of the first of `_records`
        self._records: list[tuple[int, int]] = []  # epoch and record, by offset
        self._starts: list[tuple[int, int]] = []  # (epoch, first offset), oldest first
        self._epochs: tuple[tuple[int, int], ...] | None = None
        self._cuts = 0
        self.next_offset = 0
        self._recover()
        found = disk.read(START)
        self.start_offset = min(found[0], self.next_offset) if found else self._base
        self.start_offset = max(self.start_offset, self._base)
        self._synced = 0  # batches that are on the disk
        self.synced_offset = self._base

    def _recover(self) -> None:
        records = self._disk.read(LOG)
        if not records:
            self._disk.append(LOG, (0, 0))
            return
        good = next((at for at, record in enumerate(records) if record is DAMAGED), len(records))
        proven = max((record[1] for record in records if record is not DAMAGED), default=0)
        if good < proven:
            self.lost = True
            self._disk.replace(LOST, [True])
        if good == 0:
            self._tail = 0
            return
        self._base = self.next_offset = records[0][0]
        for at in range(1, good):
            batch = records[at][0]
            if batch.first != self.next_offset or (self.batches and batch.epoch < self.last_epoch):
                good = at  # a stale batch, left over from a truncation that was not synced
                break
            self._add(batch)
        if good < len(records):
            self._tail = good

    def mend(self, done: Callable[[], None]) -> None:
        """Truncate the damaged end of the log, sync, and call `done`.

        If synced records were lost, the marker file that records the loss is synced first.
        """

        def cut() -> None:
            if self._tail == 0:
                self._disk.replace(LOG, [(0, 0)])
            elif self._tail > 0:
                self._disk.cut(LOG, self._tail)
            self.sync(done)

        if self.lost:
            self._disk.sync(cut)
        else:
            cut()

    def clear_loss(self) -> None:
        """Remove the loss marker, because the metadata now records the loss."""
        if self.lost:
            self.lost = False
            self._disk.delete(LOST)

    # -- reads

    holes = ()  # only the virtual cluster has logs with holes

    @property
    def last_epoch(self) -> int:
        return self.batches[-1].epoch if self.batches else 0

    @property
    def epochs(self) -> Sequence[tuple[int, int]]:
        if self._epochs is None:
            start = self.start_offset
            found = [(epoch, max(first, start)) for epoch, first in self._starts]
            while len(found) > 1 and found[1][1] <= start:
                del found[0]
            self._epochs = tuple(found)
        return self._epochs

    @property
    def unsynced(self) -> bool:
        """Whether a sync would make more records durable."""
        return self._synced < len(self.batches)

    def record(self, offset: int) -> tuple[int, int] | None:
        """Return the epoch and record at an offset, or None if it is outside the log."""
        if self.start_offset <= offset < self.next_offset:
            return self._records[offset - self._base]
        return None

    def records(self, start: int, end: int) -> Sequence[tuple[int, int]]:
        """Return epochs and records from `start` to just before `end`. Both must be within the log."""
        return self._records[start - self._base : end - self._base]

    def behind(self, offset: int, epoch: int, limit: int) -> list[SimulatedBatch]:
        """Return the next `limit` batches, at most, for a follower whose log ends at `offset` in `epoch`."""
        batches = self.batches
        at = bisect_left(batches, offset, key=_FIRST)
        while at < len(batches):
            batch = batches[at]
            if batch.records or batch.first > offset or batch.epoch > epoch:
                break
            at += 1
        return batches[at : at + limit]

    # -- changes; all raise DiskFullError and InjectedCrashError

    def append(self, batch: SimulatedBatch) -> None:
        assert batch.first == self.next_offset, (batch, self.next_offset)
        assert batch.epoch >= self.last_epoch, (batch, self.last_epoch)
        self._disk.append(LOG, (batch, self._synced + 1))
        self._add(batch)

    def _add(self, batch: SimulatedBatch) -> None:
        if not self._starts or batch.epoch > self._starts[-1][0]:
            self._starts.append((batch.epoch, batch.first))
            self._epochs = None
        self.batches.append(batch)
        self._records.extend((batch.epoch, record) for record in batch.records)
        self.next_offset = batch.next_offset

    def sync(self, done: Callable[[], None]) -> None:
        """Sync the log, advance `synced_offset`, and call `done`."""
        cuts = self._cuts
        count = len(self.batches)

        def over() -> None:
            if cuts == self._cuts and count > self._synced:
                self._synced = count
                self.synced_offset = self.batches[count - 1].next_offset
            done()

        self._disk.sync(over)

    def truncate(self, offset: int) -> None:
        """Truncate the log at `offset`, including empty batches at that offset. A sync must follow."""
        at = bisect_right(self.batches, offset, key=_FIRST)
        while at and (
            self.batches[at - 1].next_offset > offset
            or (self.batches[at - 1].first == offset and not self.batches[at - 1].records)
        ):
            at -= 1
        self._disk.cut(LOG, 1 + at)
        del self.batches[at:]
        self.next_offset = self.batches[-1].next_offset if self.batches else self._base
        del self._records[self.next_offset - self._base :]
        last = self.last_epoch
        while self._starts and self._starts[-1][0] > last:
            self._starts.pop()
        self._epochs = None
        self._cuts += 1
        self._synced = min(self._synced, at)
        self.synced_offset = min(self.synced_offset, self.next_offset)

    def restart(self, offset: int) -> None:
        """Remove everything, and begin at an offset. A sync must follow."""
        self._disk.replace(LOG, [(offset, 0)])
        self._disk.replace(START, [offset])
        self._base = self.next_offset = self.start_offset = self.synced_offset = offset
        self.batches = []
        self._records = []
        self._starts = []
        self._epochs = None
        self._synced = 0
        self._cuts += 1

    def retain(self, offset: int) -> None:
        """Remove the synced batches before the one that has `offset`, as retention does."""
        offset = min(offset, self.synced_offset)
        at = bisect_right(self.batches, offset, key=_FIRST)
        if at and self.batches[at - 1].first > self.start_offset:
            self.start_offset = self.batches[at - 1].first
            self._epochs = None
            self._disk.replace(START, [self.start_offset])

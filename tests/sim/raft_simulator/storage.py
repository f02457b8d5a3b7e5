"""The files of a node on a simulated disk. They follow the rules of the real metadata journal.

There are two files. `journal` has a record for each hard state, for each entry, and for each snapshot at
which the log starts. Records are never changed. An entry with an existing index replaces that entry and all
later ones. `snapshot` is the latest state of the state machine, and is replaced as a whole. The two files are
written separately, so that a crash can happen between any two writes. Write requests (*jobs*) run one at a
time, as in a worker thread. Jobs that arrive during a sync are batched and share the next sync.

Each record stores how many earlier records were synced when it was written. Recovery can therefore
distinguish a torn tail, which it truncates, from damage to synced records, which it refuses.

Invariants: a snapshot is on disk before the journal record that refers to it. Earlier journal records are on
disk before a snapshot is written. Recovery syncs what it has read before anything relies on it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

from liftbridge.core.raft import (
    EntryKind,
    RaftHardState,
    RaftLogEntry,
    RaftMembership,
    RaftReadyBatch,
    RaftStateSnapshot,
    SnapshotMeta,
    StoredRaftState,
    decode_members,
)
from raft_simulator.disk import DAMAGED, DiskFullError, InjectedCrashError, SimulatedDisk

JOURNAL = "journal"
SNAPSHOT = "snapshot"
IDENTITY = "identity"
_COMPACTION_THRESHOLD = 60  # the journal is compacted when it has this many records

_Record: TypeAlias = "tuple[RaftHardState | RaftLogEntry | SnapshotMeta, int]"
_Done: TypeAlias = Callable[[], None]


class DamagedJournalError(Exception):
    """Synced data is missing from the simulated disk, so the node must not start."""


class JournalState:
    """The state that a sequence of journal records describes: the hard state, and a log without payloads."""

    __slots__ = ("base_index", "base_term", "hard", "members", "terms")

    def __init__(self) -> None:
        self.hard = RaftHardState()
        self.base_index = 0
        self.base_term = 0
        self.terms: list[int] = []
        self.members: list[tuple[int, RaftMembership]] = [(0, RaftMembership())]

    @property
    def last_index(self) -> int:
        return self.base_index + len(self.terms)

    @property
    def last_term(self) -> int:
        return self.terms[-1] if self.terms else self.base_term

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry; None if the log does not have it, or it is before the base."""
        if self.base_index < index <= self.base_index + len(self.terms):
            return self.terms[index - self.base_index - 1]
        return self.base_term if index == self.base_index else None

    def put(self, entry: RaftLogEntry) -> None:
        """Append an entry, after removing those from its index on."""
        if entry.index > self.last_index + 1:
            raise DamagedJournalError(f"the journal has a gap: entry {entry.index} follows {self.last_index}")
        if entry.index <= self.last_index:
            del self.terms[entry.index - self.base_index - 1 :]
            while len(self.members) > 1 and self.members[-1][0] >= entry.index:
                self.members.pop()
        self.terms.append(entry.term)
        if entry.kind is EntryKind.MEMBERS:
            self.members.append((entry.index, decode_members(entry.data)))

    def begin(self, meta: SnapshotMeta) -> None:
        """Start the log at a snapshot. Later entries are kept if the log has the snapshot's last entry."""
        if meta.index < self.base_index:
            return
        if self.term_at(meta.index) == meta.term:
            del self.terms[: meta.index - self.base_index]
            later = [known for known in self.members if known[0] > meta.index]
        else:
            self.terms = []
            later = []
        self.base_index = meta.index
        self.base_term = meta.term
        self.members = [(meta.index, meta.members), *later]

    def take(self, value: RaftHardState | RaftLogEntry | SnapshotMeta) -> None:
        """Apply a record."""
        if isinstance(value, RaftLogEntry):
            self.put(value)
        elif isinstance(value, RaftHardState):
            self.hard = value
        else:
            self.begin(value)


class RaftStorage:
    """The Raft storage of one process on a simulated disk.

    Attributes:
        view: the state after all writes that the core has requested, finished or not.
        durable: the state that would survive a power loss.
    """

    def __init__(
        self,
        disk: SimulatedDisk,
        died: Callable[[Exception], None],
        synced: Callable[[RaftStorage, Sequence[Any]], None],
    ) -> None:
        """Recover the state from the disk. Raises DamagedJournalError.

        `died` is called when a write crashes the process, and `synced` with each batch of newly durable
        records.
        """
        self.view = JournalState()
        self.durable = JournalState()
        self._disk = disk
        self._died = died
        self._synced = synced
        self._jobs: list[tuple[RaftReadyBatch | RaftStateSnapshot, _Done]] = []
        self._busy = True  # true during a job, and until `start` has finished
        self._synced_records = 0
        # The snapshot's journal record, if a crash kept it from being written.
        self._missing: list[SnapshotMeta] = []
        self._entries: list[RaftLogEntry] = []  # the entries after the snapshot
        self._snapshot: RaftStateSnapshot | None = None
        self._recover()

    # ---- start ----

    def _recover(self) -> None:
        stored = self._disk.read(SNAPSHOT)
        self._snapshot = stored[0] if stored else None
        have = 0 if self._snapshot is None else self._snapshot.meta.index
        records = self._disk.read(JOURNAL)
        good = next((at for at, record in enumerate(records) if record is DAMAGED), len(records))
        proven = max((record[1] for record in records if record is not DAMAGED), default=0)
        if good < proven:
            raise DamagedJournalError(f"journal record {good} is damaged, although {proven} were synced")
        entries: dict[int, RaftLogEntry] = {}
        for at, (value, _) in enumerate(records[:good]):
            if isinstance(value, SnapshotMeta) and value.index > have:
                raise DamagedJournalError(
                    "the snapshot is older than the journal requires: "
                    f"record {at} starts the log after entry {value.index}, but the snapshot ends at {have}"
                )
            self.view.take(value)
            if isinstance(value, RaftLogEntry):
                entries[value.index] = value
        if self._snapshot is not None and self.view.base_index < have:
            # The process crashed after writing the snapshot but before its journal record. That record has to
            # be written before any further entries.
            self._missing = [self._snapshot.meta]
            self.view.begin(self._snapshot.meta)
        first = self.view.base_index + 1
        self._entries = [entries[index] for index in range(first, self.view.last_index + 1)]
        if good < len(records):
            self._disk.cut(JOURNAL, good)

    def start(self, done: _Done) -> None:
        """Sync the recovered state, then call `done` and start accepting jobs."""
        length = len(self._disk.read(JOURNAL))

        def over() -> None:
            self._synced_records = length
            self.durable.hard = self.view.hard
            self.durable.base_index = self.view.base_index
            self.durable.base_term = self.view.base_term
            self.durable.terms = list(self.view.terms)
            self.durable.members = list(self.view.members)
            self._busy = False
            self._synced(self, ())
            done()
            self._work()

        self._disk.sync(over)

    def stored(self) -> StoredRaftState:
        """Return the state from which the core starts."""
        return StoredRaftState(self.view.hard, self._snapshot, tuple(self._entries))

    # ---- jobs ----

    def save(self, ready: RaftReadyBatch, done: _Done) -> None:
        """Store the state and entries of a `RaftReadyBatch`. The `done` callbacks run in order, after the
        sync."""
        if ready.hard_state is not None:
            self.view.take(ready.hard_state)
        if ready.snapshot is not None:
            self.view.begin(ready.snapshot.meta)
        for entry in ready.entries:
            self.view.put(entry)
        self._jobs.append((ready, done))
        self._work()

    def keep(self, snapshot: RaftStateSnapshot, done: _Done) -> None:
        """Store a snapshot of the local state machine, and make it the base of the log."""
        self._jobs.append((snapshot, done))
        self._work()

    @property
    def idle(self) -> bool:
        """Whether no job is left."""
        return not self._busy and not self._jobs

    def _work(self) -> None:
        """Begin the next jobs, unless one is in progress."""
        if self._busy or not self._jobs:
            return
        self._busy = True
        try:
            first = self._jobs[0][0]
            if isinstance(first, RaftStateSnapshot):
                self._keep(first, self._jobs.pop(0)[1])
                return
            saves: list[tuple[RaftReadyBatch, _Done]] = []
            while self._jobs and isinstance(ready := self._jobs[0][0], RaftReadyBatch):
                if ready.snapshot is not None and saves:
                    break
                saves.append((ready, self._jobs.pop(0)[1]))
                if ready.snapshot is not None:
                    break
            self._save(saves)
        except (InjectedCrashError, DiskFullError) as error:
            self._died(error)

    def _save(self, saves: list[tuple[RaftReadyBatch, _Done]]) -> None:
        first = saves[0][0]
        values: list[Any] = []
        for ready, _ in saves:
            if ready.hard_state is not None:
                values.append(ready.hard_state)
            if ready.snapshot is None:
                values.extend(ready.entries)
        dones = [done for _, done in saves]
        if first.snapshot is None:
            self._write(values, dones)
            return
        snapshot = first.snapshot

        def then() -> None:
            self._install(snapshot, [snapshot.meta, *first.entries], dones, last=True)

        self._write(values, [then], last=False)

    def _write(self, values: list[Any], dones: list[_Done], *, last: bool = True) -> None:
        """Append records, sync them, and run the callbacks. If `last` is true, then start the next jobs."""
        values = [*self._missing, *values]
        self._missing = []
        if not values and self._disk.unsynced == 0:
            self._finish(values, 0, dones, last=last)
            return
        for value in values:
            self._disk.append(JOURNAL, (value, self._synced_records))
        length = len(self._disk.read(JOURNAL))
        self._disk.sync(lambda: self._finish(values, length, dones, last=last))

    def _finish(self, values: list[Any], length: int, dones: list[_Done], *, last: bool) -> None:
        for value in values:
            self.durable.take(value)
            if isinstance(value, RaftLogEntry):
                if self._entries and value.index <= self._entries[-1].index:
                    del self._entries[value.index - self._entries[0].index :]
                self._entries.append(value)
            elif isinstance(value, SnapshotMeta):
                self._entries = [entry for entry in self._entries if entry.index > value.index]
                if not self.durable.terms:
                    self._entries = []
        self._synced_records = max(self._synced_records, length)
        if values:
            self._synced(self, values)
        try:
            for done in dones:
                done()
        except (InjectedCrashError, DiskFullError) as error:
            self._died(error)
            return
        if last:
            self._over()

    def _over(self) -> None:
        """Mark the current storage job as finished, and start any queued jobs."""
        self._busy = False
        self._work()

    def _install(
        self, snapshot: RaftStateSnapshot, records: list[Any], dones: list[_Done], *, last: bool
    ) -> None:
        """Write and sync a snapshot, then the journal records that follow it."""
        self._disk.replace(SNAPSHOT, [snapshot])

        def then() -> None:
            self._snapshot = snapshot
            try:
                self._write(records, dones, last=last)
            except (InjectedCrashError, DiskFullError) as error:
                self._died(error)

        self._disk.sync(then)

    def _keep(self, snapshot: RaftStateSnapshot, done: _Done) -> None:
        if snapshot.meta.index <= self.durable.base_index:  # a newer snapshot was installed
            done()
            self._over()
            return
        self._install(snapshot, [snapshot.meta], [done, self._rewrite], last=False)

    def _rewrite(self) -> None:
        """Rewrite the journal without obsolete records, if it has become long."""
        if len(self._disk.read(JOURNAL)) < _COMPACTION_THRESHOLD:
            self._over()
            return
        meta = None if self._snapshot is None else self._snapshot.meta
        values = [self.durable.hard, *([] if meta is None else [meta]), *self._entries]
        self._disk.replace(JOURNAL, [(value, 0) for value in values])
        self._synced_records = 0
        self._disk.sync(lambda: self._finish([], len(values), [], last=True))

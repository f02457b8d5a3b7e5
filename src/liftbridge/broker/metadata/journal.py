"""The metadata journal: the Raft log, the term and the vote of this server's node, on disk.

`journal_format.py` defines the content of the files. `journal_recovery.py` reads them after a crash.

Journals and snapshots are synced before they are renamed into place, so a header is never incomplete. The
first record of a journal, with the hard state and the entries after the base, is written with the header.

A snapshot has three steps: create a new journal, store the snapshot of the same index, and delete the files
that are older than the previous snapshot. Two snapshots are kept, with the journals since the older one, so
that one damaged snapshot loses nothing. Older journals are kept while `keep_after` needs them. If a snapshot
has no journal of the same index, that journal was lost.

Invariants:
- `save` returns when everything is on disk. Indices are consecutive. An entry with an existing index replaces
  that entry, and removes all entries after it.
- After a crash, the journal has the data of every completed call. An interrupted call is all or nothing.
- A snapshot from the leader (`install`) is stored before the journal that follows it is used. A crash in
  between leaves the old log.
- A sync error is final for the file. The kernel may keep pages in its cache that it will never write, so a
  later successful sync would prove nothing. `reopen` continues with a copy of the file.

The calls block. The Raft node makes them in worker threads, one at a time.
"""

from __future__ import annotations

import logging
import os
import uuid
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from liftbridge.broker.datadir.reserve import write_with_reserve
from liftbridge.broker.metadata.journal_format import (
    ITEM_BYTES,
    JOURNAL,
    MAX_PAYLOAD_BYTES,
    SNAPSHOT,
    JournalDamagedError,
    JournalError,
    JournalHeader,
    JournalIncompleteError,
    encode_items,
    encode_record,
    encode_snapshot,
    journal_path,
    listed,
    snapshot_path,
)
from liftbridge.broker.metadata.journal_recovery import JournalRecoveryReader, read_entries
from liftbridge.core.raft import RaftHardState, RaftLogEntry, RaftStateSnapshot, SnapshotMeta
from liftbridge.log.manifest import JournalEnd
from liftbridge.util.durable_files import (
    TEMPORARY_SUFFIX,
    StepHook,
    make_directory,
    no_hook,
    replace_file,
    sync_directory,
    sync_file,
    write_all,
)

__all__ = [
    "KEPT_JOURNALS",
    "MAX_PAYLOAD_BYTES",
    "MetadataJournal",
    "JournalDamagedError",
    "JournalError",
    "JournalIncompleteError",
    "RecoveredJournal",
    "read_entries",
]

logger = logging.getLogger("liftbridge.metadata")

KEPT_JOURNALS = 8


@dataclass(frozen=True)
class RecoveredJournal:
    """The content of a journal when it was opened.

    Attributes:
        hard_state: the latest term and vote.
        snapshot: the latest usable snapshot, or None.
        entries: all entries after the snapshot, in order.
    """

    hard_state: RaftHardState
    snapshot: RaftStateSnapshot | None
    entries: list[RaftLogEntry]


@dataclass
class MetadataJournal:
    """An open journal, returned by `create` or `open`. Only one thread may use it at a time.

    Attributes:
        node_id: the id of this Raft node. It belongs to these files, so a server with a new journal is a new
            node.
        snapshot_entries: the number of entries after which a snapshot is due.
        snapshot_bytes: the journal size after which a snapshot is due.
        failed: the error that prevents writes until `reopen` succeeds. None while the journal works.
        base: the index of the entry before the first one of the latest journal.
        keep_after: entries after this index are kept for `read_entries`, if set. At most KEPT_JOURNALS
            journals are kept for this purpose beyond those that recovery needs.
    """

    directory: Path
    cluster_id: uuid.UUID
    node_id: int
    snapshot_entries: int = 8192
    snapshot_bytes: int = 64 * 1024 * 1024
    failed: str | None = None
    base: int = 0
    keep_after: int | None = None
    _hard_state: RaftHardState = field(default_factory=RaftHardState)
    _entries: list[RaftLogEntry] = field(default_factory=list, repr=False)  # the entries after index `base`
    _snapshot_index: int = 0  # the index of the latest valid snapshot, or 0 if there is none
    _descriptor: int = -1
    _sequence: int = 0
    _end: int = 0
    _hook: StepHook = field(default=no_hook, repr=False)

    @staticmethod
    def exists(directory: Path) -> bool:
        """Whether the directory has a journal."""
        return bool(listed(directory, JOURNAL) or listed(directory, SNAPSHOT))

    @classmethod
    def create(
        cls,
        directory: Path,
        cluster_id: uuid.UUID,
        node_id: int,
        *,
        entries: Sequence[RaftLogEntry] = (),
        hook: StepHook = no_hook,
    ) -> MetadataJournal:
        """Create and open a journal. A missing directory is created too.

        Arguments:
            entries: the first entries of the log, from index 1. They name the first members.
            hook: called after each step.

        Raises JournalError when a journal exists, and OSError.
        """
        if cls.exists(directory):
            raise JournalError(f"{directory} holds a metadata journal already; open it or move it away")
        make_directory(directory)
        hook("directory")
        journal = cls(directory, cluster_id, node_id, _hook=hook)
        if entries:
            journal._hard_state = RaftHardState(entries[-1].term, None)
        journal._begin(0, 0, list(entries))
        return journal

    @classmethod
    def open(cls, directory: Path, *, hook: StepHook = no_hook) -> tuple[MetadataJournal, RecoveredJournal]:
        """Open the journal of a directory and read its content.

        Temporary files of an interrupted write are removed. Raises JournalError when there is no journal, or
        when a file belongs to another version, node or cluster. Raises JournalDamagedError for a damaged
        file, and OSError.
        """
        if not cls.exists(directory):
            raise JournalError(f"{directory} holds no metadata journal")
        for leftover in directory.glob("*" + TEMPORARY_SUFFIX):
            leftover.unlink()
        hook("leftovers removed")
        recovery = JournalRecoveryReader(directory)
        recovery.run()
        assert recovery.cluster_id is not None
        assert recovery.node_id is not None
        snapshot_index = 0 if recovery.snapshot is None else recovery.snapshot.meta.index
        journal = cls(
            directory,
            recovery.cluster_id,
            recovery.node_id,
            _hard_state=recovery.hard_state,
            _entries=recovery.entries[recovery.base - snapshot_index :],
            base=recovery.base,
            _snapshot_index=snapshot_index,
            _sequence=recovery.sequence,
            _hook=hook,
        )
        journal._attach(journal_path(directory, recovery.base), recovery.end)
        # A killed process may have left records only in the page cache. Sync them before relying on them.
        sync_file(journal._descriptor)
        return journal, RecoveredJournal(recovery.hard_state, recovery.snapshot, recovery.entries)

    def reopen(self) -> tuple[MetadataJournal, RecoveredJournal]:
        """Return a new journal for the same files after an error, with their content, and close this one.

        Raises the errors of `open`. The call can then be repeated.
        """
        if self.failed is not None:
            # Only a file that is written anew is known to be on disk, and so is its directory entry. The
            # latest journal is the only one that can have failed.
            for path in list(listed(self.directory, JOURNAL).values())[-1:]:
                copy = partial(replace_file, path, path.read_bytes(), clean_up_on=(OSError,))
                write_with_reserve(self.directory.parent, copy)
        again, recovered = MetadataJournal.open(self.directory)
        again.snapshot_entries = self.snapshot_entries
        again.snapshot_bytes = self.snapshot_bytes
        again.keep_after = self.keep_after
        self.close()
        return again, recovered

    @property
    def last_index(self) -> int:
        return self.base + len(self._entries)

    @property
    def end(self) -> JournalEnd:
        """How far the files reach. Unlike `last_index`, this never decreases, and it counts votes too."""
        return JournalEnd(self.node_id, self.base, self._sequence)

    def save(self, hard_state: RaftHardState | None, entries: Sequence[RaftLogEntry] = ()) -> None:
        """Store a term, a vote and entries. All of it is on disk when this returns.

        Arguments:
            hard_state: None when it has not changed.
            entries: consecutive entries. They replace existing entries from the first index on.

        Raises JournalError. Nothing was stored then, unless `failed` is set. If `failed` is set, `open` and
        `reopen` may or may not find the data, and every later call fails.
        """
        if self.failed is not None:
            raise JournalError(self.failed)
        if entries:
            assert self.base < entries[0].index <= self.last_index + 1, (entries[0].index, self.last_index)
        assert hard_state is None or hard_state.term >= self._hard_state.term, (hard_state, self._hard_state)
        for payload in list(_payloads(hard_state, entries)):
            # Sync each record separately. If a crash kept a later record but lost an earlier one, recovery
            # would report corruption.
            self._write(encode_record(self._sequence + 1, payload))
            self._sequence += 1
        if hard_state is not None:
            self._hard_state = hard_state
        if entries:
            del self._entries[entries[0].index - self.base - 1 :]
            self._entries += entries

    @property
    def snapshot_due(self) -> bool:
        """Whether the journal has grown enough for the next snapshot."""
        return (
            self.last_index - self.base >= self.snapshot_entries or self._end >= self.snapshot_bytes
        ) and self.failed is None

    def write_snapshot(self, snapshot: RaftStateSnapshot) -> None:
        """Create a new journal, store the snapshot, and delete files that are no longer needed.

        Raises JournalError. Unless `failed` is set, `save` continues to work, and the next snapshot is due
        after the usual number of entries.
        """
        index = snapshot.meta.index
        assert self._has(snapshot.meta), (snapshot.meta, self.base, self.last_index)
        self._replace_log(snapshot, self._entries[index - self.base :])

    def install(self, snapshot: RaftStateSnapshot) -> None:
        """Replace the beginning of the log with a snapshot from the leader.

        Later entries are kept if the log contains the last entry of the snapshot. Otherwise the log becomes
        empty. Raises JournalError, in which case the log is unchanged unless `failed` is set.
        """
        index = snapshot.meta.index
        assert index > self.base, (index, self.base)
        self._replace_log(snapshot, self._entries[index - self.base :] if self._has(snapshot.meta) else [])

    def close(self) -> None:
        """Close the file. All stored data is already on disk."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
        self.failed = self.failed or "the metadata journal is closed"

    def _has(self, meta: SnapshotMeta) -> bool:
        """Whether the entries after index `base` include the last entry that a snapshot covers."""
        within = self.base < meta.index <= self.last_index
        return within and self._entries[meta.index - self.base - 1].term == meta.term

    def _replace_log(self, snapshot: RaftStateSnapshot, kept: list[RaftLogEntry]) -> None:
        if self.failed is not None:
            raise JournalError(self.failed)
        index = snapshot.meta.index
        contiguous = self._has(snapshot.meta)
        self._begin(index, snapshot.meta.term, kept)
        try:
            replace_file(
                snapshot_path(self.directory, index),
                encode_snapshot(snapshot, self.cluster_id),
                lambda step: self._hook(f"snapshot {step}"),
            )
        except OSError as error:
            text = f"no snapshot of the metadata could be written in {self.directory}: {error}"
            if contiguous:
                raise JournalError(text) from error
            # The new journal is unusable without this snapshot, so entries appended to it would be lost.
            raise self._fail("be started after a snapshot", error) from error
        self._delete_before(self._snapshot_index)
        self._snapshot_index = index

    def _begin(self, base: int, base_term: int, entries: list[RaftLogEntry]) -> None:
        """Create a new journal file with the hard state and these entries, and append to it from now on."""
        path = journal_path(self.directory, base)
        header = JournalHeader(self.cluster_id, self.node_id, base, base_term)
        records = [
            encode_record(sequence, payload)
            for sequence, payload in enumerate(_payloads(self._hard_state, entries), 1)
        ]
        data = header.encode() + b"".join(records)
        try:
            replace_file(path, data, lambda step: self._hook(f"journal {step}"))
        except OSError as error:
            # If the new file was created despite the error, the old one must not be appended to. Otherwise
            # the next start would find two journals that contradict each other.
            if path.exists():
                raise self._fail("be rotated", error) from error
            raise JournalError(f"no new journal could be created in {self.directory}: {error}") from error
        try:
            self._attach(path, len(data))
        except OSError as error:
            raise self._fail("be opened", error) from error
        self.base = base
        self._entries = entries
        self._sequence = len(records)
        self._hook("journal changed")

    def _attach(self, path: Path, end: int) -> None:
        descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor = descriptor
        self._end = end

    def _write(self, data: bytes) -> None:
        try:
            # Use the reserved disk space if necessary. Even on a full disk, the journal must be able to
            # record the deletion of a stream, which is how an operator frees space.
            write_with_reserve(self.directory.parent, partial(write_all, self._descriptor, data, self._end))
        except OSError as error:
            self._undo(error)
            raise JournalError(
                f"the metadata journal in {self.directory} could not be written: {error}"
            ) from error
        self._hook("record written")
        try:
            sync_file(self._descriptor)
        except OSError as error:
            # After a restart without a reboot, `open` would read the record from the cache and rely on it.
            with suppress(OSError):
                os.ftruncate(self._descriptor, self._end)
            raise self._fail("be synced", error) from error
        self._hook("record synced")
        self._end += len(data)

    def _undo(self, error: OSError) -> None:
        """Remove an incomplete record, so that the next one follows a valid end."""
        try:
            os.ftruncate(self._descriptor, self._end)
            sync_file(self._descriptor)
        except OSError:
            raise self._fail("be written or truncated", error) from error

    def _fail(self, action: str, error: OSError) -> JournalError:
        self.failed = (
            f"the metadata journal in {self.directory} could not {action}: {error}; check the disk, and try "
            "again"
        )
        return JournalError(self.failed)

    def _delete_before(self, index: int) -> None:
        """Delete the files that recovery from the snapshot at `index` does not need; 0 means no snapshot.

        Errors are harmless, because recovery ignores files that are too old.
        """
        kept = self._kept_before(index)
        old = [
            path
            for prefix in (SNAPSHOT, JOURNAL)
            for number, path in listed(self.directory, prefix).items()
            if number < index and path not in kept
        ]
        try:
            for path in old:
                path.unlink()
                self._hook("old file deleted")
            sync_directory(self.directory)
        except OSError as error:
            logger.warning("old metadata files in %s could not be deleted: %s", self.directory, error)
        self._hook("old files deleted")

    def _kept_before(self, index: int) -> set[Path]:
        """Return the journals that recovery does not need but that have entries after `keep_after`."""
        if self.keep_after is None or self.keep_after >= index:
            return set()
        journals = listed(self.directory, JOURNAL)
        bases = list(journals)[: bisect_left(list(journals), index)]
        first = max(bisect_right(bases, self.keep_after) - 1, 0)
        return {journals[base] for base in bases[first:][-KEPT_JOURNALS:]}


def _payloads(hard_state: RaftHardState | None, entries: Sequence[RaftLogEntry]) -> Iterator[bytes]:
    """Encode the hard state and entries as one record payload, or as several if they exceed its size limit.

    After a crash within a large write, recovery finds only the first few records. That is safe: the first
    record has the hard state, so the result is the same as if fewer entries had been written. Raises
    JournalError for an entry that is too large.
    """
    group: list[RaftLogEntry] = []
    size = 0
    for entry in entries:
        taken = ITEM_BYTES + len(entry.data)
        if taken > MAX_PAYLOAD_BYTES // 2:
            raise JournalError(
                f"the operation takes {len(entry.data)} bytes, more than the limit of "
                f"{MAX_PAYLOAD_BYTES // 2}; ask for fewer partitions"
            )
        if size + taken > MAX_PAYLOAD_BYTES // 2:
            yield encode_items(hard_state, group)
            group = []
            size = 0
            hard_state = None
        group.append(entry)
        size += taken
    yield encode_items(hard_state, group)

"""Recovers the metadata journal from its files after a clean stop or a crash.

Recovery loads the latest valid snapshot, and then replays the journal file that starts at the snapshot's
index and all later ones. A record whose first entry has an existing index truncates the Raft log from that
index. Written data therefore never changes, and a truncation needs no system call. The latest hard state
applies.

Invariants:
- A crash can leave one incomplete record at the end of the latest journal (`journal_format.is_unfinished`),
  but never the first one, which exists as soon as the file does. Any other invalid record is damage. Start-up
  then fails and names the position. No data is dropped silently.
- A crash while installing a snapshot from the leader can leave a journal without its snapshot: no snapshot or
  earlier journal contains its base entry. Such a journal is removed if nothing was appended to it.
"""

from __future__ import annotations

import logging
import os
import uuid
from bisect import bisect_right
from dataclasses import dataclass, field
from pathlib import Path

from liftbridge.broker.metadata.journal_format import (
    JOURNAL,
    SECTOR,
    SNAPSHOT,
    JournalDamagedError,
    JournalError,
    JournalHeader,
    JournalIncompleteError,
    decode_items,
    decode_snapshot,
    is_unfinished,
    listed,
    parse_record,
    record_bytes,
)
from liftbridge.core.raft import RaftHardState, RaftLogEntry, RaftStateSnapshot
from liftbridge.util.durable_files import sync_directory, sync_file

logger = logging.getLogger("liftbridge.metadata")

_NO_STATE = RaftHardState()


@dataclass
class JournalRecoveryReader:
    """Reads a journal directory. The fields are valid after `run`.

    Attributes:
        cluster_id, node_id: the owner of the journal.
        hard_state: the latest term and vote.
        snapshot: the latest usable snapshot, or None.
        entries: the entries after the snapshot, in order.
        base: the base index of the latest journal.
        sequence: the sequence number of its last record.
        end: where its last record ends, in bytes.
    """

    directory: Path
    cluster_id: uuid.UUID | None = None
    node_id: int | None = None
    hard_state: RaftHardState = _NO_STATE
    snapshot: RaftStateSnapshot | None = None
    entries: list[RaftLogEntry] = field(default_factory=list)
    base: int = 0
    sequence: int = 0
    end: int = 0

    @property
    def last_index(self) -> int:
        """Index of the last entry, or of the snapshot."""
        return self.entries[-1].index if self.entries else self._snapshot_index

    def term_at(self, index: int) -> int:
        """Term of an entry or of the snapshot. 0 before the first entry."""
        if index > self._snapshot_index:
            return self.entries[index - self._snapshot_index - 1].term
        return 0 if self.snapshot is None else self.snapshot.meta.term

    @property
    def _snapshot_index(self) -> int:
        return 0 if self.snapshot is None else self.snapshot.meta.index

    def run(self) -> None:
        """Load the latest snapshot and the journal files after it, and truncate an incomplete last record."""
        self.snapshot = self._newest_snapshot()
        journals = listed(self.directory, JOURNAL)
        if self._snapshot_index not in journals:
            raise JournalIncompleteError(
                f"{self.directory} lacks the journal that follows index {self._snapshot_index}; restore the "
                "directory from a copy"
            )
        chain = [base for base in journals if base >= self._snapshot_index]
        for base in chain:
            newest = base == chain[-1]
            data = journals[base].read_bytes()
            header = JournalHeader.decode(journals[base], data, base)
            self._check_origin(journals[base], header.cluster_id, header.node_id)
            if base > self.last_index or self.term_at(base) != header.base_term:
                self._remove_unfinished(journals[base], data, newest=newest)
                continue
            self._read_journal(journals[base], data, header, newest=newest)

    def _newest_snapshot(self) -> RaftStateSnapshot | None:
        damaged: JournalDamagedError | None = None
        for index, path in reversed(listed(self.directory, SNAPSHOT).items()):
            try:
                snapshot, cluster_id = decode_snapshot(path, path.read_bytes(), index)
            except JournalDamagedError as error:  # noqa: PERF203 (two snapshots at most)
                logger.warning("%s; trying older files", error)
                damaged = damaged or error
            else:
                self._check_origin(path, cluster_id)
                return snapshot
        if damaged is not None and 0 not in listed(self.directory, JOURNAL):
            raise damaged
        return None

    def _read_journal(self, path: Path, data: bytes, header: JournalHeader, *, newest: bool) -> None:
        self.base = header.base
        self.sequence = 0
        self.end = SECTOR
        # A new journal file starts with a copy of all entries after its base index, so drop the originals.
        self._truncate(header.base + 1)
        while self.end < len(data):
            payload, fault = parse_record(data, self.end, self.sequence + 1)
            if payload is None:
                if self.sequence == 0 or not newest or not is_unfinished(data, self.end):
                    raise JournalDamagedError(path, self.end, fault)
                _cut(path, self.end, len(data))
                break
            try:
                for item in decode_items(payload):
                    self._add(item, header.base)
            except ValueError as error:
                raise JournalDamagedError(path, self.end, str(error)) from error
            self.sequence += 1
            self.end += record_bytes(payload)
        if self.sequence == 0:
            raise JournalDamagedError(
                path, self.end, "its first record is missing, with the term and the vote"
            )

    def _add(self, item: RaftHardState | RaftLogEntry, base: int) -> None:
        """Apply a hard state or log entry from the journal. Raises ValueError if it is out of order."""
        if isinstance(item, RaftHardState):
            if item.term < self.hard_state.term:
                raise ValueError(
                    f"a record is invalid: it goes back from term {self.hard_state.term} to {item.term}, "
                    "but Raft terms never decrease"
                )
            self.hard_state = item
            return
        if not base < item.index <= self.last_index + 1:
            raise ValueError(
                f"invalid record: it holds entry {item.index} where {self.last_index + 1} was expected"
            )
        self._truncate(item.index)
        self.entries.append(item)

    def _truncate(self, index: int) -> None:
        del self.entries[max(index - self._snapshot_index - 1, 0) :]

    def _check_origin(self, path: Path, cluster_id: uuid.UUID, node_id: int | None = None) -> None:
        if self.cluster_id is None:
            self.cluster_id = cluster_id
        elif self.cluster_id != cluster_id:
            raise JournalError(
                f"{path} belongs to cluster {cluster_id}, but other files in its directory belong to "
                f"{self.cluster_id}; restore the directory from a copy"
            )
        if node_id is None:
            return
        if self.node_id is None:
            self.node_id = node_id
        elif self.node_id != node_id:
            raise JournalError(
                f"{path} was written by node {node_id:x}, but other files in its directory by "
                f"{self.node_id:x}; restore the directory from a copy"
            )

    def _remove_unfinished(self, path: Path, data: bytes, *, newest: bool) -> None:
        """Remove a journal whose snapshot was never stored. Fails if records were appended to it."""
        first = parse_record(data, SECTOR, 1)[0]
        if not newest or (first is not None and len(data) > SECTOR + record_bytes(first)):
            raise JournalIncompleteError(
                f"{path} follows a snapshot that is not there, and the earlier files end with entry "
                f"{self.last_index} of term {self.term_at(self.last_index)}; restore the directory from a "
                "copy"
            )
        logger.warning(
            "%s was removed, because the snapshot that it follows was never completely stored", path
        )
        path.unlink()
        sync_directory(self.directory)


def read_entries(directory: Path, after: int, last: int) -> list[RaftLogEntry]:
    """Return the available entries after `after`, up to `last`.

    Arguments:
        directory: the directory of a journal, which may be in use.
        after, last: indices. Entries up to `last` are committed.

    Entries that are too old or damaged are omitted. Raises OSError.
    """
    while True:
        journals = listed(directory, JOURNAL)
        bases = list(journals)
        entries: dict[int, RaftLogEntry] = {}
        try:
            for base in bases[max(bisect_right(bases, after) - 1, 0) :]:
                if base < last:
                    _read_into(entries, journals[base].read_bytes())
        except FileNotFoundError:
            continue  # a snapshot has just deleted a journal file, so list the files again
        return [entries[index] for index in sorted(entries) if after < index <= last]


def _read_into(entries: dict[int, RaftLogEntry], data: bytes) -> None:
    """Add the readable entries of a journal file. A later entry replaces an earlier one."""
    position = SECTOR
    sequence = 1
    while True:
        payload, _ = parse_record(data, position, sequence)
        if payload is None:
            return
        entries.update((item.index, item) for item in decode_items(payload) if isinstance(item, RaftLogEntry))
        position += record_bytes(payload)
        sequence += 1


def _cut(path: Path, end: int, size: int) -> None:
    """Remove an incomplete record durably, before anything is appended in its place."""
    logger.warning(
        "%s: the last %d bytes are a record that was not finished when the server died; removed",
        path,
        size - end,
    )
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        os.ftruncate(descriptor, end)
        sync_file(descriptor)
    finally:
        os.close(descriptor)

"""The in-memory part of a node's Raft log, and the cluster membership that its entries define.

The base is the entry before the first one in memory. A snapshot covers it. The newest `MEMBERS` entry decides
who the members are, even if it is not committed. If it is truncated, the previous one applies again.

Invariants: indices are consecutive, terms never decrease, and nothing at or below `commit` is truncated.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from liftbridge.core.raft.invariant import InvariantError
from liftbridge.core.raft.members_codec import decode_members
from liftbridge.core.raft.messages import EntryKind, RaftLogEntry, RaftMembership, SnapshotMeta


class InMemoryRaftLog:
    """The log entries of one node.

    Attributes:
        base_index, base_term: those of the entry before the first one in memory; 0 if the log is complete.
        commit: index of the newest known committed entry.
        persisted: the entries up to this index are on disk in their current form.
    """

    def __init__(self, base: SnapshotMeta | None, entries: Sequence[RaftLogEntry]) -> None:
        self.base_index = 0 if base is None else base.index
        self.base_term = 0 if base is None else base.term
        self._entries: list[RaftLogEntry] = []
        # The membership history as (index, members from that entry on), starting at `base_index`.
        self._members = [(self.base_index, RaftMembership() if base is None else base.members)]
        self.commit = self.persisted = self.base_index
        self.append(entries)
        self.persisted = self.last_index

    @property
    def last_index(self) -> int:
        """Index of the newest entry."""
        return self.base_index + len(self._entries)

    @property
    def last_term(self) -> int:
        """Term of the newest entry."""
        return self._entries[-1].term if self._entries else self.base_term

    @property
    def members(self) -> RaftMembership:
        """The members, according to the newest entry that changes them."""
        return self._members[-1][1]

    @property
    def members_index(self) -> int:
        """The index of the newest membership entry, or `base_index` if there is none in memory."""
        return self._members[-1][0]

    @property
    def members_before(self) -> RaftMembership:
        """The committed membership, which differs from `members` while a change is uncommitted."""
        committed = self.members_index <= self.commit or len(self._members) == 1
        return self._members[-1 if committed else -2][1]

    def members_at(self, index: int) -> RaftMembership:
        """Return the membership in effect once the entry at `index` is appended."""
        return next(members for at, members in reversed(self._members) if at <= index)

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry; None if it is missing or before the base."""
        if index == self.base_index:
            return self.base_term
        if not self.base_index < index <= self.last_index:
            return None
        return self._entries[index - self.base_index - 1].term

    def first_of_term_at(self, index: int) -> int:
        """Return the first index in memory that has the same term as the entry at `index`."""
        term = self.term_at(index)
        assert term is not None
        if index == self.base_index:
            return index
        at = bisect_left(self._entries, term, key=lambda entry: entry.term)
        return self.base_index + 1 + at

    def hint_at(self, index: int) -> tuple[int, int]:
        """Return the conflict hint for a rejected append: the start index and number of the entry's term.

        An `index` beyond the end of the log is treated as the last index.
        """
        index = min(index, self.last_index)
        term = self.term_at(index)
        return (0, 0) if term is None else (self.first_of_term_at(index), term)

    def last_at_most(self, term: int, index: int) -> int:
        """Return the last index up to `index` whose term is at most `term`, or `base_index` if none is."""
        index = min(index, self.last_index)
        while index > self.base_index:
            entry_term = self._entries[index - self.base_index - 1].term
            if entry_term <= term:
                return index
            index = self.first_of_term_at(index) - 1
        return self.base_index

    def after(self, index: int, count: int | None = None) -> Sequence[RaftLogEntry]:
        """Return at most `count` entries after an index."""
        assert index >= self.base_index, (index, self.base_index)
        start = index - self.base_index
        return self._entries[start : None if count is None else start + count]

    def batch_after(self, index: int, count: int, size: int) -> tuple[RaftLogEntry, ...]:
        """Return up to `count` entries and `size` bytes after `index`, but at least one entry."""
        taken: list[RaftLogEntry] = []
        start = index - self.base_index
        for entry in self._entries[start : start + count]:
            size -= len(entry.data)
            if taken and size < 0:
                break
            taken.append(entry)
        return tuple(taken)

    def append(self, entries: Sequence[RaftLogEntry]) -> None:
        """Append entries.

        Raises InvariantError if an entry cannot follow the last one, MembershipDecodeError if its members are
        invalid.
        """
        for entry in entries:
            if entry.index != self.last_index + 1 or entry.term < self.last_term:
                end = f"{self.last_index} of term {self.last_term}"
                raise InvariantError(f"entry {entry.index} of term {entry.term} cannot follow {end}")
            if entry.kind is EntryKind.MEMBERS:
                self._members.append((entry.index, decode_members(entry.data)))
            self._entries.append(entry)

    def truncate(self, index: int) -> None:
        """Remove the entry at `index` and all later ones. Raises InvariantError for a committed entry."""
        if index <= self.commit:
            raise InvariantError(f"cannot truncate entry {index}, which is committed (up to {self.commit})")
        del self._entries[index - self.base_index - 1 :]
        while self._members[-1][0] >= index and len(self._members) > 1:
            self._members.pop()
        self.persisted = min(self.persisted, index - 1)

    def forget(self, index: int) -> None:
        """Drop the entries up to and including `index` from memory. A snapshot must cover them."""
        if index <= self.base_index:
            return
        assert index <= self.last_index
        term = self.term_at(index)
        assert term is not None
        members = self.members_at(index)
        del self._entries[: index - self.base_index]
        self.base_index = index
        self.base_term = term
        self._members = [(index, members), *(known for known in self._members if known[0] > index)]

    def restore(self, meta: SnapshotMeta) -> None:
        """Install a leader's snapshot. Later entries are kept if the log has the snapshot's last entry.

        Raises InvariantError if the snapshot is not newer than the committed entries.
        """
        if meta.index <= self.commit:
            raise InvariantError(
                f"a snapshot of entry {meta.index} is not newer than the commit index {self.commit}"
            )
        if self.term_at(meta.index) == meta.term:
            self.forget(meta.index)
            self._members[0] = (meta.index, meta.members)
        else:
            self.base_index = meta.index
            self.base_term = meta.term
            self._entries = []
            self._members = [(meta.index, meta.members)]
        self.commit = meta.index
        # Do not advance `persisted` to the snapshot's index yet, because the snapshot is not on disk.
        self.persisted = min(self.persisted, self.last_index)

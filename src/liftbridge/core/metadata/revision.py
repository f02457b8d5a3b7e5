"""Detects that a data directory has been replaced by an older copy of itself.

A data directory has a revision, a number that increases at each start and every second while data is written.
The other servers remember the newest revision that they have seen. A directory that never had that revision
is an older copy, so its server has forgotten votes, metadata and messages that it had confirmed.

Invariant: no revision is issued twice. The low bits are random, so a copy and the original issue different
revisions.
"""

from __future__ import annotations

RANDOM_BITS = 20
# After an outdated directory is repaired, its revision jumps ahead by this much. That puts it above any
# revision that a server may remember, including servers that could not be asked.
_SKIPPED_REVISIONS = 1 << 20


class DataDirectoryRevision:
    """The revision of one data directory.

    Attributes:
        own: the current one; 0 before the first.
        newer: a revision that another server knows but this directory never had; 0 for none.
    """

    def __init__(self, stored: int) -> None:
        self.own = self._inherited = stored
        self.newer = 0
        self._issued: set[int] = set()  # the low bits of the revisions that this process has issued

    def compare(self, revision: int) -> None:
        """Check a `revision` of this directory that another server remembers.

        If this directory never had that revision, it is an outdated copy, and `newer` is set.
        """
        is_issued = revision <= self.own and revision % (1 << RANDOM_BITS) in self._issued
        if revision > self._inherited and not is_issued:
            self.newer = max(self.newer, revision)

    def skip_past(self, now_ms: int) -> None:
        """Jump past every revision that other servers may remember, for an empty or a repaired directory.

        An empty one knows nothing of the directory that it replaces, except that it began at an earlier time.
        """
        highest = max(self.own, self.newer, now_ms << RANDOM_BITS)
        self.own = self._inherited = highest + (_SKIPPED_REVISIONS << RANDOM_BITS)
        self.newer = 0

    def next_revision(self, noise: int, steps: int = 1) -> int:
        """Return a later revision, with the random number `noise` as its low bits, without issuing it."""
        return ((self.own >> RANDOM_BITS) + steps) << RANDOM_BITS | noise

    def issue(self, revision: int) -> None:
        """Make a revision the current one, after it has been written to disk."""
        self._issued.add(revision % (1 << RANDOM_BITS))
        self.own = revision

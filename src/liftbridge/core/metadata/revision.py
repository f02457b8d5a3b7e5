"""Tells an older copy of a data directory from the original.

A data directory has a revision, a number that rises at each start and from time to time while something is
stored. The other servers remember the newest one that they have seen. A directory that has never had that
revision is an older copy: its server has forgotten votes, metadata and messages that it has confirmed.

Invariant: no revision is issued twice. The low bits are random, so a copy and the original issue different
ones.

Tests: tests/broker/datadir/test_revision.py, tests/sim/test_sim_consensus.py.
"""

from __future__ import annotations

RANDOM_BITS = 20
# The number of revisions that a new directory skips, because not all servers know the latest one.
_AHEAD = 1 << 20


class Revision:
    """The revision of one data directory.

    Attributes:
        own: the current one; 0 before the first.
        newer: a revision that another server knows but this directory never had; 0 for none.
    """

    def __init__(self, stored: int) -> None:
        self.own = self._inherited = stored
        self.newer = 0
        self._issued: set[int] = set()  # by this process

    def compare(self, revision: int) -> None:
        """Compare the current revision with the newest one of this directory that another server knows."""
        if revision > self._inherited and revision not in self._issued:
            self.newer = max(self.newer, revision)

    def begin_anew(self) -> None:
        """The data that this directory lacked has been restored. Its revision continues above all that other
        servers may know."""
        self.own = self._inherited = max(self.own, self.newer) + (_AHEAD << RANDOM_BITS)
        self.newer = 0

    def following(self, noise: int) -> int:
        """Return the next revision; `issue` makes it the current one. `noise` has RANDOM_BITS random bits."""
        return ((self.own >> RANDOM_BITS) + 1) << RANDOM_BITS | noise

    def issue(self, revision: int) -> None:
        """A new revision is on disk."""
        self._issued.add(revision)
        self.own = revision

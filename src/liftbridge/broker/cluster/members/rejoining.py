"""Lets a server that was removed from its cluster join again with its old data directory.

By default such a server refuses to start, because merely rebooting a machine should not undo a removal. In
Kubernetes, however, a new pod inherits the name and volume of an earlier one and is meant to join.
`clustering.rejoin` is therefore a token that the operator changes to bring the server back. The Helm chart
sets it to the pod id, so a container that restarts in the same pod does not rejoin.

The file `rejoin` stores the token with which the server was last a member, and whether it has been removed
since. To rejoin, the server becomes a new Raft node (`initial_journal.replace_journal`).

Invariant: old replicas never count as in sync. The metadata assigns no replicas to a removed server, and its
logs count as incomplete. `ReplicaRemover.clean_up` deletes those that moved to other servers. If a partition
is assigned back before that, its log is compared with the leader's.

All calls block. Use them in worker threads.

Tests: tests/virtual/test_virtual_broker_removal.py.
"""

from __future__ import annotations

import logging

from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.metadata.initial_journal import replace_journal
from liftbridge.util.durable_files import replace_file

REJOIN_FILE = "rejoin"
_MEMBER = "member"
_REMOVED = "removed"

logger = logging.getLogger("liftbridge.cluster")


class RejoinState:
    """The stored record of whether this server was removed from its cluster and may rejoin.

    Arguments:
        configured: `clustering.rejoin`, "" if it is not set.

    Attributes:
        removed: whether the server is known to have been removed.
    """

    def __init__(self, data: DataDirectory, configured: str) -> None:
        self._data = data
        self._file = data.path / REJOIN_FILE
        self._configured = configured
        self.removed, self._last = self._read()

    @property
    def allowed(self) -> bool:
        """Whether `clustering.rejoin` is set and has changed since the server was last a member."""
        return bool(self._configured) and self._configured != self._last

    def begin_anew(self) -> bool:
        """Replace the metadata if the server was removed and may rejoin. Returns whether it was replaced.

        Raises BootstrapError, OSError.
        """
        if not (self.removed and self.allowed):
            return False
        old = replace_journal(self._data, "it was removed from the cluster")
        self.mark_member()
        logger.warning(
            "this server was removed from its cluster, and joins it again because clustering.rejoin has "
            "changed. The old metadata is in %s",
            old,
        )
        return True

    def mark_member(self) -> None:
        """Remember that the server is a member. Raises OSError."""
        if self.removed or self._configured != self._last:
            self._write(removed=False, last=self._configured)

    def mark_removed(self) -> None:
        """Remember that the server was removed. Raises OSError."""
        if not self.removed:
            self._write(removed=True, last=self._last)

    def _write(self, *, removed: bool, last: str) -> None:
        replace_file(self._file, f"{_REMOVED if removed else _MEMBER} {last}\n".encode())
        self.removed = removed
        self._last = last

    def _read(self) -> tuple[bool, str]:
        try:
            state, _, last = self._file.read_text(errors="replace").rstrip("\n").partition(" ")
        except FileNotFoundError:
            return False, ""
        return state == _REMOVED, last

"""Lets a server that was removed from its cluster join again with its old data directory.

By default such a server refuses to start: a machine that is switched on once more should not undo a removal.
In Kubernetes, a new pod gets the name and the volume of an earlier one, and means that the server is wanted.
`clustering.rejoin` is therefore a text that changes when somebody wants the server back. The chart sets the
id of the pod, so a container that restarts in the same pod does not join again.

The file `rejoin` has the last text with which the server was a member, and whether it was removed since. To
join again, the server becomes another Raft node (`initial_journal.replace_journal`).

Invariant: old replicas never count as in sync. The metadata has no replicas of a removed server, and its logs
count as incomplete. `Streams.clean_up` deletes those that moved to other servers. A log that gets its
partition back before that is compared with the log of the leader.

All calls block. Use them in worker threads.

Tests: tests/system/clustering/test_rejoining.py.
"""

from __future__ import annotations

import logging

from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.datadir.replica_inventory import INVENTORY_FILE
from liftbridge.broker.metadata.initial_journal import replace_journal
from liftbridge.util.durable_files import replace_file

REJOIN_FILE = "rejoin"
_MEMBER, _REMOVED = "member", "removed"

logger = logging.getLogger("liftbridge.cluster")


class Rejoining:
    """Remembers the removal of this server.

    Arguments:
        wanted: `clustering.rejoin`, "" if it is not set.

    Attributes:
        removed: whether the server is known to have been removed.
    """

    def __init__(self, data: DataDirectory, wanted: str) -> None:
        self._data = data
        self._file = data.path / REJOIN_FILE
        self._wanted = wanted
        self.removed, self._last = self._read()

    @property
    def allowed(self) -> bool:
        """Whether somebody wants the server back since it was last a member."""
        return bool(self._wanted) and self._wanted != self._last

    def begin_anew(self) -> bool:
        """Replace the metadata if the server was removed and is wanted back. Returns whether that was done.

        Raises BootstrapError, OSError.
        """
        if not (self.removed and self.allowed):
            return False
        old = replace_journal(self._data, "it was removed from the cluster")
        (self._data.path / INVENTORY_FILE).unlink(missing_ok=True)
        self.note_member()
        logger.warning(
            "this server was removed from its cluster, and joins it again because clustering.rejoin has "
            "changed. The old metadata is in %s",
            old,
        )
        return True

    def note_member(self) -> None:
        """Remember that the server is a member. Raises OSError."""
        if self.removed or self._wanted != self._last:
            self._write(removed=False, last=self._wanted)

    def note_removal(self) -> None:
        """Remember that the server was removed. Raises OSError."""
        if not self.removed:
            self._write(removed=True, last=self._last)

    def _write(self, *, removed: bool, last: str) -> None:
        replace_file(self._file, f"{_REMOVED if removed else _MEMBER} {last}\n".encode())
        self.removed, self._last = removed, last

    def _read(self) -> tuple[bool, str]:
        try:
            state, _, last = self._file.read_text(errors="replace").rstrip("\n").partition(" ")
        except FileNotFoundError:
            return False, ""
        return state == _REMOVED, last

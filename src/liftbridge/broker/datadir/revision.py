"""Stores the revision of the data directory, and those of other servers.

A revision is a number that only increases. If another server remembers a higher one, this directory was
restored from an outdated copy (`core/metadata/revision.py`).

The file `revision` has a line for each known server, with its id and its revision. The first line is for this
server. A last line has a checksum, because a damaged revision of another server would stop that server.
Releases before 0.6.0 take this line for another server, and may leave it out or unchanged.

The manifest has the revision too, so each of the two files shows whether the other one is outdated.

Invariant: a revision is on disk, first in the manifest, before it is sent to another server.

`rise` and `save` block. Use them in worker threads.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Collection, Mapping
from pathlib import Path
from types import MappingProxyType

from liftbridge._log import crc32c
from liftbridge.core.metadata.revision import RANDOM_BITS, DataDirectoryRevision
from liftbridge.log.manifest import Manifest
from liftbridge.util.durable_files import replace_file

REVISION_FILE = "revision"
# The maximum number of servers that are remembered.
_MAX_SERVERS = 4096
_CHECKSUM = ".checksum"  # not a valid server id


class DataDirRevisionStore(DataDirectoryRevision):
    """The revisions of this server's data directory and of those of other servers.

    Attributes:
        has_compared: whether this process has compared revisions with another server.
    """

    def __init__(self, data_dir: Path, server_id: str, manifest: Manifest | None = None) -> None:
        self._manifest = manifest or Manifest()
        self._file = data_dir / REVISION_FILE
        self.server_id = server_id
        self._known = _read(self._file)
        super().__init__(max(self._known.pop(server_id, 0), self._manifest.revision))
        self._saved = dict(self._known)
        self.has_compared = False
        self._noise = secrets.randbits(RANDOM_BITS)  # the same for all revisions of this process

    @property
    def others(self) -> Mapping[str, int]:
        """The newest known revisions of other servers by id."""
        return MappingProxyType(self._known)

    def remember(self, server_id: str, revision: int) -> None:
        """Remember the revision that another server has."""
        self.has_compared = True
        if revision > self._known.get(server_id, 0) and (
            server_id in self._known or len(self._known) < _MAX_SERVERS
        ):
            self._known[server_id] = revision

    def keep(self, server_ids: Collection[str]) -> None:
        """Forget the revisions of all servers except `server_ids`."""
        self._known = {each: revision for each, revision in self._known.items() if each in server_ids}

    def begin_anew(self) -> None:
        """Jump past every revision that other servers may remember of this server."""
        self.skip_past(time.time_ns() // 10**6)

    def rise(self, steps: int = 1) -> None:
        """Store a new revision. Raises OSError."""
        revision = self.next_revision(self._noise, steps)
        self._manifest.flush(revision)
        self._write(revision)
        self.issue(revision)

    @property
    def unsaved(self) -> bool:
        """Whether newer revisions of other servers are known than are stored."""
        return self._saved != self._known

    def save(self) -> None:
        """Store the revisions of other servers. Raises OSError."""
        self._write(self.own)

    def _write(self, own: int) -> None:
        known = dict(self._known)
        everybody = {self.server_id: own, **known}
        replace_file(self._file, _encode({**everybody, _CHECKSUM: crc32c(_encode(everybody))}))
        self._saved = known


def server_id_in(data_dir: Path) -> str:
    """Return the id of the server whose revision is stored in a data directory, or ""."""
    return next(iter(_read(data_dir / REVISION_FILE)), "")


def stored_revision(data_dir: Path) -> int:
    """Return the revision of a data directory according to its file, or 0."""
    return next(iter(_read(data_dir / REVISION_FILE).values()), 0)


def _encode(revisions: Mapping[str, int]) -> bytes:
    return "".join(f"{server_id} {revision}\n" for server_id, revision in revisions.items()).encode()


def _read(file: Path) -> dict[str, int]:
    """Return the stored revisions, or {} if the file is missing or unreadable.

    Without the manifest, the directory then looks like an outdated copy to the other servers. If the
    checksum is wrong, only the first line is returned.
    """
    try:
        lines = [line.split() for line in file.read_text().splitlines()]
        revisions = {server_id: int(revision) for server_id, revision in lines}
    except (OSError, ValueError):
        return {}
    if revisions.pop(_CHECKSUM, None) in (None, crc32c(_encode(revisions))):
        return revisions
    return dict(list(revisions.items())[:1])

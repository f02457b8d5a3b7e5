"""A data directory of the original server, opened for reading only.

    liftbridge                             the server id, in the same format as this server uses
    raft/                                  metadata (raft_files.py)
    streams/<name>/<partition>/
      <first offset, 20 digits>.log        messages (native/log/original.pxi)
      <first offset, 20 digits>.index      for each message: i32 offset, i64 timestamp, i32 position, i32 size

The original locks `raft/raft.db` as long as it runs. An open `GoServerDataDirectory` holds a shared lock on
it, so the server cannot start meanwhile.
"""

from __future__ import annotations

import fcntl
import os
import re
import struct
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from google.protobuf.message import DecodeError

from liftbridge.broker.datadir.identity import STATE_FILE
from liftbridge.importing.errors import DataImportError
from liftbridge.importing.raft_files import LOG_FILE, RAFT_DIRECTORY, GoServerRaftState, read_metadata
from liftbridge.proto import internal_pb2

_SEGMENT = re.compile(r"([0-9]{20})\.log")
_INDEX_ENTRY = struct.Struct(">iqii")


@dataclass(frozen=True)
class GoServerSegmentFile:
    """A log file of the original server, with offsets in [`base_offset`, `limit`).

    `limit` is None for the last file of a partition.
    """

    path: Path
    base_offset: int
    limit: int | None

    def position_after(self, position: int) -> int | None:
        """Return the position of the first message after `position` according to the index, or None."""
        try:
            content = self.path.with_suffix(".index").read_bytes()
        except FileNotFoundError:
            return None
        whole = len(content) - len(content) % _INDEX_ENTRY.size
        positions = (entry[2] for entry in _INDEX_ENTRY.iter_unpack(content[:whole]) if entry[3] > 0)
        return min((each for each in positions if each > position), default=None)


class GoServerDataDirectory:
    """An open data directory of the original server, with its metadata. Close it after the import.

    `server_id` is empty if the file with the id is missing or damaged.
    """

    def __init__(self, path: Path, server_id: str, metadata: GoServerRaftState, lock: int) -> None:
        self.path = path
        self.server_id = server_id
        self.metadata = metadata
        self._lock = lock

    @classmethod
    def open(cls, path: Path) -> GoServerDataDirectory:
        """Open and lock a data directory of the original (Go) Liftbridge server.

        Raises DataImportError if the directory is invalid or a server is running on it, and OSError.
        """
        raft = path / RAFT_DIRECTORY
        try:
            lock = os.open(raft / LOG_FILE, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            raise DataImportError(
                f"{raft / LOG_FILE} does not exist. That file holds the names and settings of the streams: "
                "name the data directory of an original Liftbridge server, or restore that file from a copy"
            ) from None
        try:
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                raise DataImportError(
                    f"a server runs on {path}; stop it, then run the command again"
                ) from None
            return cls(path, _server_id(path / STATE_FILE), read_metadata(raft), lock)
        except BaseException:
            os.close(lock)
            raise

    def close(self) -> None:
        """Release the lock that keeps the original server from starting."""
        os.close(self._lock)

    def stream_names(self) -> set[str]:
        """Return the names of the stream directories. For a stream named `a/b`, only `a` is returned."""
        directory = self.path / "streams"
        return {each.name for each in directory.iterdir()} if directory.is_dir() else set()

    def segments(self, stream: str, partition: int) -> list[GoServerSegmentFile]:
        """Return the log files of a partition in order; none if the server had no replica."""
        name = PurePosixPath(stream)
        if name.is_absolute() or ".." in name.parts:
            raise DataImportError(f"the stream name {stream!r} leads out of the directory {self.path}")
        directory = self.path / "streams" / name / str(partition)
        if not directory.is_dir():
            return []
        files = sorted(
            (int(match[1]), entry)
            for entry in directory.iterdir()
            if (match := _SEGMENT.fullmatch(entry.name))
        )
        limits = [base for base, _ in files[1:]]
        return [
            GoServerSegmentFile(path, base, limit)
            for (base, path), limit in zip(files, [*limits, None], strict=True)
        ]


def _server_id(path: Path) -> str:
    try:
        return internal_pb2.ServerState.FromString(path.read_bytes()).server_id
    except (FileNotFoundError, DecodeError):
        return ""

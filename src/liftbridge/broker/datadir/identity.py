"""Locks the data directory and stores the identity of the server.

One running server owns a data directory, through an exclusive lock on the file `lock`. The lock belongs to
the open file, so the system releases it however the process ends. The file holds the id of the process.

The file `liftbridge` stores the server id and the cluster. Its format is that of the original Liftbridge, a
protobuf message whose first field is the server id. The stored id takes precedence over flags and
configuration. A server that returned under another id would leave its partitions without a replica.

If the file is missing or damaged, the metadata in the same directory has the identity
(`identity_recovery.py`), and the file is written again. If the metadata is damaged as well, the file
`revision` has the id. Only a directory without metadata gets a new id.

The calls block. Use them in worker threads.
"""

from __future__ import annotations

import fcntl
import logging
import os
import re
import secrets
import string
import uuid
from contextlib import suppress
from pathlib import Path

from google.protobuf.message import DecodeError

from liftbridge._log import crc32c
from liftbridge.broker.datadir.format_version import NewerFormatError, read_format_version
from liftbridge.broker.datadir.manifest import load_manifest
from liftbridge.broker.datadir.revision import server_id_in
from liftbridge.broker.datadir.write_ahead import notice_lost_page_cache
from liftbridge.log.manifest import MANIFEST_FILE, Manifest
from liftbridge.proto import internal_pb2
from liftbridge.util.durable_files import (
    TEMPORARY_SUFFIX,
    StepHook,
    make_directory,
    no_hook,
    replace_file,
    write_all,
)

logger = logging.getLogger("liftbridge.identity")

LOCK_FILE = "lock"
STATE_FILE = "liftbridge"
METADATA_DIRECTORY = "metadata"
# The progress of an import (importing/unfinished.py). The file exists until the import is complete.
IMPORT_FILE = "import"
MAX_ID_LENGTH = 128
_ID_ALPHABET = string.ascii_letters + string.digits
# An id becomes a token of NATS subjects and appears in log lines.
_UNFIT_IN_ID = re.compile(r"[\x00-\x20\x7f.*>/]")


class DataDirectoryError(Exception):
    """The data directory cannot be used. The text names it, the reason and the remedy."""


class DataDirectory:
    """An open and locked data directory. Create it with `open`.

    Attributes:
        cluster_id: None until the server has created or joined a cluster.
        format_version: the version at the time of opening.
        manifest: what the logs must contain.
    """

    def __init__(
        self,
        path: Path,
        lock: int,
        server_id: str,
        cluster_id: uuid.UUID | None,
        format_version: int,
        hook: StepHook,
    ) -> None:
        self.path = path
        self.server_id = server_id
        self.cluster_id = cluster_id
        self.format_version = format_version
        is_new = cluster_id is None and not (path / "streams").exists()
        self.manifest = Manifest(path / MANIFEST_FILE) if is_new else load_manifest(path)
        self._lock = lock
        self._hook = hook

    @classmethod
    def open(
        cls,
        path: Path,
        configured_id: str | None = None,
        *,
        stores_new_id: bool = True,
        hook: StepHook = no_hook,
    ) -> DataDirectory:
        """Lock the directory, and read or choose the identity of the server. A missing directory is created.

        Arguments:
            configured_id: the configured server id. A stored id takes precedence; without either, the id is
                random.
            stores_new_id: whether an empty directory gets its identity at once, or only by `store_identity`.

        Raises DataDirectoryError.
        """
        if configured_id is not None:
            check_server_id(configured_id)
        try:
            make_directory(path)
            format_version = read_format_version(path)
            lock = _take_lock(path)
        except NewerFormatError as error:
            raise DataDirectoryError(str(error)) from error
        except OSError as error:
            raise DataDirectoryError(
                f"data directory {path} cannot be used: {error}; give this server another one with --data-dir"
            ) from error
        try:
            if stores_new_id or (path / STATE_FILE).exists() or (path / METADATA_DIRECTORY).exists():
                server_id, cluster_id = _establish(path, configured_id, hook)
            else:
                server_id, cluster_id = configured_id or _random_id(), None
        except BaseException:
            os.close(lock)
            raise
        with suppress(OSError):  # the replay reports a file that cannot be read
            notice_lost_page_cache(path)
        return cls(path, lock, server_id, cluster_id, format_version, hook)

    def store_identity(self) -> None:
        """Store the id of this server durably, unless `open` has. Raises DataDirectoryError."""
        if not (self.path / STATE_FILE).exists():
            _store(self.path, self.server_id, self.cluster_id, self._hook)

    def join_cluster(self, cluster_id: uuid.UUID) -> None:
        """Store the cluster of this server durably, unless it has one.

        Raises DataDirectoryError when the server belongs to another cluster or the write fails.
        """
        if self.cluster_id not in (None, cluster_id):
            raise DataDirectoryError(
                f"data directory {self.path} belongs to cluster {self.cluster_id}, not to {cluster_id}; "
                "restore the directory that belongs to this server, or repeat `liftbridge recover` if that "
                "was interrupted"
            )
        if self.cluster_id is None:
            self.change_cluster(cluster_id)

    def change_cluster(self, cluster_id: uuid.UUID) -> None:
        """Store the cluster of this server durably, in place of any other. Raises DataDirectoryError."""
        _store(self.path, self.server_id, cluster_id, self._hook)
        self.cluster_id = cluster_id

    def close(self) -> None:
        """Release the lock. Calling this more than once is harmless."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1


def check_server_id(server_id: str) -> None:
    """Raise DataDirectoryError for an id that is empty, too long or not valid in a NATS subject."""
    unfit = _UNFIT_IN_ID.search(server_id)
    if unfit:
        raise DataDirectoryError(
            f"server id {server_id!r} contains {unfit.group()!r}; blanks, dots, slashes, * and > are not "
            "allowed, choose another --server-id"
        )
    if not 1 <= len(server_id) <= MAX_ID_LENGTH:
        raise DataDirectoryError(
            f"server id {server_id[:40]!r} has {len(server_id)} characters; 1 to {MAX_ID_LENGTH} are allowed"
        )


def _take_lock(path: Path) -> int:
    lock_path = path / LOCK_FILE
    descriptor = os.open(lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            holder = os.pread(descriptor, 32, 0).decode(errors="replace").strip() or "unknown"
            raise DataDirectoryError(
                f"data directory {path} is in use by another server (process {holder}); stop that one, or "
                "give this server its own with --data-dir"
            ) from error
        try:
            os.ftruncate(descriptor, 0)
            write_all(descriptor, f"{os.getpid()}\n".encode(), 0)
        except OSError as error:
            # The process id is only informational, and a server must be able to start on a full disk.
            logger.warning("the process id cannot be written to %s: %s", lock_path, error)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


def _establish(path: Path, configured_id: str | None, hook: StepHook) -> tuple[str, uuid.UUID | None]:
    state_path = path / STATE_FILE
    state_path.with_name(STATE_FILE + TEMPORARY_SUFFIX).unlink(missing_ok=True)
    try:
        server_id, cluster_id = _decode(state_path, state_path.read_bytes())
    except FileNotFoundError:
        server_id, cluster_id = _establish_anew(path, configured_id, None, hook)
    except OSError as error:
        raise DataDirectoryError(f"{state_path} cannot be read: {error}") from error
    except DataDirectoryError as damage:
        server_id, cluster_id = _establish_anew(path, configured_id, damage, hook)
    if configured_id not in (None, server_id):
        logger.warning(
            "this server is %r, as stored in %s; the configured server id %r is not used",
            server_id,
            state_path,
            configured_id,
        )
    return server_id, cluster_id


def _establish_anew(
    path: Path, configured_id: str | None, damage: DataDirectoryError | None, hook: StepHook
) -> tuple[str, uuid.UUID | None]:
    """Recover or choose the identity and store it. `damage` is the file's error, or None if it is missing."""
    # Imported lazily, so that commands that only inspect files do not have to import the metadata modules.
    from liftbridge.broker.datadir.identity_recovery import ServerIdentityLostError, identity_in

    state_path = path / STATE_FILE
    fault = "missing" if damage is None else "damaged"
    known: tuple[str, uuid.UUID | None] | None
    try:
        known = identity_in(path / METADATA_DIRECTORY)
    except ServerIdentityLostError as error:
        stored_id = server_id_in(path)
        if not stored_id:
            raise DataDirectoryError(
                f"{state_path} is {fault}, and the id of this server cannot be recovered from its metadata: "
                f"{error}. Nothing was changed"
            ) from error
        known = stored_id, None
    if known is None and configured_id is None and damage is not None:
        raise damage
    recovered_id, cluster_id = known or ("", None)
    server_id = recovered_id or configured_id or _random_id()
    _store(path, server_id, cluster_id, hook)
    if damage is not None or known is not None:
        logger.warning(
            "%s was %s and has been rewritten; this server is %r%s",
            state_path,
            fault,
            server_id,
            ", according to other files in the directory" if recovered_id else "",
        )
    return server_id, cluster_id


def _random_id() -> str:
    return "".join(secrets.choice(_ID_ALPHABET) for _ in range(22))


def _store(path: Path, server_id: str, cluster_id: uuid.UUID | None, hook: StepHook) -> None:
    state = internal_pb2.ServerState(server_id=server_id)
    if cluster_id is not None:
        state.cluster_id = cluster_id.bytes
    state.crc = crc32c(state.SerializeToString(deterministic=True))
    try:
        replace_file(path / STATE_FILE, state.SerializeToString(deterministic=True), hook)
    except OSError as error:
        raise DataDirectoryError(f"{path / STATE_FILE} cannot be written: {error}") from error


def _decode(path: Path, data: bytes) -> tuple[str, uuid.UUID | None]:
    """Decode the identity file into the server id and the cluster id.

    A file written by the original Liftbridge server has neither a checksum nor a cluster id.
    """
    damaged = DataDirectoryError(
        f"{path} is damaged and there is no metadata from which the id of this server could be recovered; "
        "restore the data directory from a copy, or start with --server-id and the id that this server had"
    )
    state = internal_pb2.ServerState()
    try:
        state.ParseFromString(data)
    except DecodeError as error:
        raise damaged from error
    # A valid file is identical to its own re-encoding.
    state.DiscardUnknownFields()
    if state.SerializeToString(deterministic=True) != data:
        raise damaged
    crc = state.crc
    with_crc = bool(state.crc)
    state.crc = 0
    if (with_crc or state.cluster_id) and crc != crc32c(state.SerializeToString(deterministic=True)):
        raise damaged
    if len(state.cluster_id) not in (0, 16):
        raise damaged
    try:
        check_server_id(state.server_id)
    except DataDirectoryError as error:
        raise damaged from error
    return state.server_id, uuid.UUID(bytes=state.cluster_id) if state.cluster_id else None

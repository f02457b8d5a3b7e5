"""The write-ahead log, through which one sync makes the small appends of many logs durable.

Segments are written as usual. The flusher copies their unsynced tails into one file, a ring of fixed size,
and syncs only that (`native/log/write_ahead.pxi`). Its flushes also sync a few of the segments, the longest
waiting first, which frees the ring for new frames. After a crash, the entries are replayed into the segments
before any log opens (`write_ahead_replay.py`).

The file is created when a flush first has a use for it. Without it, or while it is full, segments are synced
directly. *Clearing* it syncs all of its logs and deletes the file. That is the one remedy for everything
unusual: a crash, a failed sync, a truncation, an erasure, the deletion of a log, an idle minute and a clean
stop. Retention, purges and compaction do not need it, because a replay ignores removed and replaced files.

Invariants:

- An entry is given up only after its segment has been synced. If that sync fails, the entry is replayed, and
  it stays in the file until a replay succeeds.
- While the file may have entries of a log, no segment of that log loses or changes a batch and keeps its
  name. The log calls `forget` before it is opened or truncated. A replay therefore brings nothing back.
- After `erase`, the file has no bytes of the log, not even in a torn or damaged frame.
- The manifest has the id of the file from before its first frame until its entries are no longer needed. If
  that file is missing or damaged, the manifest stops trusting every log.
"""

from __future__ import annotations

import logging
import os
import shutil
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

import trio

from liftbridge._log import WriteAheadRing
from liftbridge.log.errors import LogError
from liftbridge.log.files import LogKey, log_directory, replace_log_file, stored_logs
from liftbridge.log.manifest import Manifest
from liftbridge.log.write_ahead_file import (
    CAPACITY_UNIT,
    WRITE_AHEAD_FILE,
    WriteAheadContent,
    create_ring,
    encode_content,
    identity_of,
    key_of_identity,
    read_content,
)
from liftbridge.log.write_ahead_replay import replay
from liftbridge.util.backoff import ExponentialBackoff
from liftbridge.util.durable_files import TEMPORARY_SUFFIX, sync_directory

# The file is created only if this multiple of its size is free, so that it does not fill the disk itself.
MIN_FREE_FACTOR = 16
# The seconds between two attempts to create the file. They increase while the attempts fail.
FIRST_RETRY_DELAY, MAX_RETRY_DELAY = 0.25, 60.0
# Only frames cause syncs of segments, so the file is cleared after this many seconds without one.
IDLE_SECONDS = 60.0

logger = logging.getLogger("liftbridge.log")


class WriteAheadLog:
    """The write-ahead log of a data directory. With a `capacity` of 0, it only replays an existing file.

    `open_ring`, `record_failure` and `run` belong to the event loop, and the other methods to any thread.

    Attributes:
        damage: why the file could not be replayed completely, or "".
    """

    def __init__(self, data_dir: Path, manifest: Manifest, capacity: int = 0) -> None:
        self.damage = ""
        self._data_dir = data_dir
        self._path = data_dir / WRITE_AHEAD_FILE
        self._manifest = manifest
        self._capacity = -(-capacity // CAPACITY_UNIT) * CAPACITY_UNIT
        self._ring: WriteAheadRing | None = None
        self._identities: set[bytes] | None = None  # of the logs with entries; None until the file is read
        self._unreplayed: WriteAheadContent | None = None  # what is still needed of a file without a ring
        # Whether the file is from an earlier run. Its torn or damaged frames can have bytes of any log.
        self._is_inherited = True
        self._lock = threading.Lock()  # held while the file is cleared or created
        self._wanted = trio.Event()

    # ---- for the flusher ----

    def open_ring(self) -> WriteAheadRing | None:
        """Return the ring. If there is none that accepts frames, have `run` create one, and return None."""
        ring = self._ring
        if ring is not None and ring.is_open:
            if os.fstat(ring.fd).st_nlink:
                return ring
            logger.warning("%s was removed by another program, and is created again", self._path)
            ring.close()
        self._wanted.set()
        return None

    def record_failure(self, _error: Exception) -> None:
        """Handle the failed sync of a log with entries, which would otherwise block the ring for ever."""
        if (ring := self._ring) is not None:
            ring.close()

    async def run(self) -> None:
        """Create the file whenever the flusher needs a new one, and clear it when idle, until cancelled."""
        backoff = ExponentialBackoff(FIRST_RETRY_DELAY, MAX_RETRY_DELAY)
        while True:
            is_idle = await self._wait_for_work()
            try:
                if is_idle:
                    await trio.to_thread.run_sync(self.clear)
                elif self._capacity:
                    await trio.to_thread.run_sync(self.renew)
                backoff.reset()
            except OSError as error:
                logger.warning("%s cannot be used, so each log is synced separately: %s", self._path, error)
            await trio.sleep(backoff.next_delay())
            self._wanted = trio.Event()

    async def _wait_for_work(self) -> bool:
        """Wait until a file is wanted, and return False, or until the ring is idle, and return True."""
        while (ring := self._ring) is not None and not self._wanted.is_set():
            head = ring.head
            with trio.move_on_after(IDLE_SECONDS) as waiting:
                await self._wanted.wait()
            if waiting.cancelled_caught and ring.head == head:
                return True
        await self._wanted.wait()
        return False

    def renew(self) -> None:
        """Create the file, unless it is in use or the disk is too full. Blocks. Raises OSError."""
        with self._lock:
            if self._ring is not None and self._ring.is_open:
                return
            self._clear()
            if (
                not self._capacity
                or shutil.disk_usage(self._data_dir).free < MIN_FREE_FACTOR * self._capacity
            ):
                return
            file_id = os.urandom(16)
            self._unreplayed = WriteAheadContent(self._path)  # so that `clear` removes what a failure leaves
            ring = create_ring(self._path, file_id, self._capacity)
            self._manifest.set_write_ahead_id(file_id)
            self._manifest.flush()
            self._identities = ring.identities
            self._ring = ring

    @property
    def awaits_replay(self) -> bool:
        """Whether segments may lack bytes that a replay has failed to write."""
        content = self._unreplayed
        return self._identities is None or (content is not None and bool(content.logs))

    # ---- for the logs ----

    def has_entries(self, key: LogKey) -> bool:
        """Return whether the file may have entries of a log. Its `sync_lock` keeps it from getting any."""
        identities = self._identities
        return identities is None or identity_of(key) in identities

    def forget(self, *keys: LogKey) -> None:
        """Remove the entries of logs from the file, after syncing or replaying them. Blocks. Raises OSError.

        The caller must hold neither the `sync_lock` nor the state's lock of any log.
        """
        self._clear_if(lambda: any(map(self.has_entries, keys)), keys)

    def erase(self, key: LogKey) -> None:
        """Like `forget`, but also remove any bytes of the log that are not part of an intact entry."""
        self._clear_if(lambda: self._is_inherited or self.has_entries(key), [key])

    def _clear_if(self, is_needed: Callable[[], bool], first: Iterable[LogKey]) -> None:
        """Clear the file if that `is_needed`. An error counts only if it is still needed afterwards."""
        if not is_needed():
            return
        with self._lock:
            try:
                if is_needed():
                    self._clear(first)
            except OSError:
                if is_needed():
                    raise

    def clear(self) -> None:
        """Sync or replay all logs with entries, and delete the file. Blocks. Raises OSError."""
        with self._lock:
            self._clear()

    def close(self) -> None:
        """Like `clear`, but no file is created afterwards."""
        self._capacity = 0
        self.clear()

    def _clear(self, first: Iterable[LogKey] = ()) -> None:
        """Clear the file, or reduce it to the logs whose replay fails. Give up if one of `first` does."""
        if self._ring is not None:
            self._retire(self._ring)
        elif self._identities is None:
            self._load(self._manifest.write_ahead_id)
            if self._identities:
                logger.info("replaying %s into %d logs", self._path, len(self._identities))
        if (content := self._unreplayed) is None:
            return
        for key in first:
            self._replay(content, key)
        errors = []
        for identity in list(content.logs):
            try:
                self._replay(content, key_of_identity(identity))
            except OSError as error:  # noqa: PERF203 (one bad file must not block the other logs)
                errors.append(error)
        if errors and (self._is_inherited or self._identities != set(content.logs)):
            self._manifest.flush_before_deletion()  # it has to record any damage that the new file hides
            self._reduce(content)
        if errors:
            raise errors[0]
        self._delete()

    def _reduce(self, content: WriteAheadContent) -> None:
        """Replace the file with one that has only the entries that are still needed."""
        replace_log_file(self._path, encode_content(content))
        self._is_inherited = False
        self._manifest.distrust(map(key_of_identity, content.changed))
        self._unreplayed = self._identities = None  # the entries have moved, so they have to be found again
        self._load(content.file_id)

    def _load(self, file_id: bytes) -> None:
        self._unreplayed = self._read(file_id)
        self._identities = set(self._unreplayed.logs)

    def _retire(self, ring: WriteAheadRing) -> None:
        """Sync the logs that have entries, and keep the entries of those that cannot be synced."""
        ring.close()
        for log in list(ring.pending):
            try:
                log.sync()
            except LogError as error:  # noqa: PERF203 (continue with the other logs)
                logger.warning("the entries of a log are replayed from %s: %s", self._path, error)
        if ring.error is not None:
            logger.warning("%s has failed, and is replaced: %s", self._path, ring.error)
        failed = {log.identity for log in list(ring.pending)}
        content = self._read(self._manifest.write_ahead_id) if failed else WriteAheadContent(self._path)
        content.logs = {identity: entries for identity, entries in content.logs.items() if identity in failed}
        self._unreplayed = content
        self._ring = None

    def _read(self, file_id: bytes) -> WriteAheadContent:
        content = read_content(self._path, file_id)
        if content.damage:
            self.damage = content.damage
            logger.error(
                "%s cannot be replayed completely, because %s. If the machine has lost power, the logs may "
                "lack their last messages. Other replicas supply those; without any, they are lost",
                self._path,
                content.damage,
            )
            self._manifest.distrust({*self._manifest.logs(), *stored_logs(self._data_dir)})
        return content

    def _replay(self, content: WriteAheadContent, key: LogKey) -> None:
        identity = identity_of(key)
        directory = log_directory(self._data_dir, key)
        if not replay(directory, key, content.pieces(identity)):
            logger.error("%s may lack its last messages, because a segment's header is damaged", directory)
            self._manifest.distrust([key])
        if identity in content.changed:
            self.damage = self.damage or "it has changed during the replay"
            logger.error("%s may lack its last messages, because %s has changed", directory, self._path)
            self._manifest.distrust([key])
        content.logs.pop(identity, None)

    def _delete(self) -> None:
        if self._identities or self._manifest.write_ahead_id or self._path.exists():
            self._manifest.set_write_ahead_id(b"")
            self._manifest.flush_before_deletion()
            self._path.with_suffix(TEMPORARY_SUFFIX).unlink(missing_ok=True)
            self._path.unlink(missing_ok=True)
            sync_directory(self._data_dir)
            with suppress(OSError):  # on a full disk the manifest was deleted too, and now there is room
                self._manifest.flush()
        self._unreplayed = None
        self._identities = set()
        self._is_inherited = False

"""Several logs that share a write-ahead log on the simulated disk, and the verdict on what a crash leaves.

Each message has a value that no other has. The workload notes in the disk's journal which values are acked
and which are removed, so the journal alone says at every point what the logs must and must not contain.
"""

from __future__ import annotations

import json
import random
import re
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import trio
from log_helpers import STREAM, Record, batch, read_all

from disk.powerloss import Event, Kind, Tree, tree_of
from liftbridge.broker.datadir.manifest import load_manifest
from liftbridge.broker.datadir.replica_files import ReplicaDirectoryManager
from liftbridge.log import (
    DiskBandwidthThrottle,
    GroupCommitFlusher,
    Log,
    LogError,
    LogOptions,
    SharedLogResources,
    WriteAheadLog,
    flusher,
    write_ahead,
    write_ahead_replay,
)
from liftbridge.log.files import log_directory
from liftbridge.log.header import SegmentHeader
from liftbridge.log.manifest import Manifest
from liftbridge.log.truncation import LogTruncator
from liftbridge.log.writer import LogWriter

PARTITIONS = range(3)
CAPACITY = 64 << 10  # sixteen pages, and frames of one or two
OPTIONS = LogOptions(segment_max_bytes=40_000, compact=True, compact_min_dirty_ratio=0)
REMOVALS = ("truncate", "reset", "compact", "purge", "erase", "delete")
_NAME = re.compile(rb"<[0-9-]+>")


class Server:
    """The logs of a data directory, opened as a server does it."""

    def __init__(self, root: Path, capacity: int = CAPACITY) -> None:
        self.root = root
        is_new = not (root / "streams").exists()
        self.manifest = Manifest(root / "manifest") if is_new else load_manifest(root)
        self.write_ahead = WriteAheadLog(root, self.manifest, capacity)
        self.shared = SharedLogResources(self.manifest, self.write_ahead)
        self.logs: dict[int, Log] = {}

    def open(self, partition: int, options: LogOptions = OPTIONS, **arguments) -> Log:
        log = self.logs[partition] = Log.open(
            log_directory(self.root, (STREAM, partition)),
            stream_id=STREAM,
            partition=partition,
            options=options,
            power_lost=True,
            shared=self.shared,
            **arguments,
        )
        return log

    def close(self) -> None:
        for log in self.logs.values():
            with suppress(LogError):
                log.close()
        self.write_ahead.close()


def names_in(log: Log) -> list[str]:
    return [_NAME.match(each.value)[0].decode() for each in read_all(log, log.start_offset)]


@dataclass
class Workload:
    """Runs a script, whose steps are the names of methods.

    Arguments:
        native: whether the flusher has a poller, as on Linux. Otherwise it uses only worker threads.
        tolerant: whether the disk may fail. The step is then abandoned.
    """

    root: Path
    note: Callable[..., None]
    script: list[str]
    seed: int
    native: bool = True
    tolerant: bool = False
    appended: int = 0

    async def run(self) -> None:
        if not self.native:
            flusher.current_poller = lambda: None
        self.chance = random.Random(self.seed)
        self.server = Server(self.root)
        self.flusher = GroupCommitFlusher(None, self.server.write_ahead)
        async with trio.open_nursery() as nursery:
            await nursery.start(self.flusher.run)
            for step in self.script:
                with suppress(*((OSError, LogError) if self.tolerant else ())):
                    getattr(self, step)()
                await self.flusher.drain()
            nursery.cancel_scope.cancel()

    def start(self) -> None:
        self.server.manifest.flush()
        self.server.write_ahead.clear()
        for partition in PARTITIONS:
            self.server.open(partition)

    def stop(self) -> None:
        self.server.close()
        assert not (self.root / "write-ahead").exists()

    def round(self) -> None:
        """Append to two or three logs. This stands in for `WriteAheadLog.run` too, which would pause."""
        with suppress(*((OSError,) if self.tolerant else ())):
            self.server.write_ahead.renew()
        for partition in (0, *self.chance.choice(([1], [2], [1, 2]))):
            self._append(partition, self.chance.choice((10, 100, 600, 1100)))

    def alone(self) -> None:
        self._append(0, 100)

    def bulk(self) -> None:
        self._append(0, 20_000)

    def _append(self, partition: int, size: int) -> None:
        log = self.server.logs[partition]
        self.appended += 1
        names = [f"<{self.seed}-{self.appended}-{number}>" for number in range(2)]
        keys = (b"key", None)
        records = (
            Record(name.encode().ljust(size, b"."), self.appended, key=key)
            for name, key in zip(names, keys, strict=True)
        )
        log.writer.append(batch(records))

        def failed(error: Exception) -> None:
            if not (self.tolerant and isinstance(error, LogError)):
                raise error

        self.flusher.request(log.writer, lambda _: self.note("acked", names=names), failed)

    def reopen(self) -> None:
        """Open the failed logs again, or else the first one."""
        logs = self.server.logs
        for partition in [each for each in PARTITIONS if logs[each].failed] or [0]:
            with suppress(LogError):
                logs[partition].close()
            self.server.open(partition)

    @contextmanager
    def _removing(self, *, erases: bool = False, deletes: bool = False) -> Iterator[Log]:
        before = names_in(self.server.logs[0])
        self.note("removing", deletes=deletes)
        yield self.server.logs[0]
        names = sorted(set(before).difference(names_in(self.server.logs[0])))
        assert names, "the step has removed nothing"
        self.note("removed", names=names, erased=erases)

    def truncate(self) -> None:
        with self._removing() as log:
            log.truncation.truncate(log.next_offset - self.chance.choice((2, 4)))

    def reset(self) -> None:
        with self._removing() as log:
            log.truncation.begin_at(log.start_offset)

    def compact(self) -> None:
        with self._removing() as log:
            log.compaction.compact(
                1 << 62, log.next_offset, DiskBandwidthThrottle(0), required=log.next_offset
            )

    def purge(self) -> None:
        with self._removing() as log:
            log.retention.drop_before(log.next_offset)

    def erase(self) -> None:
        with self._removing(erases=True) as log:
            log.erasure.erase([log.next_offset - 3], DiskBandwidthThrottle(0))

    def delete(self) -> None:
        """Delete a replica, which then returns to this server."""
        with self._removing(erases=True, deletes=True) as log:
            log.close()
            ReplicaDirectoryManager(self.root / "streams", "", self.server.shared).delete(log.directory)
            self.server.open(0)


@dataclass
class Expected:
    """What the logs must contain after a crash, what they must not, and what no file may contain."""

    required: set[str] = field(default_factory=set)
    removed: set[str] = field(default_factory=set)
    erased: set[str] = field(default_factory=set)
    is_deleting: bool = False

    def apply(self, events: list[Event], at: int) -> None:
        notes = (json.loads(each.data) for each in events[at:] if each.kind is Kind.NOTE)
        if events[at].kind is not Kind.NOTE:
            return
        note = next(notes)
        self.is_deleting = note.get("deletes", False)
        if note["what"] == "acked":
            self.required.update(note["names"])
        elif note["what"] == "removing":
            self.required.difference_update(next(notes)["names"])
        else:
            self.removed.update(note["names"])
            self.erased.update(note["names"] if note["erased"] else ())

    def judge(self, root: Path) -> None:
        """Check a data directory as a crash has left it."""
        self._check_erased(tree_of(root))
        with closing(Server(root)) as server:
            server.write_ahead.clear()
            logs = [server.open(partition) for partition in PARTITIONS]
            if self.is_deleting and logs[0].damage:  # a deletion is repeated before its log can be opened
                del logs[0]
            assert not any(log.damage for log in logs), f"damaged: {[log.damage for log in logs]}"
            assert all(log.promised.trusted for log in logs) or not self.required, "not trusted"
            found = {name for log in logs for name in names_in(log)}
        assert self.required <= found, f"lost: {self.required - found}"
        assert not self.removed & found, f"returned: {self.removed & found}"

    def _check_erased(self, tree: Tree) -> None:
        for path, content in tree.items() if self.erased else ():
            kept = self.erased.intersection(each.decode() for each in _NAME.findall(content or b""))
            assert not kept, f"not erased: {path} has {kept}"


# ---- bugs that the tests have to find, each planted with a function like `setattr` ----


def _release_without_sync(patch) -> None:
    sync_files = LogWriter._sync_files
    patch(LogWriter, "_sync_files", lambda self, *files: self._ring or sync_files(self, *files))


def _release_after_failure(patch) -> None:
    fail = LogWriter._fail
    patch(LogWriter, "_fail", lambda self, error: (self._release_entries(), fail(self, error)))


def _keep_entries_of_truncations(patch) -> None:
    @contextmanager
    def locked(self):
        with self._writer.sync_lock, self._state.lock:
            yield

    patch(LogTruncator, "_replacing_end", locked)


def _replay_into_any_file(patch) -> None:
    class AnyHeader(SegmentHeader):
        def __eq__(self, other):
            return True

        __hash__ = None

    patch(write_ahead_replay, "SegmentHeader", AnyHeader)


def _replay_only_what_differs(patch) -> None:
    replay, needs_replay = write_ahead_replay.replay, write_ahead_replay.needs_replay

    def replay_if_needed(directory, key, pieces):
        log = directory, key, list(pieces)
        return not needs_replay(*log) or replay(*log)

    patch(write_ahead, "replay", replay_if_needed)


MUTANTS = {
    "frames are not synced": lambda patch: patch(flusher, "sync_data", lambda fd: None),
    "nothing is replayed": lambda patch: patch(write_ahead, "replay", lambda *_: True),
    "a replay is not synced": lambda patch: patch(write_ahead_replay, "sync_data", lambda fd: None),
    "a replay trusts the page cache": _replay_only_what_differs,
    "a replay writes into any file": _replay_into_any_file,
    "entries are released without a sync": _release_without_sync,
    "a failed sync releases entries": _release_after_failure,
    "a truncation keeps the entries": _keep_entries_of_truncations,
    "nothing is forgotten": lambda patch: patch(WriteAheadLog, "_clear_if", lambda *_: None),
    "the manifest keeps the id": lambda patch: patch(
        Manifest, "set_write_ahead_id", lambda self, new: new and setattr(self, "write_ahead_id", new)
    ),
}

"""Opens a data directory for a command that uses its files without asking a server.

Every such command begins with `OfflineDirectory.open`: tables and `subscribe` with a directory as their
source, the `log` commands, and `recover`. The directory may belong to a running or a stopped server, or be a
copy or a read-only snapshot. `find_obstacle` says what each kind of command may do with it.

Invariants:

- A command sees all acked messages, says that some may be lost, or fails with a step that works.
- Only the content of the directory decides that. Whether a server seems to run there changes only the advice,
  and whether a period that reaches beyond the end of the files counts as complete.
- Opening changes nothing and takes no lock. Changes need the lock, and follow the replay.

The calls block. They raise OfflineDirectoryError and OSError.

Tests: tests/cli/logs/test_offline_commands.py.
"""

from __future__ import annotations

import fcntl
import os
import shlex
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property, partial
from pathlib import Path

from liftbridge.broker.datadir.boot_marker import forget_boot
from liftbridge.broker.datadir.format_version import NewerFormatError, read_format_version
from liftbridge.broker.datadir.identity import LOCK_FILE, METADATA_DIRECTORY, STATE_FILE
from liftbridge.broker.datadir.manifest import load_manifest
from liftbridge.broker.datadir.reserve import write_with_reserve
from liftbridge.broker.datadir.revision import server_id_in
from liftbridge.broker.datadir.write_ahead import WriteAheadStatus, check_write_ahead, expected_id
from liftbridge.log import WriteAheadLog
from liftbridge.log.files import log_directory
from liftbridge.log.manifest import Manifest
from liftbridge.log.segment_shift import finish_shifts, is_shift_name
from liftbridge.log.write_ahead_file import WRITE_AHEAD_FILE, key_of_identity, read_content
from liftbridge.log.write_ahead_replay import replay


class OfflineDirectoryError(Exception):
    """A command cannot use a data directory. The text has the reason and the next step."""


class Purpose(Enum):
    """What a command does with the files."""

    READ = auto()  # passes the messages on, so it needs all of them
    VERIFY = auto()  # reports what is wrong
    CHANGE = auto()  # completes what is unfinished, and reports what is lost


class Obstacle(Enum):
    """Why the segments cannot be used as they are."""

    LOST = auto()  # the write-ahead file is missing or damaged
    NOT_REPLAYED = auto()
    SHIFTING = auto()  # retention is shortening a segment in place


def find_obstacle(purpose: Purpose, write_ahead: WriteAheadStatus, is_shifting: bool) -> Obstacle | None:
    """Return why a command must refuse a directory, or None if it may go on."""
    if purpose is Purpose.CHANGE:
        return None
    if write_ahead.damage:
        return Obstacle.LOST if purpose is Purpose.READ else None
    if write_ahead.needs_replay:
        return Obstacle.NOT_REPLAYED  # a verification would take the missing bytes for damage
    return Obstacle.SHIFTING if is_shifting and purpose is Purpose.READ else None


@dataclass(frozen=True)
class OfflineDirectory:
    """A data directory, as it was when `open` looked at it.

    Attributes:
        shifting: those of the given logs in which a shift is unfinished.
        has_server: a guess whether a server is running on it.
    """

    path: Path
    write_ahead: WriteAheadStatus
    shifting: tuple[Path, ...]
    has_server: bool

    @classmethod
    def open(cls, path: Path, purpose: Purpose, logs: Iterable[Path] = ()) -> OfflineDirectory:
        """Open a directory, of which the command will use the `logs` if it knows them already."""
        try:
            with suppress(OSError):  # only the owner can read that file, and the group can read the logs
                read_format_version(path)
        except NewerFormatError as error:
            raise OfflineDirectoryError(str(error)) from error
        shifting = tuple(
            log for log in logs if any(is_shift_name(each.name) for each in log.glob("*.shift*"))
        )
        directory = cls(path, check_write_ahead(path), shifting, _has_server(path))
        if (obstacle := find_obstacle(purpose, directory.write_ahead, bool(shifting))) is not None:
            raise OfflineDirectoryError("; ".join(directory.describe(obstacle)))
        return directory

    @cached_property
    def server_id(self) -> str:
        """The id of the server that the directory belongs to, or "" if that is unknown."""
        return server_id_in(self.path)

    def describe(self, obstacle: Obstacle) -> tuple[str, str]:
        """Return what is wrong, and the next step."""
        file = self.path / WRITE_AHEAD_FILE
        repair = f"liftbridge log repair {shlex.quote(str(self.path))}"
        step = f"start the server, or run `{repair}`"
        if obstacle is Obstacle.LOST:
            problem = (
                f"the logs may lack their last acked messages: {file} cannot be replayed completely, because "
                f"{self.write_ahead.damage}"
            )
            step = (
                "unless you can restore that file, go on without them by starting the server, or with "
                f"`{repair} --accept-loss`"
            )
        elif obstacle is Obstacle.NOT_REPLAYED:
            problem = f"the last acked messages are only in {file}, as after a power failure or in a snapshot"
        else:
            problem = f"retention has begun to shorten a segment of {self.shifting[0]} on a full disk"
        if self.has_server:
            step = f"a server seems to run there, so try again in two minutes; once it has stopped, {step}"
        elif _is_read_only(self.path):
            flag = " --accept-loss" if obstacle is Obstacle.LOST else ""
            step = f"{self._copy_advice()}, run `liftbridge log repair COPY{flag}`, and use the copy"
        return problem, step

    def _copy_advice(self) -> str:
        return f"the directory is read-only, so copy it with `cp -a {shlex.quote(str(self.path))} COPY`"

    def check_writable(self) -> None:
        """Raise OfflineDirectoryError if the directory is read-only, or belongs to another user."""
        if _is_read_only(self.path):
            raise OfflineDirectoryError(
                f"{self.path} cannot be changed: {self._copy_advice()}, and run this command on the copy"
            )
        # The directory itself may be a mount point, which belongs to root.
        for file in (*self.path.glob(STATE_FILE), *self.path.glob(METADATA_DIRECTORY)):
            if (owner := file.stat().st_uid) != os.geteuid():
                raise OfflineDirectoryError(wrong_user_text(file, owner))

    @property
    def is_unfinished(self) -> bool:
        """Whether `locked` has something to complete or to give up."""
        return bool(self.write_ahead.damage or self.write_ahead.needs_replay or self.shifting)

    @contextmanager
    def locked(self) -> Iterator[Manifest]:
        """Keep servers out, complete the logs, and yield the manifest. This gives up a lost file."""
        with self._lock():
            status = check_write_ahead(self.path)  # a server may have run since `open`
            if status.damage and not self.write_ahead.damage:
                raise OfflineDirectoryError(f"{self.path} has changed meanwhile; run the command again")
            # A manifest that ends in an unfinished frame counts as valid only after a power failure.
            if status.needs_replay or expected_id(self.path) != load_manifest(self.path).write_ahead_id:
                forget_boot(self.path)
            manifest = load_manifest(self.path)
            self.replay_and_delete(manifest)
            for log in self.shifting:
                write_with_reserve(self.path, partial(finish_shifts, log))
            yield manifest

    @contextmanager
    def _lock(self) -> Iterator[None]:
        lock = self.path / LOCK_FILE
        if not lock.exists():  # the logs were copied out of their data directory
            yield
            return
        self.check_writable()
        with lock.open("r+b") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                text = f"a server runs on {self.path}; stop it, then repair the log"
                raise OfflineDirectoryError(text) from error
            yield

    def replay_and_keep(self, manifest: Manifest) -> str:
        """Replay the write-ahead file, and return its damage or "". The caller holds the lock."""
        content = read_content(self.path / WRITE_AHEAD_FILE, manifest.write_ahead_id)
        for identity in content.logs:
            key = key_of_identity(identity)
            replay(log_directory(self.path, key), key, content.pieces(identity))
        return content.damage or self.write_ahead.damage

    def replay_and_delete(self, manifest: Manifest) -> None:
        """Replay and delete the write-ahead file, if there is one. The caller holds the lock."""
        # A damaged manifest has to stay as it is until a server has added the logs that it lacks.
        write_ahead = WriteAheadLog(self.path, manifest if manifest.is_intact else Manifest(is_intact=False))
        write_with_reserve(self.path, write_ahead.clear)


def wrong_user_text(path: Path, owner: int) -> str:
    """Return the refusal of a command whose files the server's user could not read."""
    return (
        f"run this as user {owner}, the owner of {path}, who has to read the new files; for example, begin "
        f"the command with `sudo -u '#{owner}'`"
    )


def _is_read_only(path: Path) -> bool:
    return bool(os.statvfs(path).f_flag & os.ST_RDONLY)


def _has_server(data_dir: Path) -> bool:
    """Guess whether a server is running on a data directory.

    This does not try to acquire the directory's lock, because holding it even briefly could make a starting
    server fail. A wrong guess affects only advice and notes, such as whether an unfinished write is reported.
    """
    lock = data_dir / LOCK_FILE
    try:
        process = int(lock.read_text())
        status = lock.stat()
        os.kill(process, 0)
        if not Path("/proc/self/fd").is_dir():
            return True  # not Linux; the process exists, though its pid may have been reused
        # In a snapshot, the file names the server of the original, and has the same inode on another device.
        for descriptor in Path(f"/proc/{process}/fd").iterdir():
            with suppress(FileNotFoundError):
                if os.path.samestat(descriptor.stat(), status):
                    return True
    except PermissionError:
        return not _is_read_only(data_dir)
    except (OSError, ValueError, OverflowError):
        return False
    return False

"""What a log found after a crash has to hold, by the notes that its workload left in the journal.

A kill leaves everything that an append returned for; a loss of power everything that was told to be synced.
In both cases more may be there: whatever was begun, up to some record. Nothing else may be there, and
nothing may be missing in front (INV-L05).
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path

from log_helpers import (
    batch,
    encoded_messages,
    expected,
    open_recorded,
    read_past_damage,
    read_past_damage_reverse,
)

from disk.powerloss import Event, Kind, Tree
from disk.verdicts import judge
from disk.workload import OPTIONS, record
from liftbridge.admin.logs.files import read_records
from liftbridge.log import Log
from liftbridge.log.inspect import LogInspector
from liftbridge.proto import api_pb2


class HoleError(Exception):
    """A log tells that records are lost although nothing was damaged; all that must be there is there."""


@dataclass(frozen=True)
class Found:
    """What a log held when it was opened; `content` are its messages as they are sent."""

    start: int
    next: int
    content: tuple[bytes, ...]
    damage: tuple[str, ...]


@dataclass
class History:
    """Which records may and must be there.

    Attributes: `attempts` holds for each offset from 0 on which attempt wrote there, up to the last append
    begun; records below `floor` are there after a kill, below `synced` after a loss of power; the log begins
    between `start` and `start_limit`. The records at `erasing` may be missing, and those at `erased` are in
    no file. The manifest promises at least the offsets below `promised`. `kept` has the directories that are
    set aside, each with the offsets and attempts that it must have.
    """

    attempts: list[int] = field(default_factory=list)
    floor: int = 0
    synced: int = 0
    start: int = 0
    start_limit: int = 0
    erasing: frozenset[int] = frozenset()
    erased: frozenset[int] = frozenset()
    promised: int = 0
    kept: tuple[tuple[str, tuple[tuple[int, int], ...]], ...] = ()
    power_lost: bool = False

    def copy(self) -> History:
        """Return one that goes its own way."""
        return replace(self, attempts=list(self.attempts))

    def apply(self, event: Event) -> None:
        """Learn from an event of the journal; all but notes are ignored."""
        if event.kind is Kind.NOTE:
            note = json.loads(event.data)
            getattr(self, "_on_" + note.pop("what"))(**note)

    def lose_power(self) -> None:
        """From now on only what was synced is certain."""
        self.floor, self.power_lost = self.synced, True

    def owed(self) -> tuple[object, ...]:
        """All that `check` goes by."""
        return (
            self.attempts,
            self.floor,
            self.start,
            self.start_limit,
            sorted(self.erasing),
            sorted(self.erased),
            self.promised,
            self.kept,
            self.power_lost,
        )

    def _on_append(self, base: int, count: int, attempt: int) -> None:
        # An append before at the same place was refused, or it would not be the same place.
        self.attempts[base:] = [attempt] * count
        self.erasing = frozenset(each for each in self.erasing if each < base)
        self.erased &= self.erasing

    def _on_erase(self, offsets: list[int]) -> None:
        self.erasing = self.erasing.union(offsets)
        self._forget_kept(max(self.start_limit, max(offsets, default=-1) + 1))

    def _on_kept(self, name: str, end: int) -> None:
        offsets = (each for each in range(int(name[:20]), end) if each not in self.erasing)
        self.kept += ((name, tuple((each, self.attempts[each]) for each in offsets)),)

    def _forget_kept(self, below: int) -> None:
        self.kept = tuple(each for each in self.kept if int(each[0][:20]) >= below)

    def _on_promised(self, offset: int) -> None:
        self.promised = offset

    def _on_erased(self, offsets: list[int]) -> None:
        self.erased = self.erased.union(offsets)

    def _on_appended(self, end: int) -> None:
        assert end == len(self.attempts)
        self.floor = end

    def _on_synced(self, offset: int) -> None:
        assert self.synced <= offset <= self.floor
        self.synced = offset

    def _on_retain(self, limit: int) -> None:
        self.start_limit = max(self.start_limit, limit)
        self._forget_kept(self.start_limit)

    def _on_retained(self, start: int) -> None:
        assert self.start <= start <= self.start_limit
        self.start = start

    def _on_truncate(self, offset: int) -> None:
        while 0 < offset < len(self.attempts) and self.attempts[offset - 1] == self.attempts[offset]:
            offset -= 1  # a batch goes as a whole
        self.floor = min(self.floor, offset)
        self.synced = min(self.synced, offset)
        self.promised = min(self.promised, offset)

    def _on_truncated(self, end: int) -> None:
        self.check_bounds(self.start, end)
        del self.attempts[end:]
        self.floor = self.synced = end

    def _on_opened(self, start: int, end: int, damage: list[str]) -> None:
        self.check_bounds(start, end)
        if damage:
            raise HoleError(damage[0])
        del self.attempts[end:]
        self.floor = self.synced = end

    def _on_failed(self, operation: str) -> None:
        pass

    def check_bounds(self, start: int, end: int) -> None:
        """Assert that a log of the offsets from `start` to before `end` is one that may be found."""
        assert end >= self.floor, f"the log ends at {end}; all below {self.floor} was told to be there"
        assert end <= len(self.attempts), f"the log ends at {end}; up to {len(self.attempts)} was written"
        assert self.start <= start <= min(end, max(self.start, self.start_limit)), (
            f"the log begins at {start}, not between {self.start} and {self.start_limit}"
        )

    def _check_erased(self, log: Log) -> None:
        files = [path.read_bytes() for path in log.directory.rglob("*") if self.erased and path.is_file()]
        for offset in sorted(each for each in self.erased if each < len(self.attempts)):
            field = api_pb2.Message(value=record(offset, self.attempts[offset]).value).SerializeToString()
            assert not any(field in content for content in files), f"the erased record {offset} is in a file"

    def check_kept(self, directory: Path) -> None:
        """Assert that what was set aside can be read."""
        for name, owed in self.kept:
            damage: list[object] = []
            found = {
                each.offset: each.value
                for each in read_records(LogInspector(directory / name), damage.append)
            }
            assert not damage
            assert all(found.get(offset) == record(offset, attempt).value for offset, attempt in owed), name

    def check(self, log: Log) -> Found:
        """Assert that an open log holds what it has to, byte for byte; return what it holds."""
        start, following = log.start_offset, log.next_offset
        self.check_bounds(start, following)
        found, errors = read_past_damage(log, encoded_messages)
        lost = {n for error in errors for n in range(error.first_offset, error.next_offset)}
        gone = {n for n in self.erasing - lost if not log.reader.has(n)}
        offsets = [n for n in range(start, following) if n not in lost and n not in gone]
        self._check_erased(log)
        owed = sorted(n for n in lost if self.start_limit <= n < self.floor)
        assert not owed, f"of what was told to be there, {owed} are lost"
        assert len(found) == len(offsets)
        for offset, message in zip(offsets, found, strict=True):
            assert is_message_of(message, offset, self.attempts[offset]), (
                f"the record at {offset} is another than the one written last"
            )
        assert log.synced_offset == following
        assert read_past_damage_reverse(log, encoded_messages) == found[::-1]
        assert not lost or log.damage, "recovery has not told what is lost"
        return Found(start, following, tuple(found), tuple(map(str, log.damage)))


@lru_cache(maxsize=16384)
def is_message_of(encoded: bytes, offset: int, attempt: int) -> bool:
    """Whether a subscriber gets the record that an attempt wrote at an offset."""
    return api_pb2.Message.FromString(encoded) == expected(offset, record(offset, attempt))


def judge_log(
    root: Path, history: History, options: dict[str, int] = OPTIONS, tree: Tree | None = None
) -> None:
    """Do `check_directory` for the log that a crash has left in `root`/log; `tree` as in `judge`."""
    judge(root, (history.owed(), options), lambda: check_directory(root / "log", history, options), tree)


def check_directory(directory: Path, history: History, options: dict[str, int] = OPTIONS) -> Found:
    """Open the log in a directory and check it; again, as after a kill in between; append to it; and again.

    The directory is used up. Raises AssertionError naming what is wrong; HoleError; LogError; OSError.
    """
    history.check_kept(directory)
    log = open_recorded(directory, history.power_lost, **options)
    assert log.promised.committed >= history.promised, "the manifest has forgotten a promise"
    found = history.check(log)
    if found.damage:
        raise HoleError(found.damage[0])
    again = open_recorded(directory, history.power_lost, **options)
    assert again.truncated_bytes == 0, "the first recovery has left something to cut off"
    assert history.check(again) == found, "recovery repeated ends in another state"
    history = history.copy()
    attempt = max(history.attempts, default=0) + 1
    base = again.next_offset
    history._on_append(base, 3, attempt)
    assert (
        again.writer.append(batch(record(base + n, attempt) for n in range(3)), epoch=again.last_epoch)
        == base
    )
    history.floor = again.writer.sync()
    assert history.floor == base + 3
    again.close()
    last = open_recorded(directory, history.power_lost, **options)
    history.check(last)
    last.close()
    return found

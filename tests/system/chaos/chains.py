"""Checks of a keyed stream for whose keys several writers compete with conditional appends.

The stream removes no messages, and each append is made once, so a value identifies its append. The module
does no I/O, because the virtual cluster shares it. Only one thread may use an instance.

Invariants:
- The history of a key is a chain of whole appends. Each has consecutive offsets, and directly follows the
  offset that it has named in `after`.
- An acked append is stored once, at its acked offset. A refused one is not stored.
- A read or a conflict reports the end of a committed append, and none older than a client knew before.
- A high watermark never lies inside an append, also in a mirror.
- A reader of `latest_per_key` gets values that were current when it began or newer, and then every change.
"""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

NONE = -1  # the newest offset of a key without messages


class Record(NamedTuple):
    offset: int
    key: bytes
    value: bytes
    continued: bool


def records_of(messages: Iterable[Any]) -> list[Record]:
    """Convert messages of the Python client or of the API."""
    return [Record(each.offset, each.key, each.value, each.continued) for each in messages]


@dataclass
class Append:
    """`floor` is the key's newest offset that any client knew when the append began."""

    name: bytes
    key: bytes
    after: int
    values: list[bytes]
    floor: int
    acked_at: int | None = None
    refusal: str = ""

    def __str__(self) -> str:
        return f"append {self.name.decode()} to {self.key.decode()} after {self.after}"

    def records(self, first: int) -> list[Record]:
        last = len(self.values) - 1
        return [Record(first + n, self.key, value, n < last) for n, value in enumerate(self.values)]


@dataclass
class Table:
    """What one subscription with `latest_per_key` has delivered.

    Attributes:
        floors: the newest offsets that clients knew when it began.
        rows: the last message of each key.
        changes: each message after it had caught up, with the offset that its key had before.
    """

    floors: dict[bytes, int]
    rows: dict[bytes, Record] = field(default_factory=dict)
    changes: list[tuple[int, Record]] = field(default_factory=list)
    caught_up: bool = False

    def offset_of(self, key: bytes) -> int:
        return self.rows[key].offset if key in self.rows else NONE


class Chains:
    """What the clients of a keyed stream have sent and were told.

    Attributes:
        findings: the violations that were evident at once. `check` finds the others.
        newest: for each key, the newest offset that a client knows to be committed.
    """

    def __init__(self) -> None:
        self.findings: list[str] = []
        self.counts: Counter[str] = Counter()
        self.newest: dict[bytes, int] = {}
        self._appends: dict[bytes, Append] = {}
        self._tables: list[Table] = []
        self._read: set[Record] = set()
        self._ends: dict[tuple[bytes, int], str] = {}  # who has reported an offset as the newest of a key
        self._histories: dict[tuple[bytes, tuple[int, ...]], str] = {}
        self._watermarks: dict[tuple[int, int], str] = {}

    def sends(self, key: bytes, after: int, sizes: Sequence[int]) -> Append:
        """Return a new append that has a value of about each size."""
        name = b"%d" % len(self._appends)
        values = [(b"%s:%d:" % (name, number)).ljust(size, b".") for number, size in enumerate(sizes)]
        append = self._appends[name] = Append(name, key, after, values, self.floor(key))
        return append

    def acks(self, append: Append, offset: int) -> None:
        append.acked_at = offset
        self.counts["acked appends"] += 1
        self._reports_newest(append.key, offset, append.floor, f"the ack of {append}")

    def refuses(self, append: Append, error: str) -> None:
        append.refusal = error

    def conflicts(self, append: Append, actual: int) -> None:
        self.refuses(append, f"a conflict with {actual}")
        self.counts["conflicts"] += 1
        if actual == append.after:
            self.findings.append(f"{append} had a conflict with the offset that it has named")
        self._reports_newest(append.key, actual, append.floor, f"the conflict of {append}")

    @property
    def keys(self) -> list[bytes]:
        """All keys to which an append was sent."""
        return sorted({append.key for append in self._appends.values()})

    def floor(self, key: bytes) -> int:
        """Return the oldest offset that a read of a key may report if it begins now."""
        return self.newest.get(key, NONE)

    def reads_latest(self, key: bytes, floor: int, message: Any | None, who: str) -> int:
        """Record the newest message of a key, and return its offset."""
        self.counts["reads of keys"] += 1
        self._read.update(records_of([] if message is None else [message]))
        offset = NONE if message is None else message.offset
        self._reports_newest(key, offset, floor, who)
        return offset

    def reads_history(self, key: bytes, floor: int, messages: Sequence[Any], who: str) -> int:
        """Record the history of a key, and return its newest offset."""
        self._read.update(records_of(messages))
        self._histories[key, tuple(each.offset for each in messages)] = who
        return self.reads_latest(key, floor, messages[-1] if messages else None, who)

    def _reports_newest(self, key: bytes, offset: int, floor: int, who: str) -> None:
        if offset < floor:
            self.findings.append(f"{who}: the newest offset of {key!r} went back from {floor} to {offset}")
        self.newest[key] = max(self.floor(key), offset)
        self._ends[key, offset] = who

    def sees_watermark(self, partition: int, offset: int, who: str) -> None:
        self._watermarks[partition, offset] = who

    def new_table(self) -> Table:
        self._tables.append(table := Table(dict(self.newest)))
        return table

    def delivers(self, table: Table, message: Any) -> None:
        (record,) = records_of([message])
        before = table.offset_of(record.key)
        if record.offset <= before:
            self.findings.append(f"a table got {record} after offset {before}")
        if table.caught_up:
            table.changes.append((before, record))
        table.rows[record.key] = record
        self._read.add(record)

    def catches_up(self, table: Table) -> None:
        table.caught_up = True
        self.counts["tables"] += 1
        self.findings += [
            f"a table has caught up with {key!r} at {table.offset_of(key)}, but {floor} was committed before"
            for key, floor in table.floors.items()
            if table.offset_of(key) < floor
        ]

    def check(self, partitions: Mapping[int, Sequence[Record]]) -> list[str]:
        """Return all findings, given the final content of the stream."""
        histories = defaultdict(list)
        for record in itertools.chain(*partitions.values()):
            histories[record.key].append(record)
        found = [*self.findings, *self._check_partitions(partitions), *self._check_reads(histories)]
        stored: dict[bytes, int] = {}
        for history in histories.values():
            found += self._check_chain(history, stored)
        for append in self._appends.values():
            if append.acked_at not in (None, last := stored.get(append.name)):
                found.append(f"{append} was acked at {append.acked_at}, and ends at {last}")
            if append.refusal and last is not None:
                found.append(f"{append} ends at {last}, but was refused: {append.refusal}")
        return found

    def _check_chain(self, history: Sequence[Record], stored: dict[bytes, int]) -> Iterator[str]:
        """Check the history of one key, and enter the last offset of each append in `stored`."""
        newest = NONE
        for name, group in itertools.groupby(history, lambda record: record.value.partition(b":")[0]):
            records, append = list(group), self._appends.get(name)
            if append is None:
                yield f"{records[0]} was never sent"
            elif name in stored or records != append.records(records[0].offset):
                yield f"{append} has {len(append.values)} values, and is not stored whole and once: {records}"
            elif append.after != newest:
                yield f"{append} is stored after {newest}"
            newest = stored[name] = records[-1].offset

    def _check_partitions(self, partitions: Mapping[int, Sequence[Record]]) -> Iterator[str]:
        for number, records in partitions.items():
            if [each.offset for each in records] != list(range(len(records))):
                yield f"offsets are missing in partition {number}"
        for (number, offset), who in self._watermarks.items():
            if offset >= len(partitions[number]) or (offset >= 0 and partitions[number][offset].continued):
                yield f"{who} had the high watermark {offset} in partition {number}, where no append ends"

    def _check_reads(self, histories: Mapping[bytes, Sequence[Record]]) -> Iterator[str]:
        offsets = defaultdict(
            list, {key: [each.offset for each in found] for key, found in histories.items()}
        )
        stored = set(itertools.chain(*histories.values()))
        for record in sorted(self._read - stored):
            yield f"{record} was read, and is not stored"
        ends = {(each.key, each.offset) for each in stored if not each.continued}
        for (key, offset), who in self._ends.items():
            if offset != NONE and (key, offset) not in ends:
                yield f"{who}: the newest offset of {key!r} was {offset}, where none of its appends ends"
        for (key, read), who in self._histories.items():
            if list(read) != offsets[key][: len(read)]:
                yield f"{who}: the history of {key!r} was {list(read)}, and is {offsets[key]}"
        steps = {(key, *pair) for key, its in offsets.items() for pair in itertools.pairwise([NONE, *its])}
        for before, record in itertools.chain(*(table.changes for table in self._tables)):
            if (record.key, before, record.offset) not in steps:
                yield f"a table has skipped a change of {record.key!r} between {before} and {record.offset}"

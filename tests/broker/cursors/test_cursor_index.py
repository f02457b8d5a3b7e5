"""The cursor index: lookup cost, precedence, write errors and memory."""

from __future__ import annotations

import random
import sqlite3
from types import SimpleNamespace

import pytest
from rounds import soak

from liftbridge.broker.cursors.index import CursorIndex
from liftbridge.broker.cursors.table import CACHE_BYTES, CursorTable, CursorTableError
from liftbridge.broker.partitions.replica.partition import ReplicaState
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.stream_state.cursor_positions import CursorPosition, encode

MEMORY = 100_000
READ_AT_ONCE = 500


class Log:
    """Messages of `__cursors`, as `LogReader.read_frames` returns them."""

    start_offset = 0

    def __init__(self) -> None:
        self.messages: list[bytes] = []
        self.reader = self

    def set(self, key: bytes, offset: int | None) -> None:
        value = b"" if offset is None else encode("s", 0, key.decode(), CursorPosition(offset))
        self.messages.append(message_frame(api_pb2.Message(key=key, value=value).SerializeToString()))

    def read_frames(self, start: int, end: int, prefix: bytes, max_bytes: int) -> tuple[bytes, int]:
        following = min(start + READ_AT_ONCE, end)
        return b"".join(self.messages[start:following]), following


class Partition:
    """The part of a partition that an index uses."""

    def __init__(self) -> None:
        self.replica_log = self
        self.log = Log()
        self.metadata = SimpleNamespace(id=0)
        self.prefix = b""
        self.state = ReplicaState.LEADING

    @property
    def high_watermark(self) -> int:
        return len(self.log.messages) - 1


@pytest.fixture
def partition():
    return Partition()


async def test_missing_cursor_costs_one_table_lookup(partition, tmp_path):
    for number in range(5000):
        partition.log.set(b"c%d" % number, number)
    index = CursorIndex(partition, MEMORY, tmp_path)
    await index.catch_up()
    assert len(index) < MEMORY / 250
    assert not list(tmp_path.iterdir()), "the file goes with the process"
    for name, found in (("c", True), ("never", False)):
        reads, lookups = index.reads, index.table.lookups
        for number in range(100):
            position = await index.fetch(f"{name}{number}".encode())
            assert position == (CursorPosition(number) if found else None)
        assert (index.reads, index.table.lookups) == (reads, lookups + 100)


@pytest.mark.soak
async def test_last_position_wins_across_tables_and_log(partition, tmp_path):
    chosen, expected = random.Random(1), {}
    index = CursorIndex(partition, MEMORY, tmp_path)
    for step in range(soak(8_000, 20_000)):
        key = b"c%d" % chosen.randrange(2000)
        offset = None if chosen.random() < 0.1 else step
        partition.log.set(key, offset)
        expected[key] = None if offset is None else CursorPosition(offset)
        if offset is not None and chosen.random() < 0.5:
            index.stored(len(partition.log.messages) - 1, [(key, CursorPosition(offset))])
        if step % 50 == 0:
            for asked in chosen.choices([*expected, b"never"], k=5):
                assert await index.fetch(asked) == expected.get(asked)
    assert index.table is not None
    assert [await index.fetch(key) for key in expected] == list(expected.values())


async def test_unwritable_table_is_an_error_until_it_is_written(partition, tmp_path):
    for number in range(5000):
        partition.log.set(b"c%d" % number, number)
    missing = tmp_path / "missing"
    index = CursorIndex(partition, MEMORY, missing)
    with pytest.raises(CursorTableError, match=r"cursors\.index\.max\.bytes cannot be kept in"):
        await index.fetch(b"c1")
    assert not index.is_of(partition), "the next fetch begins anew"
    missing.mkdir()
    assert await CursorIndex(partition, MEMORY, missing).fetch(b"c1") == CursorPosition(1)


def test_table_memory_is_bounded(tmp_path):
    table = CursorTable(tmp_path, "t")
    assert isinstance(table._database, sqlite3.Connection)
    (pages,) = table._database.execute("PRAGMA cache_size").fetchone()
    assert -pages << 10 == CACHE_BYTES


class CountedKey(bytes):
    """A key that counts how many keys are compared with it."""

    comparisons = 0

    def __lt__(self, other):
        self.comparisons += 1
        return super().__lt__(other)


async def test_page_examines_only_the_keys_that_it_returns(partition, tmp_path):
    index = CursorIndex(partition, 10 * CACHE_BYTES, tmp_path)
    for numbers in range(0, 2000, 2), range(1, 20, 2):  # many new keys, and then few
        for number in numbers:
            partition.log.set(b"g%d,s" % number, number)
        for prefix, most, expected in (b"g2,", 10, [b"g2,s"]), (b"g", 1, [b"g0,s"]):
            after, examined = CountedKey(), []
            page, _ = await index.page(prefix, lambda key: not examined.append(key), after, most)  # noqa: B023
            assert list(page) == examined == expected
            assert after.comparisons < 20


async def test_pages_have_each_cursor_once_across_evictions(partition, tmp_path):
    chosen, expected = random.Random(1), {}
    index = CursorIndex(partition, MEMORY, tmp_path)
    for _ in range(6):
        for step in range(chosen.choice([20, 400])):
            key = b"%s%d" % (chosen.choice([b"a", b"b", b"c"]), chosen.randrange(300))
            expected[key] = None if chosen.random() < 0.2 else step
            partition.log.set(key, expected[key])
        await index.fetch(chosen.choice(list(expected)))
        listed, after = [], None
        while after != b"":
            page, after = await index.page(b"b", bool, after or b"", 25)
            listed += [(key, position.offset) for key, position in page.items()]
        assert listed == sorted(
            each for each in expected.items() if each[0][:1] == b"b" and each[1] is not None
        )
    assert index.table is not None

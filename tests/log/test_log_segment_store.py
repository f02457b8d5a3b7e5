"""Sealed segments in another store than the directory of the log."""

import errno

import pytest
from log_helpers import PREFIX, SHARED, numbered, open_log, read_all, read_all_reverse, segments

from liftbridge.log import CorruptBatchError
from liftbridge.log.files import index_path


class Content:
    """A segment in memory."""

    def __init__(self, data):
        self.data = data

    @property
    def size(self):
        return len(self.data)

    def read(self, position, length):
        return bytes(self.data[position : position + length])


class MemoryStore:
    def __init__(self):
        self.contents = {}

    def take(self, sealed):
        """Move a segment here."""
        for path in (sealed.path, index_path(sealed.path)):
            self.contents[path] = Content(bytearray(path.read_bytes()))
            path.unlink()
        sealed.store = self
        SHARED.open_segments.forget(sealed)

    def open(self, path):
        if path not in self.contents:
            raise FileNotFoundError(errno.ENOENT, "no such segment", str(path))
        return self.contents[path]

    def read_index(self, path):
        return bytes(self.open(index_path(path)).data)

    def remove(self, path):
        self.contents.pop(path, None)
        self.contents.pop(index_path(path), None)


@pytest.fixture
def stored(tmp_path):
    """A log with 200 messages, and the store that has all its sealed segments."""
    log = open_log(tmp_path, segment_max_bytes=1500, retention_max_messages=10)
    for first in range(0, 200, 10):
        log.writer.append(numbered(first, 10))
    log.writer.sync()
    store = MemoryStore()
    for sealed in log.segments.sealed:
        store.take(sealed)
    assert len(segments(tmp_path)) == 1 < len(store.contents)
    yield log, store
    log.close()


def test_all_reads_use_the_store(stored):
    log, _ = stored
    offsets = list(range(200))
    assert [message.offset for message in read_all(log, max_bytes=500)] == offsets
    assert [message.offset for message in read_all_reverse(log, 199, max_bytes=500)] == offsets[::-1]
    assert log.reader.offset_at_or_after(57 * 1000) == 57
    payload, described = log.reader.read_batches(20, 0, 100)
    assert payload and described[0][:2] == (20, 30)
    assert log.reader.digests(5, 15, 10**6)[1] == 15
    assert log.reader.damage_at(5) == []


def test_read_that_must_not_block_does_not_ask_the_store(stored):
    log, _ = stored
    for _ in range(2):
        with pytest.raises(BlockingIOError):
            log.reader.read_frames(0, 200, PREFIX, nowait=True)
        log.reader.read_frames(0, 200, PREFIX)


def test_retention_removes_segments_from_the_store(stored):
    log, store = stored
    log.maintenance.retain(10**9, 200)
    assert (log.start_offset > 0, store.contents) == (True, {})


def test_damage_and_errors_in_the_store(stored):
    log, store = stored
    first, second = log.segments.sealed[:2]
    store.contents[first.path].data[4096 + 100] ^= 1
    with pytest.raises(CorruptBatchError) as caught:
        log.reader.read_frames(0, 200, PREFIX)
    assert (caught.value.first_offset, caught.value.next_offset) == (0, 10)
    assert log.reader.read_frames(10, 20, PREFIX)[1] == 20
    del store.contents[second.path]
    SHARED.open_segments.forget(second)
    with pytest.raises(CorruptBatchError, match="missing"):
        log.reader.read_frames(second.base_offset, 200, PREFIX)

    def fail(position, length):
        raise OSError(errno.EIO, "the store is gone")

    third = log.segments.sealed[2]
    log.reader.read_frames(third.base_offset, 200, PREFIX)
    store.contents[third.path].read = fail
    with pytest.raises(OSError) as error:
        log.reader.read_frames(third.base_offset, 200, PREFIX)
    assert error.value.errno == errno.EIO

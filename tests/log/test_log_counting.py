"""`count_messages`: the messages that can be read in a range, with and without gaps."""

from __future__ import annotations

import errno
import random
import time

import pytest
from compaction_helpers import Entry, compact, entries, keyed, open_compacted
from log_helpers import BATCH_HEADER, SEGMENT_HEADER, numbered, open_log, read_all
from repair_helpers import spoil

from liftbridge.log import counting
from liftbridge.log.counting import count_messages, count_stored

HOUR = 3600 * 10**9


def readable(log):
    """The offsets that a subscriber would get."""
    return [message.offset for message in read_all(log)]


def check(log):
    """Every range has the count that reading it would give."""
    offsets = readable(log)
    for offset in range(log.next_offset + 2):
        stored, expected = count_stored(log, offset), sum(offset <= each for each in offsets)
        assert stored.messages == expected if stored.is_exact else stored.messages >= expected
        for limit in range(offset, log.next_offset + 1):
            assert count_messages(log, offset, limit) == sum(offset <= each < limit for each in offsets)


def test_log_without_gaps_is_counted_without_reading_it(tmp_path, monkeypatch):
    log = open_log(tmp_path, segment_max_bytes=300)
    for first in range(0, 40, 4):
        log.writer.append(numbered(first, 4))
    monkeypatch.setattr(type(log.reader), "read_frames", None)
    assert count_messages(log, 0, 40) == 40
    assert count_messages(log, 7, 33) == 26
    assert count_messages(log, 40, 40) == 0
    assert count_stored(log, 7) == (33, True)
    log.close()
    assert count_messages(log, 0, 40) == 40  # its segments are still known


@pytest.mark.parametrize("seed", range(5))
def test_compacted_log_is_counted_exactly(tmp_path, seed):
    random.seed(seed)
    log = open_compacted(tmp_path, segment_max_bytes=200)
    for n in range(30):
        keyed(log, (b"%d" % random.randrange(4), b"%d" % n))
    compact(log)
    assert len(readable(log)) < 30
    assert count_stored(log, 0) == (len(readable(log)), True)
    check(log)
    log.close()


def test_expired_messages_are_not_counted(tmp_path):
    log = open_log(tmp_path)
    now = time.time_ns()
    log.writer.append(entries([Entry(None, b"old", expiry=now - HOUR), Entry(None, b"new")], now - 2 * HOUR))
    log.writer.append(entries([Entry(None, b"old", expiry=now - HOUR)], now - 2 * HOUR))
    assert readable(log) == [1]
    assert count_stored(log, 0) == (3, False)
    check(log)
    log.close()


def test_long_ranges_with_gaps_are_estimated(tmp_path, monkeypatch):
    log = open_compacted(tmp_path, segment_max_bytes=100_000)
    for n in range(1000):
        keyed(log, (b"%d" % (n % 2 * n), b"x" * 50))  # every second one has a key of its own
    keyed(log, (b"a", b"x" * 100_000))
    keyed(log, (b"a", b""))
    compact(log)
    monkeypatch.setattr(counting, "MAX_BYTES", 0)
    assert 440 < count_messages(log, 100, 1000) < 460
    log.close()


@pytest.fixture
def expiring(tmp_path):
    """A log of three batches of one message, which has to be read to be counted."""
    log = open_log(tmp_path)
    now = time.time_ns()
    for _ in range(3):
        log.writer.append(entries([Entry(None, b"x" * 100, expiry=now + HOUR)], now))
    yield log
    log.close()


def test_damaged_batch_is_not_counted(expiring):
    spoil(expiring.segments.active.path, SEGMENT_HEADER + BATCH_HEADER + 50)
    assert count_messages(expiring, 0, 3) == 2


def test_read_error_gives_no_count(expiring, monkeypatch):
    def fail(*_):
        raise OSError(errno.EIO, "the disk is broken")

    monkeypatch.setattr(type(expiring.reader), "read_frames", fail)
    assert count_messages(expiring, 0, 3) is None


def test_log_may_be_truncated_meanwhile(tmp_path, monkeypatch):
    log = open_compacted(tmp_path, segment_max_bytes=200)
    for n in range(30):
        keyed(log, (b"%d" % (n % 2 * n), b"x"))  # every second one has a key of its own
    compact(log)
    before = log.segments
    log.truncation.truncate(12)
    monkeypatch.setattr(type(log), "segments", before)
    assert count_messages(log, 0, 30) >= len(readable(log))
    log.close()

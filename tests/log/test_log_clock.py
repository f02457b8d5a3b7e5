"""Logs with wrong clocks: search by time, replication, compaction and retention."""

import random
import time
from pathlib import Path

import pytest
from compaction_helpers import compact, open_compacted, stored_segments
from log_helpers import PREFIX, SHARED, Record, batch, create_log_at, messages, open_log, read_all

from liftbridge.log import BatchBuilder, ReceivedBatches
from liftbridge.log.clock import ClockSkewHistory
from liftbridge.log.inspect import InspectionFinding, LogInspector

SECOND = 10**9
DAY = 24 * 3600 * SECOND


def times_of_a_clock_set_back_and_forth(count: int = 300) -> list[int]:
    chosen = random.Random(7)
    now, times = 10 * DAY, []
    for _ in range(count):
        now += chosen.randrange(SECOND)
        if chosen.random() < 0.05:
            now += chosen.choice([-3, -2, 2]) * DAY
        times.append(now)
    return times


def stamped(log, times: list[int], size: int = 100) -> None:
    for first in range(0, len(times), 5):
        log.writer.append(
            batch(Record(bytes(size), time, key=b"%d" % (time % 9)) for time in times[first : first + 5])
        )


def check_search(log, times: dict[int, int]) -> None:
    """Against every record: the first that is not older, and the last in front of the first that is newer."""
    for wanted in sorted({each + step for each in times.values() for step in (-1, 0, 1)})[::7]:
        first = next((offset for offset, each in times.items() if each >= wanted), log.next_offset)
        assert log.reader.offset_at_or_after(wanted) == first
        newer = next((offset for offset, each in times.items() if each > wanted), log.next_offset)
        assert log.reader.offset_at_or_before(wanted) == (newer - 1 if newer > log.start_offset else -1)


@pytest.mark.parametrize("compression", ["none", "zstd"])
@pytest.mark.parametrize("segment_max_bytes", [1, 6000, 1 << 20])
def test_search_by_time_is_exact_with_falling_timestamps(tmp_path, segment_max_bytes, compression):
    log = open_log(tmp_path, segment_max_bytes=segment_max_bytes, compression=compression)
    times = dict(enumerate(times_of_a_clock_set_back_and_forth()))
    stamped(log, list(times.values()))
    assert [message.timestamp for message in read_all(log)] == list(times.values())
    check_search(log, times)
    log.close()
    for path in tmp_path.glob("*.index"):
        path.unlink()
    log = open_log(tmp_path, segment_max_bytes=segment_max_bytes, compression=compression)
    assert not log.damage
    check_search(log, times)
    log.retention.retain(0, log.next_offset)
    log.close()


def header_times(directory: Path) -> list[int]:
    return [
        time
        for segment in stored_segments(directory)
        for each in segment.batches
        for time in (each.base_timestamp, each.max_timestamp)
    ]


def test_timestamps_in_batch_headers_do_not_fall(tmp_path):
    """Servers of earlier versions refuse such batches from a leader."""
    leader, follower = open_log(tmp_path / "a", segment_max_bytes=6000), open_log(tmp_path / "b")
    times = times_of_a_clock_set_back_and_forth()
    stamped(leader, times)
    while described := (fetched := leader.reader.read_batches(follower.next_offset, follower.last_epoch))[1]:
        follower.writer.append_batches(ReceivedBatches(fetched[0], described[0][0]), len(described))
    assert read_all(follower) == read_all(leader)
    check_search(follower, dict(enumerate(times)))
    for directory in (tmp_path / "a", tmp_path / "b"):
        assert header_times(directory) == sorted(header_times(directory))
        assert not [
            item
            for item in LogInspector(directory).items()
            if isinstance(item, InspectionFinding) and item.damage
        ]


def test_compaction_handles_falling_timestamps(tmp_path):
    log = open_compacted(tmp_path, segment_max_bytes=6000)
    times = times_of_a_clock_set_back_and_forth()
    stamped(log, times)
    assert compact(log, max(times) + DAY).records_removed
    left = {message.offset: message.timestamp for message in read_all(log)}
    assert left == {offset: times[offset] for offset in left}
    assert header_times(tmp_path) == sorted(header_times(tmp_path))
    check_search(log, left)
    log.close()
    assert {m.offset: m.timestamp for m in read_all(open_compacted(tmp_path, segment_max_bytes=6000))} == left


# ---- retention and time to live ----

NOW = 100 * DAY
WEEK = {"retention_max_age_ns": 7 * DAY, "segment_max_age_ns": DAY}


@pytest.fixture
def learn():
    """Have the logs know a history of the clock, for one test."""
    yield SHARED.clock.learn
    SHARED.clock.learn(ClockSkewHistory())


def one(log, time: int, expiry: int = 0) -> None:
    builder = BatchBuilder()
    builder.add_record(value=b"%d" % log.next_offset, timestamp=time, expiry=expiry)
    log.writer.append(builder)


def left(log) -> list[int]:
    return [int(message.value) for message in read_all(log)]


def test_retention_ignores_time_of_a_slow_clock(tmp_path, learn):
    """It was right, fell back by ten days for an hour, and is right again. Messages of that hour are kept as
    long as others, by this log and when it is opened anew."""
    log = create_log_at(NOW - 8 * DAY, tmp_path, segment_max_bytes=1, **WEEK)
    one(log, NOW - 8 * DAY)
    history = ClockSkewHistory().after_jump(NOW, -10 * DAY)
    learn(history)
    one(log, NOW - 10 * DAY + 1800 * SECOND)
    assert log.retention.retain(NOW - 10 * DAY + 1900 * SECOND, log.next_offset) == 0
    learn(history.after_jump(NOW - 10 * DAY + 3600 * SECOND, 10 * DAY))
    now = NOW + 3600 * SECOND
    one(log, now)
    for _ in range(2):
        log.retention.retain(now, log.next_offset)
        assert left(log) == [1, 2]
        log.close()
        log = open_log(tmp_path, segment_max_bytes=1, **WEEK)
    log.retention.retain(now + 7 * DAY, log.next_offset)
    assert left(log) == [1, 2]
    log.retention.retain(now + 7 * DAY + 2 * SECOND, log.next_offset)
    assert left(log) == []
    log.close()


@pytest.mark.parametrize("quiet", [False, True])
def test_retention_ignores_time_of_a_fast_clock(tmp_path, quiet):
    """Messages with future timestamps are removed at the normal age, even without new messages."""
    log = open_log(tmp_path, **WEEK)
    one(log, NOW + 300 * DAY)
    if not quiet:
        one(log, NOW)
    assert log.retention.due_ns(NOW) <= NOW
    log.retention.retain(NOW + SECOND, log.next_offset)
    for day in range(8):
        assert log.retention.retain(NOW + day * DAY, log.next_offset) == 0
        log.close()
        log = open_log(tmp_path, **WEEK)
    log.retention.retain(NOW + 9 * DAY, log.next_offset)
    assert left(log) == []
    log.close()


def test_log_with_future_timestamps_of_an_earlier_version_recovers(tmp_path):
    """That version stored the same time for all messages after one from the future."""
    log = open_log(tmp_path, **WEEK)
    for _ in range(20):
        one(log, NOW + 300 * DAY)
    for day in range(30):
        one(log, NOW + day * DAY)
        log.retention.retain(NOW + day * DAY, log.next_offset)
        assert log.next_offset - 10 <= max(log.start_offset, 20), "messages of ten days at most"
    assert log.start_offset > 35
    log.close()


@pytest.mark.parametrize("reopened", [False, True])
def test_time_to_live_is_corrected_after_a_clock_error(tmp_path, learn, reopened):
    """A message with an hour to live expires after an hour, whatever its timestamp says."""
    minute = 60 * SECOND
    hour = 60 * minute
    now = time.time_ns()
    log = open_log(tmp_path)
    one(log, now - 3 * DAY - 90 * minute, now - 3 * DAY - 30 * minute)  # an hour and a half ago
    one(log, now - 3 * DAY - 30 * minute, now - 3 * DAY + 30 * minute)  # half an hour ago
    assert left(log) == []
    learn(ClockSkewHistory().after_jump(now - 3 * DAY, 3 * DAY))
    assert left(log) == [1]
    one(log, now, now + hour)
    one(log, now + 5 * DAY, now + 5 * DAY + hour)  # the clock jumps ahead for a moment, and back
    learn(SHARED.clock.history.after_jump(now, 5 * DAY).after_jump(now + 5 * DAY, -5 * DAY))
    one(log, now, now + hour)
    if reopened:
        log.close()
        log = open_log(tmp_path)
    assert left(log) == [1, 2, 3, 4]
    for later, wanted in ((29, [1, 2, 3, 4]), (31, [2, 3, 4]), (61, [])):
        assert visible(log, now + later * minute) == wanted
    assert visible(log, now + 5 * DAY + 30 * minute) == [], "none comes back to life"
    log.close()


def visible(log, now: int) -> list[int]:
    """The records that readers see at a given time."""
    found = []
    for offset in range(log.next_offset):
        segment = log.reader._open_segment_at(log.segments, offset, nowait=False)
        frames, _ = segment.read_frames(
            offset, offset + 1, PREFIX, now=now, clock=SHARED.clock.certain_errors
        )
        found += [int(message.value) for message in messages(frames)]
    return found


def test_clock_history_returns_the_smallest_timestamp_since_a_time():
    history = ClockSkewHistory()
    assert history.smallest_since(NOW) == NOW
    behind = history.after_jump(NOW, 3 * DAY)
    assert behind.smallest_since(NOW + 3 * DAY - 10) == NOW - 10
    assert behind.smallest_since(NOW + 3 * DAY + 10) == NOW + 3 * DAY + 10
    assert behind.after_jump(NOW + 4 * DAY, -3 * DAY).smallest_since(NOW - 10) == NOW - 10, (
        "it was right before"
    )
    for n in range(100):
        behind = behind.after_jump(NOW + n * DAY, (-1) ** n * 5 * DAY)
    assert len(behind.errors) <= 32

"""Delayed jobs: their headers, and the spans that hold many of them."""

from __future__ import annotations

import random
from datetime import datetime, timedelta, timezone

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from queue_leader import Leader

from liftbridge.core.queues.delays import SECOND, LongestJobDelayTracker, due_time
from liftbridge.core.queues.spans import BLOCK_OFFSETS, READ_AHEAD
from liftbridge.proto import queue_pb2 as pb

HOUR = 3600 * SECOND


@pytest.mark.parametrize(
    ("at", "delay", "seconds"),
    [
        (b"100.25", None, 100.25),
        (b" 1970-01-01t02:00:00.5+01:00\r", None, 3600.5),
        (b"1970-01-02 00:00:00Z", b"1h", 86_400),
        (None, b"1.5", 8.5),
        (b"1", b"1h30m", 5407),
        (None, b"0s", 0),
        (None, b"-5", 0),
        (b"0001-01-01T00:00:00Z", None, 0),
        (None, b"9999999999", 9_000_000_000),
    ],
)
def test_headers_name_a_time(at, delay, seconds):
    assert due_time(7 * SECOND, at, delay) == seconds * SECOND


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"never",
        b"1896076800000",
        b"2030-01-31T08:00:00",
        b"2030-02-30T08:00:00Z",
        b"1,5",
        b"2100-02-29T08:00:00Z",
        b"2030-01-31T24:00:00Z",
        b"2030-01-31T08:00:00.Z",
        b"9999-01-31T08:00:00Z",
        b"\xff",
    ],
)
def test_invalid_headers_have_a_reason(value):
    assert "Liftbridge-Deliver-At" in due_time(0, value, None)
    assert "Liftbridge-Delay" in due_time(0, None, value)


@settings(derandomize=True, deadline=None)
@given(st.datetimes(datetime(1970, 1, 3), datetime(2255, 1, 1)), st.integers(-1439, 1439))
def test_times_are_parsed_as_python_writes_them(moment, zone):
    moment = moment.replace(tzinfo=timezone(timedelta(minutes=zone)))
    microseconds = (moment - datetime(1970, 1, 1, tzinfo=timezone.utc)) // timedelta(microseconds=1)
    assert due_time(0, moment.isoformat().encode(), None) == microseconds * 1000


def test_due_job_passes_any_number_of_delayed_ones_in_little_memory():
    count = 50 * BLOCK_OFFSETS
    leader = Leader(count + 1, max_open=100)
    leader.dues = dict.fromkeys(range(count), HOUR)
    leader.open("w")
    assert leader.deliver() == {"w": [count]}
    assert len(leader.queue.state.jobs) == 11
    assert sum(map(len, leader.write().values())) < 3000


def test_due_job_passes_those_that_wait_for_a_retry():
    leader = Leader(500, max_open=100)
    call = leader.open("w")
    while delivered := leader.deliver():
        leader.send(call, retry=[pb.Failure(offset=each, after_ms=3_600_000) for each in delivered["w"]])
    assert len(leader.queue.state.jobs.delayed) == 500


@pytest.mark.parametrize("seed", range(5))
def test_each_job_of_a_span_is_delivered_once_and_on_time_across_leaders(seed):
    chance, count = random.Random(seed), 3 * BLOCK_OFFSETS
    dues = {offset: chance.choice((0, 5 * SECOND, chance.randrange(12 * SECOND))) for offset in range(count)}
    leader, done = Leader(0, max_open=100), []
    leader.dues, call = dues, leader.open("w", 50)
    while len(done) < count:
        leader.queue.end = min(count, leader.queue.end + 100)
        leader.wait(0.1, call)
        while (jobs := leader.deliver().get("w")) or leader.queue.changed:
            assert all(dues[offset] <= leader.now.wall for offset in jobs or ())
            done += jobs or ()
            leader.send(call, done=jobs)
            leader.write()
        assert len(done) == sum(dues[offset] <= leader.now.wall for offset in range(leader.queue.end))
        if chance.random() < 0.05:
            leader = leader.successor()
            call = leader.open("w", 50)
    assert sorted(done) == list(range(count))
    assert (leader.queue.state.counts.removed, leader.queue.state.spans.count) == (0, 0)
    assert leader.offsets_read < count * BLOCK_OFFSETS // READ_AHEAD


def test_job_leaves_its_span_in_the_stored_state_before_it_is_delivered():
    leader = Leader(1, max_open=1)
    leader.dues = {0: 2 * SECOND}
    call = leader.open("w")
    leader.deliver()
    leader.wait(2, call)
    assert not leader.deliver()
    leader.write()
    assert leader.deliver() == {"w": [0]}


def test_jobs_of_spans_that_retention_removes_are_counted():
    leader = Leader(2 * BLOCK_OFFSETS, max_open=1)
    leader.dues = dict.fromkeys(range(2 * BLOCK_OFFSETS), 2 * SECOND)
    call = leader.open("w")
    leader.deliver()
    leader.queue.trim(BLOCK_OFFSETS + 24)
    leader.dues = {offset: due for offset, due in leader.dues.items() if offset >= BLOCK_OFFSETS + 24}
    leader.wait(2, call)
    leader.deliver()
    state = leader.queue.state
    assert (state.counts.lost, len(state.jobs)) == (BLOCK_OFFSETS + 24, BLOCK_OFFSETS - 24)


@settings(derandomize=True, deadline=None)
@given(st.lists(st.tuples(st.integers(1, 99), st.integers(1, 99)), max_size=60), st.integers(0, 99))
def test_longest_delay_is_never_understated(pairs, wall):
    delays = LongestJobDelayTracker()
    for pair in pairs:
        delays.add([pair], 0)
    exact = max((delay for delay, due in pairs if due > wall), default=0)
    assert delays.longest(wall) == exact if len(pairs) <= 16 else delays.longest(wall) >= exact

"""The forecast of what other options would remove, compared with what they then do remove."""

from dataclasses import replace

import pytest
from log_helpers import Record, batch, numbered, open_log, read_all

from liftbridge.log import LogOptions
from liftbridge.log.removal_forecast import removes_more
from liftbridge.log.throttle import DiskBandwidthThrottle


@pytest.mark.parametrize(
    ("old", "new", "removes"),
    [
        ({}, {"retention_max_age_ns": 5}, True),
        ({"retention_max_age_ns": 5}, {"retention_max_age_ns": 6}, False),
        ({"retention_max_bytes": 5}, {"retention_max_bytes": 4}, True),
        ({"retention_max_messages": 5}, {}, False),
        ({"retention_max_messages": 5}, {"retention_max_messages": 5}, False),
        ({}, {"compact": True}, True),
        ({}, {"tombstones": True}, False),
        ({"compact": True}, {"compact": True, "tombstones": True}, True),
        ({"compact": True, "tombstones": True}, {"compact": True}, False),
    ],
)
def test_only_stricter_options_remove_more(old, new, removes):
    assert removes_more(LogOptions(**old), LogOptions(**new)) == removes


@pytest.mark.parametrize("segment_bytes", [1, 200_000, 1 << 20])
@pytest.mark.parametrize(
    "limit",
    [{"retention_max_messages": 150}, {"retention_max_bytes": 150_000}, {"retention_max_bytes": 1 << 30}],
)
def test_size_limits_remove_what_was_forecast(tmp_path, segment_bytes, limit):
    log = open_log(tmp_path, segment_max_bytes=segment_bytes)
    for first in range(0, 500, 10):
        log.writer.append(numbered(first, 10, size=1000))
    log.writer.sync()
    options = replace(log.options, **limit)
    forecast = log.forecast.retained_start(options, 0)
    log.configure(options)
    log.retention.retain(0, 500)
    assert forecast - 10 < log.start_offset <= forecast  # a segment is cut between batches
    log.close()


def test_age_limit_counts_the_active_segment(tmp_path):
    log = open_log(tmp_path)
    log.writer.append(numbered(0, 10))
    assert log.forecast.retained_start(LogOptions(retention_max_age_ns=3000), 9000) == 6
    log.close()


def keyed_log(directory, **options):
    """Return a log in two segments, whose keys are a, b, a, none, b and c. The second b is a tombstone."""
    log = open_log(directory, segment_max_bytes=1, **options)
    log.writer.append(batch(Record(b"v", 1, key=key) for key in (b"a", b"b", b"a")))
    log.writer.append(batch([Record(b"v", 2), Record(None, 2, key=b"b"), Record(b"v", 2, key=b"c")]))
    log.writer.sync()
    return log


def test_compaction_removes_what_was_forecast(tmp_path):
    log = keyed_log(tmp_path)
    options = replace(log.options, compact=True)
    assert log.forecast.count_compacted(options, 0, 6, 3, lambda: None) == 2
    log.configure(options)
    log.compaction.compact(3, 6, DiskBandwidthThrottle(0), required=6)
    assert len(read_all(log)) == 4
    log.close()


@pytest.mark.parametrize(("compacts", "removed"), [(False, 3), (True, 1)])
def test_tombstones_count_only_what_they_add(tmp_path, compacts, removed):
    log = keyed_log(tmp_path, compact=compacts)
    options = replace(log.options, compact=True, tombstones=True)
    assert log.forecast.count_compacted(options, 0, 6, 3, lambda: None) == removed
    log.close()

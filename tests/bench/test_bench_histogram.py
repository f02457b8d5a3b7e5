"""The histogram of the load generator gives the same results as HdrHistogram."""

import pytest
from hdrh.histogram import HdrHistogram
from hypothesis import example, given, settings
from hypothesis import strategies as st

from liftbridge.bench import latency
from liftbridge.bench._load import LatencyHistogram

LONGEST = 2**42 - 1
times = st.one_of(st.integers(0, 5000), st.integers(0, LONGEST))


def both(values: "list[int]") -> "tuple[LatencyHistogram, HdrHistogram]":
    # A larger range has the same buckets, and more of them for it to look at one by one.
    ours, theirs = LatencyHistogram(), HdrHistogram(1, 2 * max([1, *values]), 3)
    for value in values:
        ours.record(value)
        theirs.record_value(value)
    return ours, theirs


@settings(deadline=None)
@given(st.lists(times, min_size=1), st.floats(0.001, 100))
def test_percentiles_equal_hdrhistogram(values, percent):
    ours, theirs = both(values)
    assert ours.total == theirs.get_total_count()
    assert ours.max == max(values)
    # Theirs is the end of the bucket, ours not beyond the longest time there was.
    assert ours.percentile(percent) == min(theirs.get_value_at_percentile(percent), max(values))


@settings(deadline=None)
@given(st.lists(times, min_size=1))
@example([LONGEST])
def test_buckets_equal_hdrhistogram(values):
    ours, theirs = both(values)
    counts = {
        theirs.get_highest_equivalent_value(value): theirs.get_count_at_value(value) for value in values
    }
    expected = [(min(end, max(values)), count) for end, count in sorted(counts.items())]
    assert ours.buckets() == expected
    assert all(value <= end for value, (end, _) in zip(sorted(set(values)), [*ours.buckets()], strict=False))


@given(st.lists(times), st.lists(times))
def test_merged_histogram_counts_all_values(first, second):
    merged = latency.merged([both(first)[0], both(second)[0]])
    assert merged.buckets() == both(first + second)[0].buckets()
    assert (merged.total, merged.max) == (len(first + second), max([0, *first, *second]))


def test_values_out_of_range_are_clamped():
    histogram = LatencyHistogram()
    histogram.record(2**50)
    histogram.record(-5)
    assert histogram.buckets() == [(0, 1), (LONGEST, 1)]
    assert histogram.max == 2**50


def test_empty_histogram_has_no_percentiles():
    assert set(latency.run_figures("ack", LatencyHistogram()).values()) == {None}
    assert latency.curve(LatencyHistogram()) == []


def test_curve_ends_at_the_recorded_precision():
    histogram = LatencyHistogram()
    for value in range(1, 101):
        histogram.record(value * 1000)
    points = latency.curve(histogram)
    assert points[-1] == (100.0, 100.0)
    assert points[-2][0] == pytest.approx(99.0)
    assert [us for _, us in points] == sorted(us for _, us in points)

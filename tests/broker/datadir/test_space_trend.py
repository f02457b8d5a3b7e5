"""The trend of free space, for disks that fill and disks whose retention deletes segments in steps."""

import pytest

from liftbridge.broker.datadir.space_trend import PERIODS, FreeSpaceHistory

MB = 10**6
GB = 10**9
MINUTE = 60
HOUR = 3600


def trends(free_at, seconds, *, min_free=0, every=MINUTE):
    """Measure `free_at` every five seconds, and return the trends by time."""
    history = FreeSpaceHistory()
    by_time = {}
    for now in range(0, seconds + 1, 5):
        history.record(now, int(free_at(now)))
        if now % every == 0:
            by_time[now] = history.trend(min_free)
    return by_time


def sawtooth(now, period):
    """The bytes that retention has not deleted yet, if 1 MB arrives each second."""
    return now % period * MB


def test_steady_filling_ends_at_the_minimum_free_space():
    by_time = trends(lambda now: 100 * GB - now * MB, HOUR, min_free=10 * GB)
    assert by_time[9 * MINUTE] is None
    assert by_time[10 * MINUTE].rate == by_time[HOUR].rate == -MB
    assert by_time[HOUR].seconds_left == 90_000 - HOUR


def test_idle_disk_is_steady_and_its_history_is_bounded():
    trend = trends(lambda now: GB, 72 * HOUR, every=72 * HOUR)[72 * HOUR]
    assert trend == (0, PERIODS[-1] * MINUTE, None)


@pytest.mark.parametrize("period", [20, 270, 5 * MINUTE, 47 * MINUTE, 3 * HOUR])
def test_steps_of_retention_are_no_trend(period):
    by_time = trends(lambda now: 50 * GB - sawtooth(now, period), 12 * HOUR, every=7 * MINUTE)
    settled = [trend for now, trend in by_time.items() if now > max(10 * MINUTE, 2 * period + 2 * MINUTE)]
    assert {(trend.rate, trend.seconds_left) for trend in settled} == {(0, None)}


def test_growth_is_measured_through_the_steps():
    by_time = trends(lambda now: 50 * GB - sawtooth(now, 5 * MINUTE) - now * MB / 10, 6 * HOUR)
    for now in range(HOUR, 6 * HOUR, MINUTE):
        assert by_time[now].rate == pytest.approx(-MB / 10, rel=0.2)


def test_flood_is_not_averaged_with_the_calm_before_it():
    def free_at(now):
        return 100 * GB - sawtooth(now, 5 * MINUTE) - max(0, now - 10 * HOUR) * 20 * MB

    trend = trends(free_at, 10 * HOUR + 6 * MINUTE, every=6 * MINUTE)[10 * HOUR + 6 * MINUTE]
    assert trend.rate == pytest.approx(-20 * MB, rel=0.1)
    assert trend.seconds == 10 * MINUTE


def test_flood_is_reported_soon_after_a_start():
    trend = trends(lambda now: 10 * GB - now * 20 * MB, 2 * MINUTE)[2 * MINUTE]
    assert (trend.rate, trend.seconds_left) == (-20 * MB, 380)


def test_deleted_stream_does_not_hide_that_the_disk_still_fills():
    by_time = trends(lambda now: 10 * GB - now * MB + (now > HOUR) * 40 * GB, 2 * HOUR)
    assert by_time[HOUR + 5 * MINUTE] is None
    assert by_time[HOUR + 12 * MINUTE].rate == by_time[2 * HOUR].rate == -MB


def test_disk_that_gains_space_is_never_full():
    trend = trends(lambda now: GB + now * MB, HOUR)[HOUR]
    assert (trend.rate, trend.seconds_left) == (MB, None)

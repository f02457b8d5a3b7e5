"""Estimates how fast the free space of a disk changes, and how long it will last.

Retention makes free space a sawtooth: it falls steadily, and rises in a step whenever segments are deleted.
The slope between two steps therefore predicts a full disk that never comes. So the trend compares the lowest
free space in the two halves of a period, and uses the shortest period whose change is too large for a step to
explain. A flood shows within minutes, whereas slow growth is averaged over up to two days.

A rise that is far larger than all others, as after the deletion of a stream, is not expected to repeat. The
history before it is ignored. The first step of retention looks the same, so it takes two to recognize them.

The history is kept only in memory. All times are seconds on a monotonic clock.

Tests: tests/broker/datadir/test_space_trend.py.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

SAMPLE_SECONDS = 60.0
# The periods that are tried, in samples. The shortest covers two default intervals of the cleaner.
PERIODS = (10, 20, 40, 60, 120, 240, 480, 960, 1440, 2880)
# A change below this share of the remaining space is averaged over a longer period.
_NEGLIGIBLE_SHARE = 0.01
# Before the history covers the shortest period, only a loss of this share of the remaining space is reported.
_URGENT_SHARE = 0.1
# A rise is unique if it is this many times larger than all others, except those of the nearest samples, into
# which the same deletion may extend.
_UNIQUE_FACTOR = 4
_NEAREST_SAMPLES = 2


class SpaceTrend(NamedTuple):
    """The change of free space in bytes per second, and the seconds over which it was measured.

    `seconds_left` is the time until messages are refused, or None unless the disk is filling.
    """

    rate: float
    seconds: float
    seconds_left: float | None


class _Sample(NamedTuple):
    start: float
    end: float
    lowest: int
    rise: int  # the most by which free space has exceeded an earlier measurement of the sample


class FreeSpaceHistory:
    """The free space of the last two days, in a sample for each minute."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque(maxlen=PERIODS[-1])
        self._current: _Sample | None = None
        self._free = 0

    def record(self, now: float, free: int) -> None:
        """Add a measurement. They should be at most a few seconds apart."""
        self._free = free
        start, _, lowest, rise = self._current or _Sample(now, now, free, 0)
        self._current = _Sample(start, now, min(lowest, free), max(rise, free - lowest))
        if now - start >= SAMPLE_SECONDS:
            self._samples.append(self._current)
            self._current = _Sample(now, now, free, 0)

    def trend(self, min_free: int) -> SpaceTrend | None:
        """Return the trend, or None if the history is too short. Messages are refused below `min_free`."""
        remaining = max(0, self._free - min_free)
        negligible = remaining * _NEGLIGIBLE_SHARE
        samples = _since_unique_rise(list(self._samples), negligible)
        if len(samples) < 2:
            return None
        step = max(sample.rise for sample in samples)
        # A loss of as much as remains counts whatever the steps are, because the next one may come too late.
        significant = max(negligible, min(2 * step, remaining))
        for period in PERIODS:
            half = min(period, len(samples)) // 2
            older, newer = samples[-2 * half : -half], samples[-half:]
            lowest = min(sample.lowest for sample in newer)
            change = lowest - min(sample.lowest for sample in older)
            if abs(change) > significant or period >= len(samples):
                break
        if len(samples) < PERIODS[0] and -change <= max(significant, remaining * _URGENT_SHARE):
            return None
        if abs(change) <= min(step / 4, significant):  # the low points of a sawtooth differ a little
            change = 0
        rate = change / (newer[-1].end - older[-1].end)
        seconds_left = max(0, min(lowest, self._free) - min_free) / -rate if rate < 0 else None
        return SpaceTrend(rate, newer[-1].end - older[0].start, seconds_left)


def _since_unique_rise(samples: Sequence[_Sample], negligible: float) -> Sequence[_Sample]:
    """Return the samples after the last rise that is not expected to repeat."""
    while samples:
        rises = [sample.rise for sample in samples]
        largest = max(rises)
        index = rises.index(largest)
        others = rises[: max(0, index - _NEAREST_SAMPLES)] + rises[index + _NEAREST_SAMPLES + 1 :]
        if largest <= max(negligible, _UNIQUE_FACTOR * max(others, default=0)):
            break
        samples = samples[index + 1 :]
    return samples

"""The times of syncs and commits are right or unknown, in bounded memory."""

from __future__ import annotations

import random

import pytest

from liftbridge.native._wire import OffsetTimeline

UNKNOWN = 0
MOST_ENTRIES = 1 << 16
SHARED_ENTRIES = 1 << 20


def filled(moves):
    line = OffsetTimeline()
    for end in range(1, moves + 1):
        line.record(end, end)
    return line


@pytest.mark.parametrize("seed", range(5))
def test_time_is_that_of_the_move_or_unknown(seed):
    chance, line, times = random.Random(seed), OffsetTimeline(), []
    for now in range(1, 300):
        if chance.random() < 0.1:
            end = max(0, len(times) + chance.randrange(-9, 9))
            line.continue_at(end)
            times = (times + [UNKNOWN] * 9)[:end]
        else:
            count = chance.randrange(1, 4)
            line.record(len(times) + count, now)
            times += [now] * count
            assert line.time_of(len(times) - count) == now
        assert all(line.time_of(offset) in (time, UNKNOWN) for offset, time in enumerate(times))
        assert line.time_of(len(times)) == UNKNOWN


def test_full_timeline_forgets_its_older_half():
    line, half = filled(MOST_ENTRIES + 1), MOST_ENTRIES // 2
    assert [line.time_of(offset) for offset in (0, half, half + 1)] == [UNKNOWN, UNKNOWN, half + 2]
    assert line.time_of(MOST_ENTRIES) == MOST_ENTRIES + 1


def test_all_timelines_share_a_budget_and_give_it_back():
    lines = [filled(MOST_ENTRIES) for _ in range(SHARED_ENTRIES // MOST_ENTRIES + 1)]
    assert lines[-1].time_of(0) == UNKNOWN
    assert lines[-1].time_of(MOST_ENTRIES - 1) == MOST_ENTRIES, "the newest moves are always known"
    del lines
    assert filled(MOST_ENTRIES).time_of(0) == 1

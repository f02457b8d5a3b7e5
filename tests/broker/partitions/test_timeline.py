"""The times of syncs and commits are right or unknown, in bounded memory."""

from __future__ import annotations

import itertools
import random

import pytest

from liftbridge.broker.partitions import timeline
from liftbridge.broker.partitions.timeline import FIRST_ENTRIES, UNKNOWN, Timeline


@pytest.fixture(autouse=True)
def ticks(monkeypatch):
    monkeypatch.setattr(timeline, "time_ns", itertools.count(1).__next__)


@pytest.mark.parametrize("seed", range(5))
def test_time_is_that_of_the_move_or_unknown(monkeypatch, seed):
    monkeypatch.setattr(timeline, "MAX_ENTRIES", 32)
    chance, line, times = random.Random(seed), Timeline(), []
    for _ in range(300):
        if chance.random() < 0.1:
            end = max(0, len(times) + chance.randrange(-9, 9))
            line.continue_at(end)
            times = (times + [UNKNOWN] * 9)[:end]
        else:
            count = chance.randrange(1, 4)
            line.note(len(times) + count)
            times += [timeline.time_ns() - 1] * count
            assert line.time_of(len(times) - count) == times[-1]
        assert all(line.time_of(offset) in (time, UNKNOWN) for offset, time in enumerate(times))
        assert line.time_of(len(times)) == UNKNOWN


def test_all_timelines_share_a_budget_and_give_it_back(monkeypatch):
    monkeypatch.setattr(Timeline, "shared_left", 100)
    lines = [Timeline() for _ in range(10)]
    for end, line in itertools.product(range(1, 500), lines):
        line.note(end)
    known = [sum(line.time_of(offset) != UNKNOWN for offset in range(500)) for line in lines]
    assert min(known) >= FIRST_ENTRIES // 2 and sum(known) <= 100 + 10 * FIRST_ENTRIES
    del line, lines
    assert Timeline.shared_left == 100

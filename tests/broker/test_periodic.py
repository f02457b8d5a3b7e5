"""Periodic checks share their wakeups, and keep their intervals."""

import pytest
import trio

from liftbridge.broker.periodic import next_check


async def checks(interval, count):
    times = []
    for _ in range(count):
        await trio.sleep_until(next_check(interval))
        times.append(trio.current_time())
    return times


@pytest.mark.parametrize("start", [0.03, 0.2, 0.44])
async def test_checks_meet_whenever_they_start(autojump_clock, start):
    await trio.sleep(start)
    assert (next_check(1), await checks(0.5, 4)) == (1, [0.5, 1, 1.5, 2])


async def test_rounding_errors_neither_repeat_nor_skip_a_check(autojump_clock):
    assert await checks(0.1, 100) == pytest.approx([number / 10 for number in range(1, 101)])


async def test_missed_checks_are_not_made_up(autojump_clock):
    await trio.sleep(9.99)
    assert await checks(1, 2) == [11, 12]

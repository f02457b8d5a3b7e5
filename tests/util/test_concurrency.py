"""`visit_all` gives what a loop would give, concurrently and within its limit."""

from __future__ import annotations

import anyio
import pytest
import trio
import trio.testing

from liftbridge.util.concurrency import visit_all


def in_virtual_time(main):
    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_results_are_in_order_and_the_limit_holds(backend):
    running, most = set(), 0

    async def visit(number):
        nonlocal most
        running.add(number)
        most = max(most, len(running))
        for _ in range(3 + -number % 7):
            await anyio.sleep(0)
        running.remove(number)
        return number * 2

    assert anyio.run(visit_all, visit, range(50), 8, backend=backend) == list(range(0, 100, 2))
    assert most == 8
    assert anyio.run(visit_all, visit, [], backend=backend) == []


def test_a_hundred_partitions_take_one_round():
    async def main():
        await visit_all(lambda _: trio.sleep(1), range(100))
        return trio.current_time()

    assert in_virtual_time(main) == 1


def test_the_error_of_the_earliest_item_is_raised_as_itself_and_later_visits_end():
    started, finished = set(), set()

    async def visit(number):
        started.add(number)
        await trio.sleep({0: 3, 1: 2, 2: 1}.get(number, 100))
        if number in (1, 2):
            raise ValueError(number)
        finished.add(number)

    async def main():
        with pytest.raises(ValueError, match="1"):
            await visit_all(visit, range(10), limit=5)
        return trio.current_time()

    assert in_virtual_time(main) == 3
    assert (started, finished) == ({0, 1, 2, 3, 4}, {0})


def test_all_items_can_be_visited_in_spite_of_errors():
    visited = []

    async def visit(number):
        await trio.sleep(10 - number)
        visited.append(number)
        raise ValueError(number)

    async def main():
        with pytest.raises(ValueError, match="0"):
            await visit_all(visit, range(10), limit=3, keep_going=True)

    in_virtual_time(main)
    assert sorted(visited) == list(range(10))


def test_an_interrupt_and_a_timeout_end_all_visits_at_once():
    async def interrupted(number):
        await trio.sleep(1 if number == 2 else 100)
        raise KeyboardInterrupt

    async def main():
        with pytest.raises(KeyboardInterrupt):
            await visit_all(interrupted, range(5))
        with pytest.raises(trio.TooSlowError), trio.fail_after(1):
            await visit_all(trio.sleep, [100] * 5, limit=2)
        return trio.current_time()

    assert in_virtual_time(main) == 2


def test_visits_are_protected_from_interrupts_exactly_if_their_caller_is():
    async def is_protected(_):
        return trio.lowlevel.currently_ki_protected()

    @trio.lowlevel.enable_ki_protection
    async def protected_caller():
        return await visit_all(is_protected, range(2))

    assert trio.run(protected_caller) == [True, True]
    assert trio.run(visit_all, is_protected, range(2)) == [False, False]

"""A wakeup reaches all waiting tasks, on Trio and on asyncio."""

from __future__ import annotations

import asyncio

import anyio
import pytest

from liftbridge.util.wakeup import Wakeup


@pytest.fixture(params=["trio", "asyncio"])
def run(request):
    # Other tests import trio-asyncio, which puts a loop of its own in the place of the usual one.
    options = {"loop_factory": asyncio.SelectorEventLoop} if request.param == "asyncio" else {}
    return lambda scenario: anyio.run(scenario, backend=request.param, backend_options=options)


def test_each_wakeup_wakes_all_waiting_tasks(run):
    async def scenario():
        wakeup, woken = Wakeup(), []

        async def wait(number):
            for _ in range(2):
                await wakeup.wait()
                woken.append(number)

        async with anyio.create_task_group() as tasks:
            for number in range(3):
                tasks.start_soon(wait, number)
            for round_ in (1, 2):
                await anyio.wait_all_tasks_blocked()
                assert len(woken) == 3 * (round_ - 1)
                wakeup.wake()
        assert sorted(woken) == [0, 0, 1, 1, 2, 2]

    run(scenario)


@pytest.mark.parametrize(("signal", "early_wakeups"), [(Wakeup.wake, 0), (Wakeup.set, 1)])
def test_only_set_is_remembered_and_several_calls_cause_one_wakeup(run, signal, early_wakeups):
    async def scenario():
        wakeup, woken = Wakeup(), []

        async def wait():
            while True:
                woken.append(await wakeup.wait())

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(wait)
            for expected in early_wakeups, early_wakeups + 1:
                signal(wakeup)
                signal(wakeup)
                await anyio.wait_all_tasks_blocked()
                assert (len(woken), wakeup.is_set) == (expected, False)
            tasks.cancel_scope.cancel()

    run(scenario)


@pytest.mark.parametrize("cancelled", [0, 1])
def test_cancelled_task_does_not_affect_the_others(run, cancelled):
    async def scenario():
        wakeup, woken = Wakeup(), []
        scopes = [anyio.CancelScope() for _ in range(3)]

        async def wait(number):
            with scopes[number]:
                await wakeup.wait_next()
                woken.append(number)

        async with anyio.create_task_group() as tasks:
            for number in range(3):
                tasks.start_soon(wait, number)
                await anyio.wait_all_tasks_blocked()
            scopes[cancelled].cancel()
            await anyio.wait_all_tasks_blocked()
            wakeup.wake()
        assert set(woken) == {0, 1, 2} - {cancelled}

    run(scenario)

"""Tasks that wait for the same condition are all woken."""

from __future__ import annotations

import anyio
from client_support import both_backends, run

from liftbridge.client._util.wakeups import ReusableEvent


@both_backends
def test_each_wakeup_wakes_all_waiting_tasks(backend):
    async def scenario():
        wakeup, woken = ReusableEvent(), []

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

    run(backend, scenario)

"""Work on thousands of partitions lets other tasks run and does not flood the log."""

import logging

import trio

from liftbridge.broker import time_slices
from liftbridge.broker.time_slices import (
    LINES_PER_PERIOD,
    PARTITIONS_PER_SLICE,
    BurstLogger,
    TaskPacer,
    in_slices,
)


async def test_other_tasks_run_between_slices():
    turns = 0

    async def other():
        nonlocal turns
        while True:
            turns += 1
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(other)
        items = list(range(5 * PARTITIONS_PER_SLICE))
        found = []
        async for item in in_slices(items):
            found.append(item)
            if items:
                items.pop()  # the caller may change its collection meanwhile
        nursery.cancel_scope.cancel()
    assert found == list(range(5 * PARTITIONS_PER_SLICE))
    assert turns >= 4


async def test_paced_tasks_continue_a_few_at_a_time():
    pacer, continued, most = TaskPacer(), [], 0

    async def task():
        await pacer.wait()
        continued.append(None)

    async with trio.open_nursery() as nursery:
        for _ in range(10 * PARTITIONS_PER_SLICE):
            nursery.start_soon(task)
        while (before := len(continued)) < 10 * PARTITIONS_PER_SLICE:
            await trio.lowlevel.checkpoint()
            most = max(most, len(continued) - before)
    assert most <= 2 * PARTITIONS_PER_SLICE  # the order of tasks within an iteration is random


def test_burst_of_lines_is_summed_up(caplog, monkeypatch):
    now = 100.0
    monkeypatch.setattr(time_slices.time, "monotonic", lambda: now)
    caplog.set_level(logging.DEBUG)
    burst = BurstLogger(logging.getLogger("liftbridge.test"))
    for number in range(LINES_PER_PERIOD + 10):
        burst.info("partition %d", number)
    now += 2.0
    burst.info("next")
    shown = [record.getMessage() for record in caplog.records if record.levelno == logging.INFO]
    assert shown[:LINES_PER_PERIOD] == [f"partition {number}" for number in range(LINES_PER_PERIOD)]
    assert shown[LINES_PER_PERIOD:] == [
        "10 more partitions have changed their roles; log level debug lists them",
        "next",
    ]

"""Which operations the controller may have on their way together."""

from __future__ import annotations

import uuid

import trio
import trio.testing

from liftbridge.broker.metadata.turns import OperationTurns
from liftbridge.core.metadata.stream_operations import EraseMessagesOperation


def erasure(partition):
    return EraseMessagesOperation("s", uuid.UUID(int=1), partition, (0,), 1, 0, ())


def beginnings(*operations):
    """Request turns of one second in this order, and return when each begins."""
    began = []

    async def take(turns, operation):
        async with turns.turn(operation):
            began.append(trio.current_time())
            await trio.sleep(1)

    async def main():
        turns = OperationTurns()
        async with trio.open_nursery() as tasks:
            for operation in operations:
                tasks.start_soon(take, turns, operation)
                await trio.testing.wait_all_tasks_blocked()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    return began


def test_only_erasures_in_different_partitions_overlap():
    assert beginnings(erasure(0), erasure(1), erasure(2)) == [0, 0, 0]
    assert beginnings(erasure(0), erasure(0)) == [0, 1]
    assert beginnings(None, None, erasure(0)) == [0, 1, 2]


def test_later_erasures_do_not_keep_another_operation_waiting():
    assert beginnings(erasure(0), erasure(1), None, erasure(2), erasure(3)) == [0, 0, 1, 2, 2]


def test_erasure_that_waits_for_its_partition_holds_up_no_other():
    assert beginnings(*(erasure(number // 2) for number in range(6))) == [0, 0, 0, 1, 1, 1]

"""Retries of failed replicas, on a simulated clock."""

from itertools import pairwise

import pytest
import trio

from liftbridge.broker.partition_health import PartitionHealthProblem
from liftbridge.broker.partitions.retry_scheduler import (
    FIRST_DELAY,
    MAX_CONCURRENT_RETRIES,
    MAX_DELAY,
    RESET_AFTER,
    ReplicaRetryScheduler,
)
from liftbridge.protocol.conditions import StatusCondition


class Failing:
    """A replica that works from some time on. `retries` has the start and the end of each."""

    def __init__(self, backoff, works_from):
        self.backoff = backoff
        self.works_from = works_from
        self.retried_failure = None
        self.closing = False
        self.retries = []

    async def fail(self):
        """Fail, and retry as the task of a replica does. Returns the delay of the first retry."""
        self.retried_failure, began, first = (
            PartitionHealthProblem(StatusCondition.DISK_FULL, "full"),
            trio.current_time(),
            len(self.retries),
        )
        while self.retried_failure is not None:
            with self.backoff.delay(self, self.retried_failure.cause):
                await trio.sleep_forever()
            await self.backoff.retry(self, self.attempt)
        return self.retries[first][0] - began

    async def attempt(self):
        began = trio.current_time()
        await trio.sleep(0.001)
        self.retries.append((began, trio.current_time()))
        if trio.current_time() >= self.works_from:
            self.retried_failure = None


async def test_delays_grow_up_to_a_limit(autojump_clock):
    replica = Failing(ReplicaRetryScheduler(), works_from=60)
    await replica.fail()
    delays = [later[0] - earlier[1] for earlier, later in pairwise(replica.retries)]
    assert delays[:6] == pytest.approx([0.5, 1, 2, 4, MAX_DELAY, MAX_DELAY])


async def test_delays_start_over_only_after_the_replica_has_worked_for_a_while(autojump_clock):
    replica = Failing(ReplicaRetryScheduler(), works_from=0)
    assert await replica.fail() == pytest.approx(FIRST_DELAY)
    assert await replica.fail() == pytest.approx(2 * FIRST_DELAY)
    await trio.sleep(RESET_AFTER + 1)
    assert await replica.fail() == pytest.approx(FIRST_DELAY)


async def test_replicas_are_retried_a_few_at_a_time_and_recover_together(autojump_clock):
    backoff = ReplicaRetryScheduler()
    replicas = [Failing(backoff, works_from=60) for _ in range(100)]
    async with trio.open_nursery() as nursery:
        for replica in replicas:
            nursery.start_soon(replica.fail)
            await trio.sleep(0 if replica in replicas[:50] else 0.1)
    assert max(len(replica.retries) for replica in replicas) < 17
    first_starts = [replica.retries[0][0] for replica in replicas]
    assert first_starts.count(min(first_starts)) == MAX_CONCURRENT_RETRIES
    recovered = [replica.retries[-1][1] for replica in replicas]
    assert max(recovered) - min(recovered) < 1

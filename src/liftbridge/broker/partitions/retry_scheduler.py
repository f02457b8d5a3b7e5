"""Schedules the retries of failed replicas.

A full disk, an I/O error or a lack of file descriptors can clear at any time, and the server
should recover without operator action. Retries use exponential backoff, which is reset once a
replica has worked for a while.

One cause often affects thousands of replicas, and each retry costs a thread and some reads. So only a few
run at a time, and the delays grow with the number of failed replicas. When one replica recovers, the others
with the same cause are retried at once.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from math import inf

import trio

from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.protocol.conditions import StatusCondition

FIRST_DELAY = 0.25
MAX_DELAY = 5.0
# The maximum delay for failures that only an operator can fix.
MAX_OPERATOR_DELAY = 30.0
NEEDS_OPERATOR = (StatusCondition.KEY_MISSING, StatusCondition.LOG_DAMAGED)
# The maximum delay grows by this many seconds for each failed replica, which limits the retries per second.
DELAY_PER_REPLICA = 0.01
# After this long without a retry, a replica's backoff is reset.
RESET_AFTER = 60.0
MAX_CONCURRENT_RETRIES = 8


class ReplicaRetryScheduler:
    """The scheduler for the retries of all failed replicas on a server.

    The task of a failed replica calls `delay` and `retry` alternately.
    """

    def __init__(self) -> None:
        self._last_retry: dict[PartitionReplica, tuple[float, float]] = {}  # (delay, time of the retry)
        self._waiting: dict[trio.CancelScope, StatusCondition] = {}
        self._limit = trio.Semaphore(MAX_CONCURRENT_RETRIES)
        self._retried_others_at: dict[StatusCondition, float] = {}

    @contextmanager
    def delay(self, partition: PartitionReplica, cause: StatusCondition) -> Iterator[None]:
        """Run the body of the `with` statement until the replica's backoff expires, and then cancel it."""
        failed = len(self._waiting) + self._limit.statistics().tasks_waiting
        longest = (MAX_OPERATOR_DELAY if cause in NEEDS_OPERATOR else MAX_DELAY) + DELAY_PER_REPLICA * failed
        # A successful retry does not reset the backoff, because a replica may fail again right afterwards.
        delay, retried_at = self._last_retry.get(partition, (0.0, -inf))
        delay = min(2 * delay, longest) if trio.current_time() < retried_at + RESET_AFTER else FIRST_DELAY
        with trio.move_on_after(delay) as scope:
            self._waiting[scope] = cause
            try:
                yield
            finally:
                del self._waiting[scope]
                self._last_retry[partition] = delay, trio.current_time()

    async def retry(self, partition: PartitionReplica, attempt: Callable[[], Awaitable[None]]) -> None:
        """Wait for a free retry slot and call `attempt`, unless the replica has recovered or is
        closing by then."""
        async with self._limit:
            problem = partition.retried_failure
            if problem is None:
                return
            await attempt()
        self._last_retry[partition] = self._last_retry[partition][0], trio.current_time()
        if partition.retried_failure is None and not partition.closing:
            self._retry_others(problem.cause)

    def discard(self, partition: PartitionReplica) -> None:
        """Forget a replica that is closed."""
        self._last_retry.pop(partition, None)

    def _retry_others(self, cause: StatusCondition) -> None:
        """Retry all other replicas with the same cause of failure now, since it has probably
        cleared for them too."""
        now = trio.current_time()
        if now >= self._retried_others_at.get(cause, -inf) + 1:
            self._retried_others_at[cause] = now
            for scope, its_cause in self._waiting.items():
                if its_cause is cause:
                    scope.cancel()

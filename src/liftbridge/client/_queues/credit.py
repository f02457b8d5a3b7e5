"""Flow control for a worker: how many jobs it requests, and from which partitions.

Short jobs must be prefetched into a buffer (the reserve), or the worker would spend most of its time waiting
for the network. Slow jobs must not be prefetched, because they would sit in the buffer while other workers
are idle. A worker therefore prefetches about 50 ms of work, and returns the excess to the queue if its jobs
turn out to be slower.

Credit is the number of jobs that a partition leader may send. It is divided among the partitions that have
jobs, round-robin if there is not enough for all. An empty partition keeps its unused credit (its `offer`), so
that its next job arrives immediately, but that credit does not count towards the worker's total.
"""

from __future__ import annotations

import math
from collections import deque

from liftbridge.client._queues.holdings import PartitionJobTracker

# A partition counts as empty if it sends no requested job within this many seconds, plus a margin for
# network latency.
_EMPTY_PARTITION_TIMEOUT = 0.02
_PREFETCH_SECONDS = 0.05  # seconds of work to prefetch
_STALL_SECONDS = 0.2  # seconds that excess prefetched jobs may wait before they are released
_RESERVE_TOLERANCE = 4  # prefetched jobs are released only above this multiple of the prefetch target
_MAX_RESERVE_BYTES = 16 << 20
# The maximum number of started jobs per partition, which bounds the results that must be resent after a
# reconnect.
_MAX_STARTED = 8_000


class CreditAllocator:
    """The allocator of one worker's credit, the number of jobs that leaders may send to it.

    Attributes:
        partitions: The partitions in round-robin order, starting with the next to get credit.
        duration: The moving average of a job's duration, in seconds.
        size: The typical size of a job, in bytes.
        patience: Seconds after which a partition that has credit but sends nothing counts as empty.
        started_at: When the last job was started.
    """

    def __init__(self, max_reserve: int) -> None:
        self._max_reserve = max_reserve
        self.partitions: deque[PartitionJobTracker] = deque()
        self.duration = math.inf
        self.size = 1.0
        self.patience = _EMPTY_PARTITION_TIMEOUT
        self.started_at = -math.inf

    def update_duration(self, seconds: float) -> None:
        """Add a job's duration to the moving average."""
        usual = self.duration
        self.duration = seconds if usual == math.inf else usual + (seconds - usual) / 8

    def update_patience(self, seconds: float) -> None:
        """Adapt `patience` to the measured round-trip time.

        Otherwise the partitions of a slow server would look empty, and the worker would add to the server's
        load by requesting jobs from all of them.
        """
        self.patience += (_EMPTY_PARTITION_TIMEOUT + 2 * min(seconds, _STALL_SECONDS) - self.patience) / 4

    def share(self, waiting: int, now: float, *, starving: bool = False) -> None:
        """Request more jobs, or release excess ones.

        Args:
            waiting: The number of tasks that are waiting for a job.
            starving: Whether those tasks have waited longer than `patience`. If so, a job is requested from
                every partition.
        """
        usable = [each for each in self.partitions if now < each.valid_until]
        reserved = sum([len(each.reserve) for each in usable])
        target = self._prefetch_target(waiting, now)
        if reserved > waiting + _RESERVE_TOLERANCE * target:
            slow = not target and max(self.duration, now - self.started_at) > _STALL_SECONDS
            self._give_back(usable, reserved - waiting - target, math.inf if slow else now)
            return
        usable = [each for each in usable if len(each.started) < _MAX_STARTED]
        busy = [each for each in usable if not each.offer or now < each.active_at + self.patience]
        job_count = waiting + target - reserved - sum([each.offer for each in busy])
        # Do not send a request if only a small fraction of the prefetch target is missing.
        if busy and job_count > target // _RESERVE_TOLERANCE:
            self._grant(busy[:job_count], job_count, now)
        if starving:
            for partition in usable:
                if not partition.offer:
                    partition.ask(1, now)

    def _prefetch_target(self, waiting: int, now: float) -> int:
        """Return the number of jobs that the worker should prefetch."""
        if not waiting and now > self.started_at + _STALL_SECONDS:
            return 0
        at_a_time = max(1, waiting + sum([each.running for each in self.partitions]))
        by_time = at_a_time * _PREFETCH_SECONDS / max(self.duration, 1e-9)
        return int(min(self._max_reserve, by_time, _MAX_RESERVE_BYTES / self.size))

    @staticmethod
    def _give_back(partitions: list[PartitionJobTracker], surplus: int, now: float) -> None:
        """Withdraw unused credit, and release up to `surplus` prefetched jobs.

        Only jobs that have waited for `_STALL_SECONDS` are released, because one slow job may be an outlier.
        """
        for partition in partitions:
            has_waited = now > partition.active_at + _STALL_SECONDS and not partition.expects_jobs
            count = min(surplus, len(partition.reserve)) if has_waited else 0
            if count or (partition.reserve and partition.offer):
                partition.give_back(count)
                surplus -= count

    def _grant(self, chosen: list[PartitionJobTracker], job_count: int, now: float) -> None:
        each_gets, rest = divmod(job_count, len(chosen))
        for index, partition in enumerate(chosen):
            partition.ask(each_gets + (index < rest), now)
        self.partitions.rotate(-1 - self.partitions.index(chosen[-1]))

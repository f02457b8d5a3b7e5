"""Flow control for a worker: how many jobs it requests, and from which partitions.

Short jobs must be prefetched into a buffer (the reserve), or the worker would spend most of its time waiting
for the network. Slow jobs must not be prefetched, because they would sit in the buffer while other workers
are idle. A worker therefore prefetches the work of its link's horizon (`protocol/adaptive_window.py`), but at
least 50 ms of it, and returns the excess to the queue if its jobs turn out to be slower. It asks for no more
bytes than the link has shown to deliver in that time, because the responses that keep its reserve valid wait
behind the jobs.

Credit is the number of jobs that a partition leader may send. It is divided among the partitions that have
jobs, round-robin if there is not enough for all. A request costs as much as dozens of short jobs, so credit
refills a few partitions completely instead of all of them a little. An empty partition keeps its unused
credit (its `offer`), so that its next job arrives immediately, but that does not count towards the total.
"""

from __future__ import annotations

import math
from collections import deque

from liftbridge.client._queues.holdings import PartitionJobTracker
from liftbridge.protocol.adaptive_window import AdaptiveWindow

# A partition counts as empty if it sends no requested job within this many seconds, plus a margin for
# network latency.
_EMPTY_PARTITION_TIMEOUT = 0.02
_PREFETCH_SECONDS = 0.05  # seconds of work to prefetch on a local network
# A job that takes longer than the horizon still gets a prefetched successor if it takes at most this many
# round trips. The worker then waits for the network for less than a twentieth of its time.
_SHORT_ROUND_TRIPS = 20
# A request that takes longer than this has waited for a server or for a handler that blocks the event loop.
_MAX_ROUND_TRIP = 0.5
_STALL_SECONDS = 0.2  # seconds that excess prefetched jobs may wait on a local network
_RESERVE_TOLERANCE = 4  # prefetched jobs are released only above this multiple of the prefetch target
_FIRST_RESERVE_BYTES = 256 << 10
_MAX_RESERVE_BYTES = 16 << 20
MAX_RESERVE = 5_000
# The maximum number of started jobs per partition, which bounds the results that must be resent after a
# reconnect.
_MAX_STARTED = 8_000


def _new_link() -> AdaptiveWindow:
    return AdaptiveWindow(_FIRST_RESERVE_BYTES, _MAX_RESERVE_BYTES)


class CreditAllocator:
    """The allocator of one worker's credit, the number of jobs that leaders may send to it.

    Args:
        max_reserve: The maximum number of prefetched jobs, or None for the default.

    Attributes:
        link: The round trip to the nearest leader, and the bytes of jobs that have arrived within a horizon.
        partitions: The partitions in round-robin order, starting with the next to get credit.
        duration: The moving average of a job's duration, in seconds.
        size: The typical size of a job, in bytes.
        patience: Seconds after which a partition that has credit but sends nothing counts as empty.
        started_at: When the last job was started.
    """

    def __init__(self, max_reserve: int | None) -> None:
        self._max_reserve = MAX_RESERVE if max_reserve is None else max_reserve
        self.partitions: deque[PartitionJobTracker] = deque()
        self.duration = math.inf
        self.size = 1.0
        self.patience = _EMPTY_PARTITION_TIMEOUT
        self.started_at = -math.inf
        self.link = _new_link()

    def on_call_opened(self) -> None:
        """Measure the link again, because the new call may take another route.

        A worker with running jobs keeps its estimate, because a handler may block the event loop.
        """
        if self.link.round_trip and not any(each.running for each in self.partitions):
            self.link = _new_link()

    def update_round_trip(self, seconds: float) -> None:
        """Report the time from a request to a response that acknowledges it. The shortest one counts."""
        self.link.on_idle_round_trip(min(seconds, _MAX_ROUND_TRIP))
        self.patience = max(self.patience, _EMPTY_PARTITION_TIMEOUT + 2 * self.link.round_trip)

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
        reserved = sum([each.prefetched for each in usable])
        target = self._prefetch_target(waiting, now)
        if reserved > waiting + _RESERVE_TOLERANCE * target:
            slow = not target and max(self.duration, now - self.started_at) > self._stall_seconds
            self._give_back(usable, reserved - waiting - target, math.inf if slow else now)
            return
        usable = [each for each in usable if len(each.started) < _MAX_STARTED]
        busy = [each for each in usable if not each.offer or now < each.active_at + self.patience]
        job_count = waiting + target - reserved - sum([each.offer for each in busy])
        # Do not send a request if only a small fraction of the prefetch target is missing.
        if busy and job_count > target // _RESERVE_TOLERANCE:
            self._grant(busy, job_count, math.ceil((waiting + target) / len(busy)), now)
        if starving:
            for partition in usable:
                if not partition.offer:
                    partition.ask(1, now)

    def _prefetch_target(self, waiting: int, now: float) -> int:
        """Return the number of jobs that the worker should prefetch."""
        if not waiting and now > self.started_at + self._stall_seconds:
            return 0
        link = self.link
        seconds = max(link.horizon, _PREFETCH_SECONDS)
        at_a_time = max(1, waiting + sum([each.running + each.awaiting for each in self.partitions]))
        by_time = at_a_time * seconds / max(self.duration, 1e-9)
        if self.duration < _SHORT_ROUND_TRIPS * link.round_trip:
            by_time = math.ceil(by_time)
        by_size = min(link.size * seconds / link.horizon, _MAX_RESERVE_BYTES) / self.size
        return int(min(self._max_reserve, by_time, by_size))

    @property
    def _stall_seconds(self) -> float:
        """How long a prefetched job may wait, which includes the job before it and its own replacement."""
        round_trip = self.link.round_trip
        return _STALL_SECONDS + 2 * (round_trip + min(self.duration, _SHORT_ROUND_TRIPS * round_trip))

    def _give_back(self, partitions: list[PartitionJobTracker], surplus: int, now: float) -> None:
        """Withdraw unused credit, and release up to `surplus` prefetched jobs.

        Only jobs that have waited for a while are released, because one slow job may be an outlier.
        """
        stall_seconds = self._stall_seconds
        for partition in partitions:
            has_waited = now > partition.active_at + stall_seconds and not partition.expects_jobs
            count = min(surplus, len(partition.reserve)) if has_waited else 0
            if count or (partition.reserve and partition.offer):
                partition.give_back(count)
                surplus -= count

    def _grant(self, busy: list[PartitionJobTracker], job_count: int, share: int, now: float) -> None:
        """Fill the emptiest partitions up to their `share` of the jobs, until `job_count` is used up."""
        for partition in sorted(busy, key=lambda each: each.prefetched + each.offer):
            count = min(job_count, share - partition.prefetched - partition.offer)
            partition.ask(count, now)
            job_count -= count
            if not job_count:
                break
        self.partitions.rotate(-1 - self.partitions.index(partition))

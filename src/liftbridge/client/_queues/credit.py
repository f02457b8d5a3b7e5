"""Decides how many jobs a worker asks for, and from which partitions.

Short jobs need a reserve, or the worker waits for the network most of the time. Slow jobs must not be in a
reserve, because other workers may be idle. So a worker keeps what it gets through in 50 ms, and gives back
what it has beyond that when its jobs turn out slower.

The partitions that have jobs share the credit, and take turns if there is not enough for each. An empty
partition keeps its offer, so that its next job comes at once, but that offer does not count.
"""

from __future__ import annotations

import math
from collections import deque

from liftbridge.client._queues.holdings import Holdings

_PATIENCE = 0.02  # seconds without a job, beyond the round trip, after which a partition counts as empty
_AHEAD = 0.05  # seconds of work in the reserve
_STALLED = 0.2  # seconds that jobs may wait in a reserve which is too large, or behind running jobs
_TOLERANCE = 4  # times the wanted reserve that a worker keeps, as the durations of jobs vary
_RESERVE_BYTES = 16 << 20
_MOST_STARTED = 8_000  # a leader that cannot store results gets no more than these in a new call


class Credit:
    """The credit of one worker.

    Attributes:
        partitions: the next one that gets credit is the first.
        duration: the usual seconds of a job.
        size: the usual bytes of a job.
        patience: seconds after which a partition that was asked and sends nothing counts as empty.
        started_at: when the last job was started.
    """

    def __init__(self, most_reserve: int) -> None:
        self._most_reserve = most_reserve
        self.partitions: deque[Holdings] = deque()
        self.duration = math.inf
        self.size = 1.0
        self.patience = _PATIENCE
        self.started_at = -math.inf

    def note_duration(self, seconds: float) -> None:
        """A job has taken so long."""
        usual = self.duration
        self.duration = seconds if usual == math.inf else usual + (seconds - usual) / 8

    def note_round_trip(self, seconds: float) -> None:
        """An answer has taken so long. To ask all partitions would make a slow server slower still."""
        self.patience += (_PATIENCE + 2 * min(seconds, _STALLED) - self.patience) / 4

    def share(self, waiting: int, now: float, *, starving: bool = False) -> None:
        """Ask for jobs or give some back.

        Args:
            waiting: how many tasks wait for a job.
            starving: they have waited for `patience`, so all partitions are asked.
        """
        usable = [each for each in self.partitions if now < each.valid_until]
        reserved = sum([len(each.reserve) for each in usable])
        ahead = self._ahead(waiting, now)
        if reserved > waiting + _TOLERANCE * ahead:
            slow = not ahead and max(self.duration, now - self.started_at) > _STALLED
            self._give_back(usable, reserved - waiting - ahead, math.inf if slow else now)
            return
        usable = [each for each in usable if len(each.started) < _MOST_STARTED]
        busy = [each for each in usable if not each.offer or now < each.active_at + self.patience]
        wanted = waiting + ahead - reserved - sum([each.offer for each in busy])
        # Small changes of a large reserve are not worth a request.
        if busy and wanted > ahead // _TOLERANCE:
            self._ask(busy[:wanted], wanted, now)
        if starving:
            for each in usable:
                if not each.offer:
                    each.ask(1, now)

    def _ahead(self, waiting: int, now: float) -> int:
        """How many jobs the worker should have in reserve."""
        if not waiting and now > self.started_at + _STALLED:
            return 0
        at_a_time = max(1, waiting + sum([each.running for each in self.partitions]))
        by_time = at_a_time * _AHEAD / max(self.duration, 1e-9)
        return int(min(self._most_reserve, by_time, _RESERVE_BYTES / self.size))

    @staticmethod
    def _give_back(partitions: list[Holdings], surplus: int, now: float) -> None:
        """Take no more jobs, and release those that have waited. One slow job among many proves nothing."""
        for each in partitions:
            has_waited = now > each.active_at + _STALLED and not each.expects_jobs
            count = min(surplus, len(each.reserve)) if has_waited else 0
            if count or (each.reserve and each.offer):
                each.give_back(count)
                surplus -= count

    def _ask(self, chosen: list[Holdings], wanted: int, now: float) -> None:
        each_gets, rest = divmod(wanted, len(chosen))
        for place, each in enumerate(chosen):
            each.ask(each_gets + (place < rest), now)
        self.partitions.rotate(-1 - self.partitions.index(chosen[-1]))

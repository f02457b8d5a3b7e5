"""Short jobs that a handler's thread may start by itself, one after the other.

Asking the event loop for each job would take many times as long as a short job does. The loop therefore
lends the thread some prefetched jobs. The thread takes the next one only after the previous one has
succeeded, so the jobs that are left tell the loop everything that has happened.

Invariants:
- The thread changes nothing but the loan's deque, and does that in one atomic step.
- A loan is recalled before anything depends on the state of its jobs: when the thread asks the loop for a job
  or sets a result, when jobs are lost, when the call ends, when the worker stops, and when its time is over.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from time import monotonic

from liftbridge.client._queues.holdings import DONE, JobDelivery


class JobLoan:
    """Prefetched jobs of the partition of `current`, which is running.

    Args:
        until: When the thread stops taking jobs, and its runner has to call `recall`.
        on_recall: Gets the job that is running when the loan ends.
    """

    def __init__(
        self, current: JobDelivery, count: int, until: float, on_recall: Callable[[JobDelivery], None]
    ) -> None:
        self._current = current
        self.until = until
        self._on_recall = on_recall
        holdings = current.holdings
        self._jobs: list[JobDelivery] = []
        reserve = holdings.reserve
        for _ in range(min(count, len(reserve))):
            if reserve[0].suspect:  # the leader must learn of a redelivered job before it starts
                break
            self._jobs.append(reserve.popleft())
        self._unstarted = deque(self._jobs)
        holdings.loans[self.recall] = len(self._jobs)

    def take(self) -> JobDelivery | None:
        """Report that the current job has succeeded, and return the next. None means that nothing changed."""
        try:
            return self._unstarted.popleft() if monotonic() < self.until else None
        except IndexError:
            return None

    def recall(self) -> None:
        """Take the remaining jobs back, and record the others. This runs in the event loop."""
        current = self._current
        holdings = current.holdings
        if holdings.loans.pop(self.recall, None) is None:
            return
        taken = len(self._jobs)
        with suppress(IndexError):
            while True:
                self._unstarted.pop()
                taken -= 1
        holdings.reserve.extendleft(reversed(self._jobs[max(taken - 1, 0) :]))
        if taken:
            holdings.finish(current, DONE)
            holdings.finish_unstarted(self._jobs[: taken - 1])
            current = holdings.start(monotonic())
        self._on_recall(current)

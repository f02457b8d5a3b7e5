"""The state of the jobs that a worker holds in one partition. This module does no I/O.

A job is first prefetched into a buffer called the reserve. It is then started and gets a result, which
the partition leader finally confirms. Requests are built from this state, so after a failure a new call
resends everything unconfirmed.

Invariants:
- Prefetched jobs are started only before `valid_until`, because after that time the leader may give them to
  other workers. The worker does not release such expired jobs either: the leader may have redelivered them to
  this worker, and the release would then apply to the new delivery.
- `started` contains each job from its start until its result is confirmed, or it is released or lost.
"""

from __future__ import annotations

import enum
import math
from collections import deque
from collections.abc import Callable
from itertools import repeat

from liftbridge.proto import queue_pb2
from liftbridge.util.wakeup import Wakeup

_MAX_CREDIT = 10_000  # the most unfinished jobs that a worker may request from one partition leader
_MAX_FAILURES_PER_REQUEST = 200  # keeps a request below about 200 KB
_MAX_REASON_BYTES = 1000


class JobResult(enum.Enum):
    """The result that a worker reports for a started job."""

    DONE = "done"
    RETRY = "retry"
    REJECT = "reject"
    RELEASE = "release"


DONE = JobResult.DONE  # an enum attribute lookup would double the cost of `finish`


class JobDelivery:
    """One delivery of a job to this worker."""

    __slots__ = ("began", "failure", "holdings", "lost", "message", "number", "offset", "result", "suspect")
    began: float
    failure: queue_pb2.Failure

    def __init__(self, holdings: PartitionJobTracker, message: queue_pb2.Job, number: int) -> None:
        self.holdings = holdings
        self.message = message
        self.offset = message.offset
        self.number = number or 1
        self.suspect = number > 0
        """Whether the job is a redelivery, and so may have crashed another worker."""
        self.result: JobResult | None = None
        self.lost = False

    @property
    def settled(self) -> bool:
        """Whether this started job has been confirmed, released or lost."""
        return self.holdings.started.get(self.offset) is not self

    def __str__(self) -> str:
        return f"job {self.offset} of {self.holdings}"


class PartitionJobTracker:
    """The jobs that a worker holds in one partition. Times come from `time.monotonic`.

    Attributes:
        running: The number of started jobs without a result.
        loans: The number of prefetched jobs in each loan (`loans.py`), by the function that recalls it.
        offer: The unused credit: how many more jobs the leader may send.
        active_at: When the leader last sent jobs, or got credit after having none.
        heard_at: The send time of the newest request that the leader has acknowledged.
        reserve_seconds: How long after `heard_at` the leader keeps the prefetched jobs for this worker.
        due: Wakes the sending task when `dirty` is set.
        awaiting: The number of tasks that are waiting for a confirmation.
        settling: Wakes the tasks that are waiting for a confirmation.
    """

    def __init__(self, stream: str, partition: int) -> None:
        self.stream = stream
        self.partition = partition
        self.reserve: deque[JobDelivery] = deque()
        self.started: dict[int, JobDelivery] = {}
        self.running = 0
        self.loans: dict[Callable[[], None], int] = {}
        self.offer = 0
        self.active_at = self.heard_at = self.valid_until = -math.inf
        self.reserve_seconds = 1.0
        self.sequence = 0
        self.dirty = False
        self.due = Wakeup()
        self.awaiting = 0
        self.settling = Wakeup()
        self._begun: list[JobDelivery] = []
        self._done: list[JobDelivery] = []
        self._failed: list[JobDelivery] = []
        self._released: list[JobDelivery] = []
        self._extend = False
        self._withdrawn = 0  # sequence number of an unacknowledged request that withdraws credit
        self._sent_at: deque[tuple[int, float]] = deque()
        self._unconfirmed: deque[tuple[int, list[JobDelivery]]] = deque()

    def __str__(self) -> str:
        return f"partition {self.partition} of stream {self.stream!r}"

    # Methods that the worker calls.

    def start(self, now: float) -> JobDelivery:
        """Remove the oldest prefetched job from the buffer, and mark it as started."""
        job = self.reserve.popleft()
        job.began = now
        self.started[job.offset] = job  # this may replace an earlier, failed delivery of the same job
        self.running += 1
        self._begun.append(job)
        if not self.dirty:
            self.mark_dirty()
        return job

    def finish(
        self, job: JobDelivery, result: JobResult, reason: str = "", after_ms: int | None = None
    ) -> None:
        """Record the result of a started job, unless it already has one or is lost."""
        if job.result is not None or job.lost:
            return
        job.result = result
        self.running -= 1
        if result is DONE:
            self._done.append(job)
        elif result is JobResult.RELEASE:
            self._released.append(job)
        else:
            text = reason[:_MAX_REASON_BYTES].encode(errors="backslashreplace")[:_MAX_REASON_BYTES]
            job.failure = queue_pb2.Failure(
                offset=job.offset, reason=text.decode(errors="ignore"), after_ms=after_ms
            )
            self._failed.append(job)
        if not self.dirty:
            self.mark_dirty()

    def finish_unstarted(self, jobs: list[JobDelivery]) -> None:
        """Record the success of lent jobs, which have never been marked as started."""
        for job in jobs:
            job.result = DONE
            self.started[job.offset] = job
        self._done += jobs

    @property
    def prefetched(self) -> int:
        return len(self.reserve) + (sum(self.loans.values()) if self.loans else 0)

    def recall_loans(self) -> None:
        for recall in reversed(list(self.loans)):  # which restores the order of the reserve
            recall()

    def ask(self, count: int, now: float) -> None:
        """Grant the leader credit for `count` more jobs."""
        if not self.offer:
            self.active_at = now
        self.offer += count
        self.mark_dirty()

    def give_back(self, count: int) -> None:
        """Release the newest `count` prefetched jobs, and withdraw all unused credit."""
        self._released += [self.reserve.pop() for _ in range(count)]
        if self.offer:
            self.offer = 0
            self._withdrawn = self.sequence + 1
            self._extend = True
        self.mark_dirty()

    @property
    def expects_jobs(self) -> bool:
        """Whether more jobs may still arrive from the leader.

        Releasing prefetched jobs at such a time would let the newer jobs run before them.
        """
        return bool(self.offer or self._withdrawn)

    def extend(self) -> None:
        """Schedule a request that renews this worker's hold on its prefetched jobs (`valid_until`)."""
        self._extend = True
        self.mark_dirty()

    def mark_dirty(self) -> None:
        """Wake the sending task to send the next request."""
        self.dirty = True
        self.due.wake()

    def working(self) -> list[queue_pb2.Started]:
        """Return the started jobs, whose leases must be extended. This is thread-safe."""
        jobs = self.started.copy().values()
        return [queue_pb2.Started(offset=job.offset, delivery=job.number) for job in jobs]

    # Requests and responses.

    def disconnect(self) -> None:
        """Reset the state after a call has ended, so that the next call resends all unconfirmed results."""
        self.recall_loans()
        self.reserve.clear()
        self.offer = self.sequence = self._withdrawn = 0
        self.valid_until = -math.inf
        self._sent_at.clear()
        self._unconfirmed.clear()
        self._begun = []
        jobs = self.started.values()
        self._done = [job for job in jobs if job.result is DONE]
        self._failed = [job for job in jobs if job.result in (JobResult.RETRY, JobResult.REJECT)]
        self._released = [job for job in jobs if job.result is JobResult.RELEASE]

    def request(self, now: float) -> queue_pb2.WorkRequest:
        """Build the next request. `dirty` stays set if some changes did not fit into it."""
        self.sequence += 1
        self._sent_at.append((self.sequence, now))
        done = self._done
        self._done = []
        done_offsets = [job.offset for job in done if not job.lost]
        request = queue_pb2.WorkRequest(
            sequence=self.sequence,
            start=[job.offset for job in self._begun if job.result is not DONE and not job.lost],
            done=done_offsets,
            credit=min(self.running + self.prefetched + self.offer, _MAX_CREDIT),
            extend=self._extend,
            unhurried=bool(done_offsets) and not (self.awaiting or self._failed),
        )
        failed = self._failed[:_MAX_FAILURES_PER_REQUEST]
        self._failed = self._failed[_MAX_FAILURES_PER_REQUEST:]
        for job in failed:
            if not job.lost:
                (request.retry if job.result is JobResult.RETRY else request.reject).append(job.failure)
        for job in self._released:
            if not job.lost:
                request.release.append(job.offset)
            if not job.settled:
                del self.started[job.offset]
        if done or failed:
            self._unconfirmed.append((self.sequence, done + failed))
        self._begun = []
        self._released = []
        self._extend = False
        self.dirty = bool(self._failed)
        return request

    def take(self, response: queue_pb2.WorkResponse, now: float) -> list[JobDelivery]:
        """Apply a response, and return the started jobs that it reports as lost."""
        lost = self._lose(set(response.lost)) if response.lost else []
        if received := response.received:
            if received >= self._withdrawn:
                self._withdrawn = 0
            while self._sent_at and self._sent_at[0][0] <= received:
                self.heard_at = self._sent_at.popleft()[1]
                self.valid_until = self.heard_at + self.reserve_seconds
        if confirmed := response.confirmed:
            self._confirm(confirmed)
        if messages := response.jobs:
            self.reserve.extend(map(JobDelivery, repeat(self), messages, response.deliveries or repeat(0)))
            self.offer = max(0, self.offer - len(messages))
            self.active_at = now
        return lost

    def _confirm(self, sequence: int) -> None:
        started = self.started
        while self._unconfirmed and self._unconfirmed[0][0] <= sequence:
            for job in self._unconfirmed.popleft()[1]:
                if started.get(job.offset) is job:
                    del started[job.offset]
        self.settling.wake()

    def _lose(self, offsets: set[int]) -> list[JobDelivery]:
        self.recall_loans()
        self.reserve = deque(job for job in self.reserve if job.offset not in offsets)
        lost = [self.started.pop(offset) for offset in offsets if offset in self.started]
        for job in (*lost, *(job for job in self._released if job.offset in offsets)):
            job.lost = True
        self.running -= sum(job.result is None for job in lost)
        self.mark_dirty()  # the next request must report that this worker now holds fewer jobs
        self.settling.wake()
        return lost

"""What a worker holds in one partition, and what it still has to tell the leader. No tasks, no sockets.

A job is in the reserve when it arrives, then it is started, then it has a result, and then that is confirmed.
The requests of a call are made from this state. So after a fault, a new call tells all that is unconfirmed.

Invariants:
- The reserve is used only before `valid_until`. Later the leader may have given its jobs to others. That also
  holds for giving it back: the leader may have sent the same jobs to this worker again.
- `started` has each job from its start until its result is confirmed, it is given back, or it is lost.
"""

from __future__ import annotations

import enum
import math
from collections import deque
from itertools import repeat

from liftbridge.client._util.wakeups import Wakeup
from liftbridge.proto import queue_pb2

MOST_HELD = 10_000  # the limit of the protocol for the credit
_FAILURES = 200  # in one request, which then has 200 KB at most
_REASON_BYTES = 1000


class Result(enum.Enum):
    """What the worker says about a started job."""

    DONE = "done"
    RETRY = "retry"
    REJECT = "reject"
    RELEASE = "release"


DONE = Result.DONE  # looking up a member takes as long as the rest of `finish`


class Delivery:
    """One delivery of a job to this worker."""

    __slots__ = ("began", "failure", "holdings", "lost", "message", "number", "offset", "result", "suspect")
    began: float
    failure: queue_pb2.Failure

    def __init__(self, holdings: Holdings, message: queue_pb2.Job, number: int) -> None:
        self.holdings = holdings
        self.message = message
        self.offset = message.offset
        self.number = number or 1
        self.suspect = number > 0
        """Whether the job may have ended another worker."""
        self.result: Result | None = None
        self.lost = False

    @property
    def settled(self) -> bool:
        """Whether the leader has nothing more to say about this started job."""
        return self.holdings.started.get(self.offset) is not self

    def __str__(self) -> str:
        return f"job {self.offset} of {self.holdings}"


class Holdings:
    """The jobs of one partition. Times are those of `time.monotonic`.

    Attributes:
        running: how many started jobs have no result.
        offer: how many more jobs the leader may send.
        active_at: when it was last asked for jobs that it did not owe, or sent some.
        heard_at: when the newest request was sent that the leader has read.
        reserve_seconds: how long after that the leader leaves the reserve alone.
        due: wakes the sender when `dirty` is set.
        awaiting: how many tasks wait for a confirmation.
        settling: wakes those who wait for a confirmation.
    """

    def __init__(self, stream: str, partition: int) -> None:
        self.stream = stream
        self.partition = partition
        self.reserve: deque[Delivery] = deque()
        self.started: dict[int, Delivery] = {}
        self.running = 0
        self.offer = 0
        self.active_at = self.heard_at = self.valid_until = -math.inf
        self.reserve_seconds = 1.0
        self.sequence = 0
        self.dirty = False
        self.due = Wakeup()
        self.awaiting = 0
        self.settling = Wakeup()
        self._begun: list[Delivery] = []
        self._done: list[Delivery] = []
        self._failed: list[Delivery] = []
        self._released: list[Delivery] = []
        self._extend = False
        self._withdrawn = 0  # the request that ends an offer, until the leader has read it
        self._sent_at: deque[tuple[int, float]] = deque()
        self._unconfirmed: deque[tuple[int, list[Delivery]]] = deque()

    def __str__(self) -> str:
        return f"partition {self.partition} of stream {self.stream!r}"

    # What the worker does.

    def start(self, now: float) -> Delivery:
        """Start the first job of the reserve."""
        job = self.reserve.popleft()
        job.began = now
        self.started[job.offset] = job  # an earlier delivery has failed, and the leader knows that
        self.running += 1
        self._begun.append(job)
        if not self.dirty:
            self.tell()
        return job

    def finish(self, job: Delivery, result: Result, reason: str = "", after_ms: int | None = None) -> None:
        """Note the result of a started job. Does nothing if it has one, or is lost."""
        if job.result is not None or job.lost:
            return
        job.result = result
        self.running -= 1
        if result is DONE:
            self._done.append(job)
        elif result is Result.RELEASE:
            self._released.append(job)
        else:
            text = reason[:_REASON_BYTES].encode(errors="backslashreplace")[:_REASON_BYTES]
            job.failure = queue_pb2.Failure(
                offset=job.offset, reason=text.decode(errors="ignore"), after_ms=after_ms
            )
            self._failed.append(job)
        if not self.dirty:
            self.tell()

    def ask(self, count: int, now: float) -> None:
        """Let the leader send so many more jobs."""
        if not self.offer:
            self.active_at = now
        self.offer += count
        self.tell()

    def give_back(self, count: int) -> None:
        """Release the newest jobs of the reserve, and ask for no more."""
        self._released += [self.reserve.pop() for _ in range(count)]
        if self.offer:
            self.offer, self._withdrawn = 0, self.sequence + 1
            self._extend = True
        self.tell()

    @property
    def expects_jobs(self) -> bool:
        """Whether jobs may be on their way. They would overtake those that are released now."""
        return bool(self.offer or self._withdrawn)

    def extend(self) -> None:
        """Ask the leader for an answer, which keeps the reserve valid."""
        self._extend = True
        self.tell()

    def tell(self) -> None:
        """Have a request sent."""
        self.dirty = True
        self.due.wake()

    def working(self) -> list[queue_pb2.Started]:
        """The jobs whose lease has to last. Any thread may call this."""
        jobs = self.started.copy().values()
        return [queue_pb2.Started(offset=job.offset, delivery=job.number) for job in jobs]

    # The call.

    def disconnect(self) -> None:
        """The call has ended. The next one has to tell all results again."""
        self.reserve.clear()
        self.offer = self.sequence = self._withdrawn = 0
        self.valid_until = -math.inf
        self._sent_at.clear()
        self._unconfirmed.clear()
        self._begun = []
        jobs = self.started.values()
        self._done = [job for job in jobs if job.result is DONE]
        self._failed = [job for job in jobs if job.result in (Result.RETRY, Result.REJECT)]
        self._released = [job for job in jobs if job.result is Result.RELEASE]

    def request(self, now: float) -> queue_pb2.WorkRequest:
        """Return the next request. `dirty` stays set if there is more to tell."""
        self.sequence += 1
        self._sent_at.append((self.sequence, now))
        done, self._done = self._done, []
        done_offsets = [job.offset for job in done if not job.lost]
        request = queue_pb2.WorkRequest(
            sequence=self.sequence,
            start=[job.offset for job in self._begun if job.result is not DONE and not job.lost],
            done=done_offsets,
            credit=min(self.running + len(self.reserve) + self.offer, MOST_HELD),
            extend=self._extend,
            unhurried=bool(done_offsets) and not (self.awaiting or self._failed),
        )
        failed, self._failed = self._failed[:_FAILURES], self._failed[_FAILURES:]
        for job in failed:
            if not job.lost:
                (request.retry if job.result is Result.RETRY else request.reject).append(job.failure)
        for job in self._released:
            if not job.lost:
                request.release.append(job.offset)
            if not job.settled:
                del self.started[job.offset]
        if done or failed:
            self._unconfirmed.append((self.sequence, done + failed))
        self._begun, self._released, self._extend = [], [], False
        self.dirty = bool(self._failed)
        return request

    def take(self, response: queue_pb2.WorkResponse, now: float) -> list[Delivery]:
        """Handle a response. Returns the started jobs that are lost."""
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
            self.reserve.extend(map(Delivery, repeat(self), messages, response.deliveries or repeat(0)))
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

    def _lose(self, offsets: set[int]) -> list[Delivery]:
        self.reserve = deque(job for job in self.reserve if job.offset not in offsets)
        lost = [self.started.pop(offset) for offset in offsets if offset in self.started]
        for job in (*lost, *(job for job in self._released if job.offset in offsets)):
            job.lost = True
        self.running -= sum(job.result is None for job in lost)
        self.tell()  # the credit has changed
        self.settling.wake()
        return lost

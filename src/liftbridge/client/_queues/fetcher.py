"""The core of a worker: it takes jobs from all partitions of a stream and reports their results.

The leader counts a delivery towards `max_deliver` only when the worker notifies it that the job has started.
A job that crashed the process before this start notice was sent would be redelivered forever, so `take` waits
until the notice is written to the socket. For very short jobs, that wait would take longer than the job
itself. Their notices are therefore batched every 2 ms, or 10 ms for those of `loans.py`, unless the job is a
redelivery.

Invariants:
- When the block exits, every started job has a result, and the leaders were given time to store it. If they
  have not, an orderly end (`_util/endings.py`) raises an error.
- No job is started after `stop`.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from time import monotonic

import anyio
import anyio.abc

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._queues.calls import ReconnectingWorkerCall
from liftbridge.client._queues.credit import CreditAllocator
from liftbridge.client._queues.holdings import DONE, JobDelivery, JobResult, PartitionJobTracker
from liftbridge.client._queues.leases import LeaseRenewalThread, poll_interval
from liftbridge.client._queues.loans import JobLoan
from liftbridge.client._queues.outcomes import is_shutdown, reason_of
from liftbridge.client._subscribe.partition_watch import PartitionWatcher
from liftbridge.client._tracing.tracing import spans_of
from liftbridge.client._util.background import ScopedTask, protected
from liftbridge.client._util.endings import is_orderly
from liftbridge.client._util.exit_status import fail_at_exit
from liftbridge.client._util.hooks import report
from liftbridge.client.errors import (
    ClientClosedError,
    JobLostError,
    LiftbridgeError,
    Reason,
    UnavailableError,
)
from liftbridge.client.options import Options
from liftbridge.client.values import StreamInfo
from liftbridge.proto import queue_pb2
from liftbridge.protocol.partition_order import in_order_of_reader
from liftbridge.util.wakeup import Wakeup

logger = logging.getLogger("liftbridge.client")

# Jobs shorter than this may start before the leader has been notified of their start.
_SHORT_JOB_SECONDS = 0.0005
# The longest that the start notifications of short jobs are held back for batching.
_NOTICE_BATCH_SECONDS = 0.002
_LOAN_SECONDS = 0.01  # the same for lent jobs, which also have to wait for a switch of threads
_STARTUP_WAIT = 1.0  # seconds to wait for the other leaders once one has responded
_CLIENT_CLOSED = "the client of the worker is closed"
_LEFT_WITHOUT_RESULT = "the worker left its `queue` block without giving the job a result"


class WorkerJobFetcher:
    """One worker's source of jobs, which runs during the `opened` block.

    Args:
        opening: The first request of each `Work` call, with the stream, the group and the queue settings.
        max_reserve: The maximum number of prefetched jobs, or None for the default.

    Attributes:
        stopped: Whether `take` has stopped returning jobs.
        timeout: Seconds that a job may run. It is infinite unless the code that runs the jobs
            enforces a limit.
        failure: The error that ended the worker.
        spans: The worker's spans, or None without tracing. Creating a `Job` starts its span.
    """

    def __init__(
        self,
        router: RpcRouter,
        options: Options,
        watch: PartitionWatcher,
        opening: queue_pb2.Open,
        max_reserve: int | None,
    ) -> None:
        self._router = router
        self._options = options
        self._on_handled = options.on_handled
        self._watch = watch
        self.opening = opening
        self.credit = CreditAllocator(max_reserve)
        self.stopped = False
        self.timeout = math.inf
        spans = spans_of(options)
        self.spans = None if spans is None else spans.jobs(opening.group, opening.worker)
        self._calls: dict[int, ReconnectingWorkerCall] = {}
        self._tasks: anyio.abc.TaskGroup | None = None
        self._created = 0
        self._ready: deque[PartitionJobTracker] = deque()  # partitions that may have prefetched jobs
        self._sleepers: deque[anyio.Event] = deque()
        self._waiting = 0  # tasks waiting in `take`, including woken ones that have not run yet
        self._waiting_since = self._batch_end = -math.inf
        self.failure: LiftbridgeError | None = None
        self._running = 0  # calls whose tasks have not ended
        self._changed = Wakeup()
        self._closed = False
        self._is_client_closing = False
        self._leave_deadline = math.inf  # shared by the closing client and the exit of the block

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[WorkerJobFetcher]:
        """Run the worker during an `async with` block. On exit, `abandon` handles the unfinished jobs."""
        self._router.forget(self.opening.stream)
        info = await self._router.stream(self.opening.stream)
        self._created = info.creation_timestamp
        async with ScopedTask(self._router.tasks, lambda: self._run(info)):
            leases = LeaseRenewalThread(self._router, self._calls, self.opening, lambda: self.timeout)
            must_store = True
            try:
                await self._wait_for_leaders()
                self._watch.begin(info.name, self._add_partitions)
                yield self
            except BaseException as error:
                must_store = is_orderly(error)
                self.abandon(error, is_shutdown=is_shutdown(error))
                raise
            else:
                self.abandon(None, is_shutdown=False)
            finally:
                self._watch.end(self._add_partitions)
                if self.spans is not None:
                    self.spans.end_all()
                    self.spans.leave()
                with anyio.CancelScope(shield=True):
                    try:
                        await self._leave(must_store=must_store)
                    finally:
                        await leases.stop()

    async def close_with_client(self) -> None:
        """Store the results and release the other jobs, because the client closes while the block is open."""
        was_stopped = self.stopped
        self.release_started()
        self._is_client_closing = not was_stopped
        await self._leave(must_store=True)

    # Methods called on behalf of the application.

    async def take(self) -> JobDelivery | None:
        """Start and return the next job, or None after `stop`. Raises the error that ended the worker."""
        credit, ready = self.credit, self._ready
        while not self.stopped:
            now = monotonic()
            while ready and not (ready[0].reserve and now < ready[0].valid_until):
                ready.popleft()  # the partition is put back when its leader sends more jobs
            if not ready:
                await self._wait(now)
                continue
            job = ready[0].start(now)
            credit.started_at = now
            if credit.duration < _SHORT_JOB_SECONDS and now < self._batch_end and not job.suspect:
                return job  # the next job comes from the same partition, so that one request reports both
            ready.rotate(-1)
            if await self._announce(job):
                return job
        if self.failure is not None:
            raise self.failure
        if self._is_client_closing:
            raise ClientClosedError(_CLIENT_CLOSED)
        return None

    def lend(self, job: JobDelivery, on_recall: Callable[[JobDelivery], None]) -> JobLoan | None:
        """Return short jobs with which the thread that runs `job` may continue, if there are any.

        `on_recall` gets the job that the thread is running when the loan ends.
        """
        holdings, credit = job.holdings, self.credit
        is_observed = self.spans is not None or self._on_handled is not None  # these need each job's times
        if is_observed or credit.duration >= _SHORT_JOB_SECONDS or not holdings.reserve or self._waiting:
            return None

        def recalled(current: JobDelivery) -> None:
            credit.started_at = max(credit.started_at, current.began)
            if holdings.reserve:
                self._offer(holdings, len(holdings.reserve))
            on_recall(current)

        count = int(_NOTICE_BATCH_SECONDS / max(credit.duration, 1e-6))
        return JobLoan(job, count, min(job.began + _LOAN_SECONDS, holdings.valid_until), recalled)

    def finish(self, job: JobDelivery, error: BaseException | None, seconds: float | None = None) -> None:
        """Record a handler's success or error as its job's result, unless the handler has set one itself.

        `seconds` is the time that the handler took, if that is less than the time since the job's start.
        """
        self.credit.update_duration(monotonic() - job.began if seconds is None else seconds)
        if self._on_handled is not None:
            self._report_handled(job, error)
        if error is None:
            job.holdings.finish(job, DONE)
        else:
            job.holdings.finish(job, JobResult.RETRY, reason_of(error))
        if self.spans is not None:
            self.spans.end(job, error)

    async def settle(
        self, job: JobDelivery, result: JobResult, reason: str = "", after_ms: int | None = None
    ) -> None:
        """Set a job's result, and wait until the leader has stored it. Raises the errors that `Job` lists."""
        self._router.tasks.check_loop()
        job.holdings.recall_loans()
        if job.result is JobResult.RELEASE:
            raise ClientClosedError(
                f"{job} was given back when its worker ended: finish it inside the block of `client.queue`"
            )
        if job.result is not None and job.result is not result:
            raise ValueError(f"{job} has the result {job.result.value!r} already")
        if self._on_handled is not None:
            is_done = result is JobResult.DONE
            self._report_handled(job, None if is_done else LiftbridgeError(f"{result.value}: {reason}"))
        job.holdings.finish(job, result, reason, after_ms)
        if self.spans is not None:
            self.spans.end(job)
        job.holdings.awaiting += 1
        try:
            while not job.settled:
                if self.failure is not None or self._closed:
                    raise self.failure or ClientClosedError(
                        f"the worker ended before the result of {job} was stored"
                    )
                await job.holdings.settling.wait()
        finally:
            job.holdings.awaiting -= 1
        self.credit.update_duration(monotonic() - job.began)
        if job.lost:
            raise JobLostError(_lost_job_text(job))

    def _report_handled(self, job: JobDelivery, error: BaseException | None) -> None:
        if job.result is None:  # otherwise the handler has set the result, which was reported then
            seconds = monotonic() - job.began
            report(self._on_handled, job.holdings.stream, job.holdings.partition, 1, seconds, error)

    def stop(self) -> None:
        """Stop starting jobs, and release the prefetched ones."""
        self.stopped = True
        for holdings in self.credit.partitions:
            holdings.recall_loans()
        self._rebalance_credit()
        self._wake(len(self._sleepers))

    def release_started(self) -> None:
        """Stop, and release the started jobs that have no result, for a graceful shutdown."""
        self.stop()
        for job in self._unfinished():
            job.holdings.finish(job, JobResult.RELEASE)

    def abandon(self, error: BaseException | None, *, is_shutdown: bool) -> None:
        """Handle the jobs that are still unfinished when the `opened` block exits.

        A graceful shutdown returns them to the queue. In all other cases they fail.
        """
        if isinstance(error, GeneratorExit):  # the block is inside a generator that was closed early
            error = None
        if is_shutdown or (error is None and self.stopped):
            self.release_started()
            return
        self.stop()
        for job in self._unfinished():
            if error is None:
                job.holdings.finish(job, JobResult.RETRY, _LEFT_WITHOUT_RESULT, after_ms=0)
            else:
                self.finish(job, error)

    def _unfinished(self) -> list[JobDelivery]:
        return [job for each in self.credit.partitions for job in each.started.values() if job.result is None]

    # Taking jobs.

    async def _wait(self, now: float) -> None:
        self._router.tasks.check_loop()
        if not self._waiting:
            self._waiting_since = now
        woken = anyio.Event()
        self._sleepers.append(woken)
        self._waiting += 1
        try:
            self._rebalance_credit()
            if len(self._sleepers) == 1 and not all(each.offer for each in self.credit.partitions):
                with anyio.move_on_after(self.credit.patience):
                    await woken.wait()
                if not woken.is_set():
                    self._rebalance_credit()  # no job arrived, so request jobs from the other partitions too
            if not woken.is_set():
                await woken.wait()
        except BaseException:
            if woken.is_set():
                self._wake(1)  # pass the wakeup on to another task
            else:
                self._sleepers.remove(woken)
            raise
        finally:
            self._waiting -= 1
        self._waiting_since = monotonic()
        self._batch_end = self._waiting_since + _NOTICE_BATCH_SECONDS

    def _offer(self, holdings: PartitionJobTracker, count: int) -> None:
        """Let `take` find `count` more jobs in a partition's reserve."""
        if holdings not in self._ready:
            self._ready.append(holdings)
        self._wake(count)

    def _wake(self, count: int) -> None:
        for _ in range(min(count, len(self._sleepers))):
            self._sleepers.popleft().set()

    async def _announce(self, job: JobDelivery) -> bool:
        """Notify the leader that a job is starting, and wait until that request is written to the socket.

        If the write fails or the job may no longer be run, release the job and return False.
        """
        holdings = job.holdings
        usable = False
        try:
            written = await self._calls[holdings.partition].written()
            job.began = monotonic()
            self._batch_end = job.began + _NOTICE_BATCH_SECONDS
            usable = written and job.began < holdings.valid_until and not job.lost and not self.stopped
        finally:
            if not usable:
                holdings.finish(job, JobResult.RELEASE)
        return usable

    def _rebalance_credit(self) -> None:
        now = monotonic()
        if not self.stopped:
            starving = bool(self._sleepers) and now >= self._waiting_since + self.credit.patience
            self.credit.share(self._waiting, now, starving=starving)
            return
        for holdings in self.credit.partitions:
            if now < holdings.valid_until and (holdings.reserve or holdings.offer):
                holdings.give_back(len(holdings.reserve))

    def _on_response(
        self, holdings: PartitionJobTracker, response: queue_pb2.WorkResponse, size: int
    ) -> None:
        now = monotonic()
        was_usable = now < holdings.valid_until
        for job in holdings.take(response, now):
            if job.result is not JobResult.RELEASE:
                logger.warning("%s", _lost_job_text(job))
        if was_usable and response.received:
            self.credit.update_round_trip(now - holdings.heard_at)
        elif response.HasField("opened"):
            self.credit.on_call_opened()
            holdings.extend()  # this measures the round trip, which the opening of a queue does not
        if arrived := len(response.jobs):
            self.credit.size = size / arrived
            self.credit.link.on_delivered(size, now)
        elif was_usable:  # other responses may have waited for jobs
            self.credit.update_patience(now - holdings.heard_at)
        if holdings.reserve:
            self._offer(holdings, arrived if was_usable else len(holdings.reserve))
        if not was_usable:
            self._changed.wake()
        if not was_usable or arrived > self._waiting:
            self._rebalance_credit()

    # Background tasks.

    async def _run(self, info: StreamInfo) -> None:
        try:
            async with anyio.create_task_group() as self._tasks:
                self._add_partitions(info)
                self.opening.new_only = False  # partitions that are added later are read from their start
                await self._tick()
        finally:
            self._closed = True
            self._fail(None if self.stopped else ClientClosedError(_CLIENT_CLOSED))

    def _add_partitions(self, info: StreamInfo) -> None:
        """Open a call for each partition that has none yet."""
        assert self._tasks is not None
        if self.stopped or info.creation_timestamp != self._created:
            return
        added = sorted(info.partitions.keys() - self._calls.keys())
        for number in in_order_of_reader(added, self.opening.worker):
            opening = queue_pb2.Open()
            opening.CopyFrom(self.opening)
            opening.partition = number
            call = ReconnectingWorkerCall(
                self._router, self._options, info, opening, self._rebalance_credit, self._on_response
            )
            self._calls[number] = call
            self.credit.partitions.append(call.holdings)
            self._running += 1
            self._tasks.start_soon(protected(self._serve), call)

    async def _serve(self, call: ReconnectingWorkerCall) -> None:
        try:
            await call.run()
        except LiftbridgeError as error:
            self._fail(error)
        finally:
            self._running -= 1
            self._changed.wake()

    def _fail(self, error: LiftbridgeError | None) -> None:
        """Stop the worker with an error, and wake all waiting tasks."""
        self.failure = self.failure or error
        self.stop()
        self._changed.wake()
        for holdings in self.credit.partitions:
            holdings.settling.wake()

    async def _tick(self) -> None:
        pause = poll_interval(self.opening)
        while True:
            await anyio.sleep(pause)
            now = monotonic()
            for call in self._calls.values():
                call.extend_if_due(now)
            self._rebalance_credit()

    async def _wait_for_leaders(self) -> None:
        """Wait until the partition leaders have accepted the worker. After a timeout, one is enough."""
        calls = self._calls.values()
        # With `start="new"`, the caller relies on getting every later message, so wait longer.
        for_all = self._options.timeout if self.opening.new_only else _STARTUP_WAIT
        for enough, seconds in ((any, self._options.timeout), (all, for_all)):
            with anyio.move_on_after(seconds):
                while not self.stopped and not (calls and enough(call.live for call in calls)):
                    await self._changed.wait()
            if self.failure is not None:
                raise self.failure
            if not any(call.live for call in calls):
                text = f"no leader of stream {self.opening.stream!r} has answered the worker"
                faults = (call.fault for call in calls if call.fault is not None)
                raise next(faults, UnavailableError.of(Reason.UNAVAILABLE, text))

    async def _leave(self, *, must_store: bool) -> None:
        """Wait until the leaders have stored the results. With `must_store`, raise if they have not."""
        for call in self._calls.values():
            call.leave()
        self._leave_deadline = min(self._leave_deadline, anyio.current_time() + self._options.timeout)
        with anyio.CancelScope(deadline=self._leave_deadline):
            while self._running and not self._closed:
                await self._changed.wait()
        if unconfirmed := sum(len(holdings.started) for holdings in self.credit.partitions):
            logger.warning(
                "the worker of stream %r ends, and results of %d jobs are not stored: they will be rerun",
                self.opening.stream,
                unconfirmed,
            )
        # A released job returns to the queue anyway, and a failed worker has an error of its own.
        started = (job for holdings in self.credit.partitions for job in holdings.started.values())
        unstored = sum(job.result is not JobResult.RELEASE and not job.lost for job in started)
        if not (unstored and must_store):
            return
        text = (
            f"the worker of stream {self.opening.stream!r} has ended before the results of {unstored} "
            "jobs were stored, so they may run again (see `liftbridge cluster status`)"
        )
        if self._router.tasks.loop_has_ended:  # such a loop discards exceptions
            fail_at_exit(text)
        elif self.failure is None:
            raise UnavailableError.of(Reason.UNAVAILABLE, text, may_have_run=True)


def _lost_job_text(job: JobDelivery) -> str:
    return (
        f"{job} was taken from this worker, and its result does not count: the queue was purged, or the "
        "server has not heard of the worker for the time of its lease. In that case another worker gets the "
        "job; a longer `lease` prevents that"
    )

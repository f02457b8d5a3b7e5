"""The jobs of one worker from all partitions of a stream: takes them, and reports their results.

Only a job that the leader knows as started counts as delivered, and a job may end its process. So `take`
waits until the socket has the start. That would take longer than very short jobs themselves. Those are told
together every 2 ms, unless the leader says that another worker has had them.

Invariants:
- When the block is left, each started job has a result, and the leaders were given time to store them.
- No job is started after `stop`.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from time import monotonic

import anyio
import anyio.abc

from liftbridge.client._connections.routing import Router
from liftbridge.client._queues.calls import WorkCall
from liftbridge.client._queues.credit import Credit
from liftbridge.client._queues.holdings import Delivery, Holdings, Result
from liftbridge.client._queues.leases import Leases, look_interval
from liftbridge.client._queues.outcomes import is_shutdown, reason_of
from liftbridge.client._subscribe.partition_watch import PartitionWatch
from liftbridge.client._tracing.tracing import spans_of
from liftbridge.client._util.background import Job as Task
from liftbridge.client._util.background import protected
from liftbridge.client._util.wakeups import Wakeup
from liftbridge.client.errors import (
    ClientClosedError,
    JobLostError,
    LiftbridgeError,
    RpcError,
    StatusCode,
    UnavailableError,
)
from liftbridge.client.options import Options
from liftbridge.client.values import StreamInfo
from liftbridge.proto import queue_pb2

logger = logging.getLogger("liftbridge.client")

_SHORT = 0.0005  # seconds of a job whose start is not worth a write
_TURN = 0.002  # seconds for which short jobs may keep the event loop, and their results stay untold
_LOOK = 0.5  # seconds between two looks for a new leader while one is silent
_FIRST_ANSWERS = 1.0  # seconds for which a new worker waits for all partitions, if some have answered
_LEFT_WITHOUT_RESULT = "the worker left its `queue` block without giving the job a result"


class Intake:
    """One worker in a queue; `opened` runs it.

    Args:
        opening: the names and settings that each call begins with.
        most_reserve: how many jobs the worker may take ahead.

    Attributes:
        stopped: whether `take` returns no more jobs.
        timeout: seconds that a job may take; infinite unless whoever runs the jobs enforces a limit.
        failure: the error that has ended the worker.
        spans: None unless the program traces. Whoever hands a job to the program begins its span.
    """

    def __init__(
        self,
        router: Router,
        options: Options,
        watch: PartitionWatch,
        opening: queue_pb2.Open,
        most_reserve: int,
    ) -> None:
        self._router = router
        self._options = options
        self._watch = watch
        self.opening = opening
        self.credit = Credit(most_reserve)
        self.stopped = False
        self.timeout = math.inf
        spans = spans_of(options)
        self.spans = None if spans is None else spans.jobs(opening.group, opening.worker)
        self._calls: dict[int, WorkCall] = {}
        self._tasks: anyio.abc.TaskGroup | None = None
        self._created = 0
        self._ready: deque[Holdings] = deque()  # those that may have a reserve
        self._sleepers: deque[anyio.Event] = deque()
        self._waiting = 0  # tasks in `take`: the sleepers, and those that were woken and have not run
        self._hungry_since = self._turn_end = -math.inf
        self.failure: LiftbridgeError | None = None
        self._running = 0  # calls whose tasks have not ended
        self._changed = Wakeup()
        self._closed = False

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[Intake]:
        """Be a worker for a block. `abandon` tells what becomes of jobs that have no result at its end."""
        self._router.forget(self.opening.stream)
        info = await self._router.stream(self.opening.stream)
        self._created = info.creation_timestamp
        async with Task(self._router.tasks, lambda: self._run(info)):
            leases = Leases(self._router, self._calls, self.opening, lambda: self.timeout)
            try:
                await self._first_answers()
                self._watch.begin(info.name, self._follow)
                yield self
            except BaseException as error:
                self.abandon(error, is_shutdown=is_shutdown(error))
                raise
            else:
                self.abandon(None, is_shutdown=False)
            finally:
                self._watch.end(self._follow)
                if self.spans is not None:
                    self.spans.end_all()
                    self.spans.leave()
                with anyio.CancelScope(shield=True):
                    try:
                        await self._leave()
                    finally:
                        await leases.stop()

    # What the program does.

    async def take(self) -> Delivery | None:
        """Start the next job; None after `stop`. Raises the error that has ended the worker."""
        credit = self.credit
        while not self.stopped:
            now = monotonic()
            job = self._start_next(now)
            if job is None:
                await self._wait(now)
                continue
            credit.started_at = now
            unseen = credit.duration < _SHORT and now < self._turn_end and not job.suspect
            if unseen or await self._announce(job):
                return job
        if self.failure is not None:
            raise self.failure
        return None

    def finish(self, job: Delivery, error: BaseException | None) -> None:
        """The handler of a job has ended. This is the result, unless the handler has given one."""
        self.credit.note_duration(monotonic() - job.began)
        if error is None:
            job.holdings.finish(job, Result.DONE)
        else:
            job.holdings.finish(job, Result.RETRY, reason_of(error))
        if self.spans is not None:
            self.spans.end(job, error)

    async def settle(
        self, job: Delivery, result: Result, reason: str = "", after_ms: int | None = None
    ) -> None:
        """Give a job its result, and wait until the leader has stored it. Errors: see `Job`."""
        self._router.tasks.check_loop()
        if job.result is Result.RELEASE:
            raise ClientClosedError(f"{job} was given back when its worker ended: finish it inside the block")
        if job.result is not None and job.result is not result:
            raise ValueError(f"{job} has the result {job.result.value!r} already")
        job.holdings.finish(job, result, reason, after_ms)
        if self.spans is not None:
            self.spans.end(job)
        job.holdings.awaiting += 1
        try:
            while not job.settled:
                if self.failure is not None or self._closed:
                    raise self.failure or ClientClosedError(f"the worker has ended before {job} was stored")
                await job.holdings.settling.wait()
        finally:
            job.holdings.awaiting -= 1
        self.credit.note_duration(monotonic() - job.began)
        if job.lost:
            raise JobLostError(_lost(job))

    def stop(self) -> None:
        """Start no more jobs, and give the reserve back."""
        self.stopped = True
        self._share()
        self._wake(len(self._sleepers))

    def release_started(self) -> None:
        """Stop, and give back the jobs that have no result. This is for an orderly shutdown."""
        self.stop()
        for job in self._unfinished():
            job.holdings.finish(job, Result.RELEASE)

    def abandon(self, error: BaseException | None, *, is_shutdown: bool) -> None:
        """The program leaves its block. Jobs without a result have failed, unless it shuts down."""
        if isinstance(error, GeneratorExit):  # the block is in a generator whose loop was left
            error = None
        if is_shutdown or (error is None and self.stopped):
            self.release_started()
            return
        self.stop()
        for job in self._unfinished():
            if error is None:
                job.holdings.finish(job, Result.RETRY, _LEFT_WITHOUT_RESULT, after_ms=0)
            else:
                self.finish(job, error)

    def _unfinished(self) -> list[Delivery]:
        return [job for each in self.credit.partitions for job in each.started.values() if job.result is None]

    # Taking jobs.

    def _start_next(self, now: float) -> Delivery | None:
        ready = self._ready
        while ready:
            holdings = ready[0]
            if holdings.reserve and now < holdings.valid_until:
                ready.rotate(-1)
                return holdings.start(now)
            ready.popleft()  # its next response brings it back
        return None

    async def _wait(self, now: float) -> None:
        self._router.tasks.check_loop()
        if not self._waiting:
            self._hungry_since = now
        woken = anyio.Event()
        self._sleepers.append(woken)
        self._waiting += 1
        try:
            self._share()
            if len(self._sleepers) == 1 and not all(each.offer for each in self.credit.partitions):
                with anyio.move_on_after(self.credit.patience):
                    await woken.wait()
                if not woken.is_set():
                    self._share()  # the partitions that were asked may be empty
            if not woken.is_set():
                await woken.wait()
        except BaseException:
            if woken.is_set():
                self._wake(1)  # in its place
            else:
                self._sleepers.remove(woken)
            raise
        finally:
            self._waiting -= 1
        self._hungry_since = monotonic()
        self._turn_end = self._hungry_since + _TURN

    def _wake(self, count: int) -> None:
        for _ in range(min(count, len(self._sleepers))):
            self._sleepers.popleft().set()

    async def _announce(self, job: Delivery) -> bool:
        """Wait until the socket has the start of a job. If that fails, give it back and return False."""
        holdings, usable = job.holdings, False
        try:
            written = await self._calls[holdings.partition].written()
            job.began = monotonic()
            self._turn_end = job.began + _TURN
            usable = written and job.began < holdings.valid_until and not job.lost and not self.stopped
        finally:
            if not usable:
                holdings.finish(job, Result.RELEASE)
        return usable

    def _share(self) -> None:
        now = monotonic()
        if not self.stopped:
            starving = bool(self._sleepers) and now >= self._hungry_since + self.credit.patience
            self.credit.share(self._waiting, now, starving=starving)
            return
        for holdings in self.credit.partitions:
            if now < holdings.valid_until and (holdings.reserve or holdings.offer):
                holdings.give_back(len(holdings.reserve))

    def _on_response(self, holdings: Holdings, response: queue_pb2.WorkResponse, size: int) -> None:
        now = monotonic()
        was_usable = now < holdings.valid_until
        for job in holdings.take(response, now):
            if job.result is not Result.RELEASE:
                logger.warning("%s", _lost(job))
        if arrived := len(response.jobs):
            self.credit.size = size / arrived
        elif was_usable:  # jobs may come long after the last request
            self.credit.note_round_trip(now - holdings.heard_at)
        if holdings.reserve:
            if holdings not in self._ready:
                self._ready.append(holdings)
            self._wake(arrived if was_usable else len(holdings.reserve))
        if not was_usable:
            self._changed.wake()
        if not was_usable or arrived > self._waiting:
            self._share()

    # The tasks of the worker.

    async def _run(self, info: StreamInfo) -> None:
        try:
            async with anyio.create_task_group() as self._tasks:
                self._follow(info)
                self.opening.new_only = False  # of a partition that is added, all messages are new
                self._tasks.start_soon(protected(self._look_for_leaders))
                await self._tick()
        finally:
            self._closed = True
            self._fail(None if self.stopped else ClientClosedError("the client of the worker is closed"))

    def _follow(self, info: StreamInfo) -> None:
        """Call the partitions that have no call yet."""
        assert self._tasks is not None
        if self.stopped or info.creation_timestamp != self._created:
            return
        for number in sorted(info.partitions.keys() - self._calls.keys()):
            opening = queue_pb2.Open()
            opening.CopyFrom(self.opening)
            opening.partition = number
            call = WorkCall(self._router, self._options, info, opening, self._share, self._on_response)
            self._calls[number] = call
            self.credit.partitions.append(call.holdings)
            self._running += 1
            self._tasks.start_soon(protected(self._serve), call)

    async def _serve(self, call: WorkCall) -> None:
        try:
            await call.run()
        except LiftbridgeError as error:
            self._fail(error)
        finally:
            self._running -= 1
            self._changed.wake()

    def _fail(self, error: LiftbridgeError | None) -> None:
        """End the waits of the program."""
        self.failure = self.failure or error
        self.stop()
        self._changed.wake()
        for holdings in self.credit.partitions:
            holdings.settling.wake()

    async def _tick(self) -> None:
        pause = look_interval(self.opening)
        while True:
            await anyio.sleep(pause)
            now = monotonic()
            for call in self._calls.values():
                call.tick(pause, now)  # not the time that has passed: a blocked loop reads no answers
            self._share()

    async def _look_for_leaders(self) -> None:
        """A frozen server ends no call. So ask whether a silent one still leads."""
        stream, timeout = self.opening.stream, 2 * _LOOK
        while True:
            await anyio.sleep(_LOOK)
            if not any(call.silent for call in self._calls.values()):
                timeout = 2 * _LOOK
                continue
            try:
                info = (await self._router.metadata([stream], timeout=timeout)).streams.get(stream)
            except RpcError:
                self._router.prefer_another()
                timeout = min(timeout * 1.25, self._options.timeout)
                continue
            for number, call in self._calls.items():
                partition = info and info.partitions.get(number)
                if call.silent and partition and partition.leader != call.leader:
                    call.restart()

    async def _first_answers(self) -> None:
        """Wait until the leaders have taken the worker. It begins without those that are away."""
        calls = self._calls.values()
        # Who leaves out the stored messages relies on getting all later ones.
        for_all = self._options.timeout if self.opening.new_only else _FIRST_ANSWERS
        for enough, seconds in ((any, self._options.timeout), (all, for_all)):
            with anyio.move_on_after(seconds):
                while not self.stopped and not (calls and enough(call.live for call in calls)):
                    await self._changed.wait()
            if self.failure is not None:
                raise self.failure
            if not any(call.live for call in calls):
                text = f"no leader of stream {self.opening.stream!r} has answered the worker"
                faults = (call.fault for call in calls if call.fault is not None)
                raise next(faults, UnavailableError(StatusCode.UNAVAILABLE, text))

    async def _leave(self) -> None:
        for call in self._calls.values():
            call.leave()
        with anyio.move_on_after(self._options.timeout):
            while self._running and not self._closed:
                await self._changed.wait()
        if untold := sum(len(holdings.started) for holdings in self.credit.partitions):
            logger.warning(
                "the worker of stream %r ends, and results of %d jobs are not stored: they come again",
                self.opening.stream,
                untold,
            )


def _lost(job: Delivery) -> str:
    return (
        f"{job} was taken from this worker, and its result does not count: the queue was purged, or the "
        "server has not heard of the worker for the time of its lease. In that case another worker gets the "
        "job; a longer `lease` prevents that"
    )

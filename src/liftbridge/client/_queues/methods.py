"""`Client.queue` and `Client.work`, and the checks of their arguments."""

from __future__ import annotations

import inspect
import math
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Literal

from liftbridge.client._connections.routing import Router
from liftbridge.client._queues.delays import milliseconds_of
from liftbridge.client._queues.intake import Intake
from liftbridge.client._queues.jobs import Job
from liftbridge.client._queues.runners import Handler, TaskRunner
from liftbridge.client._queues.sigterm import SIGTERM
from liftbridge.client._queues.working import Supervisor
from liftbridge.client._subscribe.partition_watch import PartitionWatch
from liftbridge.client.options import Options
from liftbridge.proto import queue_pb2

_WEEK = 7 * 86_400
_BOUNDS: dict[str, tuple[float, float]] = {
    "concurrency": (1, 5_000),
    "grace": (0, math.inf),
    "lease": (1, 3_600),
    "max_deliver": (1, 1_000_000),
    "max_retry_delay": (0.001, _WEEK),
    "reserve": (0, 2_000),
    "retry_delay": (0.001, _WEEK),
    "timeout": (0.01, math.inf),
}


class Queue:
    """The jobs that this worker gets; made by `Client.queue`. Any number of tasks may iterate it.

    A job is started when the iteration returns it. It belongs to this worker until it has a result.
    """

    def __init__(self, intake: Intake) -> None:
        self._intake = intake

    def __aiter__(self) -> Queue:
        return self

    async def __anext__(self) -> Job:
        if self._intake.spans is not None:
            self._intake.spans.leave()
        delivery = await self._intake.take()
        if delivery is None:
            raise StopAsyncIteration
        return Job(self._intake, delivery)

    def stop(self) -> None:
        """End the iteration. Started jobs can still be finished inside the block, or are given back."""
        self._intake.stop()


class QueueMethods:
    """The part of `Client` for workers."""

    _router: Router
    _options: Options
    partition_watch: PartitionWatch

    async def work(
        self,
        stream: str,
        handler: Handler,
        *,
        group: str,
        concurrency: int = 1,
        grace: float = 25.0,
        timeout: float | None = None,
        max_deliver: int | None = None,
        retry_delay: float | None = None,
        max_retry_delay: float | None = None,
        lease: float = 10.0,
        reserve: int = 1000,
        start: Literal["earliest", "new"] = "earliest",
    ) -> None:
        """Call a handler for each job that this worker gets from a stream, until the worker has to end.

        Returning confirms the job. Any exception is logged and counts as a failure, and the job comes again
        later. The handler may also call `job.retry` or `job.reject`.

        This returns on SIGTERM, unless the program handles that signal itself. Then, and when it is
        interrupted, no further job starts, and those that run get `grace` to finish.

        Args:
            concurrency: how many jobs run at a time.
            grace: in seconds. Then the handlers are cancelled, and their jobs go back to the queue.
            timeout: seconds after which a handler is cancelled and its job fails. None is no limit.

        A cancelled handler has three seconds to clean up.

        The other arguments and the errors are those of `queue`.
        """
        check_handler(handler, concurrency, grace, timeout)
        block = self.queue(
            stream,
            group=group,
            max_deliver=max_deliver,
            retry_delay=retry_delay,
            max_retry_delay=max_retry_delay,
            lease=lease,
            reserve=reserve,
            start=start,
        )
        with SIGTERM.caught():
            async with block as jobs:
                intake = jobs._intake
                intake.timeout = timeout or math.inf
                supervisor = Supervisor(intake, lambda: TaskRunner(intake, handler), concurrency, grace)
                await supervisor.run(self._router.tasks)
        if supervisor.failure is not None:
            raise supervisor.failure

    @asynccontextmanager
    async def queue(
        self,
        stream: str,
        *,
        group: str,
        max_deliver: int | None = None,
        retry_delay: float | None = None,
        max_retry_delay: float | None = None,
        lease: float = 10.0,
        reserve: int = 1000,
        start: Literal["earliest", "new"] = "earliest",
    ) -> AsyncIterator[Queue]:
        """Take jobs in a loop of your own: `async with client.queue("s", group="g") as jobs: async for ...`.

        Give each job a result, such as `job.done()`. Jobs that have none when the block is left count as
        failed, except after `stop`, Ctrl-C or a cancellation. The worker waits while no server answers.

        Args:
            group: its workers share the jobs. Each group gets all messages of the stream.
            max_deliver: after so many deliveries a job goes to the stream `<stream>.dead`; 5 at first.
            retry_delay: seconds until a job comes again after its first failure; 1 at first. It doubles with
                each further one, up to `max_retry_delay`, 300 at first. These three belong to the queue: None
                leaves them as they are.
            lease: seconds after which others get the jobs of a worker that has died. It is extended while
                the worker lives, so it does not limit the time of a job.
            reserve: how many jobs the worker takes ahead at most. It takes fewer of slow jobs, or none.
            start: whether a new queue has the messages that are stored already.

        Raises:
            NotFoundError: there is no such stream, or the stream or the queue was deleted.
            UnsupportedError: the server has no queues.
            RpcError: FAILED_PRECONDITION, cursors are off or a server of the cluster is too old.
            ValueError: a number is outside of its limits.
        """
        check_numbers(max_deliver=max_deliver, retry_delay=retry_delay, max_retry_delay=max_retry_delay)
        check_numbers(lease=lease, reserve=reserve)
        if start not in ("earliest", "new"):
            raise ValueError(f"a queue starts with 'earliest' or 'new', not with {start!r}")
        opening = queue_pb2.Open(
            stream=stream,
            group=group,
            worker=f"{socket.gethostname()[:64]}-{os.getpid()}-{os.urandom(4).hex()}",
            lease_ms=milliseconds_of(lease),
            max_deliver=max_deliver,
            retry_delay_ms=milliseconds_of(retry_delay or 0),
            max_retry_delay_ms=milliseconds_of(max_retry_delay or 0),
            new_only=start == "new",
        )
        intake = Intake(self._router, self._options, self.partition_watch, opening, reserve)
        async with intake.opened():
            yield Queue(intake)


def check_handler(handler: object, concurrency: int, grace: float, timeout: float | None) -> None:
    """Check the arguments that only `work` has. Raises TypeError and ValueError."""
    if not callable(handler):
        raise TypeError(f"the handler is a function that takes a job, not {handler!r}: pass it uncalled")
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise TypeError("the handler is a generator, so calling it would not do the job: remove its `yield`")
    check_numbers(concurrency=concurrency, grace=grace, timeout=timeout)


def check_numbers(**numbers: float | None) -> None:
    for name, number in numbers.items():
        least, most = _BOUNDS[name]
        if number is not None and not (isinstance(number, (int, float)) and least <= number <= most):
            raise ValueError(f"{name} must be a number from {least:,} to {most:,}, not {number!r}")

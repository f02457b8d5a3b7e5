"""`Client.queue` and `Client.work`, and the checks of their arguments."""

from __future__ import annotations

import inspect
import math
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Literal

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._queues.credit import MAX_RESERVE
from liftbridge.client._queues.delays import milliseconds_of
from liftbridge.client._queues.fetcher import WorkerJobFetcher
from liftbridge.client._queues.jobs import Job
from liftbridge.client._queues.runners import AsyncJobRunner, Handler
from liftbridge.client._queues.supervisor import JobHandlerSupervisor
from liftbridge.client._subscribe.partition_watch import PartitionWatcher
from liftbridge.client._util.endings import OpenBlocks
from liftbridge.client.options import Options
from liftbridge.proto import queue_pb2
from liftbridge.protocol.queue_settings import MAX_DELIVER, MAX_RETRY_DELAY_MS
from liftbridge.util.sigterm import SIGTERM

_BOUNDS: dict[str, tuple[float, float]] = {
    "concurrency": (1, 5_000),
    "grace": (0, math.inf),
    "lease": (1, 3_600),
    "max_deliver": (1, MAX_DELIVER),
    "max_retry_delay": (0.001, MAX_RETRY_DELAY_MS // 1000),
    "reserve": (0, MAX_RESERVE),
    "retry_delay": (0.001, MAX_RETRY_DELAY_MS // 1000),
    "timeout": (0.01, math.inf),
}


class Queue:
    """An iterator over this worker's jobs, created by `Client.queue`. Many tasks may iterate it.

    A job starts when the iteration returns it, and belongs to this worker until it has a result.
    """

    def __init__(self, intake: WorkerJobFetcher) -> None:
        self._fetcher = intake

    def __aiter__(self) -> Queue:
        return self

    async def __anext__(self) -> Job:
        if self._fetcher.spans is not None:
            self._fetcher.spans.leave()
        delivery = await self._fetcher.take()
        if delivery is None:
            raise StopAsyncIteration
        return Job(self._fetcher, delivery)

    def stop(self) -> None:
        """End the iteration. Started jobs can still be finished inside the block; the rest are released."""
        self._fetcher.stop()


class ClientWorkQueueMixin:
    """The work queue methods of `Client`."""

    _router: RpcRouter
    _options: Options
    _open_blocks: OpenBlocks
    partition_watch: PartitionWatcher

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
        reserve: int | None = None,
        start: Literal["earliest", "new"] = "earliest",
        ordered: bool = False,
    ) -> None:
        """Run a worker that calls a handler for each job, until it is stopped.

        When the handler returns, the job is acknowledged. An exception is logged and fails the job, which is
        then redelivered later. The handler may also call `job.retry` or `job.reject`.

        This method returns on SIGTERM, unless the program handles that signal itself. On SIGTERM or
        cancellation, no further job starts, and running jobs get `grace` seconds to finish. A cancelled
        handler has three seconds to clean up.

        The arguments that are not listed below, and the errors, are those of `queue`.

        Args:
            handler: The function to call with each `Job`.
            concurrency: The number of jobs that run at the same time.
            grace: Seconds after which a shutdown cancels the handlers and returns their jobs to the queue.
            timeout: Seconds after which a handler is cancelled and its job fails. Defaults to no limit.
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
            ordered=ordered,
        )
        with SIGTERM.caught():
            async with block as jobs:
                fetcher = jobs._fetcher
                fetcher.timeout = timeout or math.inf
                supervisor = JobHandlerSupervisor(
                    fetcher, lambda: AsyncJobRunner(fetcher, handler), concurrency, grace
                )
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
        reserve: int | None = None,
        start: Literal["earliest", "new"] = "earliest",
        ordered: bool = False,
    ) -> AsyncIterator[Queue]:
        """Take jobs in your own loop: `async with client.queue("s", group="g") as jobs`.

        Give each job a result, such as `job.done()`. Jobs without one fail when the block exits, except after
        `stop`, Ctrl-C or a cancellation. The worker keeps waiting while no server is reachable.

        `max_deliver`, `retry_delay` and `max_retry_delay` are settings of the queue, shared by all its
        workers. None leaves them unchanged, and those that an operator has set take precedence.

        Args:
            group: The workers of a group share the jobs. Every group receives all messages of the stream.
            max_deliver: The number of deliveries after which a job goes to the stream `<stream>.dead`. The
                default for a new queue is 5.
            retry_delay: Seconds until a job is redelivered after its first failure. The delay doubles with
                each further failure. The default for a new queue is 1.
            max_retry_delay: The maximum redelivery delay in seconds. The default for a new queue is 300.
            lease: Seconds until the jobs of a dead worker are redelivered. A live worker keeps extending its
                lease, so this does not limit the duration of a job.
            reserve: The maximum number of prefetched jobs. With slow jobs, fewer or none are prefetched. The
                default is 5,000.
            start: Whether a new queue includes the stored messages ("earliest") or only later ones ("new").
            ordered: Run the jobs of each key one at a time, in offset order. The queue then stays ordered,
                also for workers that do not ask for it.

        Raises:
            NotFoundError: The stream does not exist, or the stream or the queue was deleted.
            UnsupportedError: The server does not support work queues.
            RpcError: With FAILED_PRECONDITION, if cursors are disabled.
            ValueError: A number is out of range.
        """
        check_numbers(max_deliver=max_deliver, retry_delay=retry_delay, max_retry_delay=max_retry_delay)
        check_numbers(lease=lease, reserve=reserve)
        if start not in ("earliest", "new"):
            raise ValueError(f"start must be 'earliest' or 'new', not {start!r}")
        opening = queue_pb2.Open(
            stream=stream,
            group=group,
            worker=f"{socket.gethostname()[:64]}-{os.getpid()}-{os.urandom(4).hex()}",
            lease_ms=milliseconds_of(lease),
            max_deliver=max_deliver,
            retry_delay_ms=milliseconds_of(retry_delay or 0),
            max_retry_delay_ms=milliseconds_of(max_retry_delay or 0),
            new_only=start == "new",
            ordered=ordered,
        )
        fetcher = WorkerJobFetcher(self._router, self._options, self.partition_watch, opening, reserve)
        async with fetcher.opened():
            with self._open_blocks.registered(fetcher.close_with_client):
                yield Queue(fetcher)


def check_handler(handler: object, concurrency: int, grace: float, timeout: float | None) -> None:
    """Validate the arguments that only `work` takes. Raises TypeError and ValueError."""
    if not callable(handler):
        raise TypeError(f"the handler must be a function, not {handler!r}: pass it without calling it")
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise TypeError("the handler is a generator, so calling it would not do the job: remove its `yield`")
    check_numbers(concurrency=concurrency, grace=grace, timeout=timeout)


def check_numbers(**numbers: float | None) -> None:
    for name, number in numbers.items():
        least, most = _BOUNDS[name]
        if number is not None and not (isinstance(number, (int, float)) and least <= number <= most):
            raise ValueError(f"{name} must be a number from {least:,} to {most:,}, not {number!r}")

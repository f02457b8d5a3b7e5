"""A taskiq broker backed by a work queue: `broker = LiftbridgeBroker("127.0.0.1:9292")`.

taskiq acknowledges a task after running it, even if it raised an exception, and leaves retries to its
middlewares. The work queue redelivers the tasks of workers that die, and delays tasks that have
the label `delay`.

taskiq has no negative ack, and runs each message in an asyncio task that it does not expose. That asyncio
task starts by calling the broker's formatter, so the broker wraps its formatter to find and watch the task.

Invariant: a job fails if taskiq skips it, if it exceeds the timeout, or if its asyncio task ends
without acknowledging it.
"""

from __future__ import annotations

import asyncio
import copy
import math
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, suppress
from datetime import timedelta
from functools import partial
from typing import Any

from taskiq import AckableMessage, AsyncBroker, BrokerMessage, TaskiqFormatter, TaskiqMessage

import liftbridge.client as lc
from liftbridge.client._queues import outcomes
from liftbridge.client._queues.methods import check_numbers


class LiftbridgeBroker(AsyncBroker):  # type: ignore[misc]
    """A taskiq broker that keeps tasks in a stream.

    If the stream does not exist, it is created with one partition and the default settings.

    Args:
        *addresses: Server addresses, as in `connect`.
        stream: The name of the stream.
        group: The queue group. Workers in the same group share the tasks.
        lease: Seconds until the tasks of a dead worker are redelivered, as in `Client.queue`.
        max_deliver: The number of unacknowledged deliveries after which a task becomes a dead letter.
        timeout: Seconds after which a running task is cancelled and redelivered. Defaults to no limit.
        **connecting: Further arguments for `connect`, such as `tls` and `token`.
    """

    def __init__(
        self,
        *addresses: str,
        stream: str = "taskiq",
        group: str = "taskiq",
        lease: float = 10.0,
        max_deliver: int | None = None,
        timeout: float | None = None,
        **connecting: Any,
    ) -> None:
        super().__init__()
        check_numbers(timeout=timeout)
        self._timeout = timeout or math.inf
        # The deliveries in progress, keyed by the asyncio task that runs each one.
        self._executions: dict[object, _TaskiqDeliveryState] = {}
        self._connect = partial(lc.connect, *addresses, **connecting)
        self._queue = partial(
            lc.Client.queue, stream=stream, group=group, lease=lease, max_deliver=max_deliver
        )
        self._stream = stream
        self._partitioner = lc.RoundRobin()
        self._exit_stack = AsyncExitStack()
        self._client: lc.Client | None = None

    async def startup(self) -> None:
        """Connect, and create the stream if necessary. Raises the errors of `connect`."""
        async with AsyncExitStack() as stack:
            client = await stack.enter_async_context(self._connect())
            if self._stream not in (await client.metadata([self._stream])).streams:
                await client.create_stream(self._stream, exist_ok=True)
            self._client = client
            self._exit_stack.push_async_exit(stack.pop_all())
        await super().startup()  # taskiq's startup handlers may already send tasks

    async def shutdown(self) -> None:
        """Return unfinished tasks to the queue, and disconnect."""
        try:
            await super().shutdown()
        finally:
            self._client = None
            await self._exit_stack.aclose()

    async def kick(self, message: BrokerMessage) -> None:
        """Publish a task. Raises the errors of `Client.publish`."""
        delay = message.labels.get("delay")
        await self._connected().publish(
            self._stream,
            message.message,
            partitioner=self._partitioner,
            deliver_at=None if delay is None else timedelta(seconds=float(delay)),
        )
        execution = self._executions.get(asyncio.current_task())
        if execution is not None and execution.task_id == message.task_id:
            execution.requeued = True

    async def listen(self) -> AsyncGenerator[AckableMessage, None]:
        """Yield tasks. The worker stays in the queue until `shutdown`, so that running ones can finish."""
        jobs = await self._exit_stack.enter_async_context(self._queue(self._connected()))
        # Stopping first makes a shutdown return running tasks to the queue instead of failing them.
        self._exit_stack.callback(jobs.stop)
        jobs._fetcher.timeout = self._timeout
        if not isinstance(self.formatter, _TaskTrackingFormatter):  # type: ignore[has-type]
            self.formatter = _TaskTrackingFormatter(self, self.formatter)  # type: ignore[has-type]
        try:
            async for job in jobs:
                execution = _TaskiqDeliveryState(job, self._timeout, self._executions)
                message = AckableMessage(data=b"", ack=execution.acknowledge)
                # Assigned afterwards, because the constructor might convert `_JobPayload` to plain bytes.
                message.data = _JobPayload(execution)
                yield message
        finally:
            jobs.stop()

    def _connected(self) -> lc.Client:
        if self._client is None:
            raise lc.ClientClosedError("the broker is not connected: call `await broker.startup()` first")
        return self._client


class _TaskiqDeliveryState:
    """One delivery of a job while taskiq processes it.

    Attributes:
        failure: The error that fails the job even if taskiq acknowledges it.
        requeued: Whether the task was published again, as retry middlewares do.
    """

    def __init__(self, job: lc.Job, timeout: float, running: dict[object, _TaskiqDeliveryState]) -> None:
        self.job = job
        self.task_id = ""
        self.failure: BaseException | None = None
        self.requeued = False
        self._timeout = timeout
        self._running = running
        self._task: asyncio.Task[Any] | None = None
        self._timer: asyncio.TimerHandle | None = None

    def watch_current_task(self) -> None:
        if self._task is None and (task := asyncio.current_task()) is not None:
            self._task = task
            self._running[task] = self
            task.add_done_callback(self._on_task_done)
            if self._timeout < math.inf:
                self._timer = task.get_loop().call_later(self._timeout, self._on_timeout, task)

    async def acknowledge(self) -> None:
        self._stop_watching()
        if self.failure is not None:
            self._fail(self.failure)
        elif self.job._delivery.result is None:
            with suppress(lc.JobLostError):  # the client has already logged the lost job
                await self.job.done()

    def _on_timeout(self, task: asyncio.Task[Any]) -> None:
        self.failure = outcomes.timeout_error(self._timeout)
        task.cancel()
        self._timer = task.get_loop().call_later(outcomes.CLEANUP_SECONDS, self._on_cleanup_timeout, task)

    def _on_cleanup_timeout(self, task: asyncio.Task[Any]) -> None:
        task.cancel()
        self._fail(outcomes.timeout_error(self._timeout))

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._stop_watching()
        raised = None if task.cancelled() else task.exception()
        self._fail(self.failure or raised or RuntimeError("taskiq did not acknowledge the task"))

    def _stop_watching(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None:
            self._task.remove_done_callback(self._on_task_done)
            self._running.pop(self._task, None)

    def _fail(self, error: BaseException) -> None:
        delivery = self.job._delivery
        if delivery.result is None:
            outcomes.log_failure(delivery, error)
            # If a retry middleware has republished the task, acknowledge this job instead of failing it. A
            # redelivery would run the task twice.
            self.job._fetcher.finish(delivery, None if self.requeued else error)


class _JobPayload(bytes):
    """A job's message value, with a reference to its `_TaskiqDeliveryState` for the formatter to use."""

    execution: _TaskiqDeliveryState

    def __new__(cls, execution: _TaskiqDeliveryState) -> _JobPayload:
        payload = super().__new__(cls, execution.job.value)
        payload.execution = execution
        return payload


class _TaskTrackingFormatter(TaskiqFormatter):  # type: ignore[misc]
    """A wrapper around the broker's formatter that detects the messages that taskiq will skip."""

    def __init__(self, broker: AsyncBroker, wrapped: TaskiqFormatter) -> None:
        self._broker = broker
        self._wrapped = wrapped

    def dumps(self, message: TaskiqMessage) -> BrokerMessage:
        return self._wrapped.dumps(message)

    def loads(self, message: bytes) -> TaskiqMessage:
        if not isinstance(message, _JobPayload):
            return self._wrapped.loads(message)
        execution = message.execution
        execution.watch_current_task()
        try:
            parsed = self._wrapped.loads(execution.job.value)
            # taskiq's receiver parses the labels next, in place, and skips the task if that fails.
            trial = copy.copy(parsed)
            trial.labels = dict(parsed.labels)
            trial.parse_labels()
        except Exception as error:
            execution.failure = error
            raise
        execution.task_id = parsed.task_id
        if self._broker.find_task(parsed.task_name) is None:
            execution.failure = LookupError(f"this worker has no task {parsed.task_name!r}")
        return parsed

"""A broker for taskiq on a work queue: `broker = LiftbridgeBroker("127.0.0.1:9292")`.

taskiq confirms a task when it has run, also after an exception: its middlewares do the retries. The queue
brings back the tasks of workers that die, and delays those with the label `delay`.

taskiq has no negative acknowledgement, and it runs each message in an asyncio task that it does not expose.
The first thing that this task does is to have the broker's formatter parse the message. So the broker wraps
its formatter, and watches the asyncio task from there.

Invariant: a job fails if taskiq skips it, if it exceeds the timeout, or if its asyncio task ends without
confirming it.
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
    """Keeps tasks in a stream. It creates the stream, with one partition and one replica, if there is none.

    Args:
        addresses: of servers, as for `connect`.
        group: the workers of a group share the tasks.
        lease: as for `Client.queue`.
        max_deliver: a task becomes a dead letter after so many deliveries that were not confirmed.
        timeout: seconds after which a task is cancelled and comes again. None is no limit.
        connecting: further arguments of `connect`, such as `tls` and `token`.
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
        self._executions: dict[object, _Execution] = {}  # by their asyncio tasks
        self._connect = partial(lc.connect, *addresses, **connecting)
        self._queue = partial(
            lc.Client.queue, stream=stream, group=group, lease=lease, max_deliver=max_deliver
        )
        self._stream = stream
        self._partitioner = lc.RoundRobin()
        self._blocks = AsyncExitStack()
        self._client: lc.Client | None = None

    async def startup(self) -> None:
        """Connect. Raises as `connect` does."""
        async with AsyncExitStack() as blocks:
            client = await blocks.enter_async_context(self._connect())
            if self._stream not in (await client.metadata([self._stream])).streams:
                await client.create_stream(self._stream, exist_ok=True)
            self._client = client
            self._blocks.push_async_exit(blocks.pop_all())
        await super().startup()  # its handlers may send tasks

    async def shutdown(self) -> None:
        """Give back the tasks that have not finished, and disconnect."""
        try:
            await super().shutdown()
        finally:
            self._client = None
            await self._blocks.aclose()

    async def kick(self, message: BrokerMessage) -> None:
        """Publish a task. Raises as `Client.publish` does."""
        delay = message.labels.get("delay")
        await self._connected().publish(
            self._stream,
            message.message,
            partitioner=self._partitioner,
            ack_policy=lc.AckPolicy.ALL,
            deliver_at=None if delay is None else timedelta(seconds=float(delay)),
        )
        execution = self._executions.get(asyncio.current_task())
        if execution is not None and execution.task_id == message.task_id:
            execution.requeued = True

    async def listen(self) -> AsyncGenerator[AckableMessage, None]:
        """Yield tasks. The worker stays in the queue until `shutdown`, so that running ones can finish."""
        jobs = await self._blocks.enter_async_context(self._queue(self._connected()))
        self._blocks.callback(jobs.stop)  # `shutdown` is no failure of the tasks that still run
        jobs._intake.timeout = self._timeout
        if not isinstance(self.formatter, _WatchingFormatter):  # type: ignore[has-type]
            self.formatter = _WatchingFormatter(self, self.formatter)  # type: ignore[has-type]
        try:
            async for job in jobs:
                execution = _Execution(job, self._timeout, self._executions)
                message = AckableMessage(data=b"", ack=execution.acknowledge)
                message.data = _Payload(execution)  # validation might convert it to plain bytes
                yield message
        finally:
            jobs.stop()

    def _connected(self) -> lc.Client:
        if self._client is None:
            raise lc.ClientClosedError("the broker is not connected: call `await broker.startup()` first")
        return self._client


class _Execution:
    """One delivery of a job on its way through taskiq.

    Attributes:
        failure: why an acknowledgement by taskiq does not mean that the task has run to its end.
        requeued: whether the task was published again, as the middlewares for retries do.
    """

    def __init__(self, job: lc.Job, timeout: float, running: dict[object, _Execution]) -> None:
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
            self._task, self._running[task] = task, self
            task.add_done_callback(self._on_task_done)
            if self._timeout < math.inf:
                self._timer = task.get_loop().call_later(self._timeout, self._on_timeout, task)

    async def acknowledge(self) -> None:
        self._stop_watching()
        if self.failure is not None:
            self._fail(self.failure)
        elif self.job._delivery.result is None:
            with suppress(lc.JobLostError):  # the client has logged it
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
            # Failing a job that was published again would run its task twice.
            self.job._intake.finish(delivery, None if self.requeued else error)


class _Payload(bytes):
    """The value of a job, by which the formatter finds its execution."""

    execution: _Execution

    def __new__(cls, execution: _Execution) -> _Payload:
        payload = super().__new__(cls, execution.job.value)
        payload.execution = execution
        return payload


class _WatchingFormatter(TaskiqFormatter):  # type: ignore[misc]
    """Wraps the formatter of a broker, and notices the messages that taskiq is going to skip."""

    def __init__(self, broker: AsyncBroker, wrapped: TaskiqFormatter) -> None:
        self._broker = broker
        self._wrapped = wrapped

    def dumps(self, message: TaskiqMessage) -> BrokerMessage:
        return self._wrapped.dumps(message)

    def loads(self, message: bytes) -> TaskiqMessage:
        if not isinstance(message, _Payload):
            return self._wrapped.loads(message)
        execution = message.execution
        execution.watch_current_task()
        try:
            parsed = self._wrapped.loads(execution.job.value)
            # The receiver parses the labels next, in place, and skips the task if that fails.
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

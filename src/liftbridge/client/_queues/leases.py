"""A watchdog thread that extends a worker's leases while its event loop is blocked.

A handler that calls `time.sleep` or a synchronous library blocks the event loop, which normally extends the
leases, so its job would be redelivered to another worker. The thread therefore checks when each leader last
heard from the worker. If that was too long ago and jobs are running, it extends the lease over its own
connection. This also covers connections that died silently. While the calls work, the thread only sleeps.

A handler that blocks the event loop cannot be cancelled. Once a job exceeds its timeout, the thread therefore
lets the lease expire, and the leader fails this worker's jobs.

Since it runs whatever the handlers do, the thread also reports those that seem to hang.

Invariant: the thread never modifies `PartitionJobTracker`. Leaders report lost jobs on the `Work` calls.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from time import monotonic

import anyio

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._queues.calls import ReconnectingWorkerCall
from liftbridge.client._queues.holdings import JobDelivery
from liftbridge.client._queues.outcomes import CLEANUP_SECONDS
from liftbridge.client.errors import LiftbridgeError
from liftbridge.proto import queue_pb2
from liftbridge.protocol.names import QUEUE_SERVICE

logger = logging.getLogger("liftbridge.client")

_TAKEOVER_FRACTION = 0.4  # fraction of `reserve_seconds` after which the thread takes over
_EXTEND_FRACTION = 0.25  # fraction of `reserve_seconds` between two extensions
_FIRST_EXTEND_TIMEOUT = 1.5  # short enough to retry with a new leader if the old one hangs
_MAX_EXTEND_TIMEOUT = 6.0
_SLOW_JOB_SECONDS = 60.0


def poll_interval(opening: queue_pb2.Open) -> float:
    """Return how often, in seconds, the watchdog thread checks for leases that need extending."""
    return min(0.25, opening.lease_ms / 16_000)


class LeaseRenewalThread:
    """The watchdog thread of one worker. The event loop may add to `calls` while the thread runs."""

    def __init__(
        self,
        router: RpcRouter,
        calls: Mapping[int, ReconnectingWorkerCall],
        opening: queue_pb2.Open,
        job_timeout: Callable[[], float],
    ) -> None:
        self._job_timeout = job_timeout
        self._interval = poll_interval(opening)
        self._router = router
        self._calls = calls
        self._stopping = threading.Event()
        self._extending: set[ReconnectingWorkerCall] = set()
        self._slow: set[JobDelivery] = set()
        self._thread = threading.Thread(target=self._run, name=f"leases of {opening.worker}", daemon=True)
        self._thread.start()

    async def stop(self) -> None:
        self._stopping.set()
        await anyio.to_thread.run_sync(self._thread.join)

    # The methods below run in the watchdog thread.

    def _run(self) -> None:
        while not self._stopping.wait(self._interval):
            self._report_slow_jobs()
            if self._neglected():
                try:
                    anyio.run(self._take_over, backend="asyncio")
                except (OSError, ValueError) as error:
                    # For example, the authentication token file is unreadable while it is being replaced.
                    logger.info("no lease could be extended: %s", error)

    def _neglected(self) -> list[ReconnectingWorkerCall]:
        neglected = [call for call in list(self._calls.values()) if _is_neglected(call)]
        if neglected and self._running_since(monotonic() - self._job_timeout() - CLEANUP_SECONDS):
            return []
        return neglected

    def _running_since(self, latest: float) -> list[JobDelivery]:
        jobs = (job for call in list(self._calls.values()) for job in call.holdings.started.copy().values())
        return [job for job in jobs if job.result is None and job.began < latest]

    def _report_slow_jobs(self) -> None:
        slow = set(self._running_since(monotonic() - _SLOW_JOB_SECONDS))
        for job in slow - self._slow:
            logger.warning(
                "%s has been running for %g s; no other worker gets it meanwhile, so give `work` a `timeout` "
                "if its handler can hang",
                job,
                _SLOW_JOB_SECONDS,
            )
        self._slow = slow

    async def _take_over(self) -> None:
        """Extend leases until the event loop's `Work` calls recover or the thread is stopped."""
        self._extending.clear()
        async with self._router.another() as router, anyio.create_task_group() as tasks:
            while not self._stopping.is_set() and (neglected := self._neglected()):
                for call in set(neglected) - self._extending:
                    self._extending.add(call)
                    tasks.start_soon(self._extend_while_neglected, router, call)
                await anyio.sleep(self._interval)
                self._report_slow_jobs()
            tasks.cancel_scope.cancel()

    async def _extend_while_neglected(self, router: RpcRouter, call: ReconnectingWorkerCall) -> None:
        holdings = call.holdings
        opening = call.opening
        timeout = _FIRST_EXTEND_TIMEOUT
        while _is_neglected(call):
            request = queue_pb2.ExtendRequest(
                stream=opening.stream,
                partition=opening.partition,
                group=opening.group,
                worker=opening.worker,
                lease_ms=opening.lease_ms,
                working=holdings.working(),
            )
            try:
                await router.call_leader(
                    f"{QUEUE_SERVICE}Extend",
                    request.SerializeToString(),
                    opening.stream,
                    opening.partition,
                    timeout,
                )
            except LiftbridgeError as error:
                logger.info("the lease in %s could not be extended: %s", holdings, error)
                router.forget(opening.stream)
                timeout = min(timeout * 1.25, _MAX_EXTEND_TIMEOUT)
                await anyio.sleep(self._interval)
            else:
                await anyio.sleep(holdings.reserve_seconds * _EXTEND_FRACTION)
        self._extending.discard(call)


def _is_neglected(call: ReconnectingWorkerCall) -> bool:
    holdings = call.holdings
    return (
        bool(holdings.started)
        and monotonic() > holdings.heard_at + _TAKEOVER_FRACTION * holdings.reserve_seconds
    )

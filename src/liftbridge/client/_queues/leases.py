"""Extends the leases of a worker while its calls cannot.

A handler that calls `time.sleep` or a synchronous library stops the event loop, and with it the calls. Its
job would go to a second worker. So a thread looks at when each leader has last heard of the worker. If that
is too long ago and jobs are started, it tells the leader over a connection of its own. This also covers a
call whose connection is dead without a sign. While the calls work, the thread only sleeps.

Nothing can cancel a handler that blocks the event loop. When a job is past its timeout, the thread therefore
lets the lease expire, and the leader fails the jobs of this worker.

Invariant: the thread changes no holdings. The calls learn which jobs are lost.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from time import monotonic

import anyio

from liftbridge.client._connections.routing import Router
from liftbridge.client._queues.calls import SERVICE, WorkCall
from liftbridge.client._queues.outcomes import CLEANUP_SECONDS
from liftbridge.client.errors import LiftbridgeError
from liftbridge.proto import queue_pb2

logger = logging.getLogger("liftbridge.client")

_SILENT = 0.4  # of the time for which a leader keeps the reserve: then the thread takes over
_PAUSE = 0.25  # of that time, between two extensions
_TIMEOUT = 1.5  # seconds for an extension at first; a frozen server must not take the time of its successor
_LONGEST_TIMEOUT = 6.0


def look_interval(opening: queue_pb2.Open) -> float:
    """Seconds between two looks at the calls. A hundred idle workers must not keep a processor busy."""
    return min(0.25, opening.lease_ms / 16_000)


class Leases:
    """The thread of a worker. The event loop adds to `calls` while it runs."""

    def __init__(
        self,
        router: Router,
        calls: Mapping[int, WorkCall],
        opening: queue_pb2.Open,
        job_timeout: Callable[[], float],
    ) -> None:
        self._job_timeout = job_timeout
        self._interval = look_interval(opening)
        self._router = router
        self._calls = calls
        self._stopping = threading.Event()
        self._extending: set[WorkCall] = set()
        self._thread = threading.Thread(target=self._run, name=f"leases of {opening.worker}", daemon=True)
        self._thread.start()

    async def stop(self) -> None:
        self._stopping.set()
        await anyio.to_thread.run_sync(self._thread.join)

    # In the thread.

    def _run(self) -> None:
        while not self._stopping.wait(self._interval):
            if self._neglected():
                try:
                    anyio.run(self._stand_in, backend="asyncio")
                except (OSError, ValueError) as error:  # the file with the token is being replaced
                    logger.info("no lease could be extended: %s", error)

    def _neglected(self) -> list[WorkCall]:
        calls = list(self._calls.values())
        neglected = [call for call in calls if _is_neglected(call)]
        return [] if neglected and self._has_overdue_job(calls) else neglected

    def _has_overdue_job(self, calls: list[WorkCall]) -> bool:
        latest = monotonic() - self._job_timeout() - CLEANUP_SECONDS
        jobs = (job for call in calls for job in call.holdings.started.copy().values())
        return any(job.result is None and job.began < latest for job in jobs)

    async def _stand_in(self) -> None:
        """Extend leases until the calls do so again, or the thread is to end."""
        self._extending.clear()
        async with self._router.another() as router, anyio.create_task_group() as tasks:
            while not self._stopping.is_set() and (neglected := self._neglected()):
                for call in set(neglected) - self._extending:
                    self._extending.add(call)
                    tasks.start_soon(self._keep, router, call)
                await anyio.sleep(self._interval)
            tasks.cancel_scope.cancel()

    async def _keep(self, router: Router, call: WorkCall) -> None:
        holdings, opening, timeout = call.holdings, call.opening, _TIMEOUT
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
                    f"{SERVICE}Extend",
                    request.SerializeToString(),
                    opening.stream,
                    opening.partition,
                    timeout,
                )
            except LiftbridgeError as error:
                logger.info("the lease in %s could not be extended: %s", holdings, error)
                router.forget(opening.stream)
                timeout = min(timeout * 1.25, _LONGEST_TIMEOUT)
                await anyio.sleep(self._interval)
            else:
                await anyio.sleep(holdings.reserve_seconds * _PAUSE)
        self._extending.discard(call)


def _is_neglected(call: WorkCall) -> bool:
    holdings = call.holdings
    return bool(holdings.started) and monotonic() > holdings.heard_at + _SILENT * holdings.reserve_seconds

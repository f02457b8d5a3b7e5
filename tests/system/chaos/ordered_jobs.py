"""An ordered queue whose few keys always have waiting jobs, for the chaos test and the virtual search.

* No job starts after a later job of its key has started.
* No job starts while another of its key runs at a worker whose lease lasts.
* Every acked job succeeds or is rejected.

All workers run in one event loop, so the checks see the starts and ends in their true order.
"""

from __future__ import annotations

import logging
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from functools import partial

import anyio
from anyio.from_thread import start_blocking_portal

from liftbridge.client import AckPolicy, Client, Job, JobLostError, LiftbridgeError, Queue

from .progress import CLIENT_SECONDS

GROUP = "in-order"
KEYS = (b"a", b"b")
BACKLOG = 8
LEASES = (3.0, 10.0)  # one worker for each; the short lease ends during many faults
CONCURRENCY = 2

logger = logging.getLogger("chaos.ordered_jobs")


class OrderedJobs:
    """Call `create`, keep `run` running during the faults, and call `finish`. A job takes about `pause`."""

    def __init__(
        self,
        stream: str,
        connect: Callable[[], AbstractAsyncContextManager[Client]],
        chance: random.Random,
        pause: float,
    ) -> None:
        self.stream = stream
        self.findings: list[str] = []
        self.counts: Counter[str] = Counter()
        self._connect, self._chance, self._pause = connect, chance, pause
        self._finishing = False
        self._unfinished: set[int] = set()
        self._finished: set[int] = set()
        self._last_started: dict[bytes, int] = {}
        self._running: dict[bytes, tuple[Job, float]] = {}  # with the lease of its worker

    async def create(self) -> None:
        async with self._connect() as client:
            for stream in (self.stream, f"{self.stream}.dead"):
                await client.create_stream(stream)

    async def run(self) -> None:
        """Publish and handle jobs until the task is cancelled."""
        async with anyio.create_task_group() as tasks:
            for program in (self._publish, *(partial(self._work, lease) for lease in LEASES)):
                tasks.start_soon(self._repeat, program)

    async def finish(self) -> list[str]:
        """Stop publishing, wait for the remaining jobs, and return all findings."""
        self._finishing = True
        with anyio.move_on_after(2 * CLIENT_SECONDS):
            async with self._connect() as client:
                while self._unfinished:
                    await anyio.sleep(self._pause)
                    await self._end_delays(client)
        if self._unfinished or not self._finished:
            self.findings.append(f"{self.stream}: {len(self._finished)} jobs ran, but not {self._unfinished}")
        return self.findings

    @contextmanager
    def running_in_thread(self) -> Iterator[Callable[[], list[str]]]:
        """Create the streams and run during the block, which gets a blocking form of `finish`."""
        with start_blocking_portal("trio") as portal:
            portal.call(self.create)
            running = portal.start_task_soon(self.run)
            try:
                yield partial(portal.call, self.finish)
            finally:
                if not running.cancel():
                    running.result()

    async def _repeat(self, program: Callable[[Client], Awaitable[None]]) -> None:
        async with self._connect() as client:
            while True:
                try:
                    await program(client)
                except LiftbridgeError as error:
                    logger.warning("%s: %r", self.stream, error)
                await anyio.sleep(self._pause)

    async def _publish(self, client: Client) -> None:
        while len(self._unfinished) < BACKLOG and not self._finishing:
            key = self._chance.choice(KEYS)
            ack = await client.publish(self.stream, b"job", key=key, ack_policy=AckPolicy.ALL)
            self._unfinished |= {ack.offset} - self._finished

    async def _work(self, lease: float, client: Client) -> None:
        async with (
            client.queue(self.stream, group=GROUP, ordered=True, lease=lease, max_deliver=1000) as jobs,
            anyio.create_task_group() as tasks,
        ):
            for _ in range(CONCURRENCY):
                tasks.start_soon(self._handle, jobs, lease)

    async def _handle(self, jobs: Queue, lease: float) -> None:
        async for job in jobs:
            self._check_start(job)
            self._running[job.key] = job, lease
            await anyio.sleep(0 if self._finishing else self._chance.uniform(0, 2 * self._pause))
            if self._running.get(job.key) == (job, lease):
                del self._running[job.key]
            with suppress(JobLostError):
                await self._settle(job)

    async def _settle(self, job: Job) -> None:
        luck = 1 if self._finishing else self._chance.random()
        if luck < 0.2:
            await job.retry(after=self._chance.choice((0, self._pause)))
            return
        self._finished.add(job.offset)
        self._unfinished.discard(job.offset)
        await (job.reject() if luck < 0.3 else job.done())

    def _check_start(self, job: Job) -> None:
        self.counts["ordered jobs: started"] += 1
        if job.offset < (last := self._last_started.get(job.key, 0)):
            self.findings.append(f"{job} starts after job {last} of its key")
        self._last_started[job.key] = job.offset
        if job.key in self._running:
            other, lease = self._running[job.key]
            if not other.lost and time.monotonic() < other._delivery.holdings.heard_at + lease:
                self.findings.append(f"{job} starts while job {other.offset} of its key runs")

    async def _end_delays(self, client: Client) -> None:
        """Retry the failed jobs now, since a leader with a fast clock may have scheduled them much later."""
        for queue in await client.cluster.queues(self.stream, GROUP):
            for job in queue.partitions[0].open_jobs:
                if job.due:
                    await client.cluster.retry_job(self.stream, GROUP, partition=0, offset=job.offset)

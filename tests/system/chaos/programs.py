"""Programs that use a stream through the Python client with default options, and report their progress.

Each program keeps its client for its whole life and repeats a call that fails, as an application would. So it
recovers from a fault only if the client does. The programs use only the event loop's clock and the clock of
their `Workload`, so they also run in virtual time.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from dataclasses import dataclass, field

import anyio

from liftbridge.client import AckPolicy, Client, JobLostError, LiftbridgeError, Publisher

from .history import History
from .jobs import Event
from .progress import SUBSCRIBER, Progress
from .queue_worker import CONFIRMED, FINISHED, REJECTED, REQUESTED
from .refusals import error_refuses

PAUSE_SECONDS = 0.2
BATCH = 2
UNBATCHED_ROUNDS = 5
BAD_JOB_INTERVAL = 10  # one in so many messages is a job that the worker rejects

logger = logging.getLogger("chaos.programs")


@dataclass
class Workload:
    """What the programs share.

    Attributes:
        now: the clock of `progress`.
        pause: the seconds between two calls of a program.
        next_offsets: for each reader, the first offset that it has not seen.
        job_events: what the queue worker has done, for `check_jobs`.
    """

    stream: str
    history: History
    progress: Progress
    now: Callable[[], float]
    pause: float = PAUSE_SECONDS
    next_offsets: dict[str, int] = field(default_factory=dict)
    job_events: list[Event] = field(default_factory=list)
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    def succeeds(self, who: str) -> None:
        """Record that a program has made progress."""
        self.progress.succeeds(who, self.now())

    def new_value(self, who: str) -> bytes:
        """Return a unique value, and record that it is about to be sent."""
        number = next(self._numbers)
        value = f"{who.replace(' ', '_')}-{number}".encode() + (
            b"" if number % BAD_JOB_INTERVAL else REJECTED
        )
        self.history.sends(value)
        return value

    @contextmanager
    def publishing(self, who: str, value: bytes) -> Iterator[None]:
        """Record the failure of a block that waits for the ack of a value."""
        try:
            yield
        except LiftbridgeError as error:
            logger.warning("%s: %r: %r", who, value, error)
            if error_refuses(error):
                self.history.refuses(value, repr(error))

    def note_job(self, event: bytes, job: bytes) -> None:
        """Record an event of the only worker, whose events therefore need no clock."""
        self.job_events.append((event, len(self.job_events), job))

    @property
    def confirmed_jobs(self) -> int:
        return len({job for event, _, job in self.job_events if event == CONFIRMED})

    def sees(self, who: str, offset: int) -> None:
        """Record a delivery, which is progress unless the reader has seen the offset before."""
        if offset >= self.next_offsets.get(who, 0):
            self.next_offsets[who] = offset + 1
            self.succeeds(who)


async def _publish(client: Client, work: Workload, who: str) -> None:
    value = work.new_value(who)
    with work.publishing(who, value):
        ack = await client.publish(work.stream, value, ack_policy=AckPolicy.ALL)
        work.history.acks(value, ack.offset)
        work.succeeds(who)


async def _publish_pipelined(client: Client, work: Workload, who: str) -> None:
    async with client.publisher(work.stream, ack_policy=AckPolicy.ALL) as publisher:
        while True:
            await _publish_together(publisher, work, who)


async def _publish_unbatched(client: Client, work: Workload, who: str) -> None:
    """Pipeline single messages, as to older servers. A new connection resends them in batches."""
    router = client._router
    for connection in (await router.any_connection(), router.leaders.connection(work.stream, 0)):
        if connection is not None:
            connection.unsupported.add("PublishBatches")
    async with client.publisher(work.stream, ack_policy=AckPolicy.ALL) as publisher:
        for _ in range(UNBATCHED_ROUNDS):
            await _publish_together(publisher, work, who)


async def _publish_together(publisher: Publisher, work: Workload, who: str) -> None:
    values, acks = [work.new_value(who) for _ in range(BATCH)], []
    for value, future in zip(values, await publisher.send_batch(values), strict=True):
        with work.publishing(who, value):
            acks.append((value, (await future).offset))
            work.succeeds(who)
    work.history.acks_in_order(acks)
    await anyio.sleep(work.pause)


async def _subscribe(client: Client, work: Workload, who: str, *, read_replica: bool = False) -> None:
    start = work.next_offsets.setdefault(who, 0)
    subjects = [">"] if read_replica else None  # passes everything, but waits in the index of watchers
    async with client.subscribe(
        work.stream, 0, start=start, read_replica=read_replica, subjects=subjects
    ) as messages:
        async for message in messages:
            work.history.reads(work.next_offsets[who], message)
            work.sees(who, message.offset)


async def _read_replica(client: Client, work: Workload, who: str) -> None:
    await _subscribe(client, work, who, read_replica=True)


async def _consume(client: Client, work: Workload, who: str) -> None:
    group = f"{work.stream}-group"
    async with client.consumer(group, "member", streams=[work.stream], start="earliest") as messages:
        async for message in messages:
            # A member may see a message again, but it may not skip one.
            work.history.reads(min(message.offset, work.next_offsets.get(who, 0)), message)
            work.sees(who, message.offset)


async def _work(client: Client, work: Workload, who: str) -> None:
    async with client.queue(work.stream, group="workers") as jobs:
        async for job in jobs:
            work.note_job(REQUESTED, job.value)
            with suppress(JobLostError):
                if job.value.endswith(REJECTED):
                    await job.reject("bad job")
                else:
                    work.note_job(FINISHED, job.value)
                    await job.done()
                    work.note_job(CONFIRMED, job.value)
                work.succeeds(who)


async def _use_cursor(client: Client, work: Workload, who: str) -> None:
    await client.set_cursor("program", work.stream, 0, max(0, work.history.newest))
    await client.fetch_cursor("program", work.stream)
    work.succeeds(who)


async def _ask_latest(client: Client, work: Workload, who: str) -> None:
    floor = work.history.latest_floor
    work.history.answers_latest(floor, await client.latest(work.stream), who)
    work.succeeds(who)


Program = Callable[[Client, Workload, str], Awaitable[None]]
PUBLISHERS: dict[str, Program] = {
    "publisher": _publish,
    "pipelined publisher": _publish_pipelined,
    "unbatched publisher": _publish_unbatched,
}
READERS: dict[str, Program] = {
    SUBSCRIBER: _subscribe,
    "replica reader": _read_replica,
    "group member": _consume,
    "queue worker": _work,
    "cursor caller": _use_cursor,
    "latest caller": _ask_latest,
}
PROGRAMS = PUBLISHERS | READERS


async def run_programs(
    connect: Callable[[], AbstractAsyncContextManager[Client]],
    work: Workload,
    names: Iterable[str] = PROGRAMS,
) -> None:
    """Run programs, each with its own client, until the task is cancelled."""

    async def run(who: str) -> None:
        async with connect() as client:
            while True:
                try:
                    await PROGRAMS[who](client, work, who)
                except LiftbridgeError as error:
                    logger.warning("%s: %r", who, error)
                await anyio.sleep(work.pause)

    async with anyio.create_task_group() as tasks:
        for who in names:
            tasks.start_soon(run, who)

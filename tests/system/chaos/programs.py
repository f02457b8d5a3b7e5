"""Programs that use a stream through the Python client with default options, and report their progress.

Each program keeps its client for its whole life and repeats a call that fails, as an application would. So it
recovers from a fault only if the client does. The programs use only the event loop's clock and the clock of
their `Workload`, so they also run in virtual time.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from dataclasses import dataclass, field

import anyio

from liftbridge.client import AckPolicy, Client, JobLostError, LiftbridgeError

from .history import History
from .progress import SUBSCRIBER, Progress
from .refusals import error_refuses

PAUSE_SECONDS = 0.2
BATCH = 2

logger = logging.getLogger("chaos.programs")


@dataclass
class Workload:
    """What the programs share.

    Attributes:
        now: the clock of `progress`.
        next_offsets: for each reader, the first offset that it has not seen.
    """

    stream: str
    history: History
    progress: Progress
    now: Callable[[], float]
    next_offsets: dict[str, int] = field(default_factory=dict)
    _numbers: Iterator[int] = field(default_factory=itertools.count)

    def succeeds(self, who: str) -> None:
        """Record that a program has made progress."""
        self.progress.succeeds(who, self.now())

    def new_value(self, who: str) -> bytes:
        """Return a unique value, and record that it is about to be sent."""
        value = f"{who.replace(' ', '_')}-{next(self._numbers)}".encode()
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
            futures, acks = {}, []
            for _ in range(BATCH):
                value = work.new_value(who)
                futures[value] = await publisher.send(value)
            for value, future in futures.items():
                with work.publishing(who, value):
                    acks.append((value, (await future).offset))
                    work.succeeds(who)
            work.history.acks_in_order(acks)
            await anyio.sleep(PAUSE_SECONDS)


async def _subscribe(client: Client, work: Workload, who: str, *, read_replica: bool = False) -> None:
    start = work.next_offsets.setdefault(who, 0)
    async with client.subscribe(work.stream, 0, start=start, read_replica=read_replica) as messages:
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
            with suppress(JobLostError):
                await job.done()
                work.succeeds(who)


async def _use_cursor(client: Client, work: Workload, who: str) -> None:
    await client.set_cursor("program", work.stream, 0, max(0, work.history.newest))
    await client.fetch_cursor("program", work.stream)
    work.succeeds(who)


async def _ask_latest(client: Client, work: Workload, who: str) -> None:
    floor = work.history.latest_floor
    work.history.answers_latest(floor, await client.latest(work.stream), who)
    work.succeeds(who)


PROGRAMS: dict[str, Callable[[Client, Workload, str], Awaitable[None]]] = {
    "publisher": _publish,
    "pipelined publisher": _publish_pipelined,
    SUBSCRIBER: _subscribe,
    "replica reader": _read_replica,
    "group member": _consume,
    "queue worker": _work,
    "cursor caller": _use_cursor,
    "latest caller": _ask_latest,
}


async def run_programs(connect: Callable[[], AbstractAsyncContextManager[Client]], work: Workload) -> None:
    """Run all programs, each with its own client, until the task is cancelled."""

    async def run(who: str) -> None:
        async with connect() as client:
            while True:
                try:
                    await PROGRAMS[who](client, work, who)
                except LiftbridgeError as error:
                    logger.warning("%s: %r", who, error)
                await anyio.sleep(PAUSE_SECONDS)

    async with anyio.create_task_group() as tasks:
        for who in PROGRAMS:
            tasks.start_soon(run, who)

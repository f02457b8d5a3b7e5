"""The worker processes of `queue_faults.py`. Each writes what it does into a file of its own, at once.

There are four kinds: `work` and a loop of one's own, each with the synchronous client and on an event loop.
Only loops see confirmations. On asyncio, some jobs block the event loop.

Tests: tests/bench/test_bench_queues.py.
"""

from __future__ import annotations

import enum
import logging
import os
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import anyio

import liftbridge.client as lc
from liftbridge.client import sync

GROUP = "workers"
MAX_DELIVER = 5
_RECORD = struct.Struct("<Bqq")


class Event(enum.IntEnum):
    BEGUN = 0
    ENDED = 1
    CONFIRMED = 2


class Kind(enum.IntEnum):
    """What a job does. The last three are bad."""

    SLEEPS = 0
    BLOCKS = 1
    FAILS = 2
    IS_REJECTED = 3
    KILLS = 4


def value_of(number: int, kind: Kind, seconds: float) -> bytes:
    return b"%d %d %f" % (number, kind, seconds)


def events_in(file: Path) -> Iterator[tuple[int, int, int]]:
    """Yield event, job and `time.monotonic_ns` of each record."""
    return _RECORD.iter_unpack(file.read_bytes())


@dataclass
class Worker:
    """One run of a worker."""

    addresses: Sequence[str]
    stream: str
    lease: float
    file: Path

    def run(self, style: int) -> None:
        logging.basicConfig(filename=self.file.with_suffix(".log"), format="%(asctime)s %(message)s")
        self._events = os.open(self.file, os.O_WRONLY | os.O_APPEND)
        self._settings: dict[str, Any] = {"group": GROUP, "lease": self.lease, "retry_delay": 0.2}
        self._settings["max_deliver"] = MAX_DELIVER
        styles: list[Callable[[], None]] = [
            self._work,
            self._loop,
            lambda: anyio.run(self._work_async, backend="asyncio"),
            lambda: anyio.run(self._loop_async, backend="trio"),
        ]
        try:
            styles[style % len(styles)]()
        except (lc.DeadlineExceededError, lc.UnavailableError):  # a frozen server; it is replaced
            logging.exception("the worker cannot begin")

    def _note(self, event: Event, job: Any) -> None:
        os.write(self._events, _RECORD.pack(event, int(job.value.split()[0]), time.monotonic_ns()))

    def _begin(self, job: Any) -> tuple[Kind, float]:
        self._note(Event.BEGUN, job)
        _, kind, seconds = job.value.split()
        if int(kind) == Kind.KILLS:
            os._exit(1)
        return Kind(int(kind)), float(seconds)

    def _handle(self, job: sync.Job) -> bool:
        """Do a job. Returns whether it is good; otherwise it has its result."""
        kind, seconds = self._begin(job)
        if seconds:
            time.sleep(seconds)
        self._note(Event.ENDED, job)
        if kind >= Kind.FAILS:
            (job.retry if kind == Kind.FAILS else job.reject)("bad")
        return kind < Kind.FAILS

    async def _handle_async(self, job: lc.Job) -> bool:
        kind, seconds = self._begin(job)
        if kind == Kind.BLOCKS:
            time.sleep(seconds)  # noqa: ASYNC251
        elif seconds:
            await anyio.sleep(seconds)
        self._note(Event.ENDED, job)
        if kind >= Kind.FAILS:
            await (job.retry if kind == Kind.FAILS else job.reject)("bad")
        return kind < Kind.FAILS

    def _work(self) -> None:
        with sync.connect(*self.addresses) as client:
            client.work(self.stream, self._handle, **self._settings)

    def _loop(self) -> None:
        with sync.connect(*self.addresses) as client, client.queue(self.stream, **self._settings) as jobs:
            for job in jobs:
                with suppress(lc.JobLostError):
                    if self._handle(job):
                        job.done()
                        self._note(Event.CONFIRMED, job)

    async def _work_async(self) -> None:
        async with lc.connect(*self.addresses) as client:
            await client.work(self.stream, self._handle_async, **self._settings)

    async def _loop_async(self) -> None:
        async with lc.connect(*self.addresses) as client, client.queue(self.stream, **self._settings) as jobs:
            async for job in jobs:
                with suppress(lc.JobLostError):
                    if await self._handle_async(job):
                        await job.done()
                        self._note(Event.CONFIRMED, job)

"""Writers that compete for a few keys of a keyed stream, and its readers. `chains.py` has the checks.

They use only the Python client and the event loop's clock, so they also run in virtual time.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from datetime import timedelta
from functools import partial
from typing import Any

import anyio
from anyio.from_thread import start_blocking_portal

from liftbridge.client import Client, ConflictError, LiftbridgeError

from .chains import NONE, Chains, Record, Table, records_of
from .progress import CLIENT_SECONDS
from .refusals import error_refuses

Connect = Callable[[], AbstractAsyncContextManager[Client]]
RETRY_SECONDS = 0.25
UNREACHED_OFFSET = 1 << 40
MASTER_KEY = {"LIFTBRIDGE_ENCRYPTION_KEY": "0123456789abcdef"}  # the environment that the servers need

logger = logging.getLogger("chaos.writers")


def random_settings(chance: random.Random, segment_sizes: tuple[int, ...]) -> dict[str, Any]:
    """Return the arguments of `create_stream` for the stream of the writers."""
    return {
        "keyed": True,
        "replication_factor": 3,
        "compact_enabled": False,
        "dedup_window": timedelta(
            hours=2
        ),  # longer than a run plus the largest difference between two clocks
        "segment_max_bytes": chance.choice(segment_sizes),
        "compression": chance.choice(("none", "lz4", "zstd")),
        "encryption": chance.random() < 0.5,
    }


class CompetingWriters:
    """Create the stream, start `run`, cause faults and end them, and call `finish`.

    Arguments:
        writers: their number. Two share a client.
        pause: the seconds between two appends of a writer.
    """

    def __init__(self, stream: str, connect: Connect, chance: random.Random, *, writers: int, pause: float):
        self.stream, self.chains = stream, Chains()
        self._connect, self._chance, self._writers, self._pause = connect, chance, writers, pause
        self._table: Table | None = None  # of the reader that lives through the faults
        self._writing = True
        self._running_appends = 0

    async def run(self) -> None:
        """Write and read until the task is cancelled."""
        async with anyio.create_task_group() as tasks:
            for _ in range(self._writers // 2):
                tasks.start_soon(self._run_client, self._connect, self._write, self._write)
            tasks.start_soon(
                self._run_client, self._connect, self._write_alone, self._follow_table, self._read_table
            )

    @contextmanager
    def running_in_thread(self) -> Iterator[Callable[[], list[str]]]:
        """Write and read during the block, which gets a blocking form of `finish`."""
        with start_blocking_portal("trio") as portal:
            running = portal.start_task_soon(self.run)
            try:
                yield partial(portal.call, self.finish)
            finally:
                if not running.cancel():
                    running.result()

    async def watch_mirror(self, connect: Connect) -> None:
        """Read a mirror of the stream until the task is cancelled."""
        await self._run_client(connect, self._read_mirror)

    async def _run_client(self, connect: Connect, *programs: Callable[[Client], Awaitable[None]]) -> None:
        async def repeat(program: Callable[[Client], Awaitable[None]]) -> None:
            while True:
                # All writers wake at once, so that conditions meet messages that are not committed yet.
                await anyio.sleep(self._pause - anyio.current_time() % self._pause + 1e-6)
                try:
                    await program(client)
                except LiftbridgeError as error:
                    logger.warning("%s: %s: %r", self.stream, program.__name__, error)

        async with connect() as client, anyio.create_task_group() as tasks:
            for program in programs:
                tasks.start_soon(repeat, program)

    def _choose_key(self) -> bytes:
        """Return one of the two newest keys, or sometimes one whose messages are in old segments."""
        newest = math.isqrt(self.chains.counts["acked appends"] // 2) + 1  # even a long run has few keys
        return b"key%d" % self._chance.randint(newest - 1 if self._chance.random() < 0.8 else 0, newest)

    async def _write(self, client: Client) -> None:
        chains, key = self.chains, self._choose_key()
        after, how = chains.floor(key), self._chance.choice(("known", "known", "known", "latest", "history"))
        if how == "latest":
            after = chains.reads_latest(key, after, await client.latest(self.stream, key=key), how)
        elif how == "history":
            after = chains.reads_history(key, after, await client.history(self.stream, key), how)
        if self._writing:
            await self._append(client, key, after)

    async def _write_alone(self, client: Client) -> None:
        """Give up early, and then leave the key alone, so that no later append corrects a wrong index."""
        key = b"alone%d" % self.chains.counts["failed appends"]
        if self._writing:
            await self._append(client, key, self.chains.floor(key), timeout=1)

    async def _append(self, client: Client, key: bytes, after: int, timeout: float | None = None) -> bool:
        """Return whether the append was acked, and not refused with a conflict."""
        sizes = self._chance.choices((10, 40, 300), k=self._chance.choice((1, 1, 2, 3, 6)))
        append = self.chains.sends(key, after, sizes)
        self._running_appends += 1
        try:
            ack = await client.append(
                self.stream, key, append.values, after=None if after == NONE else after, timeout=timeout
            )
        except ConflictError as error:
            self.chains.conflicts(append, NONE if error.actual_offset is None else error.actual_offset)
            return False
        except LiftbridgeError as error:
            self.chains.counts["failed appends"] += 1
            if error_refuses(error):
                self.chains.refuses(append, repr(error))
            raise
        finally:
            self._running_appends -= 1
        self.chains.acks(append, ack.offset)
        return True

    async def _follow_table(self, client: Client) -> None:
        self._table = self.chains.new_table()
        await self._fill(client, self._table, None)

    async def _read_table(self, client: Client) -> None:
        """Read the current values again and again, so that faults also interrupt that."""
        await self._fill(client, table := self.chains.new_table(), "latest")
        for key, record in table.rows.items():
            self.chains.reads_latest(key, NONE, record, "a table")
        await anyio.sleep(self._pause)

    async def _fill(self, client: Client, table: Table, stop: str | None) -> None:
        async with client.subscribe(
            self.stream,
            all_partitions=True,
            start="latest_per_key",
            stop=stop,
            on_caught_up=partial(self.chains.catches_up, table),
        ) as messages:
            async for message in messages:
                self.chains.delivers(table, message)
        if not table.caught_up:
            self.chains.findings.append("a subscription with latest_per_key has ended before it caught up")

    async def _read_mirror(self, client: Client) -> None:
        for (_, number), copy in (await client.cluster.contents([self.stream])).items():
            self.chains.sees_watermark(number, copy.high_watermark, "the mirror")
        key = self._choose_key()
        self.chains.reads_history(key, NONE, await client.history(self.stream, key), "the mirror")

    async def finish(self, mirror: Connect | None = None) -> list[str]:
        """Stop writing and return the findings. The cluster must be healthy, and `run` must still run."""
        self._writing = False
        chains = self.chains
        async with self._connect() as client:
            await self._expect("appends end", self._is_idle)
            await self._try_each_replica(client)
            content = await self._content(client)
        final = {record.key: record for records in content.values() for record in records}

        async def has_final_table() -> bool:
            return self._table is not None and self._table.rows == final

        async def is_mirrored() -> bool:
            async with mirror() as client:
                return await self._content(client) == content

        await self._expect("the table has the newest message of each key", has_final_table)
        if mirror is not None:
            await self._expect("the mirror equals its source", is_mirrored)
        return [f"{self.stream}: {finding}" for finding in chains.check(content)]

    async def _is_idle(self) -> bool:
        return not self._running_appends

    async def _try_each_replica(self, client: Client) -> None:
        """Let each replica lead, because only then does it show its index."""

        async def leads(name: str, numbers: list[int]) -> bool:
            await client.cluster.elect(self.stream, numbers, leader=name)
            partitions = (await client.stream(self.stream)).partitions
            return all(partitions[number].leader == name for number in numbers)

        async def conflicts(key: bytes) -> bool:
            return not await self._append(client, key, UNREACHED_OFFSET)

        async def appends(key: bytes) -> bool:
            return await self._append(client, key, self.chains.floor(key))

        partitions = (await client.stream(self.stream)).partitions
        for name in sorted({name for each in partitions.values() for name in each.replicas}):
            numbers = [number for number, each in partitions.items() if name in each.replicas]
            await self._expect(f"{name} leads", partial(leads, name, numbers))
            async with anyio.create_task_group() as tasks:
                for key in self.chains.keys:
                    what = f"{name} reports the newest offset of {key!r}"
                    tasks.start_soon(self._expect, what, partial(conflicts, key))
            await self._expect(f"{name} acks an append", partial(appends, self._choose_key()))

    async def _content(self, client: Client) -> dict[int, list[Record]]:
        content = {}
        for number in (await client.stream(self.stream)).partitions:
            async with client.subscribe(self.stream, number, start="earliest", stop="latest") as messages:
                content[number] = records_of([message async for message in messages])
        return content

    async def _expect(self, what: str, condition: Callable[[], Awaitable[bool]]) -> None:
        """Wait until a condition holds, or record a finding. After the first finding, do nothing."""
        failure = ""
        with anyio.move_on_after(2 * CLIENT_SECONDS):
            while not self.chains.findings:
                try:
                    if await condition():
                        break
                except LiftbridgeError as error:
                    failure = f"; the last error was {error!r}"
                await anyio.sleep(RETRY_SECONDS)
            return
        self.chains.findings.append(f"not within {2 * CLIENT_SECONDS:g} s: {what}{failure}")

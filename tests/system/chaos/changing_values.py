"""A compacted stream whose keys are deleted, expire and are erased, with a model of its current values.

It uses only the Python client and the event loop's clock, so it also runs in virtual time.

Invariant: a key is changed at most once after its first value, so a late retry cannot undo a later change.
"""

from __future__ import annotations

import itertools
import logging
import math
import os
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import anyio
from anyio.from_thread import start_blocking_portal

from liftbridge.client import AckPolicy, Client, LiftbridgeError, Message

from .copies import back_up_and_restore, copy_stream

Connect = Callable[..., AbstractAsyncContextManager[Client]]  # takes the fields of `Options`

# What the stream needs of the servers, so that deletions are removed during a fault.
SHORT_RETENTION = {
    "streams.compact.tombstone.retention": "2s",
    "streams.compact.max.lag": "3s",
    "streams.compact.tombstones": False,
}
CHANGES = ("delete", "expire", "erase the key", "erase by offset", "replace")
PATIENCE = 60.0
STALL_SECONDS = 15.0  # longer than a tombstone stays
STALLED_WINDOW = 1 << 16

logger = logging.getLogger("chaos.values")


class ChangingValues:
    """Call `create`, then `run` or `step` during faults, and then `finish` or the single checks."""

    def __init__(self, stream: str, chance: random.Random) -> None:
        self.stream, self._chance = stream, chance
        self.findings: list[str] = []
        self.counts: Counter[str] = Counter()
        self._numbers = itertools.count()
        self._possible: dict[bytes, set[bytes | None]] = {}
        self._unchanged: list[bytes] = []
        self._to_erase: list[bytes] = []  # by offset, once compaction has had time
        self._erased: dict[bytes, bool] = {}  # whether the cluster has confirmed that
        self._expiring: dict[bytes, int] = {}  # when the expiring value was acked (ns)
        self._watched: dict[str, dict[bytes, Message]] = {"steady": {}, "stalling": {}}
        self._stalled_until = -math.inf
        self._writing = anyio.Lock()
        self._is_over = False

    async def create(self, client: Client, replicas: int = 3) -> None:
        await client.create_stream(
            self.stream,
            f"{self.stream}.*",
            key_from_subject=2,
            replication_factor=replicas,
            compact_enabled=True,
            compact_tombstones=True,
            compression="none",
            encryption=False,
            segment_max_bytes=self._chance.choice((300, 600)),
            cleaner_interval=timedelta(seconds=1),
        )
        for _ in range(4):
            await self._add_key(client)

    async def run(self, connect: Connect, pause: float) -> None:
        """Write and watch until the task is cancelled."""
        async with (
            connect() as client,
            connect(stream_window=STALLED_WINDOW) as stalling,
            anyio.create_task_group() as tasks,
        ):
            tasks.start_soon(self._watch, client, "steady")
            tasks.start_soon(self._watch, stalling, "stalling")
            while not self._is_over:
                async with self._writing:
                    with suppress(LiftbridgeError):
                        is_due = anyio.current_time() > self._stalled_until + 3
                        await (self._delete_during_stall if is_due else self.step)(client)
                await anyio.sleep(pause)

    async def _delete_during_stall(self, client: Client) -> None:
        """Stall a watcher, fill its window so that the server stops sending, and delete a key that it has."""
        if self._unchanged and self._unchanged[0] in self._watched["stalling"]:
            self._stalled_until = anyio.current_time() + STALL_SECONDS
            filler = [bytes(STALLED_WINDOW)] * 5 + [b"small"]
            await client.append(self.stream, f"{self.stream}.filler".encode(), filler)
            await self.step(client, "delete")
        else:
            await self.step(client)

    @contextmanager
    def running_in_thread(self, connect: Connect, pause: float) -> Iterator[Callable[..., list[str]]]:
        """Create the stream and run during the block, which gets a blocking form of `finish`."""

        async def connected(method: Callable[..., Awaitable[Any]], *arguments: object) -> Any:
            async with connect() as client:
                return await method(client, *arguments)

        with start_blocking_portal("trio") as portal:
            portal.call(connected, self.create)
            running = portal.start_task_soon(self.run, connect, pause)
            try:
                yield partial(portal.call, connected, self.finish)
            finally:
                if not running.cancel():
                    running.result()

    async def step(self, client: Client, change: str | None = None) -> None:
        """Add a key, and change an old one."""
        await self._add_key(client)
        key, change = self._unchanged.pop(0), change or self._chance.choice(CHANGES)
        logger.info("%s: %s", key, change)
        if change == "erase the key":
            await self._erase(key, partial(client.cluster.erase_key, self.stream, key, wait=0))
        else:
            value = b"" if change == "delete" else b"second " + key
            outcomes = {value or None, *([None] if change == "expire" else [])}
            self._possible[key] |= outcomes
            await client.append(
                self.stream, key, [value], headers={"Nats-TTL": b"200ms"} if change == "expire" else {}
            )
            self._possible[key] = outcomes
            if change == "expire":
                self._possible[key], self._expiring[key] = {None}, time.time_ns()
                await anyio.sleep(0.2)
            self._to_erase += [key] * (change == "erase by offset")
        self.counts[f"values: {change}"] += 1
        if self._to_erase and self._chance.random() < 0.2:
            key = self._to_erase.pop(0)
            if offsets := [each.offset for each in await client.history(self.stream, key)]:
                await self._erase(key, partial(client.cluster.delete_message, self.stream, offsets, wait=0))

    async def _add_key(self, client: Client) -> None:
        """Some values live for longer than any run, but not as long as a wrong clock is ahead."""
        subject = f"{self.stream}.k{next(self._numbers):05}"
        key, headers = subject.encode(), self._chance.choice(({}, {}, {"Nats-TTL": b"25m"}))
        self._possible[key], sent = {None, b"first " + key}, time.time_ns()
        ack = await client.publish_to_subject(
            subject, b"first " + key, headers=headers, ack_policy=AckPolicy.ALL, timeout=2
        )
        if not headers or ack.reception_timestamp > sent - 100 * 10**9:
            self._possible[key].discard(None)
        if not headers or not self._unchanged:
            self._unchanged.append(key)

    async def _erase(self, key: bytes, erase: Callable[[], Awaitable[object]]) -> None:
        self._possible[key].add(None)
        self._erased[key] = False
        await erase()
        self._possible[key], self._erased[key] = {None}, True

    async def _watch(self, client: Client, name: str) -> None:
        while True:
            self._watched[name] = {}
            try:
                async with client.subscribe(self.stream, start="latest_per_key") as changes:
                    async for message in changes:
                        self._watched[name][message.key] = message
                        while name == "stalling" and self._is_stalled():
                            await anyio.sleep(0.5)
            except LiftbridgeError as error:
                logger.warning("the %s watcher of %s reloads: %r", name, self.stream, error)
                self.counts[f"values: reloads after {type(error).__name__}"] += 1
                await anyio.sleep(1)

    def _is_stalled(self) -> bool:
        return not self._is_over and anyio.current_time() < self._stalled_until

    # Checks.

    async def finish(self, client: Client, directories: Iterable[Path], source: str) -> list[str]:
        """Check the watchers, each replica as the leader, the files, copies, and a mirror of `source`."""
        await self.check_watchers()
        for name in (await client.partition(self.stream)).replicas:
            await self._eventually(name, partial(self._check_as_leader, client, name))
        await self.check_files(directories)
        await copy_stream(client, self.stream, copy := f"{self.stream}-copy")
        await self.check(client, copy)
        await back_up_and_restore(client, self.stream, restored := f"{self.stream}-restored")
        await self.check(client, restored)
        mirror = f"{self.stream}-mirror"
        await client.cluster.create_mirror(
            mirror, source=source, source_stream=self.stream, subject=f"{mirror}.*", replication_factor=1
        )
        await self.check_mirror(client, mirror)
        return self.findings

    async def check_watchers(self) -> None:
        """Stop writing, and wait until each watcher has the current values."""
        self._is_over = True
        async with self._writing:
            for name in self._watched:
                await self._eventually(f"the {name} watcher", partial(self._check_watcher, name))

    async def check(self, client: Client, stream: str) -> None:
        """Compare the current values of the stream, or of a copy, with the model."""
        self.findings += [
            f"{stream}: {each}" for each in self._differences(await current_messages(client, stream))
        ]

    async def check_mirror(self, client: Client, stream: str) -> None:
        """Promote a mirror and check it, unless it reports that it has fallen behind the deletions."""
        try:
            await client.cluster.promote_mirror(stream, catch_up=timedelta(seconds=PATIENCE))
        except LiftbridgeError as error:
            if "has removed deletions" not in str(error):
                raise
            self.counts["values: mirrors that fell behind"] += 1
        else:
            await self.check(client, stream)

    async def check_files(self, directories: Iterable[Path]) -> None:
        directories, keys = list(directories), [key for key, is_erased in self._erased.items() if is_erased]

        async def search() -> list[str]:
            found = []
            # Unlike `glob`, this skips the directory of a stream that is deleted meanwhile.
            folders = (folder for each in directories for folder in os.walk(each / "streams"))
            for path in (Path(folder, name) for folder, _, names in folders for name in names):
                with suppress(FileNotFoundError):
                    content = path.read_bytes()
                    found += [f"{path} has the erased key {key}" for key in keys if key in content]
            return found

        await self._eventually("the files", search)

    async def _check_watcher(self, name: str) -> list[str]:
        """Watchers are not told of erasures."""
        return self._differences(
            self._watched[name], [key for key in self._possible if key not in self._erased]
        )

    async def _check_as_leader(self, client: Client, name: str) -> list[str]:
        await client.cluster.elect(self.stream, leader=name)
        values = await current_messages(client, self.stream)
        if (await client.partition(self.stream)).leader != name:
            return ["it does not lead"]
        self.findings += [f"{self.stream} on {name}: {each}" for each in self._differences(values)]
        return []

    def _differences(self, messages: dict[bytes, Message], keys: Iterable[bytes] | None = None) -> list[str]:
        """A value that got its timestamp from a fast clock expires that much later."""
        values = {
            key: each.value
            for key, each in messages.items()
            if each.value and each.timestamp <= self._expiring.get(key, each.timestamp)
        }
        return [
            f"{key} is {values.get(key)}, and not one of {self._possible[key]}"
            for key in (self._possible if keys is None else keys)
            if values.get(key) not in self._possible[key]
        ]

    async def _eventually(self, what: str, check: Callable[[], Awaitable[list[str]]]) -> None:
        found = ["no result"]
        with anyio.move_on_after(PATIENCE):
            while found:
                try:
                    found = await check()
                except LiftbridgeError as error:
                    found = [repr(error)]
                await anyio.sleep(0.5 * bool(found))
        self.findings += [f"{self.stream}, {what}: {each}" for each in found]


async def current_messages(client: Client, stream: str) -> dict[bytes, Message]:
    async with client.subscribe(stream, start="latest_per_key", stop="latest") as messages:
        return {each.key: each async for each in messages}


async def current_values(client: Client, stream: str) -> dict[bytes, bytes]:
    return {key: each.value for key, each in (await current_messages(client, stream)).items() if each.value}

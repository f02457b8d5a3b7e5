"""Three nats-servers with JetStream whose files `disk_faults.py` damages, with publishers and readers all the
time: what `damaged_liftbridge.py` is for Liftbridge.

Streams have three replicas in files, and `sync_interval` is `always`: an fsync before each ack. A sequence
number is an offset plus one. To see what one server has, a consumer without replicas reads there; JetStream
chooses its place, so consumers are made until one is on that server.

A server is whole again when JetStream says that its replicas are current, and it gives every acked message.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from calls import NatsClient
from harness import START_SECONDS, Nats
from nats.errors import Error
from nats.js.api import AckPolicy, ConsumerConfig, StorageType, StoreCompression
from nats.js.errors import NotFoundError
from ports import free_port

from chaos.clients import Scene
from chaos.file_damage import Damage, Globs
from chaos.history import Held, History

VALUE_BYTES = 250
STREAMS = {
    "always": {},
    "never": {},
    "keyed": {},
    "compressed": {"compression": StoreCompression.S2},
    "small": {},
}
FILES: Globs = {
    "segment": ["$G/streams/*/msgs/*.blk"],
    "index": ["$G/streams/*/msgs/index.db"],
    "note": ["$G/streams/*/meta.*", "$SYS/_js_/*/*.idx"],
    "journal": ["$SYS/_js_/*/msgs/*.blk"],
    "snapshot": ["$SYS/_js_/*/snapshots/*"],
    "partition": ["$G/streams/*"],
}
CALL_SECONDS = 3.0
PUBLISH_SECONDS = 1.0
STOP_SECONDS = 20.0
BATCH = 1000
WINDOW = 200  # messages in flight while the streams are filled
MOST_PLACES = 60  # consumers that are made to have one on a server
PIECE = 20  # messages that a reader reads at once
FAILURES = (Error, OSError, asyncio.TimeoutError, json.JSONDecodeError)


class Read(NamedTuple):
    """A message that was read, as Liftbridge's API has it."""

    offset: int
    value: bytes
    key: bytes = b""
    timestamp: int = 0
    headers: Mapping[str, bytes] = {}


def jetstream_servers(directory: Path, names: Sequence[str], sync_interval: str) -> dict[str, Nats]:
    """NATS servers of one JetStream cluster, by name. None runs yet."""
    ports = {name: free_port() for name in names}
    routes = [f"nats://127.0.0.1:{port}" for port in ports.values()]
    return {
        name: Nats(
            directory / name,
            f"server_name: {name}\nlog_file: {json.dumps(str(directory / name / 'log'))}\n"
            f"jetstream: {{store_dir: {json.dumps(str(directory / name))}, sync_interval: {sync_interval}}}\n"
            f"cluster: {{name: faults, host: 127.0.0.1, port: {port}, routes: {json.dumps(routes)}}}\n",
            free_port(),
        )
        for name, port in ports.items()
    }


class JetStream:
    """The cluster.

    Attributes:
        files: where a server has which kind of file, below its data directory.
        reads_memory: whether a running server may look whole while its files are not. JetStream keeps what it
            has read or written lately, so only a restart shows what is on its disk.
        histories: what clients have seen, by stream.
        found: nothing, as JetStream does not count what it finds.
    """

    name = "JetStream"
    reads_memory = True
    files = FILES

    def __init__(self, directory: Path, seed: int, pause: float) -> None:
        self.names = ["s0", "s1", "s2"]
        self.found: Counter[str] = Counter()
        self._directory = directory
        self._servers = jetstream_servers(directory, self.names, "always")
        self._scenes = {stream: Scene(None, stream, seed, pause, VALUE_BYTES) for stream in STREAMS}

    @property
    def histories(self) -> Mapping[str, History]:
        """What clients have seen, by stream."""
        return {name: scene.history for name, scene in self._scenes.items()}

    def root(self, name: str) -> Path:
        """The directory of a server's data."""
        return self._directory / name / "jetstream"

    def keep_logs(self) -> None:
        """Each server has a file `log` beside its data anyway."""

    def __enter__(self) -> JetStream:
        for server in self._servers.values():
            server.start()
        urls = [server.url for server in self._servers.values()]
        quiet = {"max_reconnect_attempts": -1, "reconnect_time_wait": 0.1, "error_cb": _ignore}
        self._client = NatsClient(urls, **quiet)
        self._js = self._client.connection.jetstream(timeout=CALL_SECONDS)
        return self

    def __exit__(self, *args: object) -> None:
        self._client.close()
        for server in self._servers.values():
            server.stop()

    # -- clients

    def fill(self, count: int) -> None:
        """Create the streams, with so many messages in each."""
        for stream in STREAMS:
            self._await(self._create(stream))
            self._await(self._fill(self._scenes[stream], count))

    async def _create(self, stream: str) -> None:
        settings = {"subjects": [stream], "storage": StorageType.FILE, "num_replicas": 3, **STREAMS[stream]}
        end = time.monotonic() + START_SECONDS
        created = False
        while not created:  # the servers have to find each other first
            with contextlib.suppress(*FAILURES if time.monotonic() < end else ()):
                await self._js.add_stream(name=stream, **settings)
                created = True

    async def _fill(self, scene: Scene, count: int) -> None:
        for first in range(0, count, WINDOW):
            numbers = range(first, min(first + WINDOW, count))
            await asyncio.gather(
                *(self._publish(scene, "filler", number, CALL_SECONDS) for number in numbers)
            )

    async def _publish(self, scene: Scene, who: str, count: int, seconds: float) -> None:
        value = scene.value(who, count)
        scene.history.sends(value)
        ack = await self._js.publish(scene.stream, value, timeout=seconds, stream=scene.stream)
        scene.history.acks(value, ack.seq - 1)

    @contextlib.contextmanager
    def clients(self) -> Iterator[None]:
        """A publisher and a reader of every stream, for a block."""
        loop = self._client._loop
        tasks = [
            asyncio.run_coroutine_threadsafe(work(scene), loop)
            for scene in self._scenes.values()
            for work in (self._produce, self._read)
        ]
        try:
            yield
        finally:
            for scene in self._scenes.values():
                scene.over.set()
            for task in tasks:
                task.result(60)

    async def _produce(self, scene: Scene) -> None:
        count = 0
        while not scene.over.is_set():
            count += 1
            with contextlib.suppress(*FAILURES):
                await self._publish(scene, "publisher", count, PUBLISH_SECONDS)
            await asyncio.sleep(scene.pause)

    async def _read(self, scene: Scene) -> None:
        """Read pieces from anywhere, from the leader. What was acked may be late, and never missing."""
        chance = scene.chance("reader")
        while not scene.over.is_set():
            await asyncio.sleep(scene.again)
            newest = scene.history.newest
            first = chance.randint(0, newest)
            with contextlib.suppress(*FAILURES):
                for offset in range(first, min(newest, first + PIECE)):
                    await self._read_one(scene, offset)

    async def _read_one(self, scene: Scene, offset: int) -> None:
        try:
            message = await self._js.get_msg(scene.stream, offset + 1)
        except NotFoundError as error:
            scene.history.fails(f"{scene.stream} {offset} is not there: {error.description}")
        else:
            scene.history.reads(offset, Read(message.seq - 1, message.data))

    # -- servers

    def stop_server(self, name: str, number: int) -> str:
        """End a server by a signal; returns what was wrong with its end."""
        process = self._servers[name].process
        if process is not None:
            process.send_signal(number)
            with contextlib.suppress(subprocess.TimeoutExpired):  # then it is killed
                process.wait(STOP_SECONDS)
        self._servers[name].stop()
        return ""

    def start_server(self, name: str) -> None:
        """Start a server. `problem` tells when it ends at once, as with damaged metadata."""
        with contextlib.suppress(AssertionError):
            self._servers[name].start()

    def replace_disk(self, name: str) -> None:
        """Give a server an empty disk, as an operator does who knows of no other remedy."""
        self.stop_server(name, signal.SIGKILL)
        shutil.rmtree(self.root(name))
        self.start_server(name)

    def mark(self, name: str) -> int:
        """What JetStream reports is not looked at."""
        return 0

    def damaged(self, name: str, damages: Sequence[Damage]) -> Sequence[Path]:
        """None, as only JetStream could say where data was hit."""
        return []

    def unreported(self, name: str, damaged: Sequence[Path], mark: int) -> Sequence[str]:
        """None of these."""
        return []

    def problem(self, name: str, damages: Sequence[Damage], seconds: float = 0) -> str:
        """Why a server is not whole so long after these damages, "" when it is."""
        process = self._servers[name].process
        if process is None or process.poll() is not None:
            return "it has ended"
        try:
            return self._await(self._problem(name, thorough=bool(damages)))
        except FAILURES as error:
            return f"{type(error).__name__}: {error}"

    async def _problem(self, name: str, *, thorough: bool) -> str:
        for stream, scene in self._scenes.items():
            cluster = (await self._js.stream_info(stream)).cluster
            if cluster is None or cluster.leader is None:
                return f"{stream} has no leader"
            others = {peer.name: peer for peer in cluster.replicas or ()}
            if cluster.leader != name and (
                name not in others or others[name].offline or not others[name].current
            ):
                return f"its replica of {stream} is not current"
            newest = scene.history.newest
            if thorough and (
                lacking := scene.history.lacking(await self._content(name, stream, newest), newest)
            ):
                return f"it lacks {len(lacking)} acked messages of {stream}"
        return ""

    def replicas(self, stream: str) -> tuple[str, Mapping[str, Mapping[int, Held]]]:
        """Who leads a stream, and what each server gives to readers of it."""
        return self._await(self._replicas(stream))

    async def _replicas(self, stream: str) -> tuple[str, Mapping[str, Mapping[int, Held]]]:
        info = await self._js.stream_info(stream)
        newest = self._scenes[stream].history.newest
        found = {}
        for name in self.names:
            try:
                found[name] = await self._content(name, stream, newest)
            except FAILURES as error:  # noqa: PERF203 - of each server
                self._scenes[stream].history.fails(f"{name} gives nothing of {stream}: {error}")
                found[name] = {}
        return info.cluster.leader, found

    async def _content(self, name: str, stream: str, newest: int) -> Mapping[int, Held]:
        """What one server gives of a stream, up to an offset or to where it gives no more."""
        consumer = await self._consumer_on(name, stream)
        subscription = await self._js.pull_subscribe_bind(consumer, stream)
        found: dict[int, Held] = {}
        pending = 1
        with contextlib.suppress(*FAILURES):
            while pending and (not found or max(found) < newest):
                for message in await subscription.fetch(BATCH, timeout=CALL_SECONDS):
                    pending = message.metadata.num_pending
                    offset = message.metadata.sequence.stream - 1
                    found[offset] = Held.of(Read(offset, message.data))
        with contextlib.suppress(*FAILURES):
            await subscription.unsubscribe()
            await self._js.delete_consumer(stream, consumer)
        return found

    async def _consumer_on(self, name: str, stream: str) -> str:
        config = ConsumerConfig(
            ack_policy=AckPolicy.NONE, num_replicas=1, mem_storage=True, inactive_threshold=60
        )
        for _ in range(MOST_PLACES):
            info = await self._js.add_consumer(stream, config)
            if info.cluster is not None and info.cluster.leader == name:
                return info.name
            await self._js.delete_consumer(stream, info.name)
        raise TimeoutError(f"no consumer of {stream} came to {name}")

    def _await(self, work):
        return asyncio.run_coroutine_threadsafe(work, self._client._loop).result(300)


async def _ignore(error: Exception) -> None:
    """Connections break as servers are stopped."""

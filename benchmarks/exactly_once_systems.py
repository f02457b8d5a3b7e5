"""The clusters of `exactly_once.py`: three servers of Liftbridge on one NATS server, or three of JetStream.

A stream has three replicas. Liftbridge recognises repeated messages for two minutes and answers plain NATS
messages, as JetStream always does. Everything else has its default. So Liftbridge syncs the disk before each
ack, and JetStream every two minutes: its messages survive `kill -9`, but not a power failure of all servers.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from datetime import timedelta
from itertools import cycle
from pathlib import Path
from typing import Protocol

from calls import NatsClient
from chaos.damaged_jetstream import FAILURES, jetstream_servers
from harness import Nats, Server
from nats.js.api import AckPolicy, ConsumerConfig, StorageType
from servers import Servers, described

from liftbridge.client.sync import connect

STREAM = "orders"
REPLICAS = 3
START_SECONDS = 60.0
READ_BATCH = 10_000
READ_SECONDS = 30.0
CALL_SECONDS = 5.0
NAMES = ("s0", "s1", "s2")


@dataclass(frozen=True)
class Process:
    """A server that faults hit: `end` takes the signal and returns when the process has ended."""

    name: str
    pid: int
    end: Callable[[int], object]
    start: Callable[[], object]


class System(Protocol):
    """A running cluster with the stream.

    Attributes:
        nats_urls: for clients of NATS.
        addresses: for clients of Liftbridge; JetStream has none.
    """

    nats_urls: Sequence[str]
    addresses: Sequence[str]

    def leader(self) -> Process:
        """Return the server that leads the stream."""

    def nats(self) -> Process | None:
        """Return the NATS server, if it is none of the servers that lead streams."""

    def in_sync(self) -> bool:
        """Return whether all servers run, know the leader of the stream, and have what it has."""

    def read(self) -> Iterator[tuple[int, bytes]]:
        """Yield offset and value of each message of the stream."""

    def save_logs(self) -> None:
        """Write what the servers have printed into the directory of their data."""


def _process(server: Server | Nats, name: str) -> Process:
    assert server.process is not None, f"{name} does not run"
    return Process(name, server.process.pid, server.stop, server.start)


class Liftbridge:
    """Servers of Liftbridge. See `System`. With several partitions, `leader` takes them in turn."""

    def __init__(self, directory: Path, partitions: int = 1, config: dict[str, object] | None = None) -> None:
        self._servers = Servers(directory, REPLICAS, config)
        self._partitions = partitions
        self._turns = cycle(range(partitions))

    def __enter__(self) -> Liftbridge:
        self._servers.__enter__()
        self.nats_urls = self._servers.nats_urls()
        self.addresses = [server.address for server in self._servers.all]
        with connect(*self.addresses) as client:
            client.create_stream(
                STREAM,
                partitions=self._partitions,
                replication_factor=REPLICAS,
                dedup_window=timedelta(minutes=2),
                nats_acks=True,
            )
        return self

    def __exit__(self, *args: object) -> None:
        self._servers.__exit__(*args)

    def leader(self) -> Process:
        """See `System`."""
        leader = self._servers.leader_of(STREAM, next(self._turns))
        return _process(leader, leader.server_id)

    def nats(self) -> Process | None:
        """See `System`."""
        return _process(self._servers.nats, "nats-server")

    def in_sync(self) -> bool:
        """See `System`."""
        return all(map(self._in_sync, range(self._partitions)))

    def _in_sync(self, number: int) -> bool:
        partitions = []
        for server in self._servers.all:
            with self._servers.client(server) as api:
                partitions.append(described(api, STREAM, number))
        leaders = {partition.leader for partition in partitions}
        return len(leaders) == 1 and all(len(partition.isr) == REPLICAS for partition in partitions)

    def read(self) -> Iterator[tuple[int, bytes]]:
        """See `System`."""
        with connect(*self.addresses) as client:
            with client.subscribe(STREAM, start="earliest", stop="latest") as messages:
                while batch := messages.batch():
                    yield from ((message.offset, message.value) for message in batch)

    def save_logs(self) -> None:
        """See `System`."""
        for server in self._servers.all:
            (server.directory / "log").write_text(server.log)


class JetStream:
    """Servers of NATS with JetStream. See `System`."""

    addresses = ()

    def __init__(self, directory: Path) -> None:
        self._servers: Mapping[str, Nats] = jetstream_servers(directory, NAMES, "2m")
        self._stack = ExitStack()

    def __enter__(self) -> JetStream:
        with ExitStack() as stack:
            for server in self._servers.values():
                stack.enter_context(server)
            self.nats_urls = [server.url for server in self._servers.values()]
            quiet = {"max_reconnect_attempts": -1, "reconnect_time_wait": 0.1, "error_cb": _ignore}
            self._client = stack.enter_context(closing(NatsClient(self.nats_urls, **quiet)))
            self._js = self._client.connection.jetstream(timeout=CALL_SECONDS)
            end = time.monotonic() + START_SECONDS
            while not self._create():  # the servers have to find each other first
                assert time.monotonic() < end, "the stream cannot be created"
            self._stack = stack.pop_all()
        return self

    def _create(self) -> bool:
        settings = {"subjects": [STREAM], "storage": StorageType.FILE, "num_replicas": REPLICAS}
        try:
            self._client.call(self._js.add_stream(name=STREAM, **settings))
        except FAILURES:
            return False
        return True

    def __exit__(self, *args: object) -> None:
        self._stack.close()

    def leader(self) -> Process:
        """See `System`."""
        name = self._client.call(self._js.stream_info(STREAM)).cluster.leader
        return _process(self._servers[name], name)

    def nats(self) -> Process | None:
        """See `System`."""
        return None

    def in_sync(self) -> bool:
        """See `System`."""
        cluster = self._client.call(self._js.stream_info(STREAM)).cluster
        replicas = cluster.replicas or ()
        return (
            cluster.leader is not None
            and len(replicas) == REPLICAS - 1
            and all(replica.current and not replica.offline for replica in replicas)
        )

    def read(self) -> Iterator[tuple[int, bytes]]:
        """See `System`."""
        config = ConsumerConfig(ack_policy=AckPolicy.NONE, num_replicas=1, mem_storage=True)
        consumer = self._client.call(self._js.add_consumer(STREAM, config))
        # `fetch` of nats-py takes three times as much CPU: two minutes for a million messages.
        inbox = self._client.connection.new_inbox()
        arrived = self._client.subscribe(inbox)
        left = consumer.num_pending
        while left:
            request = {"batch": min(left, READ_BATCH)}
            subject = f"$JS.API.CONSUMER.MSG.NEXT.{STREAM}.{consumer.name}"
            self._client.publish(subject, json.dumps(request).encode(), reply=inbox)
            for _ in range(request["batch"]):
                message = arrived.get(timeout=READ_SECONDS)
                yield message.metadata.sequence.stream - 1, message.data
            left -= request["batch"]

    def save_logs(self) -> None:
        """See `System`. Each server writes a file by itself."""


async def _ignore(error: Exception) -> None:
    """Connections break when servers are stopped."""


SYSTEMS: Mapping[str, Callable[[Path], Liftbridge | JetStream]] = {
    "liftbridge": Liftbridge,
    "jetstream": JetStream,
}

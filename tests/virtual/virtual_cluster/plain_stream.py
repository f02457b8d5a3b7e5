"""A stream that gets plain NATS messages, each of which must be stored or lie within a reported gap.

There is a publisher on each NATS server. A second stream, `AUDIT`, can record the same messages.

Invariant: a publisher's connection fails only with its NATS server, and only then is a message excused.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import trio
from chaos.gaps import Period, check_losses, check_once_and_in_order, logged_gaps, with_clock_errors

from liftbridge.client import Client
from virtual_cluster.cluster import Cluster
from virtual_cluster.network import PORTS, as_stream
from virtual_cluster.steps import elect, until, within
from virtual_cluster.world import EPOCH_NS, world

PLAIN = "plain"
AUDIT = "audit"
IN_FLIGHT_SECONDS = 0.01  # a message that was sent this shortly before a fault may not have reached NATS


class PlainStream:
    """Call `create` and `start`, cause faults and end them, and call `finish`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._publishing = trio.CancelScope()
        self._streams: list[str] = []
        self._connections: dict[str, trio.SocketStream] = {}  # by NATS server
        self._origins: dict[bytes, tuple[str, float]] = {}  # the NATS server and the virtual time
        self._turn = trio.Lock()
        self.sent: list[bytes] = []

    async def create(self, client: Client, leader: str, name: str = PLAIN, **settings: Any) -> None:
        """Create the stream, or with the name `AUDIT` a second one on its subjects."""
        await client.create_stream(name, f"{PLAIN}.*", **settings)
        if leader in (await client.stream(name)).partitions[0].replicas:
            await elect(client, leader, name)
        self._streams.append(name)
        await self._connect(self._cluster.nats)

    async def _connect(self, nats: str) -> trio.SocketStream:
        if nats not in self._connections:
            self._connections[nats] = as_stream(await world.network.connect(PORTS[nats]))
        return self._connections[nats]

    async def send(
        self, value: bytes, token: str = "a", *, header: str = "", reply: str = "", nats: str = ""
    ) -> None:
        block = f"NATS/1.0\r\n{header}\r\n\r\n".encode() if header else b""
        line = f"HPUB {PLAIN}.{token} {reply} {len(block)}" if header else f"PUB {PLAIN}.{token} {reply}"
        async with self._turn:
            connection = await self._connect(nats or self._cluster.nats)
            await connection.send_all(b"%s %d\r\n%s\r\n" % (line.encode(), len(block + value), block + value))

    def start(
        self,
        pause: float,
        values: Iterable[bytes] | None = None,
        *,
        header: str = "",
        during_faults: bool = False,
    ) -> None:
        """Publish these values or else distinct ones on each NATS server, until `stop`.

        A publisher waits while its NATS server is faulty, unless `during_faults` is set.
        """
        nats_cluster = self._cluster.nats_cluster

        async def publish(nats: str, token: str, prefix: bytes) -> None:
            outages = len(nats_cluster.outages[nats])
            for value in values or (b"%s-%d" % (prefix, number) for number in itertools.count()):
                if not (during_faults or nats_cluster.is_healthy(nats)):
                    await until(lambda: nats_cluster.is_healthy(nats))
                if nats_cluster.is_healthy(nats) and outages != len(nats_cluster.outages[nats]):
                    outages = len(nats_cluster.outages[nats])
                    self._connections.pop(nats, None)
                self.sent.append(value)
                self._origins[value] = nats, world.now()
                with trio.CancelScope(shield=True), suppress(ConnectionError, trio.BrokenResourceError):
                    await self.send(value, token, header=header, nats=nats)
                await trio.sleep(pause)

        async def publish_everywhere() -> None:
            with self._publishing:
                async with trio.open_nursery() as publishers:
                    for each in zip(nats_cluster.names, "abc", (b"p", b"q", b"r"), strict=False):
                        publishers.start_soon(publish, *each)

        self._cluster.tasks.start_soon(publish_everywhere)

    def stop(self) -> None:
        self._publishing.cancel()

    def gauge(self, name: str) -> float:
        """Return the sum of a metric over the running servers."""
        pages = "".join(map(self._cluster.metrics, filter(self._cluster.is_serving, self._cluster.names)))
        return sum(map(float, re.findall(rf"^liftbridge_{name} (\S+)$", pages, re.MULTILINE)))

    async def wait_standbys(self, count: int = 2) -> None:
        with within(10, f"{count} followers listen"):
            await until(lambda: self.gauge("standby_partitions") >= count)

    @property
    def gaps(self) -> list[Period]:
        return logged_gaps("\n".join(world.lines), PLAIN)

    async def stored(self, partition: int = 0, stream: str = PLAIN) -> list[bytes]:
        async with (
            self._cluster.client() as client,
            client.subscribe(stream, partition=partition, start="earliest", stop="latest") as messages,
        ):
            return [message.value async for message in messages]

    def published(self) -> dict[bytes, Period]:
        """Return the wall-clock times of the messages that were published on a healthy NATS server."""
        outages = self._cluster.nats_cluster.outages
        return {
            value: (EPOCH_NS / 1e9 + time,) * 2
            for value, (nats, time) in self._origins.items()
            if not any(begin - IN_FLIGHT_SECONDS <= time < end for begin, end in outages[nats])
        }

    async def finish(self, *, allow_gaps: bool = False) -> list[str]:
        """Stop publishing distinct values, and return what is wrong."""
        self.stop()
        await trio.sleep(0.5)
        with within(15, "no server holds messages"):
            await until(lambda: not self.gauge("standby_bytes"))
        return [
            f"{stream}: {finding}"
            for stream in self._streams
            for finding in await self._check(stream, allow_gaps=allow_gaps)
        ]

    async def _check(self, stream: str, *, allow_gaps: bool) -> list[str]:
        async with self._cluster.client() as client:
            partitions = range(len((await client.stream(stream)).partitions))
        stored = [value for number in partitions for value in await self.stored(number, stream)]
        log = "\n".join(world.lines)
        gaps = logged_gaps(log, stream)
        errors = {0, *map(float, re.findall(r"set the clock of \S+ to (\S+) s", log))}
        findings = check_losses(self.published(), stored, with_clock_errors(gaps, errors))
        findings += check_once_and_in_order(stored)
        return findings + (["a gap was reported"] if gaps and not allow_gaps else [])

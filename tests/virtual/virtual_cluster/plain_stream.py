"""A stream that gets plain NATS messages, each of which must be stored or lie within a reported gap.

Invariant: the publisher's connection to NATS never fails, so every message reaches all subscribers.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable
from typing import Any

import trio
from chaos.gaps import Period, check_losses, check_once_and_in_order, logged_gaps, with_clock_errors

from liftbridge.client import Client
from virtual_cluster.cluster import Cluster
from virtual_cluster.network import PORTS, as_stream
from virtual_cluster.steps import elect, until, within
from virtual_cluster.world import world

PLAIN = "plain"


class PlainStream:
    """Call `create` and `start`, cause faults and end them, and call `finish`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._publishing = trio.CancelScope()
        self._times: dict[bytes, Period] = {}
        self._turn = trio.Lock()
        self.sent: list[bytes] = []

    async def create(self, client: Client, leader: str, **settings: Any) -> None:
        settings = {"replication_factor": 3, "min_isr": 2} | settings
        await client.create_stream(PLAIN, f"{PLAIN}.*", **settings)
        if leader in (await client.stream(PLAIN)).partitions[0].replicas:
            await elect(client, leader, PLAIN)
        self._stream = as_stream(await world.network.connect(PORTS[self._cluster.nats]))

    async def send(self, value: bytes, token: str = "a", *, header: str = "", reply: str = "") -> None:
        block = f"NATS/1.0\r\n{header}\r\n\r\n".encode() if header else b""
        line = f"HPUB {PLAIN}.{token} {reply} {len(block)}" if header else f"PUB {PLAIN}.{token} {reply}"
        async with self._turn:
            await self._stream.send_all(
                b"%s %d\r\n%s\r\n" % (line.encode(), len(block + value), block + value)
            )

    def start(self, pause: float, values: Iterable[bytes] | None = None) -> None:
        """Publish these values or else distinct ones, until `stop`."""

        async def publish() -> None:
            with self._publishing:
                for value in values or (b"p-%d" % number for number in itertools.count()):
                    self.sent.append(value)
                    self._times[value] = (world.time_ns() / 1e9,) * 2
                    with trio.CancelScope(shield=True):
                        await self.send(value)
                    await trio.sleep(pause)

        self._cluster.tasks.start_soon(publish)

    def stop(self) -> None:
        self._publishing.cancel()

    def gauge(self, name: str) -> float:
        """Return the sum of a metric over the running servers."""
        pages = "".join(map(self._cluster.metrics, filter(self._cluster.is_serving, self._cluster.names)))
        return sum(map(float, re.findall(rf"^liftbridge_{name} (\S+)$", pages, re.MULTILINE)))

    async def wait_listeners(self, count: int = 2) -> None:
        with within(10, f"{count} followers listen"):
            await until(lambda: self.gauge("standby_partitions") >= count)

    @property
    def gaps(self) -> list[Period]:
        return logged_gaps("\n".join(world.lines), PLAIN)

    async def stored(self, partition: int = 0) -> list[bytes]:
        async with (
            self._cluster.client() as client,
            client.subscribe(PLAIN, partition=partition, start="earliest", stop="latest") as messages,
        ):
            return [message.value async for message in messages]

    async def finish(self, *, allow_gaps: bool = False) -> list[str]:
        """Stop publishing distinct values, and return what is wrong."""
        self.stop()
        await trio.sleep(0.5)
        with within(15, "no server holds messages"):
            await until(lambda: not self.gauge("standby_bytes"))
        stored, gaps, log = await self.stored(), self.gaps, "\n".join(world.lines)
        errors = {0, *map(float, re.findall(r"set the clock of \S+ to (\S+) s", log))}
        findings = check_losses(
            self._times, stored, with_clock_errors(gaps, errors)
        ) + check_once_and_in_order(stored)
        return findings + (["a gap of the plain stream was reported"] if gaps and not allow_gaps else [])

"""How fast a server checks messages for a subscription with a filter, beside a filtered JetStream consumer.

    python benchmarks/filters.py [--messages 10000000] [--streams plain,zstd,jetstream]

Each stream gets the same messages of 100 bytes of JSON on about 10,000 subjects. It is read from its start
with wildcard subjects that 100 %, 1 % and 0.001 % of the messages pass. The messages of the stream `keyed`
also have a key and a header, and are chosen by those. A client in C counts what arrives. The time includes
the creation of the subscription, the files are in the page cache, and the best of `--repeat` runs counts.
JetStream can need very long when all messages pass. So it then delivers only the first `--jetstream-limit`,
once.

A second table has the time of `Client.latest` and of a publish, alone and beside searches that find nothing.
"""

from __future__ import annotations

import argparse
import json
import random
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

import trio
from calls import envelope
from harness import Nats, Server
from tables import machine_line, table

from liftbridge import client as lc
from liftbridge.bench import messages as encoded
from liftbridge.bench import replay, sockets
from liftbridge.bench.cpu import cpu_seconds
from liftbridge.bench.jetstream_subscriber import KINDS, OrderedConsumer
from liftbridge.bench.jetstream_target import JetStreamTarget
from liftbridge.bench.machine import describe
from liftbridge.bench.server import ServerUnderTest, address
from liftbridge.bench.target import Received
from liftbridge.proto import api_pb2

STREAM = "orders"
CYCLE = 100_000  # messages, after which they repeat
CHUNK = 5_000  # messages that are published at a time
CUSTOMERS = 10_000
WINDOW = 16 << 20
SEARCHES = 50
# The name of a share, the token in the subjects of its messages, and how many of a cycle have it.
SHARES = (("100 %", "*", CYCLE), ("1 %", "some", CYCLE // 100), ("0.001 %", "rare", 1))
SETTINGS: dict[str, dict[str, Any]] = {
    "plain": {},
    "keyed": {},
    "lz4": {"compression": "lz4"},
    "zstd": {"compression": "zstd"},
    "encrypted": {"encryption": True},
}

Row = list[str]


def chunks(*, keyed: bool) -> list[bytes]:
    """Return a cycle of messages as commands for NATS. Its last message is the rare one."""
    rng = random.Random(1)
    commands = []
    for number in range(CYCLE):
        kind = "rare" if number == CYCLE - 1 else "some" if number % 100 == 98 else "rest"
        customer = rng.randrange(CUSTOMERS) if kind == "rest" else rng.randrange(10)
        order = {"order": rng.getrandbits(40), "customer": customer, "cents": rng.randrange(10**5)}
        payload = json.dumps(order | {"state": "paid", "note": ""}).encode().ljust(100)
        if keyed:
            key = b"%s-%d" % (kind.encode(), customer)
            payload = envelope(api_pb2.Message(value=payload, key=key, headers={"kind": kind.encode()}))
        commands.append(f"PUB {STREAM}.{kind}.{customer} {len(payload)}\r\n".encode() + payload + b"\r\n")
    return [b"".join(commands[first : first + CHUNK]) for first in range(0, CYCLE, CHUNK)]


async def fill(url: str, count: int, stored: Callable[[], Awaitable[int]], *, keyed: bool = False) -> None:
    """Publish messages, at most two chunks ahead of the server, which might otherwise drop some."""
    cycle = chunks(keyed=keyed)
    with sockets.connect(address(url, 4222)) as connection:
        sockets.greet(connection)
        for number in range(count // CHUNK):
            connection.sendall(b"PONG\r\n" + cycle[number % len(cycle)])
            await reached(stored, number * CHUNK)
        await reached(stored, count)


async def reached(stored: Callable[[], Awaitable[int]], count: int) -> None:
    with trio.fail_after(60):
        while await stored() < count:  # noqa: ASYNC110
            await trio.sleep(0.002)


async def measure(read: Callable[[], Awaitable[Received]], pid: int, checked: int, repeat: int) -> Row:
    """Return the millions of messages checked per second, and the CPU time of the server for each in ns."""
    runs = []
    for _ in range(repeat):
        before = cpu_seconds(pid) or 0.0
        received = await read()
        runs.append(((received.end_ns - received.begin_ns) / 1e9, (cpu_seconds(pid) or 0.0) - before))
    seconds, cpu = min(runs)
    return [f"{checked:,}", f"{checked / seconds / 1e6:.3f}", f"{cpu / checked * 1e9:,.0f}"]


def filters_of(name: str) -> Iterator[tuple[str, str, dict[str, Any], int]]:
    """The kind of each filter for a stream, its share, its fields, and how many of a cycle pass."""
    for share, token, passing in SHARES:
        if name != "keyed":
            yield "subject", share, {"subjects": [f"{STREAM}.{token}.*"]}, passing
        elif token != "*":
            yield "10 keys", share, {"keys": [f"{token}-{number}".encode() for number in range(10)]}, passing
            yield "header", share, {"headers": {"kind": token.encode()}}, passing


async def liftbridge(name: str, directory: Path, options: argparse.Namespace) -> tuple[list[Row], list[Row]]:
    """Return the rows of both tables for a stream."""
    config = {"streams.sync.policy": "never"}
    with Server(directory, config, environment={"LIFTBRIDGE_ENCRYPTION_KEY": "0123456789abcdef"}) as server:
        async with lc.connect(server.address) as client:
            await client.create_stream(STREAM, f"{STREAM}.>", **SETTINGS[name])

            async def stored() -> int:
                return (await client.partition(STREAM)).high_watermark + 1

            await fill(server.nats_url, options.messages, stored, keyed=name == "keyed")
            rows = []
            for kind, share, fields, passing in filters_of(name):

                async def read(fields: dict[str, Any] = fields, passing: int = passing) -> Received:
                    request = api_pb2.SubscribeRequest(
                        stream=STREAM,
                        startPosition=api_pb2.EARLIEST,
                        stopPosition=api_pb2.STOP_LATEST,
                        **fields,
                    )
                    async with replay.connect(address(server.address, 9292), WINDOW) as subscriber:
                        return await subscriber.subscribe(request, options.messages // CYCLE * passing)

                rows.append(
                    [
                        f"Liftbridge, {name}",
                        kind,
                        share,
                        *await measure(read, server.pid, options.messages, options.repeat),
                    ]
                )
            return rows, await waits(client) if name == "keyed" else []


async def waits(client: lc.Client) -> list[Row]:
    """Return the times of calls."""

    async def row(title: str, call: Callable[[], Awaitable[object]], count: int) -> Row:
        times = []
        for _ in range(count):
            began = time.perf_counter()
            await call()
            times.append((time.perf_counter() - began) * 1000)
        return [title, f"{statistics.median(times):.1f}", f"{max(times):.1f}"]

    await client.create_stream("other")
    rows = [
        await row("latest, a recent key", lambda: client.latest(STREAM, key=b"some-0"), 200),
        await row("latest, a missing key", lambda: client.latest(STREAM, key=b"none"), 1),
        await row("publish", lambda: client.publish("other", b"one"), 200),
    ]
    async with AsyncExitStack() as stack:
        for _ in range(SEARCHES):
            await stack.enter_async_context(client.subscribe(STREAM, 0, start="earliest", keys=[b"none"]))
        rows.append(
            await row(f"publish beside {SEARCHES} searches", lambda: client.publish("other", b"one"), 200)
        )
    return rows


class FilteredConsumer(OrderedConsumer):
    """An ordered consumer with a filter."""

    def __init__(self, connection: socket.socket, inbox: str, kind: str, subject: str) -> None:
        super().__init__(connection, inbox, kind)
        self._subject = subject

    def _check(self, messages: int, *, whole: bool) -> None:
        """Accept a run that has ended early at the limit."""
        if self.messages < messages or not self._subject.endswith(".*.*"):
            super()._check(messages, whole=whole)

    def _creation(self, stream: str, name: str, start: str) -> bytes:
        command, body, _ = super()._creation(stream, name, start).split(b"\r\n")
        _, subject, reply, _ = command.decode().split()
        request = json.loads(body)
        request["config"]["filter_subject"] = self._subject
        return encoded.nats_pub(subject, json.dumps(request).encode(), reply)


class JetStream(JetStreamTarget):
    """JetStream with a stream that has wildcards."""

    async def create(self) -> None:
        await self._call(f"STREAM.CREATE.{STREAM}", {"name": STREAM, "subjects": [f"{STREAM}.>"]})

    async def count(self) -> int:
        return (await self.stored(STREAM))[0]


async def jetstream(directory: Path, options: argparse.Namespace) -> list[Row]:
    """Return the rows of the first table for JetStream."""
    with Nats(directory, f"jetstream: {{store_dir: {str(directory)!r}}}") as nats:
        assert nats.process is not None
        where, pid = address(nats.url, 4222), nats.process.pid
        target = JetStream(ServerUnderTest(where, where, "never", pid, None, directory))
        await target.create()
        await fill(nats.url, options.messages, target.count)
        rows = []
        for share, token, passing in reversed(SHARES):  # a consumer that was left early keeps the server busy
            checked = min(options.messages, options.jetstream_limit) if passing == CYCLE else options.messages

            async def read(token: str = token, passing: int = checked * passing // CYCLE) -> Received:
                inbox = f"_INBOX.{time.monotonic_ns()}"
                with sockets.connect(where) as connection:
                    subscriptions = f"SUB {inbox}.messages 1\r\nSUB {inbox}.answer 2\r\n".encode()
                    sockets.greet(connection, subscriptions, headers=True)
                    connection.settimeout(None)
                    consumer = FilteredConsumer(connection, inbox, options.consumer, f"{STREAM}.{token}.*")
                    return await consumer.run(STREAM, passing)

            rows.append(
                [
                    f"JetStream, {options.consumer}",
                    "subject",
                    share,
                    *await measure(read, pid, checked, 1 if passing == CYCLE else options.repeat),
                ]
            )
        return rows


async def run(options: argparse.Namespace) -> None:
    """Measure one stream after the other, and print the tables."""
    rates: list[Row] = []
    times: list[Row] = []
    for name in options.streams.split(","):
        with tempfile.TemporaryDirectory(dir=options.data_dir) as directory:
            if name == "jetstream":
                rates += await jetstream(Path(directory), options)
            else:
                found = await liftbridge(name, Path(directory), options)
                rates, times = rates + found[0], times + found[1]
    head = ("", "filter", "pass", "checked", "million per second", "ns of server CPU each")
    print(table(head, rates))
    if times:
        print()
        print(table(("", "median ms", "longest ms"), times))


def main() -> int:
    """Run the servers and print the tables."""
    names = [*SETTINGS, "jetstream"]
    parser = argparse.ArgumentParser(description="Compare filters with filtered consumers of JetStream.")
    parser.add_argument("--messages", type=int, default=10_000_000, help="in each stream (10,000,000)")
    parser.add_argument("--streams", default=",".join(names), help=f"which of {', '.join(names)} (all)")
    parser.add_argument("--repeat", type=int, default=3, help="runs of each filter (3)")
    parser.add_argument(
        "--jetstream-limit", type=int, default=100_000, help="messages, if all pass (100,000)"
    )
    parser.add_argument("--consumer", choices=KINDS, default=KINDS[0], help="of JetStream (push)")
    parser.add_argument("--data-dir", type=Path, help="where the servers store messages")
    options = parser.parse_args()
    if options.messages <= 0 or options.messages % CYCLE:
        parser.error(f"--messages is a multiple of {CYCLE:,}")
    if not set(options.streams.split(",")) <= set(names):
        parser.error(f"--streams has some of {', '.join(names)}")
    print(machine_line(describe()))
    trio.run(run, options)
    return 0


if __name__ == "__main__":
    sys.exit(main())

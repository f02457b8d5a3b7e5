"""How fast a server checks messages for a subscription with a filter, beside a filtered JetStream consumer.

    python benchmarks/filters.py [--messages 10000000] [--streams plain,zstd,jetstream]

Each stream gets the same messages of 100 bytes of JSON on about 10,000 subjects. It is read from its start
with wildcard subjects that 100 %, 1 % and 0.001 % of the messages pass. The messages of the stream `keyed`
also have a key and a header, and are chosen by those. A client in C counts what arrives. The time includes
the creation of the subscription, and files up to 4 GiB are in the page cache. The first search of a stream
makes its summaries, so they are deleted before each filter. The table has the first run, and the best of
`--repeat` later ones. JetStream can need very long when all messages pass. So it then delivers only the first
`--jetstream-limit`, once.

With `--keep`, the next run finds the streams in `--data-dir`. `--repeat 0` only fills them.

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
import uuid
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1] / "tests" / "support"))

import trio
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
from liftbridge.log import BatchBuilder, Keyring, Log, LogOptions
from liftbridge.proto import api_pb2

STREAM = "orders"
CYCLE = 100_000  # messages, after which they repeat
CHUNK = 5_000  # messages that are published at a time
BATCH = 500  # messages; a busy server stores about so many together
CUSTOMERS = 10_000
KEY = {"LIFTBRIDGE_ENCRYPTION_KEY": "0123456789abcdef"}
WINDOW = 16 << 20
SEARCHES = 50
CACHED_BYTES = 4 << 30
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


def orders() -> Iterator[tuple[bytes, bytes, bytes, bytes]]:
    """Yield a cycle of messages: kind, subject, key and value. The last one is the rare one."""
    rng = random.Random(1)
    for number in range(CYCLE):
        kind = b"rare" if number == CYCLE - 1 else b"some" if number % 100 == 98 else b"rest"
        customer = rng.randrange(CUSTOMERS) if kind == b"rest" else rng.randrange(10)
        order = {"order": rng.getrandbits(40), "customer": customer, "cents": rng.randrange(10**5)}
        value = json.dumps(order | {"state": "paid", "note": ""}).encode().ljust(100)
        yield kind, b"%s.%s.%d" % (STREAM.encode(), kind, customer), b"%s-%d" % (kind, customer), value


def fill_log(directory: Path, name: str, count: int) -> None:
    """Append messages to the log of a stopped server. To publish 100 million would take many minutes."""
    cycle = [BatchBuilder() for _ in range(CYCLE // BATCH)]
    for number, (kind, subject, key, value) in enumerate(orders()):
        headers = api_pb2.Message(headers={"kind": kind}).SerializeToString()
        more: dict[str, Any] = {"key": key, "headers": headers} if name == "keyed" else {}
        cycle[number // BATCH].add_record(value=value, timestamp=time.time_ns(), subject=subject, **more)
    stream_id, options = uuid.UUID(directory.parent.name), LogOptions(**SETTINGS[name])
    log = Log.open(directory, stream_id=stream_id, partition=0, options=options, keyring=Keyring.load(KEY))
    for number in range(count // BATCH):
        log.writer.append(cycle[number % len(cycle)], log.last_epoch)
    log.close()


async def publish(url: str, count: int, stored: Callable[[], Awaitable[int]]) -> None:
    """Publish messages, at most two chunks ahead of the server, which might otherwise drop some."""
    commands = [b"PUB %s %d\r\n%s\r\n" % (subject, len(value), value) for _, subject, _, value in orders()]
    cycle = [b"".join(commands[first : first + CHUNK]) for first in range(0, CYCLE, CHUNK)]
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
    """Return the millions of messages checked per second, and the CPU time of the server for each in ns.

    Both are there for the first run, and for the best of `repeat` more.
    """
    runs = []
    for _ in range(1 + repeat):
        before = cpu_seconds(pid) or 0.0
        received = await read()
        runs.append(((received.end_ns - received.begin_ns) / 1e9, (cpu_seconds(pid) or 0.0) - before))
    row = [f"{checked:,}"]
    for seconds, cpu in (runs[0], min(runs[1:] or runs)):
        row += [f"{checked / seconds / 1e6:,.3f}", f"{cpu / checked * 1e9:,.1f}"]
    return row


def filters_of(name: str) -> Iterator[tuple[str, str, dict[str, Any], int]]:
    """The kind of each filter for a stream, its share, its fields, and how many of a cycle pass."""
    for share, token, passing in SHARES:
        if name != "keyed":
            yield "subject", share, {"subjects": [f"{STREAM}.{token}.*"]}, passing
        elif token != "*":
            yield "10 keys", share, {"keys": [f"{token}-{number}".encode() for number in range(10)]}, passing
            yield "header", share, {"headers": {"kind": token.encode()}}, passing


def prepare(directory: Path) -> None:
    """Delete the summaries, and read the messages into the page cache if they are few enough for it."""
    for path in directory.rglob("*.summary"):
        path.unlink()
    files = [path for path in directory.rglob("*") if path.suffix in (".log", ".blk")]
    if sum(path.stat().st_size for path in files) <= CACHED_BYTES:
        for path in files:
            with path.open("rb", buffering=0) as file:
                while file.read(1 << 20):
                    pass


async def liftbridge(name: str, directory: Path, options: argparse.Namespace) -> tuple[list[Row], list[Row]]:
    """Return the rows of both tables for a stream."""
    is_new = not (directory / "data").exists()
    with Server(directory, {"streams.sync.policy": "never"}, environment=KEY) as server:
        if is_new:
            async with lc.connect(server.address) as client:
                await client.create_stream(STREAM, f"{STREAM}.>", **SETTINGS[name])
            server.stop()
            (log,) = (directory / "data" / "streams").glob("*/0")
            fill_log(log, name, options.messages)
            server.start()
        async with lc.connect(server.address) as client:
            if (await client.partition(STREAM)).high_watermark + 1 != options.messages:
                raise SystemExit(f"{directory} has only a part of the messages: delete it")
            if not options.repeat:
                return [], []
            rows = []
            for kind, share, fields, passing in filters_of(name):
                if options.share not in (None, share):
                    continue
                prepare(directory)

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

    await client.create_stream("other", exist_ok=True)
    rows = [
        await row("latest, a recent key", lambda: client.latest(STREAM, key=b"some-0"), 200),
        await row("latest, a missing key", lambda: client.latest(STREAM, key=b"none"), 5),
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
        if await target.count() == 0:
            await publish(nats.url, options.messages, target.count)
        rows = []
        for share, token, passing in reversed(SHARES):  # a consumer that was left early keeps the server busy
            if not options.repeat or options.share not in (None, share):
                continue
            prepare(directory)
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
                    *await measure(read, pid, checked, 0 if passing == CYCLE else options.repeat),
                ]
            )
        return rows


@contextmanager
def directory_of(name: str, options: argparse.Namespace) -> Iterator[Path]:
    if options.keep:
        (kept := options.data_dir / f"{name}-{options.messages}").mkdir(parents=True, exist_ok=True)
        yield kept
    else:
        with tempfile.TemporaryDirectory(dir=options.data_dir) as directory:
            yield Path(directory)


async def run(options: argparse.Namespace) -> None:
    """Measure one stream after the other, and print the tables."""
    rates: list[Row] = []
    times: list[Row] = []
    for name in options.streams.split(","):
        with directory_of(name, options) as directory:
            if name == "jetstream":
                rates += await jetstream(directory, options)
            else:
                found = await liftbridge(name, directory, options)
                rates, times = rates + found[0], times + found[1]
    head = ("", "filter", "pass", "checked", "first: million/s", "ns of CPU each", "later: million/s", "ns")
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
    parser.add_argument("--repeat", type=int, default=3, help="runs of each filter after the first (3)")
    parser.add_argument("--share", choices=[each[0] for each in SHARES], help="only this one")
    parser.add_argument(
        "--jetstream-limit", type=int, default=100_000, help="messages, if all pass (100,000)"
    )
    parser.add_argument("--consumer", choices=KINDS, default=KINDS[0], help="of JetStream (push)")
    parser.add_argument("--data-dir", type=Path, help="where the servers store messages")
    parser.add_argument("--keep", action="store_true", help="keep the streams there for the next run")
    options = parser.parse_args()
    if options.keep and options.data_dir is None:
        parser.error("--keep needs --data-dir")
    if options.messages <= 0 or options.messages % CYCLE:
        parser.error(f"--messages is a multiple of {CYCLE:,}")
    if not set(options.streams.split(",")) <= set(names):
        parser.error(f"--streams has some of {', '.join(names)}")
    print(machine_line(describe()))
    trio.run(run, options)
    return 0


if __name__ == "__main__":
    sys.exit(main())

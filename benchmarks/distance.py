"""A Python client far from its server, beside JetStream with nats-py. Both have their default settings.

    python benchmarks/distance.py [--milliseconds 30 100] [--megabits 1000] [--only WORD]

Each system has one server, and only Liftbridge syncs. The link carries real TCP (`distant_link.py`). A load
runs for five seconds in a process of its own, and its rate is that of the second half of its work. The
readers of JetStream keep 500 messages requested, as nats.go does by default, and its publisher has 4,000 in
flight. The limit is what one plain TCP connection carries, or what the round trip or the handler allows.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from contextlib import suppress
from pathlib import Path

import deployments
import nats
from distant_link import NEAR, distant_link, isolate
from tables import machine_line, table

from liftbridge.bench import machine
from liftbridge.client import connect
from liftbridge.net.nats.embedded import find_nats_server

GRPC_PORT, JETSTREAM_PORT, TCP_PORT = 9292, 4333, 9999  # the namespace has no other listeners
SECONDS = 5.0
JOB_SECONDS = 0.01
REQUESTED = 500
SENT_TOGETHER = 50
WRITTEN = "written"
STREAMS = {"small": (500_000, 256), "large": (12_000, 16384)}  # the number and the size of their messages
WORKLOADS = {
    "publish one at a time": ("publish_singly", "small"),
    "publish 256 bytes": ("publish", "small"),
    "publish 16 KiB": ("publish", "large"),
    "replay 256 bytes": ("replay", "small"),
    "replay 16 KiB": ("replay", "large"),
    "group, 256 bytes": ("group", "small"),
    "group, 16 KiB": ("group", "large"),
    "worker, jobs of 10 ms": ("work", "small"),
}


class Load:
    """The loads of one system are coroutine methods, which add their messages to `count`."""

    def __init__(self, stream: str) -> None:
        self.stream = stream
        self.value = os.urandom(STREAMS[stream][1])
        self.group_name = uuid.uuid4().hex
        self.count = 0


class Liftbridge(Load):
    async def run(self, name: str) -> None:
        async with connect(f"{NEAR}:{GRPC_PORT}") as self.client:
            await getattr(self, name)()

    async def fill(self) -> None:
        for stream in (self.stream, WRITTEN):
            await self.client.create_stream(stream, exist_ok=True)
        async with self.client.publisher(self.stream) as publisher:
            for _ in range(STREAMS[self.stream][0] // SENT_TOGETHER):
                await publisher.send_batch([self.value] * SENT_TOGETHER)

    async def publish_singly(self) -> None:
        while True:
            await self.client.publish(WRITTEN, self.value)
            self.count += 1

    async def publish(self) -> None:
        # The publisher's memory is bounded, so after the first seconds it takes messages as they are acked.
        async with self.client.publisher(WRITTEN) as publisher:
            while True:
                await publisher.send_batch([self.value] * SENT_TOGETHER)
                self.count += SENT_TOGETHER

    async def replay(self) -> None:
        async with self.client.subscribe(self.stream, start="earliest") as messages:
            while batch := await messages.batch():
                self.count += len(batch)

    async def group(self) -> None:
        async with self.client.consumer(self.group_name, streams=[self.stream], start="earliest") as member:
            async for batch in member.batches():
                self.count += len(batch)

    async def work(self) -> None:
        async def handle(_: object) -> None:
            await asyncio.sleep(JOB_SECONDS)
            self.count += 1

        await self.client.work(self.stream, handle, group=self.group_name)


class JetStream(Load):
    async def run(self, name: str) -> None:
        self.connection = await nats.connect(f"nats://{NEAR}:{JETSTREAM_PORT}")
        self.client = self.connection.jetstream()
        await getattr(self, name)()

    async def fill(self) -> None:
        for stream in (self.stream, WRITTEN):
            await self.client.add_stream(name=stream)
        for _ in range(STREAMS[self.stream][0] // REQUESTED):
            for _ in range(REQUESTED - 1):
                await self.connection.publish(self.stream, self.value)
            await self.client.publish(self.stream, self.value)

    async def publish_singly(self) -> None:
        while True:
            await self.client.publish(WRITTEN, self.value)
            self.count += 1

    async def publish(self) -> None:
        def on_ack(_: object) -> None:
            self.count += 1

        while True:
            for _ in range(SENT_TOGETHER):
                (await self.client.publish_async(WRITTEN, self.value)).add_done_callback(on_ack)
            await asyncio.sleep(0)

    async def replay(self) -> None:
        await self._read(acks=False)

    async def group(self) -> None:
        await self._read(acks=True)

    async def work(self) -> None:
        await self._read(acks=True, seconds=JOB_SECONDS)

    async def _read(self, *, acks: bool, seconds: float = 0) -> None:
        policy = "explicit" if acks else "none"
        await self.client.add_consumer(self.stream, durable_name=self.group_name, ack_policy=policy)
        inbox = await self.connection.subscribe(self.connection.new_inbox())
        subject = f"$JS.API.CONSUMER.MSG.NEXT.{self.stream}.{self.group_name}"
        await self.connection.publish(subject, b"%d" % REQUESTED, reply=inbox.subject)
        async for message in inbox.messages:
            if seconds:
                await asyncio.sleep(seconds)
            if acks:
                await message.ack()
            self.count += 1
            if self.count % (REQUESTED // 2) == 0:
                await self.connection.publish(subject, b"%d" % (REQUESTED // 2), reply=inbox.subject)


class PlainTcp(Load):
    async def run(self, _: str) -> None:
        reader, _writer = await asyncio.open_connection(NEAR, TCP_PORT, limit=1 << 20)
        while data := await reader.read(1 << 20):
            self.count += len(data)


SYSTEMS = {system.__name__: system for system in (Liftbridge, JetStream, PlainTcp)}


async def print_rate(system: str, name: str, stream: str) -> None:
    load = SYSTEMS[system](stream)
    task = asyncio.create_task(load.run(name))
    if name == "fill":
        await task
        print(0)
        return
    began, samples = time.monotonic(), []
    while time.monotonic() < began + SECONDS:
        await asyncio.sleep(0.01)
        samples.append((time.monotonic(), load.count))
        if task.done():
            task.result()
    ended = next(moment for moment, count in samples if count == load.count)  # a backlog can end early
    middle, before = next(sample for sample in samples if sample[0] >= (began + ended) / 2)
    print((load.count - before) / (ended - middle), flush=True)
    os._exit(0)  # an orderly end would wait for all that is in flight


def serve_zeros(listener: socket.socket) -> None:
    while True:
        with listener.accept()[0] as connection, suppress(ConnectionError):
            while True:
                connection.sendall(bytes(1 << 20))


def rate_of(prefix: list[str], *load: str) -> float:
    return float(subprocess.check_output([*prefix, sys.executable, __file__, "--load", *load]))


def compare(milliseconds: float, megabits: float, workloads: dict[str, tuple[str, str]], fill: bool) -> str:
    with distant_link(milliseconds / 1e3, megabits * 1e6 / 8) as far:
        for stream in {stream for _, stream in workloads.values() if fill}:
            for system in ("Liftbridge", "JetStream"):
                rate_of([], system, "fill", stream)
        capacity, rows = rate_of(far, "PlainTcp", "read", "large"), []
        for title, (name, stream) in workloads.items():
            ours, theirs = (rate_of(far, system, name, stream) for system in ("Liftbridge", "JetStream"))
            limits = {"publish_singly": 1e3 / milliseconds, "work": 1 / JOB_SECONDS}
            figures = ours, theirs, limits.get(name, capacity / STREAMS[stream][1])
            rows.append([title, *(f"{figure:,.0f}" for figure in figures), f"{ours / theirs:.2f}"])
    head = ["messages/s", "Liftbridge", "JetStream", "limit", "ratio"]
    return f"### {milliseconds:g} ms, where TCP carries {capacity / 1e6:.1f} MB/s\n\n{table(head, rows)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--milliseconds", type=float, nargs="+", default=[30, 100], help="round trips")
    parser.add_argument("--megabits", type=float, default=1000, help="per second, in each direction")
    parser.add_argument("--only", default="", help="a part of the names of workloads")
    parser.add_argument("--load", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.load:
        asyncio.run(print_rate(*options.load))
        return
    isolate()
    facts = machine.describe()
    workloads = {title: each for title, each in WORKLOADS.items() if options.only in title}
    threading.Thread(target=serve_zeros, args=[socket.create_server(("", TCP_PORT))], daemon=True).start()
    config = {"listen": f"0.0.0.0:{GRPC_PORT}", "host": NEAR, "port": GRPC_PORT}
    with (
        tempfile.TemporaryDirectory(prefix="liftbridge-bench-") as folder,
        deployments.standalone(Path(folder, "liftbridge"), "always", config),
    ):
        command = [str(find_nats_server()), "--port", str(JETSTREAM_PORT), "--jetstream", "--store_dir", "."]
        jetstream = deployments.Server(command, Path(folder), JETSTREAM_PORT, None)
        jetstream.start()
        try:
            jetstream.wait_ready()
            for number, milliseconds in enumerate(options.milliseconds):
                print(compare(milliseconds, options.megabits, workloads, fill=not number), flush=True)
        finally:
            jetstream.kill()
    print(machine_line(facts))


if __name__ == "__main__":
    main()

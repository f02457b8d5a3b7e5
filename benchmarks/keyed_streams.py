"""What the index of a keyed stream costs, each figure beside its counterpart from the same run.

`scale` compares a partition of many keys with one of 100,000: the rates of `latest` and `append`, and the
memory per key. It compares the restart after `kill -9` with that of an ordinary stream of the same messages,
and `failover` does so for three servers. `publish` compares pipelined publishing with an ordinary stream.
`expiry` lets a million keys expire at once.
Requests are encoded beforehand, so that the servers are the limit. No server waits for the disk.

    python benchmarks/keyed_streams.py [scale] [failover] [publish] [expiry] [--keys N] [--repeat 3]
"""

from __future__ import annotations

import argparse
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from pathlib import Path

import anyio
import deployments
from deployments import RESTART_TIMEOUT, Settings, standalone
from partitions import memory_kib

from liftbridge import client as lc
from liftbridge.bench.cpu import cpu_seconds
from liftbridge.bench.server import LiftbridgeProcess
from liftbridge.client._connections.connection import open_connection
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import message_frame

CONFIG = {"cursors.stream.partitions": 0, "streams.compact.min.dirty.percent": 0}
VALUE = b"." * 100
FEW_KEYS = 100_000
MESSAGES = 1_000_000  # in one run of `publish` and `expiry`
CHUNK = 10_000  # messages that are sent at once

Server = LiftbridgeProcess | deployments.Server


def resident_bytes(server: Server) -> int:
    return memory_kib(server.pid) * 1024


def key_of(number: int) -> bytes:
    return b"%09d" % number


def requests(stream: str, count: int, **fields: object) -> Iterator[bytes]:
    """Yield chunks of framed requests, each message with a key of its own."""
    request = api_pb2.PublishRequest(
        stream=stream, key=key_of(0), value=VALUE, ackPolicy=api_pb2.ALL, **fields
    )
    head, tail = message_frame(request.SerializeToString()).split(key_of(0))
    for first in range(0, count, CHUNK):
        yield head + (tail + head).join(map(key_of, range(first, first + CHUNK))) + tail


async def publish(server: Server, stream: str, chunks: Iterable[bytes], count: int) -> None:
    connection = await open_connection(server.address, None, lc.Options())
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(connection.run)
        await connection.ready()
        call = await connection.call("PublishAsync")

        async def send() -> None:
            for chunk in chunks:
                await call.send(chunk)
            await call.send(b"", last=True)

        tasks.start_soon(send)
        while await call.receive_bytes():
            pass
        connection.close("done")
    async with lc.connect(server.address) as client:
        assert await stored(client, stream) == count


async def stored(client: lc.Client, stream: str) -> int:
    return (await client.partition(stream, 0)).high_watermark + 1


async def fill(server: Server, stream: str, count: int, **settings: object) -> None:
    async with lc.connect(server.address) as client:
        await client.create_stream(stream, **settings)
    await publish(server, stream, requests(stream, count), count)


async def rate(server: Server, operation: Callable[[], Awaitable[object]]) -> tuple[float, float]:
    """Return the operations per second of 16 tasks, and the server's CPU µs for each."""
    done, began, before = 0, time.perf_counter(), cpu_seconds(server.pid)

    async def repeat() -> None:
        nonlocal done
        while time.perf_counter() < began + 1:
            await operation()
            done += 1

    async with anyio.create_task_group() as tasks:
        for _ in range(16):
            tasks.start_soon(repeat)
    return done / (time.perf_counter() - began), (cpu_seconds(server.pid) - before) * 1e6 / done


def read_into_page_cache(directory: Path) -> None:
    """Read all segments, because a kernel that reclaims idle pages would have the disk measured instead."""
    for path in directory.rglob("*.log"):
        with path.open("rb") as file:
            while file.read(1 << 20):
                pass


async def seconds_to_ack(addresses: list[str], stream: str, failure: Callable[[], object]) -> float:
    began = time.perf_counter()
    failure()
    async with lc.connect(*addresses) as client:
        if stream == "keyed":
            await client.append(
                stream, key_of(7), [VALUE], after=(await client.latest(stream, key=key_of(7))).offset
            )
        else:
            await client.publish(stream, VALUE, ack_policy=lc.AckPolicy.ALL)
    return time.perf_counter() - began


async def scale(directory: Path, options: argparse.Namespace) -> None:
    with (
        standalone(directory / "keyed", config=CONFIG) as keyed,
        standalone(directory / "ordinary", config=CONFIG) as ordinary,
    ):
        await fill(keyed, "few", FEW_KEYS, keyed=True)
        await fill(ordinary, "few", FEW_KEYS)
        await fill(keyed, "keyed", options.keys, keyed=True)
        await fill(ordinary, "ordinary", options.keys)
        async with lc.connect(keyed.address) as client:
            unused = {"few": list(range(FEW_KEYS)), "keyed": random.sample(range(options.keys), FEW_KEYS)}
            unused["few"].remove(7)

            async def latest(stream: str) -> None:
                number = random.choice(unused[stream])
                assert (await client.latest(stream, key=key_of(number))).offset == number

            async def append(stream: str) -> None:
                number = unused[stream].pop()
                await client.append(stream, key_of(number), [VALUE], after=number)

            for operation in (latest, append):
                runs = []
                for _ in range(options.repeat):
                    read_into_page_cache(directory / "keyed")
                    runs.append([await rate(keyed, partial(operation, name)) for name in ("few", "keyed")])
                few, many = sorted(runs, key=lambda run: run[0][0] / run[1][0])[len(runs) // 2]
                print(
                    f"{operation.__name__}: {few[0] / many[0]:.2f} times as long with {options.keys:,} keys; "
                    f"{many[0]:,.0f}/s and {many[1]:.0f} µs against {few[0]:,.0f}/s and {few[1]:.0f} µs"
                )
        per_key = (resident_bytes(keyed) - resident_bytes(ordinary)) / options.keys
        print(f"memory: {per_key:.1f} bytes per key more than an ordinary stream")
        for stream, server in (("keyed", keyed), ("ordinary", ordinary)):
            began = time.perf_counter()
            server.kill()
            server.start()
            await anyio.to_thread.run_sync(server.wait_ready, RESTART_TIMEOUT)
            await seconds_to_ack([server.address], stream, lambda: None)
            print(f"restart of the {stream} stream, to the first ack: {time.perf_counter() - began:.1f} s")
        per_key = (resident_bytes(keyed) - resident_bytes(ordinary)) / options.keys
        print(f"memory after the restart: {per_key:.1f} bytes per key")


async def failover(directory: Path, options: argparse.Namespace) -> None:
    for stream in ("keyed", "ordinary"):
        with (
            tempfile.TemporaryDirectory(dir=directory) as name,
            deployments.liftbridge(
                Settings(servers=3, config=CONFIG), Path(name), directory, sys.executable
            ) as cluster,
        ):
            servers = {f"n{number}": server for number, server in enumerate(cluster.servers)}
            await fill(servers["n0"], stream, options.keys, replication_factor=3, keyed=stream == "keyed")
            async with lc.connect(servers["n0"].address) as client:
                leader = servers.pop((await client.partition(stream, 0)).leader)
            seconds = await seconds_to_ack([each.address for each in servers.values()], stream, leader.kill)
            print(f"leader of the {stream} stream killed, to the first ack: {seconds:.1f} s")


async def compare(
    what: str, server: LiftbridgeProcess, runs: dict[str, Callable[[str], Awaitable[None]]], repeat: int
) -> None:
    """Run two ways of storing `MESSAGES` in turns, and print the second beside the first."""
    rates, cpu = {name: [] for name in runs}, dict.fromkeys(runs, 0.0)
    nats, nats_cpu = server.server.nats_pid, dict.fromkeys(runs, 0.0)
    for name, run in [*runs.items()] * repeat:
        began, before, nats_before = time.perf_counter(), cpu_seconds(server.pid), cpu_seconds(nats)
        await run(name)
        rates[name].append(MESSAGES / (time.perf_counter() - began))
        cpu[name] += (cpu_seconds(server.pid) - before) * 1e9 / MESSAGES / repeat
        nats_cpu[name] += (cpu_seconds(nats) - nats_before) * 1e9 / MESSAGES / repeat
        async with lc.connect(server.address) as client:
            await client.delete_stream(name)
    first, second = medians = [statistics.median(each) for each in rates.values()]
    print(f"{what}: {second / first:.0%}")
    for name, median in zip(runs, medians, strict=True):
        print(f"  {name}: {median:,.0f}/s; CPU ns each: server {cpu[name]:.0f}, NATS {nats_cpu[name]:.0f}")


async def pipelined(directory: Path, options: argparse.Namespace) -> None:
    chunks = {name: list(requests(name, MESSAGES)) for name in ("ordinary", "keyed")}
    with standalone(directory / "publish", config=CONFIG) as server:

        async def run(stream: str) -> None:
            async with lc.connect(server.address) as client:
                await client.create_stream(stream, keyed=stream == "keyed")
            await publish(server, stream, chunks[stream], MESSAGES)

        await compare("pipelined", server, dict.fromkeys(chunks, run), options.repeat)


async def expiry(directory: Path, options: argparse.Namespace) -> None:
    settings, ttl = {"keyed": True, "compact_enabled": True, "compact_tombstones": True}, 30

    async def ack_times(client: lc.Client, is_over: Callable[[list[float]], Awaitable[bool]]) -> str:
        times: list[float] = []
        while not await is_over(times):
            for _ in range(20):
                began = time.perf_counter()
                await client.publish("other", VALUE, ack_policy=lc.AckPolicy.ALL)
                times.append((time.perf_counter() - began) * 1000)
        return f"{len(times)} acks, median {statistics.median(times):.1f} ms, longest {max(times):.1f} ms"

    async def are_enough(times: list[float]) -> bool:
        return len(times) >= 2000

    async def are_deleted(_: list[float]) -> bool:
        return await stored(client, "expiring") == 2 * MESSAGES

    with standalone(directory, config=CONFIG) as server:
        await fill(server, "other", MESSAGES)
        async with lc.connect(server.address) as client:
            for stream, header in ("lasting", b"never"), ("expiring", b"%d" % ttl):
                await client.create_stream(stream, **settings)
                before = resident_bytes(server)
                await publish(
                    server, stream, requests(stream, MESSAGES, headers={"Nats-TTL": header}), MESSAGES
                )
                print(f"{stream}: {(resident_bytes(server) - before) / MESSAGES:.0f} bytes per key")
            await client.set_readonly("expiring")  # so that all keys are due at once
            await anyio.sleep(ttl)
            print(f"another stream before: {await ack_times(client, are_enough)}")
            began = time.perf_counter()
            await client.set_readonly("expiring", readonly=False)
            print(f"during the expiry: {await ack_times(client, are_deleted)}")
            print(f"all tombstones after {time.perf_counter() - began:.1f} s")


def main() -> None:
    parts = {"scale": scale, "failover": failover, "publish": pipelined, "expiry": expiry}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("parts", nargs="*", help=", ".join(parts))
    parser.add_argument("--keys", type=int, default=10_000_000)
    parser.add_argument("--repeat", type=int, default=3)
    options = parser.parse_args()
    for name in options.parts or parts:
        with tempfile.TemporaryDirectory() as directory:
            anyio.run(parts[name], Path(directory), options)


if __name__ == "__main__":
    main()

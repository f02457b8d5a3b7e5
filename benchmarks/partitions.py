"""What many partitions cost: time to open them, memory, threads, descriptors, CPU while nothing happens.

Streams of 100 partitions are created over gRPC. The server is stopped, started, killed and started again,
and measured while it is idle. The files are in the page cache throughout.

    python benchmarks/partitions.py [--partitions 10000] [--idle 15] [--directory .]
"""

from __future__ import annotations

import argparse
import json
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import purerpc
import trio
from deployments import standalone
from tables import machine_line, table

from liftbridge.bench import machine
from liftbridge.bench._load import process_cpu_ns
from liftbridge.bench.server import LiftbridgeProcess, ServerUnderTest
from liftbridge.bench.sockets import allow_many, greet
from liftbridge.proto import api_grpc, api_pb2

STREAM_PARTITIONS = 100

Figures = dict[str, float]


def memory_kib(pid: int, what: str = "VmRSS") -> int:
    """A figure of /proc/PID/status in KiB."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(f"{what}:"):
            return int(line.split()[1])
    raise ValueError(f"this kernel does not tell {what}")


def threads(pid: int) -> int:
    return sum(1 for _ in Path(f"/proc/{pid}/task").iterdir())


def descriptors(pid: int) -> int:
    return sum(1 for _ in Path(f"/proc/{pid}/fd").iterdir())


def idle(pid: int, seconds: float) -> Figures:
    """Return the resources that a server uses without clients."""
    before = process_cpu_ns(pid)
    time.sleep(seconds)
    return {
        "cpu_percent": (process_cpu_ns(pid) - before) / 1e9 / seconds * 100,
        "rss_kib": memory_kib(pid),
        "anonymous_kib": memory_kib(pid, "RssAnon"),
        "threads": threads(pid),
        "descriptors": descriptors(pid),
    }


async def create_streams(server: ServerUnderTest, partitions: int) -> None:
    async with purerpc.insecure_channel(*server.grpc) as channel:
        api = api_grpc.APIStub(channel)  # type: ignore[no-untyped-call]
        for number in range(partitions // STREAM_PARTITIONS):
            name = f"bench-{number}"
            await api.CreateStream(
                api_pb2.CreateStreamRequest(name=name, subject=name, partitions=STREAM_PARTITIONS)
            )


async def newest(server: ServerUnderTest, partitions: int) -> int:
    """How many messages the partitions of the last stream have."""
    async with purerpc.insecure_channel(*server.grpc) as channel:
        api = api_grpc.APIStub(channel)  # type: ignore[no-untyped-call]
        name, total = f"bench-{partitions // STREAM_PARTITIONS - 1}", 0
        for number in range(STREAM_PARTITIONS):
            request = api_pb2.FetchPartitionMetadataRequest(stream=name, partition=number)
            total += (await api.FetchPartitionMetadata(request)).metadata.newestOffset + 1
        return total


def publish_to_each(server: ServerUnderTest, partitions: int) -> None:
    """One message to every partition, stored when this returns."""
    payload = b"x" * 128
    with socket.create_connection(server.nats) as connection:
        greet(connection)
        for number in range(partitions):
            stream, partition = divmod(number, STREAM_PARTITIONS)
            subject = f"bench-{stream}" + (f".{partition}" if partition else "")
            connection.sendall(b"PUB %s %d\r\n%s\r\n" % (subject.encode(), len(payload), payload))
        connection.sendall(b"PING\r\n")
        answers = b""
        while b"PONG" not in answers:
            answers += connection.recv(4096)
    while trio.run(newest, server, partitions) < STREAM_PARTITIONS:
        time.sleep(0.1)


def measure(directory: Path, partitions: int, idle_seconds: float) -> dict[str, Figures]:
    results: dict[str, Figures] = {}

    def record(state: str, pid: int, seconds: float, cpu_ns: int) -> None:
        results[state] = {"seconds": seconds, "cpu_seconds": cpu_ns / 1e9, **idle(pid, idle_seconds)}

    @contextmanager
    def started(state: str) -> Iterator[LiftbridgeProcess]:
        with standalone(Path(name)) as process:
            record(state, process.pid, process.start_seconds, process_cpu_ns(process.pid))
            yield process

    @contextmanager
    def timed(state: str, pid: int) -> Iterator[None]:
        cpu_ns, began = process_cpu_ns(pid), time.perf_counter()
        yield
        record(state, pid, time.perf_counter() - began, process_cpu_ns(pid) - cpu_ns)

    with tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=directory) as name:
        with started("started, no partition") as process:
            with timed("created", process.pid):
                trio.run(create_streams, process.server, partitions)
            process.stop()
        with started("started after a clean stop, empty") as process:
            with timed("a message to each", process.pid):
                publish_to_each(process.server, partitions)
            process.kill()
        with started("started after a kill") as process:
            began = time.perf_counter()
            process.stop()
            results["stopped"] = {"seconds": time.perf_counter() - began}
        with started("started after a clean stop"):
            return results


def print_table(results: dict[str, Figures], partitions: int) -> None:
    none = results["started, no partition"]
    print(f"### a server with {partitions:,} partitions\n")
    head = ["", "s", "CPU s", "RSS, MiB", "KiB/partition", "threads", "descriptors", "idle CPU, %"]
    rows = []
    for state, figures in results.items():
        row = [state, f"{figures['seconds']:.2f}"]
        if "rss_kib" in figures:
            more = (figures["rss_kib"] - none["rss_kib"]) / partitions
            row += [
                f"{figures['cpu_seconds']:.2f}",
                f"{figures['rss_kib'] / 1024:.1f}",
                f"{more:.2f}" if more else "",
                f"{figures['threads']:.0f}",
                f"{figures['descriptors']:,.0f}",
                f"{figures['cpu_percent']:.2f}",
            ]
        rows.append(row + [""] * (len(head) - len(row)))
    print(table(head, rows))


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--partitions", type=int, default=10_000)
    parser.add_argument("--idle", type=float, default=15.0, help="seconds of looking at an idle server (15)")
    parser.add_argument("--directory", type=Path, default=Path(), help="where the data is kept (.)")
    parser.add_argument("--json", type=Path, help="file for all figures")
    arguments = parser.parse_args()
    allow_many()
    partitions = arguments.partitions
    facts = machine.describe()
    print(machine_line(facts), flush=True)
    results = measure(arguments.directory, partitions, arguments.idle)
    print_table(results, partitions)
    if arguments.json is not None:
        arguments.json.write_text(json.dumps({"machine": facts, "server": results}, indent=2) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())

"""How fast a stream becomes a data frame, and how much memory that takes.

Most readers sum `amount` in the JSON of all messages, by key. Those without JSON take the seven default
columns, and count the rows of each key. Each reader runs in a process of its own, and its result is checked.
The time includes connecting and making the table, and not importing the library. The server is one of its
own, and has the stream in the page cache. The script needs the group `test` of pyproject.toml.

    python benchmarks/data_frames.py [--rows 10000000] [--partitions 4] [--repeat 3] [--kafka-jars DIR]
"""

from __future__ import annotations

import argparse
import functools
import json
import multiprocessing
import resource
import socket
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from importlib import import_module
from pathlib import Path

import data_frames_kafka as kafka
import trio
from tables import Spent, machine_line, spread, table

from liftbridge.bench import machine
from liftbridge.bench.cpu import CpuMeter
from liftbridge.bench.server import ServerUnderTest, own_server
from liftbridge.client import sync
from liftbridge.proto import api_pb2
from liftbridge.util.progress import ProgressBar

STREAM = "orders"
KEYS = (b"eu", b"us", b"asia", b"africa", b"other")
BATCH = 20_000
ENVELOPE = b"\xb9\x0e\x43\xb4\x00\x08\x00\x00"  # before a `Message`, which can have a key
VALUE = b'{"id": %d, "customer": "customer-%d", "amount": %d.25, "paid": true, "item": "blue-widget"}'

Sums = dict[bytes, float]


@functools.cache
def orders(rows: int) -> list[tuple[bytes, bytes]]:
    """Keys and values."""
    return [(KEYS[row % len(KEYS)], VALUE % (row * 997, row, row % 100)) for row in range(rows)]


def commands(subject: str, rows: int) -> bytes:
    """What publishes so many orders to NATS."""
    parts = []
    for key, value in orders(rows):
        payload = ENVELOPE + api_pb2.Message(key=key, value=value).SerializeToString()
        parts.append(b"PUB %s %d\r\n%s\r\n" % (subject.encode(), len(payload), payload))
    return b"".join(parts)


def fill(server: ServerUnderTest, address: str, rows: int, partitions: int) -> None:
    """Publish the same batch again and again. Making each message in Python would take minutes."""
    batch_of, stored = functools.cache(commands), [0] * partitions
    with sync.connect(address) as client, ProgressBar(rows, "filling") as progress:
        client.create_stream(STREAM, partitions=partitions)
        with socket.create_connection(server.nats) as nats:
            nats.sendall(b'CONNECT {"verbose": false}\r\n')
            for turn, first in enumerate(range(0, rows, BATCH)):
                number, count = turn % partitions, min(BATCH, rows - first)
                nats.sendall(b"PONG\r\n" + batch_of(f"{STREAM}.{number}" if number else STREAM, count))
                stored[number] += count
                deadline = time.monotonic() + 30
                while client.partition(STREAM, number).high_watermark + 1 < stored[number]:
                    if time.monotonic() > deadline:
                        raise SystemExit("the server has not stored all orders")
                    time.sleep(0.002)
                progress.update(first)


def with_polars(address: str, columns: list[str] | None = None) -> Sums:
    import polars

    with sync.connect(address) as client:
        frame = polars.DataFrame(client.table(STREAM, value="json", columns=columns))
    return dict(frame.group_by("key").agg(polars.sum("amount")).rows())


def with_duckdb(address: str, columns: list[str] | None = None) -> Sums:
    import duckdb

    with sync.connect(address) as client:
        duckdb.register("orders", client.table(STREAM, value="json", columns=columns))
    return dict(duckdb.sql("select key, sum(amount) from orders group by key").fetchall())


def count_with_polars(address: str) -> Sums:
    import polars

    with sync.connect(address) as client:
        return dict(polars.DataFrame(client.table(STREAM)).group_by("key").len().rows())


def count_with_duckdb(address: str) -> Sums:
    import duckdb

    with sync.connect(address) as client:
        duckdb.register("orders", client.table(STREAM))
    return dict(duckdb.sql("select key, count(*) from orders group by key").fetchall())


def with_loop(address: str) -> Sums:
    sums: Counter[bytes] = Counter()
    with sync.connect(address) as client:
        with client.subscribe(STREAM, all_partitions=True, start="earliest", stop="latest") as messages:
            while batch := messages.batch():
                for message in batch:
                    sums[message.key] += json.loads(message.value)["amount"]
    return sums


# The libraries, and the function.
READERS: dict[str, tuple[str, Callable[[str], Sums]]] = {
    "Polars, without JSON": ("polars", count_with_polars),
    "DuckDB, without JSON": ("duckdb", count_with_duckdb),
    "Polars, all 11 columns": ("polars", with_polars),
    "Polars, 2 columns": ("polars", functools.partial(with_polars, columns=["key", "amount"])),
    "DuckDB, all 11 columns": ("duckdb", with_duckdb),
    "DuckDB, 2 columns": ("duckdb", functools.partial(with_duckdb, columns=["key", "amount"])),
    "Python loop": ("json", with_loop),
    "Kafka: Polars, 2 columns": ("confluent_kafka polars", kafka.with_polars),
    "Kafka: Python loop": ("confluent_kafka", kafka.with_loop),
}


def peak_mib() -> float:
    """Of this process. On Linux, getrusage would include the peak of the parent."""
    if sys.platform == "darwin":
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (1 << 20)
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


def read(reader: str, address: str) -> tuple[Sums, Spent, float]:
    libraries, function = READERS[reader]
    for library in libraries.split():
        import_module(library)
    with Spent() as spent:
        sums = function(address)
    return sums, spent, peak_mib()


def measure(
    address: str, pid: int | None, options: argparse.Namespace, *, of_kafka: bool
) -> Iterator[list[str]]:
    counts, amounts = Counter[bytes](), Counter[bytes]()
    for row in range(100):  # keys and amounts repeat after so many rows
        key, count = KEYS[row % len(KEYS)], len(range(row, options.rows, 100))
        counts[key] += count
        amounts[key] += (row + 0.25) * count
    for reader in READERS:
        if options.only not in reader or reader.startswith("Kafka") != of_kafka:
            continue
        expected = counts if reader.endswith("without JSON") else amounts
        rates, costs, server_costs, peaks = [], [], [], []
        for _ in range(1 if reader.endswith("loop") else options.repeat):
            cpu = CpuMeter({"server": pid})
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
                sums, spent, peak = process.submit(read, reader, address).result()
            if Counter(sums) != expected:
                raise SystemExit(f"{reader} has found {sums}, not {dict(expected)}")
            rates.append(options.rows / spent.wall)
            costs.append(spent.cpu * 1e6 / options.rows)
            server_costs.append((cpu.used()["server"] or 0.0) * 1e6 / options.rows)
            peaks.append(peak)
        yield [reader, spread(rates, 0), spread(peaks, 0), spread(costs, 2), spread(server_costs, 2)]


def measure_ours(server: ServerUnderTest, options: argparse.Namespace) -> list[list[str]]:
    host, port = server.grpc
    fill(server, f"{host}:{port}", options.rows, options.partitions)
    return list(measure(f"{host}:{port}", server.pid, options, of_kafka=False))


def measure_kafka(options: argparse.Namespace) -> list[list[str]]:
    with kafka.broker(options.kafka_jars, options.data_dir, options.partitions) as (address, pid):
        batches = (orders(min(BATCH, options.rows - first)) for first in range(0, options.rows, BATCH))
        kafka.fill(address, options.partitions, batches)
        return list(measure(address, pid, options, of_kafka=True))


async def main(options: argparse.Namespace) -> None:
    print(machine_line(machine.describe()), flush=True)
    async with own_server("never", options.data_dir) as server:
        rows = await trio.to_thread.run_sync(measure_ours, server, options)
    if options.kafka_jars is not None:
        rows += await trio.to_thread.run_sync(measure_kafka, options)
    print(f"### {options.rows:,} rows of JSON in {options.partitions} partitions\n")
    print(table(["", "rows/s", "peak MiB", "client CPU us/row", "server CPU us/row"], rows))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rows", type=int, default=10_000_000)
    parser.add_argument("--partitions", type=int, default=4)
    parser.add_argument("--repeat", type=int, default=3, help="runs of each reader but the slow loops (3)")
    parser.add_argument("--only", default="", metavar="TEXT", help="the readers that have it in their name")
    parser.add_argument(
        "--kafka-jars", type=Path, metavar="DIR", help="compare with Kafka (data_frames_kafka.py)"
    )
    parser.add_argument("--data-dir", type=Path, default=Path())
    trio.run(main, parser.parse_args())

"""The latency of acks while one of three servers has a full or slow disk.

    python benchmarks/slow_server.py [--rate 2000] [--only "2 s"] [--ack leader] [--saturate MINUTES]

Producers on grpcio stubs send keyed batches at a steady rate, and resend them as the manual says. One at each
server publishes to a stream with 100 partitions, three replicas and a minimum ISR of 2. Another one, at a
healthy server, publishes to a stream with two replicas on the healthy servers. A latency counts from the time
at which its batch was due. Each fault gets a new cluster, and is injected by `tests/system/chaos/machine.c`.

The table has the 99th percentiles: before the fault, from `RECOVERY_SECONDS` after its beginning, and for the
second stream during the whole fault. The recovery is the time until the last batch that took over twice the
longest healthy latency was acked, within the first `RECOVERY_SECONDS` and any backlog that they leave.
Afterwards the stream is read, and the run fails if it lacks an acked message.

`--saturate` instead runs the events workload of `throughput.py` without a pause and without a fault, and
reports whether any server was impaired or any replica left the in-sync replicas.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import deployments
from deployments import Deployment
from real_clients import HERE, THREE_DEFAULT, Load, build_go_load, connected
from steady_producer import Producer, latencies
from tables import machine_line, table

from liftbridge.bench import machine
from liftbridge.client import Move
from liftbridge.client.sync import connect
from liftbridge.proto import api_pb2

sys.path += [str(HERE.parent / "tests" / folder) for folder in ("support", "system")]
from chaos import machine as faulty

PARTITIONS = 100
BATCHES_PER_SECOND = 25  # of each producer
WARM_UP_SECONDS, HEALTHY_SECONDS, RECOVERY_SECONDS, MEASURED_SECONDS = 5, 20, 10, 20
FAULTS: dict[str, Callable[[faulty.Machine], None]] = {
    "full": faulty.Machine.lacks_space,
    "0.4 s per sync": lambda each: each.slow(0.4),
    "2 s per sync": lambda each: each.slow(2),
}


def _p99(producers: list[Producer], since: float, until: float) -> float:
    return statistics.quantiles(latencies(producers, since, until), n=100)[-1]


async def _measure(
    cluster: Deployment, victim: int, cause_fault: Callable[[], None], options: argparse.Namespace
) -> tuple[list[str], set[bytes]]:
    """Return the figures, and the keys of the main stream's acked messages."""
    policy = api_pb2.AckPolicy.Value(options.ack.upper())
    size = options.rate // BATCHES_PER_SECOND // 4
    main = [Producer(each.address, "events", size, BATCHES_PER_SECOND, policy) for each in cluster.servers]
    other = [
        Producer(cluster.servers[(victim + 1) % 3].address, "elsewhere", size, BATCHES_PER_SECOND, policy)
    ]
    works = [work() for each in main + other for work in (each.produce, each.keep_calling)]
    tasks = asyncio.gather(*works)
    await asyncio.sleep(WARM_UP_SECONDS + HEALTHY_SECONDS)
    began = time.monotonic()
    cause_fault()
    await asyncio.wait([tasks], timeout=RECOVERY_SECONDS + MEASURED_SECONDS + 1)
    if tasks.done():
        tasks.result()
    tasks.cancel()
    with suppress(asyncio.CancelledError):
        await tasks
    healthy, recovered = began - HEALTHY_SECONDS, began + RECOVERY_SECONDS
    end = recovered + MEASURED_SECONDS
    slow = 2 * max(latencies(main, healthy, began - 1)) / 1000
    late = [acked for each in main for due, acked in each.acks if acked - due > slow and due < recovered]
    figures = (
        _p99(main, healthy, began - 1),
        _p99(main, recovered, end),
        _p99(other, healthy, began - 1),
        _p99(other, began, end),
    )
    row = [f"{max([began, *late]) - began:.1f}", *(f"{each:,.0f}" for each in figures)]
    return row, set().union(*(each.acked_keys for each in main))


def _count_lost(cluster: Deployment, acked_keys: set[bytes]) -> int:
    lost = set(acked_keys)
    with connect(cluster.address) as client:
        for partition in range(PARTITIONS):
            with client.subscribe("events", partition=partition, start="earliest", stop="latest") as messages:
                lost.difference_update(message.key for message in messages)
    return len(lost)


def _create_streams(cluster: Deployment, *, is_controller: bool) -> int:
    """Create both streams, and return the number of the server that gets the fault."""
    with connect(cluster.address) as client:
        while sum(each.votes for each in client.cluster.status().brokers) < 3:
            time.sleep(0.2)
        victim = (int(client.cluster.status().controller.removeprefix("n")) + (not is_controller)) % 3
        healthy = [f"n{number}" for number in range(3) if number != victim]
        client.create_stream("events", partitions=PARTITIONS, replication_factor=3, min_isr=2)
        client.create_stream("elsewhere", replication_factor=2, min_isr=2)
        client.cluster.reassign([Move("elsewhere", 0, healthy)])
        while (status := client.cluster.status()).moving or status.under_replicated:
            time.sleep(0.2)
    return victim


def _run(fault: str, role: str, directory: Path, options: argparse.Namespace) -> list[str]:
    library, machines = faulty.build(), []

    def environment(home: Path) -> dict[str, str]:
        machines.append(faulty.Machine(library, directory / f"faults-{len(machines)}", home))
        return machines[-1].environment

    settings = replace(THREE_DEFAULT, environment=environment)
    with deployments.liftbridge(settings, directory, directory, options.python) as cluster:
        victim = _create_streams(cluster, is_controller=role == "controller")
        figures, acked_keys = asyncio.run(
            _measure(cluster, victim, lambda: FAULTS[fault](machines[victim]), options)
        )
        machines[victim].well()
        lost = _count_lost(cluster, acked_keys)
    return [fault, role, *figures, str(lost)]


def _saturate(directory: Path, options: argparse.Namespace) -> None:
    retention = {"streams.retention.max.bytes": 16 << 20, "streams.segment.max.bytes": 4 << 20}
    settings = replace(THREE_DEFAULT, config=retention | {"clustering.min.insync.replicas": 2})
    flags = {"system": "batches", "replicas": 3, "partitions": PARTITIONS, "window": 5000}
    program = [str(build_go_load(directory)), "--direct"]
    rates, out_of_sync = [], 0
    with (
        deployments.liftbridge(settings, directory, directory, options.python) as cluster,
        connected(cluster, program, Load("events", 400_000, clients=4), flags) as run,
        connect(cluster.address) as client,
    ):
        end = time.monotonic() + 60 * options.saturate
        while time.monotonic() < end:
            rates.append(run().rate)
            out_of_sync = max(out_of_sync, client.cluster.status().under_replicated)
        impaired = sum((each.directory / "log").read_text().count("failing over") for each in cluster.servers)
    rate = statistics.median(rates)
    print(f"{rate:,.0f} messages/s: {impaired} impairments, at most {out_of_sync} replicas out of sync")
    sys.exit(bool(impaired or out_of_sync))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rate", type=int, default=2000, help="messages per second of all producers (2000)")
    parser.add_argument("--only", default="", help="the faults whose names contain this text")
    parser.add_argument("--ack", choices=("all", "leader"), default="all", help="the ack policy (all)")
    parser.add_argument("--saturate", type=float, metavar="MINUTES", help="overload healthy servers instead")
    parser.add_argument("--python", default=sys.executable, help="the interpreter of the servers")
    options, facts, rows = parser.parse_args(), machine.describe(), []
    for fault, role in itertools.product(FAULTS, ("other", "controller")):
        if options.only in fault:
            with tempfile.TemporaryDirectory(prefix="liftbridge-bench-") as directory:
                if options.saturate:
                    _saturate(Path(directory).resolve(), options)
                rows.append(_run(fault, role, Path(directory).resolve(), options))
            print(" | ".join(rows[-1]), file=sys.stderr, flush=True)
    head = ["fault", "server", "recovery, s", "p99 ms: healthy", "then", "other stream: healthy", "then"]
    print(f"### a slow server\n\n{table([*head, 'lost'], rows)}\n{machine_line(facts)}")
    sys.exit(any(row[-1] != "0" for row in rows))


if __name__ == "__main__":
    main()

"""What many partitions cost one server: the time to start, memory, and CPU time while nothing happens.

    python benchmarks/partitions.py [--share 0.1]

The server gets 10,000 partitions, in streams of 100. It is stopped, started, killed and started again, and
measured after each step while it is idle. The files are in the page cache throughout. This needs Linux.
"""

from __future__ import annotations

import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from deployments import ONE, RESTART_TIMEOUT, Deployment
from runner import Runner, option_parser, print_table, run

from liftbridge.bench._load import process_cpu_ns
from liftbridge.bench.sockets import allow_many, greet
from liftbridge.client.sync import connect
from liftbridge.util.addresses import split_address

STREAMS, STREAM_PARTITIONS = 100, 100
IDLE_SECONDS = 15.0
PAYLOAD = b"x" * 128


def _create(deployment: Deployment, streams: Sequence[str]) -> None:
    with connect(deployment.address) as client:
        for stream in streams:
            client.create_stream(stream, partitions=STREAM_PARTITIONS)


def _publish_to_each(deployment: Deployment, streams: Sequence[str]) -> None:
    """Send a plain message to every partition, and wait until the last stream has stored them."""
    with socket.create_connection(split_address(deployment.nats[0].address)) as nats:
        greet(nats)
        for stream in streams:
            for subject in (stream, *(f"{stream}.{number}" for number in range(1, STREAM_PARTITIONS))):
                nats.sendall(b"PUB %s %d\r\n%s\r\n" % (subject.encode(), len(PAYLOAD), PAYLOAD))
        with connect(deployment.address) as client:
            for number in range(STREAM_PARTITIONS):
                while client.partition(streams[-1], number).newest_offset < 0:
                    time.sleep(0.1)


def _rows(deployment: Deployment, streams: Sequence[str], idle_seconds: float) -> Iterator[list[str]]:
    (server,) = deployment.servers
    partitions, empty_kib = len(streams) * STREAM_PARTITIONS, server.memory_kib("VmRSS")

    def start() -> None:
        server.start()
        server.wait_ready(RESTART_TIMEOUT)

    def row(title: str, step: Callable[[], None]) -> list[str]:
        began = time.monotonic()
        step()
        seconds, cpu_ns = time.monotonic() - began, process_cpu_ns(server.pid)
        time.sleep(idle_seconds)
        cores = (process_cpu_ns(server.pid) - cpu_ns) / 1e9 / idle_seconds
        kib = (server.memory_kib("VmRSS") - empty_kib) / partitions
        return [title, f"{seconds:.2f}", f"{kib:.1f}", f"{cores:.1%}"]

    yield row("created", partial(_create, deployment, streams))
    server.stop()
    yield row("started after a clean stop, empty", start)
    yield row("a message to each", partial(_publish_to_each, deployment, streams))
    server.kill()
    yield row("started after a kill", start)
    server.stop()
    yield row("started after a clean stop", start)


def measure(runner: Runner) -> None:
    allow_many()
    streams = [f"bench-{number}" for number in range(runner.share(STREAMS))]
    idle_seconds = IDLE_SECONDS * runner.options.share
    head = [f"{len(streams) * STREAM_PARTITIONS:,} partitions", "seconds", "KiB for each", "idle, of a core"]
    with runner.deploy("liftbridge", ONE) as deployment:
        time.sleep(idle_seconds)  # the memory without partitions is also that of an idle server
        print_table(head, _rows(deployment, streams, idle_seconds))


def main() -> int:
    return run(option_parser(__doc__, has_workloads=False), measure)


if __name__ == "__main__":
    sys.exit(main())

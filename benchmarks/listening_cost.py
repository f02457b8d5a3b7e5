"""What listening followers cost when plain NATS messages arrive at full speed.

    python benchmarks/listening_cost.py [--messages 1000000] [--repeat 3]

Two clusters of three servers, one with `nats.standby.max.bytes: 0`, get the same bursts in turns. The time
counts until all messages are committed. The CPU time is that of the servers and NATS.
"""

from __future__ import annotations

import argparse
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import deployments
from deployments import Deployment, Settings
from tables import machine_line, table

from liftbridge.bench import machine
from liftbridge.bench.cpu import cpu_seconds
from liftbridge.client.sync import connect

CONFIGS = {"off": {"nats.standby.max.bytes": 0}, "on": {}}
STREAMS = {
    "three replicas": {"replication_factor": 3},
    "three replicas, 8 partitions by subject": {
        "replication_factor": 3,
        "partitions": 8,
        "key_from_subject": 2,
    },
    "one replica, 1 partition by subject": {"replication_factor": 1, "key_from_subject": 2},
    "one replica, 8 partitions by subject": {"replication_factor": 1, "partitions": 8, "key_from_subject": 2},
}
BLOCK = 50_000  # messages; at most three blocks are uncommitted, so that NATS disconnects no server
TIMEOUT = 120.0


def _cpu_seconds(pids: list[int]) -> float:
    return sum(cpu_seconds(pid) or 0 for pid in pids)


def send_blocks(
    deployment: Deployment, port: int, stream: str, committed: Callable[[], int], blocks: int, size: int
) -> tuple[float, float, float]:
    """Publish on a NATS port. Return the rate, and the CPU µs per message of the servers and of NATS."""
    block = b"".join(b"PUB %s.%d 128\r\n%128d\r\n" % (stream.encode(), n % 1000, n) for n in range(size))
    groups = deployment.pids[len(deployment.nats) :], deployment.pids[: len(deployment.nats)]
    with socket.create_connection(("127.0.0.1", port)) as nats:
        nats.sendall(b'CONNECT {"verbose": false}\r\n')
        first, cpu, began = committed(), [_cpu_seconds(each) for each in groups], time.monotonic()
        done = 0
        for sent in range(1, blocks + 1):
            nats.sendall(block)
            while done < size * (blocks if sent == blocks else sent - 2):
                if time.monotonic() > began + TIMEOUT:
                    raise SystemExit(f"messages are missing after {TIMEOUT:.0f} s")
                time.sleep(0.02)
                done = committed() - first
        seconds, count = time.monotonic() - began, blocks * size
    servers, of_nats = (
        (_cpu_seconds(each) - was) / count * 1e6 for each, was in zip(groups, cpu, strict=True)
    )
    return count / seconds, servers, of_nats


def burst(deployment: Deployment, stream: str, blocks: int) -> tuple[float, float, float]:
    """Call `send_blocks` for a stream of Liftbridge."""
    with connect(deployment.address) as client:

        def committed() -> int:
            return sum(client.partition(stream, each).high_watermark + 1 for each in partitions)

        partitions = client.stream(stream).partitions
        return send_blocks(deployment, deployment.nats[0].port, stream, committed, blocks, BLOCK)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--messages", type=int, default=1_000_000, help="in a burst (1000000)")
    parser.add_argument("--repeat", type=int, default=3, help="bursts; the median is reported (3)")
    parser.add_argument("--sync", choices=("always", "never"), default="always")
    options, facts, rows = parser.parse_args(), machine.describe(), []
    with tempfile.TemporaryDirectory(prefix="liftbridge-bench-") as folder, ExitStack() as stack:
        clusters = []
        for name, config in CONFIGS.items():
            settings, directory = Settings(servers=3, sync=options.sync, config=config), Path(folder, name)
            clusters.append(
                stack.enter_context(deployments.liftbridge(settings, directory, directory, sys.executable))
            )
        for number, (title, stream_settings) in enumerate(STREAMS.items()):
            for cluster in clusters:
                with connect(cluster.address) as client:
                    client.create_stream(f"s{number}", f"s{number}.*", **stream_settings)
                burst(cluster, f"s{number}", 1)
            time.sleep(2)  # until the followers listen
            blocks = max(1, options.messages // BLOCK)
            turns = [[burst(each, f"s{number}", blocks) for each in clusters] for _ in range(options.repeat)]
            off, on = (
                [*map(statistics.median, zip(*runs, strict=True))] for runs in zip(*turns, strict=True)
            )
            cpu = (f"{each[1]:.2f} + {each[2]:.2f}" for each in (off, on))
            rows.append([title, f"{off[0]:,.0f}", f"{on[0]:,.0f}", f"{on[0] / off[0]:.2f}", *cpu])
            print(*rows[-1], sep=" | ", file=sys.stderr, flush=True)
    head = ["stream", "messages/s: off", "on", "ratio", "CPU µs, servers + NATS: off", "on"]
    print(f"### listening followers\n\n{table(head, rows)}\n{machine_line(facts)}")


if __name__ == "__main__":
    main()

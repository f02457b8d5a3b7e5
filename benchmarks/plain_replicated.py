"""Recording plain NATS messages with three replicas, beside JetStream. Both have their default settings.

    python benchmarks/plain_replicated.py [--messages 500000] [--repeat 3]

The systems get the same bursts in turns, and the time counts until all messages are committed. Only
Liftbridge syncs. The publisher limits what is uncommitted, or either system would lose messages.
"""

from __future__ import annotations

import argparse
import json
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import deployments
from deployments import Settings
from listening_cost import BLOCK, burst, send_blocks
from tables import machine_line, table

from liftbridge.bench import machine
from liftbridge.client.sync import connect

# JetStream drops messages when 10,000 wait for a stream, so at most three of these blocks are uncommitted.
JETSTREAM_BLOCK = 3_000


def _call(port: int, method: str, **request: object) -> Any:
    """Call JetStream's API, and retry while its cluster has no leader."""
    body = json.dumps(request).encode()
    command = b'CONNECT {"verbose": false}\r\nSUB reply 1\r\nPUB $JS.API.%s reply %d\r\n%s\r\n'
    for _ in range(60):
        with socket.create_connection(("127.0.0.1", port), 1) as nats, nats.makefile("rb") as lines:
            nats.sendall(command % (method.encode(), len(body), body))
            try:
                next(line for line in lines if line.startswith(b"MSG "))
            except TimeoutError:
                continue
            if "error" not in (response := json.loads(next(lines))):
                return response
        time.sleep(0.5)
    raise SystemExit(f"JetStream does not answer {method}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--messages", type=int, default=500_000, help="in a burst (500000)")
    parser.add_argument("--repeat", type=int, default=3, help="bursts; the median is reported (3)")
    options, facts = parser.parse_args(), machine.describe()
    with tempfile.TemporaryDirectory(prefix="liftbridge-bench-") as folder, ExitStack() as stack:
        ours, theirs = (
            stack.enter_context(
                deployments.deploy(
                    system,
                    Settings(servers=3, sync="always"),
                    Path(folder, system),
                    Path(folder),
                    sys.executable,
                )
            )
            for system in ("liftbridge", "jetstream")
        )
        with connect(ours.address) as client:
            client.create_stream("s", "s.*", replication_factor=3)
        stream = _call(theirs.servers[0].port, "STREAM.CREATE.s", name="s", subjects=["s.*"], num_replicas=3)
        port = theirs.servers[int(stream["cluster"]["leader"][1:])].port

        def committed() -> int:
            return int(_call(port, "STREAM.INFO.s")["state"]["last_seq"])

        def to_jetstream(messages: int) -> tuple[float, float, float]:
            return send_blocks(theirs, port, "s", committed, messages // JETSTREAM_BLOCK, JETSTREAM_BLOCK)

        systems: dict[str, Callable[[int], tuple[float, float, float]]] = {
            "Liftbridge": lambda messages: burst(ours, "s", messages // BLOCK),
            "JetStream": to_jetstream,
        }
        for run in systems.values():
            run(BLOCK)
        time.sleep(2)  # until the followers listen
        turns = [[run(options.messages) for run in systems.values()] for _ in range(options.repeat)]
    rows = []
    for name, runs in zip(systems, zip(*turns, strict=True), strict=True):
        rate, servers, nats = map(statistics.median, zip(*runs, strict=True))
        rows.append([name, f"{rate:,.0f}", f"{servers + nats:.1f}"])
    head = ["system", "messages/s", "CPU µs, with NATS"]
    print(f"### plain messages, three replicas\n\n{table(head, rows)}\n{machine_line(facts)}")


if __name__ == "__main__":
    main()

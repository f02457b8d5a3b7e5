"""A Go member that calls Consume on one server, beside SubscribeBatches from the leaders.

    python benchmarks/group_reading.py [--messages 1000000] [--turns 4]

Both read the same keyed events of 250 bytes and a header, from 12 partitions on three servers. They take
turns, of which the first is not counted.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import deployments
from real_clients import THREE, Load, Result, build_go_load, connected
from tables import machine_line, table

from liftbridge.bench import machine

READERS = {"subscribe": "SubscribeBatches from the leaders", "consume": "Consume on one server"}


def _measure(options: argparse.Namespace) -> list[dict[str, Result]]:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="liftbridge-bench-")))
        program = [str(build_go_load(directory))]
        servers = stack.enter_context(deployments.liftbridge(THREE, directory, directory, sys.executable))
        flags = {"replicas": 3, "max-uncommitted": options.max_uncommitted}
        runs = {}
        for mode in READERS:
            load = Load(mode, options.messages, size=250)
            runs[mode] = stack.enter_context(connected(servers, program, load, flags))
        os.sync()  # so that no reader pays for the writes
        return [{mode: run() for mode, run in runs.items()} for _ in range(1 + options.turns)][1:]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--messages", type=int, default=1_000_000, help="in the stream (%(default)s)")
    parser.add_argument("--turns", type=int, default=4, help="of each reader (%(default)s)")
    parser.add_argument("--max-uncommitted", type=int, default=0, help="of the member (the server's default)")
    facts = machine.describe()
    turns = _measure(parser.parse_args())
    rows = [
        [
            title,
            f"{median(turn[mode].rate for turn in turns):,.0f}",
            f"{median(turn[mode].rate / turn['subscribe'].rate for turn in turns):.2f}",
            f"{median(turn[mode].cpu_us for turn in turns):.2f}",
            f"{median(turn[mode].client_cpu_us for turn in turns):.2f}",
        ]
        for mode, title in READERS.items()
    ]
    head = ["reader", "messages/s", "ratio", "CPU µs: servers", "client"]
    print(f"### consumer groups\n\n{table(head, rows)}\n{machine_line(facts)}")


if __name__ == "__main__":
    main()

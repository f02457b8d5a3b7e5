"""What `make bench` runs: each workload of `liftbridge-bench`, beside JetStream where that can do the same.

    python benchmarks/run.py [--only publish --only e2e] [--share 0.1]

The reports are those of `liftbridge-bench`, and each is preceded by its command. A workload takes about a
minute. Those in which JetStream syncs each message have fewer messages. A failure does not stop the others.
"""

from __future__ import annotations

import subprocess
import sys

from loads import LIFTBRIDGE_BENCH
from runner import Runner, option_parser, run

# The arguments of `liftbridge-bench`, and the number of messages.
WORKLOADS = {
    "ingest --sync both --against jetstream": 1_000_000,
    "publish --window 8192 --sync never --against jetstream": 1_000_000,
    "publish --window 8192 --sync always --against jetstream": 100_000,
    "publish --via batches --window 8192 --sync never --against jetstream": 1_000_000,
    "publish --via batches --window 8192 --sync always --against jetstream": 100_000,
    "publish --via async --window 8192 --sync never --against jetstream": 500_000,
    "publish --via async --window 8192 --sync always --against jetstream": 100_000,
    "publish --via grpc --window 1 --sync never --against jetstream": 20_000,
    "publish --via grpc --window 1 --sync always --against jetstream": 5_000,
    "subscribe --against jetstream": 1_000_000,
    "subscribe --batches --against jetstream": 1_000_000,
    "subscribe --tail --against jetstream": 500_000,
    "e2e --sync both --against jetstream": 100_000,
    "mixed --publishers 2 --subscribers 4 --sync never --against jetstream": 300_000,
    "replicate --window 8192 --sync both": 300_000,
    "recover": 2_000_000,
    "recover --scan": 2_000_000,
}


def measure(runner: Runner) -> int:
    status = 0
    for workload, messages in runner.select(WORKLOADS).items():
        arguments = f"{workload} --messages {runner.share(messages)} --repeat {runner.options.turns}"
        print(f"\n$ liftbridge-bench {arguments}", flush=True)
        command = [*LIFTBRIDGE_BENCH, *arguments.split(), "--data-dir", str(runner.directory)]
        if subprocess.run(command).returncode:
            status = 2
    return status


def main() -> int:
    return run(option_parser(__doc__, turns=5), measure)


if __name__ == "__main__":
    sys.exit(main())

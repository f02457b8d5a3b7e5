"""Liftbridge beside JetStream, with the clients and settings that applications use.

    python benchmarks/real_clients.py [--only Python] [--repeat 5] [--share 0.1]

Each workload runs without and with security (`deployments.py`), on both systems in turns, and every run has
new servers. A ratio is the median of the ratios of neighbouring runs. The rows for Go need Go; go-liftbridge
has no tokens, so it signs in with a certificate.
"""

from __future__ import annotations

import argparse
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import deployments
from deployments import Settings
from tables import machine_line, table

from liftbridge.bench import machine

HERE = Path(__file__).parent
PYTHON_LOAD = (sys.executable, str(HERE / "python_load.py"))
SYSTEMS = ("liftbridge", "jetstream")


@dataclass(frozen=True)
class Load:
    """The flags of the load programs. A publisher in the mode `wait` waits for each ack."""

    mode: str
    messages: int
    clients: int = 1
    streams: int = 1
    size: int = 256


@dataclass(frozen=True)
class Result:
    rate: float
    cpu_us: float  # per message, of all server processes


# A single server usually embeds NATS, and connects to it without TLS.
ONE, THREE = Settings(nats_tls=False), Settings(servers=3)
SYNCED = replace(ONE, sync="always")
WORKLOADS = {
    "Go, 1 publisher": (Load("wait", 6_000), ONE),
    "Go, 16 publishers": (Load("wait", 24_000, clients=16), ONE),
    "Go, pipelined": (Load("pipeline", 100_000), ONE),
    "Go, pipelined, 64 KiB": (Load("pipeline", 4_000, size=65_536), ONE),
    "Go, replay": (Load("replay", 150_000), ONE),
    "Go, replay to 100 subscribers": (Load("replay", 300_000, clients=100), ONE),
    "Go, 200 streams, 64 publishers": (Load("wait", 19_200, clients=64, streams=200), ONE),
    "Go, 200 streams, pipelined": (Load("pipeline", 50_000, streams=200), ONE),
    "Go, 200 streams, 64 publishers, synced": (Load("wait", 12_800, clients=64, streams=200), SYNCED),
    "Go, 3 replicas, 16 publishers": (Load("wait", 12_000, clients=16), THREE),
    "Go, 3 replicas, pipelined": (Load("pipeline", 60_000), THREE),
    "Python, 1 publisher": (Load("wait", 4_000), ONE),
    "Python, pipelined": (Load("pipeline", 30_000), ONE),
    "Python, replay": (Load("replay", 40_000), ONE),
}


def measure(
    system: str,
    program: Sequence[str],
    load: Load,
    settings: Settings,
    secrets: Path,
    python: str = sys.executable,
) -> Result:
    """Run a load once, on new servers whose data is below `secrets`. `python` runs the Liftbridge servers."""
    with tempfile.TemporaryDirectory(dir=secrets) as name:
        if system == "liftbridge":
            servers = deployments.liftbridge(settings, Path(name), secrets, python)
        else:
            servers = deployments.jetstream(settings, Path(name), secrets)
        with servers as running:
            flags = asdict(load) | {
                "system": system,
                "address": running.address,
                "replicas": settings.servers,
            }
            if settings.secured:
                flags["secrets"] = secrets
            command = [*program, *(f"--{flag}={value}" for flag, value in flags.items())]
            with subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            ) as process:
                assert process.stdout is not None
                process.stdout.readline()
                before = running.cpu_seconds()
                rate, _ = process.communicate("\n")
                cpu = running.cpu_seconds() - before
    if process.returncode:
        raise SystemExit(f"this load has failed: {' '.join(command)}")
    return Result(float(rate), cpu * 1e6 / load.messages)


def _row(name: str, runs: dict[str, list[Result]]) -> list[str]:
    def ratio(one: str, other: str) -> str:
        return (
            f"{statistics.median(a.rate / b.rate for a, b in zip(runs[one], runs[other], strict=True)):.2f}"
        )

    cells = [name]
    for ours, theirs in SYSTEMS, (f"{each} secured" for each in SYSTEMS):
        cpu = (f"{statistics.median(each.cpu_us for each in runs[key]):,.1f}" for key in (ours, theirs))
        rate = statistics.median(each.rate for each in runs[ours])
        cells += [f"{rate:,.0f}", ratio(ours, theirs), " / ".join(cpu)]
    return [*cells, " / ".join(ratio(f"{each} secured", each) for each in SYSTEMS)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--only", default="", help="workloads whose names contain this text")
    parser.add_argument("--repeat", type=int, default=5, help="runs of each (5)")
    parser.add_argument("--share", type=float, default=1.0, help="of the messages, to try it out (1)")
    parser.add_argument("--data-dir", type=Path, help="where the servers keep their data (a temporary one)")
    parser.add_argument("--json", type=Path, help="file for the results of all runs")
    options = parser.parse_args()
    chosen = [name for name in WORKLOADS if options.only in name]
    if shutil.which("go") is None and any(name.startswith("Go") for name in chosen):
        print("Go is not installed, so only the Python clients are measured", file=sys.stderr)
        chosen = [name for name in chosen if not name.startswith("Go")]
    facts, results = machine.describe(), dict[str, dict[str, list[Result]]]()
    with tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=options.data_dir) as name:
        secrets = Path(name).resolve()
        deployments.make_secrets(secrets)
        go_load = [str(secrets / "go_load")]
        if any(each.startswith("Go") for each in chosen):
            subprocess.run(
                ["go", "build", "-buildvcs=false", "-o", *go_load], cwd=HERE / "go_load", check=True
            )
        for workload in chosen:
            load, settings = WORKLOADS[workload]
            load = replace(
                load, messages=max(1, int(load.messages * options.share / load.clients)) * load.clients
            )
            program = go_load if workload.startswith("Go") else PYTHON_LOAD
            runs = results[workload] = {}
            for secured in (False, True) * options.repeat:
                for system in SYSTEMS:
                    result = measure(system, program, load, replace(settings, secured=secured), secrets)
                    runs.setdefault(system + " secured" * secured, []).append(result)
            print(*_row(workload, runs), sep=" | ", file=sys.stderr, flush=True)
    columns = ["messages/s", "× JetStream", "CPU µs, ours / theirs"]  # noqa: RUF001
    head = [
        "client and workload",
        *columns,
        f"secured: {columns[0]}",
        *columns[1:],
        "secured as a share of open, ours / theirs",
    ]
    print(
        f"### real clients\n\n{table(head, [_row(*each) for each in results.items()])}\n{machine_line(facts)}"
    )
    if options.json is not None:
        options.json.write_text(json.dumps(results, default=asdict, indent=2) + "\n")


if __name__ == "__main__":
    main()

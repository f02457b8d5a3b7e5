"""`liftbridge-bench recover`: how long a killed server takes to restart, with a log of a given size.

A server stores messages until its log reaches `--gib` GiB, is killed with SIGKILL, and is started again with
the same data. The time counts from the start of the process until it serves clients, and includes Python and
NATS. The start time without data is measured too. All messages must be there afterwards. Normally, index
files record which part of the log was already validated, so only the end of the log is read. `--scan` deletes
these files, so the whole log is read.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from liftbridge.bench import common, disk, publish, running, server, streams
from liftbridge.bench.cpu import cpu_seconds
from liftbridge.bench.errors import BenchError
from liftbridge.bench.liftbridge_target import LiftbridgeTarget
from liftbridge.bench.report import BenchmarkMetricSpec, Run, WorkloadResult
from liftbridge.bench.target import PublishWorkload
from liftbridge.util.progress import ProgressBar

GIB = 1 << 30
START_SECONDS = 600.0
FILL_WINDOW = 8192

FIGURES = (
    BenchmarkMetricSpec("gib_per_second", "GiB/s", 3),
    BenchmarkMetricSpec("cpu_seconds_per_gib", "server CPU s/GiB", 3),
    BenchmarkMetricSpec("seconds", "seconds until it serves", 3),
    BenchmarkMetricSpec("cpu_seconds", "CPU seconds until then", 3),
    BenchmarkMetricSpec("empty_seconds", "seconds without data", 3),
    BenchmarkMetricSpec("empty_cpu_seconds", "CPU seconds without data", 3),
    BenchmarkMetricSpec("gib", "GiB in the log", 3),
    BenchmarkMetricSpec("lost", "messages lost"),
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    common.add_arguments(parser, size=1024)
    parser.set_defaults(messages=None, sync="never")
    parser.add_argument(
        "--gib", type=_gib, default=1.0, help="GiB of values in the log, unless --messages is given (1)"
    )
    parser.add_argument("--scan", action="store_true", help="remove index files first, so that all is read")


async def run(options: argparse.Namespace) -> list[WorkloadResult]:
    if running.selected(options):
        raise BenchError("`recover` kills and restarts its own server, so it takes no --server or --context")
    common.check_data_dir(options)
    messages = options.messages or max(1, int(options.gib * GIB) // options.size)
    with tempfile.TemporaryDirectory(prefix="liftbridge-bench-", dir=options.data_dir) as name:
        root = Path(name).resolve()
        speed = disk.probe(root)
        (root / "full").mkdir()
        stream = await _fill(root / "full", messages, options.size)
        runs = [await _run_once(root, number, stream, messages, options) for number in range(options.repeat)]
    settings = {
        "target": "liftbridge",
        "sync": "never",
        "messages": messages,
        "size": options.size,
        "partitions": 1,
        "index files": "removed" if options.scan else "kept",
    }
    return [WorkloadResult(settings, FIGURES, runs, speed)]


async def _fill(directory: Path, messages: int, size: int) -> str:
    """Store messages in a new stream, and kill the server; return the stream's name."""
    async with server.run(directory, "never") as process, streams.connect(process.server) as api:
        target = LiftbridgeTarget(process.server, api)
        stream = await api.create()
        load = PublishWorkload(messages=messages, size=size, window=FILL_WINDOW)
        await publish.store(target, stream, load, "filling the log")
        process.kill()
    return stream


async def _run_once(root: Path, number: int, stream: str, messages: int, options: argparse.Namespace) -> Run:
    empty = root / f"empty-{number}"
    empty.mkdir()
    async with server.run(empty, "never") as process:
        empty_seconds = process.start_seconds
        empty_cpu = cpu_seconds(process.server.pid)
    full = root / "full"
    logs = sum(path.stat().st_size for path in (full / "data" / "streams").rglob("*.log"))
    if options.scan:
        for path in (full / "data" / "streams").rglob("*.index"):
            path.unlink()
    with ProgressBar(1, f"recovery {number + 1} of {options.repeat}"):
        async with (
            server.run(full, "never", START_SECONDS) as process,
            streams.connect(process.server) as api,
        ):
            cpu = cpu_seconds(process.server.pid)
            committed = (await api.stored(stream))[0]
            process.kill()
    if committed > messages:
        raise BenchError(f"{messages} messages were acked, but {committed} remain after the kill")
    return {
        "gib_per_second": logs / GIB / process.start_seconds,
        "cpu_seconds_per_gib": None if cpu is None else cpu / (logs / GIB),
        "seconds": process.start_seconds,
        "cpu_seconds": cpu,
        "empty_seconds": empty_seconds,
        "empty_cpu_seconds": empty_cpu,
        "gib": logs / GIB,
        "lost": messages - committed,
    }


def _gib(text: str) -> float:
    gib = float(text)
    if not 0 < gib <= 1024:
        raise argparse.ArgumentTypeError("the log size must be above 0 and at most 1024 GiB")
    return gib

"""Runs a workload on all targets: a warm-up, and then rounds with one run of each target.

All targets are running the whole time and are measured alternately, so that other load on the machine, or a
change of its speed, affects all equally. An idle target uses negligible CPU time.
"""

from __future__ import annotations

import argparse
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from statistics import median
from typing import TypeVar

from liftbridge.bench import common, latency, running, streams
from liftbridge.bench._load import LatencyHistogram
from liftbridge.bench.errors import BenchError
from liftbridge.bench.jetstream_target import jetstream
from liftbridge.bench.liftbridge_target import liftbridge
from liftbridge.bench.report import BenchmarkMetricSpec, Run, Settings, WorkloadResult
from liftbridge.bench.target import BenchmarkTarget


@dataclass(frozen=True)
class BenchmarkRunResult:
    """The figures of one run, and its latency histograms by kind."""

    figures: Run
    latencies: Mapping[str, LatencyHistogram] = field(default_factory=dict)


T = TypeVar("T")

# A result below this share of `--rate` gets a warning.
MIN_RATE_SHARE = 0.9

OTHERS = {"jetstream": "", "jetstream-defaults": "default"}
"""The choices of `--against`, with their sync policies. Without one, it is that of Liftbridge."""

Once = Callable[[BenchmarkTarget, T, str, bool], Awaitable[BenchmarkRunResult]]
"""One run of a workload, given the target, the result of `prepare`, a label, and whether it is a warm-up."""


Targets = Callable[[argparse.Namespace, str], AbstractAsyncContextManager[list[BenchmarkTarget]]]
"""A context manager factory that starts the targets with a given sync policy."""


@asynccontextmanager
async def nothing(target: BenchmarkTarget) -> AsyncIterator[None]:
    """Prepare nothing, for workloads that need no preparation."""
    yield


async def measure(
    options: argparse.Namespace,
    figures: Sequence[BenchmarkMetricSpec],
    settings: Settings,
    once: Once[T],
    prepare: Callable[[BenchmarkTarget], AbstractAsyncContextManager[T]],
    targets: Targets | None = None,
) -> list[WorkloadResult]:
    """Run a workload as often as the options say. Returns a result for each sync policy and target.

    Args:
        settings: the workload's settings for the report; the target and the sync policy are added here.
        prepare: prepares a target for all of its runs.
        targets: starts the targets. The default is Liftbridge and the systems named by `--against`.

    Raises BenchError if the figures cannot be trusted.
    """
    results = []
    for policy in common.sync_policies(options):
        async with (targets or compared)(options, policy) as started, AsyncExitStack() as stack:
            disks = [await common.disk_speed(target.server) for target in started]
            prepared = [(target, await stack.enter_async_context(prepare(target))) for target in started]
            for target, ready in prepared:
                await once(target, ready, f"warm-up, {target.name}", True)
            rounds: list[list[BenchmarkRunResult]] = [[] for _ in range(options.repeat)]
            for number, measured in enumerate(rounds, 1):
                for target, ready in prepared:
                    label = f"{options.command}, {target.name}, sync {target.server.sync}"
                    measured.append(
                        await once(target, ready, f"{label}, run {number} of {options.repeat}", False)
                    )
            for target, disk, runs in zip(started, disks, zip(*rounds, strict=True), strict=True):
                await _warn_if_slowed(target, runs, getattr(options, "rate", 0.0))
                setting = {"target": target.name, "sync": target.server.sync, **settings}
                setting["replicas"] = target.replicas
                if target.via is not None:
                    setting["via"] = target.via
                results.append(
                    WorkloadResult(setting, figures, [run.figures for run in runs], disk, _curves(runs))
                )
    return results


async def _warn_if_slowed(target: BenchmarkTarget, runs: Sequence[BenchmarkRunResult], rate: float) -> None:
    """Warn if the runs stayed clearly below `rate`, and if the cluster reports that a quota was reached."""
    quotas = await target.reached_quotas()
    # With subscribers, `messages_per_second` counts deliveries.
    figure = "published_per_second" if "published_per_second" in runs[0].figures else "messages_per_second"
    achieved = median(run.figures[figure] or 0 for run in runs)
    if achieved < MIN_RATE_SHARE * rate:
        streams.say(
            f"warning: {target.name} reached only {achieved:,.0f} of the {rate:,.0f} messages/s of --rate, "
            "so latencies include the backlog; lower --rate to measure them without it"
        )
        if quotas is None:
            streams.say(
                "warning: a quota may be the cause, but the cluster's status could not be read; that needs "
                "`Status` on `*` in the policy"
            )
    for quota in quotas or ():
        streams.say(
            f"warning: the cluster reports that {quota}; if that is this benchmark, raise the quota to "
            "measure the cluster itself"
        )


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--against",
        action="append",
        choices=tuple(OTHERS),
        help="also run the workload against another system, alternately, and print the ratios; "
        "jetstream syncs as --sync says, and jetstream-defaults every two minutes",
    )


def check(options: argparse.Namespace) -> None:
    """Raise BenchError if the options cannot be combined with `--against`."""
    if options.against and running.selected(options):
        raise BenchError(
            "--against starts all servers with one sync policy, so it takes no --server or --context"
        )
    if options.against and (options.replicas or 1) > 1:
        raise BenchError("--against compares single servers; `replicate --against` compares three replicas")


@asynccontextmanager
async def compared(options: argparse.Namespace, sync: str) -> AsyncIterator[list[BenchmarkTarget]]:
    """Start all targets for the block. Raises BenchError."""
    async with AsyncExitStack() as stack:
        started: list[BenchmarkTarget] = [await stack.enter_async_context(liftbridge(options, sync))]
        for name in getattr(options, "against", None) or ():
            started.append(await stack.enter_async_context(jetstream(options, OTHERS[name] or sync)))  # noqa: PERF401
        yield started


def _curves(runs: Sequence[BenchmarkRunResult]) -> dict[str, Sequence[tuple[float, float]]]:
    return {
        name: latency.curve(latency.merged(run.latencies[name] for run in runs)) for name in runs[0].latencies
    }

"""Formats results for people and for programs.

A run is a flat mapping of figures, and a result consists of several runs with the same settings. The report
has the median, so that one outlier does not distort the result, and the minimum and maximum, which show how
much the runs differ.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

FORMAT_VERSION = 1

Run = Mapping[str, float | None]
Settings = Mapping[str, str | int | bool]


@dataclass(frozen=True)
class BenchmarkMetricSpec:
    """A measured value: its key in a run, its label, and a sensible number of decimals."""

    key: str
    label: str
    decimals: int = 0

    def show(self, value: float | None) -> str:
        return "n/a" if value is None else f"{value:,.{self.decimals}f}"


@dataclass(frozen=True)
class WorkloadResult:
    """One or several runs of a workload under the same settings.

    `figures` are in the order of display. `curves` maps each kind of latency to its (percentile,
    microseconds) points over all runs.
    """

    settings: Settings
    figures: Sequence[BenchmarkMetricSpec]
    runs: Sequence[Run]
    disk: Mapping[str, float] = field(default_factory=dict)
    curves: Mapping[str, Sequence[tuple[float, float]]] = field(default_factory=dict)

    def summary(self, key: str) -> dict[str, float] | None:
        """Return median, min and max of a figure; None if a run does not have it."""
        values = [run[key] for run in self.runs]
        known = [value for value in values if value is not None]
        if len(known) < len(values):
            return None
        return {"median": statistics.median(known), "min": min(known), "max": max(known)}


def ratios(results: Sequence[WorkloadResult]) -> list[dict[str, object]]:
    """Return how the first target compares with each other one, under each sync policy.

    Each comparison has the keys `target`, `against`, `sync` and `ratios`. `ratios` maps each figure to the
    first target's median divided by the other target's median.
    """
    comparisons: list[dict[str, object]] = []
    for result in (result for result in results if "target" in result.settings):
        if result.settings["target"] == results[0].settings["target"]:
            first = result  # the results of each sync policy begin with this target
            continue
        names = {"target": first.settings["target"], "against": result.settings["target"]}
        comparisons.append({**names, "sync": first.settings["sync"], "ratios": _ratios(first, result)})
    return comparisons


def _ratios(first: WorkloadResult, other: WorkloadResult) -> dict[str, float]:
    """Divide the median of `first` by that of `other`, for each figure that both results have."""
    ratios = {}
    for figure in first.figures:
        ours = first.summary(figure.key)
        theirs = other.summary(figure.key)
        if ours is not None and theirs is not None and theirs["median"]:
            ratios[figure.key] = ours["median"] / theirs["median"]
    return ratios


def ratio_table(results: Sequence[WorkloadResult]) -> str:
    """Format the ratios between targets as text. Returns "" if there is nothing to compare."""
    labels = {figure.key: figure.label for result in results for figure in result.figures}
    lines = []
    for compared in ratios(results):
        lines.append("{target} / {against}, sync {sync}, medians".format(**compared))
        by_figure = compared["ratios"]
        assert isinstance(by_figure, dict)
        lines += [f"  {labels[key]:<32}{ratio:>14,.3f}" for key, ratio in by_figure.items()]
    return "\n".join(lines)


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the smallest of `values` that `percent` of them do not exceed (nearest rank)."""
    assert values, "a percentile needs at least one value"
    ordered = sorted(values)
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)]


def as_json(command: str, machine: Mapping[str, str], results: Sequence[WorkloadResult]) -> dict[str, object]:
    """Return all results and their context, ready for `json.dumps`."""
    return {
        "format": FORMAT_VERSION,
        "command": command,
        "machine": dict(machine),
        "results": [
            {
                "settings": dict(result.settings),
                "disk": dict(result.disk),
                "runs": [dict(run) for run in result.runs],
                "summary": {figure.key: result.summary(figure.key) for figure in result.figures},
                "latencies_us": {
                    name: [list(point) for point in curve] for name, curve in result.curves.items()
                },
            }
            for result in results
        ],
        "ratios": ratios(results),
    }


def header(command: str, machine: Mapping[str, str]) -> str:
    """Return the report's header, which names the command, the versions and the machine."""
    return "\n".join(
        [
            f"liftbridge-bench {command}, liftbridge {machine['liftbridge']} (commit {machine['commit']})",
            f"{machine['cpu']}, {machine['memory']}, {machine['kernel']}",
            f"{machine['python']}, nats-server {machine['nats_server']}, load before {machine['load']}",
        ]
    )


def table(result: WorkloadResult) -> str:
    """Return the figures of one result, one line each."""
    lines = [
        ", ".join(f"{name.replace('_', ' ')} {_setting(value)}" for name, value in result.settings.items())
    ]
    if result.disk:
        lines.append(
            "disk: append of {append_bytes:.0f} bytes and fdatasync p50 {fdatasync_p50_us:,.0f} us, "
            "p99 {fdatasync_p99_us:,.0f} us ({samples:.0f} samples)".format(**result.disk)
        )
    lines.append(f"{'':34}{'median':>14}{'min':>14}{'max':>14}")
    for figure in result.figures:
        summary = result.summary(figure.key) or dict.fromkeys(("median", "min", "max"))
        cells = "".join(f"{figure.show(summary[name]):>14}" for name in ("median", "min", "max"))
        lines.append(f"  {figure.label:<32}{cells}")
    return "\n".join(lines)


def _setting(value: str | int | bool) -> str:
    return f"{value:,}" if isinstance(value, int) and not isinstance(value, bool) else str(value)

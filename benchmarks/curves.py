"""The results of `run.py` and `throughput.py` as pictures."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

Curve = tuple[str, Sequence[float], Sequence[float]]


def draw_partitions(path: Path, reports: Mapping[int, Mapping[str, Any]]) -> None:
    """What so many partitions cost a server; `reports` are of `partitions.py`, by number of partitions."""
    counts = list(reports)

    def curve(key: str, divisor: float = 1.0) -> list[Curve]:
        states = ("created", "a message to each", "started after a kill")
        return [
            (state, counts, [reports[count]["server"][state][key] / divisor for count in counts])
            for state in states
        ]

    _draw(
        path,
        "partitions",
        [
            ("RSS, MiB", curve("rss_kib", 1024.0)),
            ("seconds", curve("seconds")),
            ("CPU while idle, %", curve("cpu_percent")),
        ],
    )


def draw_rates(path: Path, rates: Mapping[str, Mapping[str, float]], colors: Mapping[str, str]) -> None:
    """Draw a panel for each workload, with a bar for the messages per second of each system."""
    from matplotlib.figure import Figure

    lines = (len(rates) + 1) // 2
    figure = Figure(figsize=(10.0, 0.4 + 1.5 * lines), layout="constrained")
    figure.suptitle("Messages per second")
    for number, (workload, systems) in enumerate(rates.items(), 1):
        axes = figure.add_subplot(lines, 2, number)
        bars = axes.barh(list(systems), list(systems.values()), color=[colors[name] for name in systems])
        axes.bar_label(bars, fmt="{:,.0f}", padding=3)
        axes.set_title(workload, loc="left", fontsize=10, fontweight="bold")
        axes.set(xticks=[], xlim=(0, 1.3 * max(systems.values())))
        axes.invert_yaxis()
        axes.spines[["top", "right", "bottom"]].set_visible(False)
    figure.savefig(path, dpi=120)


def _draw(path: Path, label: str, parts: Sequence[tuple[str, Sequence[Curve]]]) -> None:
    from matplotlib.backends.backend_agg import FigureCanvasAgg  # noqa: F401  # no display is needed
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.0, 3.5 * len(parts)), layout="constrained")
    for number, (what, curves) in enumerate(parts, 1):
        axes = figure.add_subplot(len(parts), 1, number)
        for name, counts, values in curves:
            axes.plot(counts, values, marker="o", label=name)
        axes.set_xscale("log")
        axes.set_ylim(bottom=0)
        axes.set_xlabel(label)
        axes.set_ylabel(what)
        axes.grid(visible=True, alpha=0.3)
        axes.legend(fontsize=7)
    figure.savefig(path, dpi=150)

"""Computes latency percentiles from the HdrHistogram buckets that `_load` has counted."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from liftbridge.bench._load import LatencyHistogram
from liftbridge.bench.report import BenchmarkMetricSpec

PERCENTILES = (("p50", 50.0), ("p90", 90.0), ("p99", 99.0), ("p99_9", 99.9), ("p99_99", 99.99))
# The curve in plots and JSON has ten points per decade: 90 to 99 %, 99 to 99.9 %, and so on.
CURVE = tuple(100.0 * (1.0 - 10.0 ** (-step / 10.0)) for step in range(61))


def figures(prefix: str, what: str) -> tuple[BenchmarkMetricSpec, ...]:
    """Return the metric specs for the percentiles and the maximum of one kind of latency.

    `prefix` begins their keys, as in "ack", and `what` begins their labels, as in "ack latency".
    """
    named = tuple(
        BenchmarkMetricSpec(f"{prefix}_{key}_us", f"{what} {key.replace('_', '.')}, us", 1)
        for key, _ in PERCENTILES
    )
    return (*named, BenchmarkMetricSpec(f"{prefix}_max_us", f"{what} max, us", 1))


def run_figures(prefix: str, histogram: LatencyHistogram) -> dict[str, float | None]:
    """Return the figures of one run; each is None if nothing was recorded."""
    values: dict[str, float | None] = {
        f"{prefix}_{key}_us": histogram.percentile(percent) / 1e3 if histogram.total else None
        for key, percent in PERCENTILES
    }
    return values | {f"{prefix}_max_us": histogram.max / 1e3 if histogram.total else None}


def merged(histograms: Iterable[LatencyHistogram]) -> LatencyHistogram:
    whole = LatencyHistogram()
    for histogram in histograms:
        whole.merge(histogram)
    return whole


def curve(histogram: LatencyHistogram) -> Sequence[tuple[float, float]]:
    """Return ascending (percentile, microseconds) points, omitting percentiles with too few samples."""
    if not histogram.total:
        return []
    finest = 100.0 * (1.0 - 1.0 / histogram.total)
    points = [(percent, histogram.percentile(percent) / 1e3) for percent in CURVE if percent <= finest]
    return [*points, (100.0, histogram.max / 1e3)]

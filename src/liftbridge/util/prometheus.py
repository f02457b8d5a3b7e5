"""Writes metrics in the text format of Prometheus, version 0.0.4.

https://prometheus.io/docs/instrumenting/exposition_formats/
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, TypeAlias, TypeVar

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

Kind: TypeAlias = Literal["counter", "gauge", "histogram"]
_T = TypeVar("_T")

_LABEL = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})
_HELP = str.maketrans({"\\": r"\\", "\n": r"\n"})


@dataclass
class MetricFamily:
    """A metric family. Each sample consists of a name suffix, labels and a value.

    `name` includes the prefix, and `_total` for a counter. `text` is the help text.
    """

    name: str
    kind: Kind
    text: str
    samples: list[tuple[str, Mapping[str, str], float]] = field(default_factory=list)

    def add(self, value: float, **labels: str) -> None:
        self.samples.append(("", labels, value))

    def add_histogram(self, bounds: Sequence[float], counts: Sequence[int], total: float) -> None:
        """Add a histogram from its finite bucket bounds, the count per bucket, and the sum of all values."""
        assert len(counts) == len(bounds) + 1
        below = 0
        for bound, count in zip([*map(_number, bounds), "+Inf"], counts, strict=True):
            below += count
            self.samples.append(("_bucket", {"le": bound}, below))
        self.samples.append(("_sum", {}, total))
        self.samples.append(("_count", {}, below))


class MetricFamilies(list[MetricFamily]):
    """The list of the server's metric families, whose names get the prefix `liftbridge_`.

    A metric with labels is added without a value, and gets its samples afterwards.
    """

    def __init__(self) -> None:
        text = "Partitions, groups, queues or mirrors that have no series, because there are too many."
        self.omitted = self.gauge("series_omitted", text)

    def worst(
        self, kind: str, items: Collection[_T], limit: int, badness: Callable[[_T], float]
    ) -> Collection[_T]:
        """Return the items that get series of their own, at most `limit`, and count the others as omitted."""
        self.omitted.add(max(0, len(items) - limit), kind=kind)
        return items if len(items) <= limit else heapq.nlargest(limit, items, key=badness)

    def add(self, kind: Kind, name: str, text: str, value: float | None = None) -> MetricFamily:
        family = MetricFamily(f"liftbridge_{name}", kind, text)
        if value is not None:
            family.add(value)
        self.append(family)
        return family

    def gauge(self, name: str, text: str, value: float | None = None) -> MetricFamily:
        return self.add("gauge", name, text, value)

    def counter(self, name: str, text: str, value: float | None = None) -> MetricFamily:
        return self.add("counter", name, text, value)


def exposition(families: Sequence[MetricFamily]) -> bytes:
    """Render metric families in the Prometheus text format."""
    lines = []
    for family in families:
        lines.append(f"# HELP {family.name} {family.text.translate(_HELP)}")
        lines.append(f"# TYPE {family.name} {family.kind}")
        for suffix, labels, value in family.samples:
            inner = ",".join(f'{name}="{text.translate(_LABEL)}"' for name, text in labels.items())
            lines.append(f"{family.name}{suffix}{'{' + inner + '}' if inner else ''} {_number(value)}")
    return ("\n".join(lines) + "\n").encode()


def _number(value: float) -> str:
    return str(int(value)) if value == int(value) and abs(value) < 2**63 else repr(float(value))

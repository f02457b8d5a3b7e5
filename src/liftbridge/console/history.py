"""What the console has measured in the last minutes, for graphs. It is kept in memory only."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Mapping

POINTS = 300
"""Of a graph of the cluster, one for each look."""
STREAM_POINTS = 120
"""Of a graph of a stream: there may be many thousands of them."""


class Series:
    """Several values over time, in columns. The oldest points make room for new ones."""

    def __init__(self, names: Iterable[str], points: int = POINTS) -> None:
        self._points = points
        self._times = array("d")
        self._columns = {name: array("f") for name in names}

    def add(self, time: float, **values: float | None) -> None:
        """Add a point; None is a gap."""
        self._times.append(time)
        for name, column in self._columns.items():
            value = values[name]
            column.append(float("nan") if value is None else value)
        if len(self._times) > self._points * 5 // 4:  # not each time, as it moves everything
            for each in (self._times, *self._columns.values()):
                del each[: -self._points]

    def document(self) -> dict[str, list[float | None]]:
        """The points as JSON: `time` in seconds, and a list for each value."""
        found: dict[str, list[float | None]] = {
            "time": [round(time, 1) for time in self._times[-self._points :]]
        }
        for name, column in self._columns.items():
            found[name] = [None if value != value else round(value, 2) for value in column[-self._points :]]
        return found


class ManySeries:
    """The same for things that come and go, such as streams, by their names."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = tuple(names)
        self._series: dict[object, Series] = {}

    def add(self, time: float, points: Mapping[object, Mapping[str, float | None]]) -> None:
        """Add a point to each, and forget those that are not there any more."""
        for key in self._series.keys() - points.keys():
            del self._series[key]
        for key, values in points.items():
            series = self._series.get(key)
            if series is None:
                series = self._series[key] = Series(self._names, STREAM_POINTS)
            series.add(time, **values)

    def document(self, key: object) -> dict[str, list[float | None]]:
        """The points of one; empty lists for one that is not known."""
        return self._series.get(key, Series(self._names)).document()

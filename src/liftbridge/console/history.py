"""In-memory time series of recent measurements, for the console's graphs."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Mapping

POINTS = 300
"""The number of points in a cluster-wide graph, one per poll."""
STREAM_POINTS = 120
"""The number of points in a per-stream graph. It is smaller because there may be thousands of streams."""


class TimeSeries:
    """A bounded history of several named values, which discards its oldest points."""

    def __init__(self, names: Iterable[str], points: int = POINTS) -> None:
        self._points = points
        self._times = array("d")
        self._columns = {name: array("f") for name in names}

    def add(self, time: float, **values: float | None) -> None:
        """Add a point. A value of None leaves a gap in the graph."""
        self._times.append(time)
        for name, column in self._columns.items():
            value = values[name]
            column.append(float("nan") if value is None else value)
        if len(self._times) > self._points * 5 // 4:  # trim in bulk, since trimming copies the arrays
            for each in (self._times, *self._columns.values()):
                del each[: -self._points]

    def document(self) -> dict[str, list[float | None]]:
        """Return the points as JSON: a list `time` in seconds, and a list for each value."""
        found: dict[str, list[float | None]] = {
            "time": [round(time, 1) for time in self._times[-self._points :]]
        }
        for name, column in self._columns.items():
            found[name] = [None if value != value else round(value, 2) for value in column[-self._points :]]
        return found


class KeyedTimeSeries:
    """A time series for each member of a changing set, such as the streams of a cluster."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = tuple(names)
        self._series: dict[object, TimeSeries] = {}

    def add(self, time: float, points: Mapping[object, Mapping[str, float | None]]) -> None:
        """Add a point for each key, and drop the series of keys that are absent from `points`."""
        for key in self._series.keys() - points.keys():
            del self._series[key]
        for key, values in points.items():
            series = self._series.get(key)
            if series is None:
                series = self._series[key] = TimeSeries(self._names, STREAM_POINTS)
            series.add(time, **values)

    def document(self, key: object) -> dict[str, list[float | None]]:
        """Return the points for one key, or empty lists if the key is unknown."""
        return self._series.get(key, TimeSeries(self._names)).document()

"""Shows a progress bar on a terminal, or reports progress periodically when output is redirected.

Tests: tests/bench/test_bench_parts.py.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import TextIO

_WIDTH = 30
_REPORT_INTERVAL = 10.0


class ProgressBar:
    """A context manager that draws a progress bar, if the stream is a terminal and the bar is `enabled`.

    When no bar is shown, `tell` is called every ten seconds with the completed amount and the total.
    """

    def __init__(
        self,
        total: int,
        label: str,
        stream: TextIO | None = None,
        *,
        enabled: bool = True,
        tell: Callable[[int, int], None] = lambda done, total: None,
    ) -> None:
        self._stream = sys.stderr if stream is None else stream
        self.shown = enabled and self._stream.isatty()
        self._total = total
        self._label = label
        self._tell = tell
        self._last_report = time.monotonic()

    def update(self, done: int, total: int | None = None) -> None:
        """Show that `done` units are complete. `total`, if given, replaces the previous total."""
        self._total = total or self._total
        if self.shown:
            share = min(1.0, done / max(1, self._total))
            bar = "#" * int(share * _WIDTH)
            self._stream.write(f"\r{self._label}  [{bar:<{_WIDTH}}] {share:4.0%}")
            self._stream.flush()
        elif time.monotonic() >= self._last_report + _REPORT_INTERVAL:
            self._last_report = time.monotonic()
            self._tell(done, self._total)

    def __enter__(self) -> ProgressBar:
        return self

    def __exit__(self, *exception: object) -> None:
        if self.shown:
            self._stream.write("\r\x1b[K")  # remove the bar
            self._stream.flush()

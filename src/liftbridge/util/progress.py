"""Shows a progress bar on a terminal. Elsewhere it shows nothing, or lines now and then.

Tests: tests/bench/test_bench_parts.py.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import TextIO

_WIDTH = 30
_TELL_SECONDS = 10.0


class ProgressBar:
    """Shows the progress of a run during its block.

    `total` is the value of `update` at the end. Only terminals get output, and with `wanted` False not even
    these. Where nothing is shown, `tell` is called now and then with what is done and the total.
    """

    def __init__(
        self,
        total: int,
        label: str,
        stream: TextIO | None = None,
        *,
        wanted: bool = True,
        tell: Callable[[int, int], None] = lambda done, total: None,
    ) -> None:
        self._stream = sys.stderr if stream is None else stream
        self.shown = wanted and self._stream.isatty()
        self._total = total
        self._label = label
        self._tell = tell
        self._told = time.monotonic()

    def update(self, done: int, total: int | None = None) -> None:
        """Show that `done` of the total are done; `total` replaces the earlier one."""
        self._total = total or self._total
        if self.shown:
            share = min(1.0, done / max(1, self._total))
            bar = "#" * int(share * _WIDTH)
            self._stream.write(f"\r{self._label}  [{bar:<{_WIDTH}}] {share:4.0%}")
            self._stream.flush()
        elif time.monotonic() >= self._told + _TELL_SECONDS:
            self._told = time.monotonic()
            self._tell(done, self._total)

    def __enter__(self) -> ProgressBar:
        return self

    def __exit__(self, *exception: object) -> None:
        if self.shown:
            self._stream.write("\r\x1b[K")  # remove the bar
            self._stream.flush()

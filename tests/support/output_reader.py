"""Reads the output of a process in a thread, and lets a test catch up with it.

A process may print a line and then answer a call. Without `catch_up`, the test could look for that line
before the thread has read it.

Tests: tests/support/test_harness.py.
"""

from __future__ import annotations

import os
import select
import threading
from collections.abc import Callable
from typing import IO, Any

_READ_BYTES = 1 << 20  # more than a pipe holds


class OutputReader(threading.Thread):
    """Passes each line of a pipe to `on_line`, in order. At its end, closes it and calls `on_end`."""

    def __init__(self, pipe: IO[Any], on_line: Callable[[str], None], on_end: Callable[[], None]) -> None:
        super().__init__(daemon=True)
        os.set_blocking(pipe.fileno(), False)
        self._pipe = pipe
        self._on_line = on_line
        self._on_end = on_end
        self._lock = threading.Lock()
        self._unfinished = b""
        self._has_ended = False

    def run(self) -> None:
        poll = select.poll()
        poll.register(self._pipe, select.POLLIN)
        while not self._has_ended:
            poll.poll()
            self.catch_up()
        self._pipe.close()
        self._on_end()

    def catch_up(self) -> None:
        """Pass on all whole lines that the process has written so far."""
        with self._lock:
            if self._has_ended:
                return
            try:
                data = os.read(self._pipe.fileno(), _READ_BYTES)
            except BlockingIOError:
                return
            *lines, self._unfinished = (self._unfinished + data).split(b"\n")
            for line in lines:
                self._on_line(line.decode(errors="replace") + "\n")
            if not data:
                if self._unfinished:
                    self._on_line(self._unfinished.decode(errors="replace"))
                self._has_ended = True

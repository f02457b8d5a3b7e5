"""Writes the log to a descriptor without ever blocking the server, even if nobody reads it.

A line is written at once if the descriptor has room for it, so that it survives a crash. Otherwise a thread
writes it later.

Invariants:
- Lines keep their order, and are written whole or not at all.
- At most `MAX_BACKLOG_BYTES` wait. Further lines are dropped, counted, and reported once the reader is back.

Tests: tests/broker/obs/test_obs_log_output.py.
"""

from __future__ import annotations

import atexit
import logging
import os
import select
import threading
from collections import deque
from contextlib import suppress

MAX_BACKLOG_BYTES = 1 << 20
_EXIT_TIMEOUT = 2.0

logger = logging.getLogger("liftbridge")


class LogOutput:
    """The stream of the log's handler, which passes each line in one call of `write`."""

    def __init__(self, descriptor: int) -> None:
        self.dropped = 0
        self._reported = 0
        self._descriptor = descriptor
        self._lock = threading.Lock()
        self._backlog: deque[bytes] = deque()  # the first line is being written
        self._backlog_bytes = 0
        self._writer: threading.Thread | None = None
        atexit.register(self.finish)

    def fileno(self) -> int:
        return self._descriptor

    def write(self, text: str) -> None:
        line = text.encode(errors="backslashreplace")
        with self._lock:
            # A writable pipe or socket has room for at least PIPE_BUF bytes.
            if not self._backlog and len(line) <= select.PIPE_BUF and self._is_writable(0):
                self._write_all(line)
            elif self._backlog_bytes >= MAX_BACKLOG_BYTES:
                self.dropped += 1
            else:
                self._backlog.append(line)
                self._backlog_bytes += len(line)
            if self._backlog and self._writer is None:
                writer = threading.Thread(target=self._write_backlog, name="log", daemon=True)
                with suppress(RuntimeError):  # there are too many threads, so the next line tries again
                    writer.start()
                    self._writer = writer

    def finish(self) -> None:
        """Wait briefly for the lines that are not written yet."""
        if (writer := self._writer) is not None:
            writer.join(_EXIT_TIMEOUT)

    def _is_writable(self, timeout: float | None) -> bool:
        poll = select.poll()
        poll.register(self._descriptor, select.POLLOUT)
        return bool(poll.poll(timeout))

    def _write_all(self, line: bytes) -> None:
        with suppress(OSError):  # the reader has gone, or the disk is full, and there is no place to say so
            while line:
                line = line[os.write(self._descriptor, line) :]
                if line:
                    self._is_writable(None)  # another process may have made the descriptor non-blocking

    def _write_backlog(self) -> None:
        has_more = True
        while has_more:
            self._is_writable(None)
            self._write_all(self._backlog[0])
            with self._lock:
                self._backlog_bytes -= len(self._backlog.popleft())
                if not (has_more := bool(self._backlog)):
                    self._writer = None
                    unreported, self._reported = self.dropped - self._reported, self.dropped
        if unreported:
            logger.warning("%d lines of this log were dropped, because its reader was too slow", unreported)


STANDARD_ERROR = LogOutput(2)

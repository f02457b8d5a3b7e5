"""Makes the process fail if work was lost at a time when no caller was left to get an exception.

An exit handler cannot set the exit status, and `os._exit` would skip the other handlers and leave the
program's files unflushed. But Python exits with status 120 if it cannot flush a standard stream during its
finalization, as the documentation of `sys.exit` says. Lost messages are reported in the same way.

Tests: tests/client/test_client_orderly_ends.py.
"""

from __future__ import annotations

import atexit
import io
import logging
import os
import sys
from typing import Any

logger = logging.getLogger("liftbridge.client")

_failed_processes: set[int] = set()  # a forked process does not inherit the failure


def fail_at_exit(text: str) -> None:
    """Log a loss of work, and let the process exit with status 120 when it ends."""
    logger.error("%s; the process will exit with a failure status", text)
    _failed_processes.add(os.getpid())


# Modules that report losses from their own exit handlers import this one first, so this handler runs later.
@atexit.register
def _set_exit_status() -> None:
    has_crashed = hasattr(sys, "last_value")  # an uncaught exception keeps its own status
    if os.getpid() in _failed_processes and not has_crashed:
        sys.stderr = _FailingStream(sys.stderr or io.StringIO())


class _FailingStream:
    """A standard stream whose first flush during the interpreter's finalization fails."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self._is_finalizing = sys.is_finalizing
        self._has_failed = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def flush(self) -> None:
        self._stream.flush()
        if self._is_finalizing() and not self._has_failed:
            self._has_failed = True
            raise OSError("the Liftbridge client has lost work")

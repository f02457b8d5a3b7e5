"""Makes the process fail if work was lost at a time when no caller was left to get an exception.

An exit handler cannot set the exit status, and `os._exit` would skip the other handlers and leave the
program's files unflushed. But Python exits with status 120 if it cannot flush a standard stream during its
finalization, as the documentation of `sys.exit` says. Lost messages are reported in the same way.

A child that `multiprocessing` has forked ends with `os._exit`, and runs only the finalizers of that package.

Tests: tests/client/test_client_orderly_ends.py.
"""

from __future__ import annotations

import atexit
import io
import logging
import os
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any

logger = logging.getLogger("liftbridge.client")

_failed_processes: set[int] = set()  # a forked process does not inherit the failure


def fail_at_exit(text: str) -> None:
    """Log a loss of work, and let the process exit with status 120 when it ends."""
    logger.error("%s; the process will exit with a failure status", text)
    _failed_processes.add(os.getpid())


def call_at_end_of_forked_child(finish: Callable[[], None]) -> None:
    """Let an exit handler run even if this process is a child that `multiprocessing` has forked."""
    package = sys.modules.get("multiprocessing")
    if package is not None and package.parent_process() and package.get_start_method() != "spawn":
        _add_finalizer(finish, os.getpid())


@cache
def _add_finalizer(finish: Callable[[], None], process: int) -> None:
    from multiprocessing.util import Finalize

    Finalize(None, _end_forked_child, (finish,), exitpriority=-sys.maxsize)  # runs after all others


def _end_forked_child(finish: Callable[[], None]) -> None:
    main = threading.main_thread()
    if any(thread is not main and not thread.daemon for thread in threading.enumerate()):
        return  # older versions of Python join threads only later, and they may still use the client
    finish()
    if os.getpid() in _failed_processes:
        if not isinstance(sys.exc_info()[1], SystemExit | None):
            traceback.print_exc()  # `multiprocessing` would print the child's exception only after this
        for stream in filter(None, (sys.stdout, sys.stderr)):
            with suppress(OSError, ValueError):  # it is broken or closed
                stream.flush()
        os._exit(120)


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

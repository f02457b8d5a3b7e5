"""Interruption of a synchronous handler that has exceeded its time limit.

The main thread gets a signal, which also interrupts most blocking system calls. Other threads, and all
threads on Windows, get an asynchronous exception, which Python raises only when the current C call returns. A
gevent greenlet is killed.

Invariant: the exception is raised only within `JobHandlerInterrupter.call`.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import TypeVar

T = TypeVar("T")

# Unlike SIGALRM, SIGVTALRM is rarely used by programs and their libraries. Windows has neither.
_SIGNAL: int = getattr(signal, "SIGVTALRM", 0)


class HandlerInterruptException(BaseException):
    """The job's timeout or the worker's grace period has expired. `except Exception` does not catch this."""


class JobHandlerInterrupter:
    """A context manager that makes this thread's job handlers interruptible from other threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._calling = False
        self._thread = 0
        self._deliver: Callable[[], object] = self._set_asynchronous_exception

    def __enter__(self) -> None:
        self._thread = threading.get_ident()
        monkey = sys.modules.get("gevent.monkey")
        if monkey is not None and monkey.is_module_patched("threading"):
            gevent = sys.modules["gevent"]
            self._deliver = partial(gevent.kill, gevent.getcurrent(), HandlerInterruptException)
        elif threading.current_thread() is threading.main_thread() and (
            _SIGNAL and signal.getsignal(_SIGNAL) is signal.SIG_DFL
        ):
            signal.signal(_SIGNAL, self._on_signal)
            self._deliver = partial(os.kill, os.getpid(), _SIGNAL)

    def __exit__(self, *_: object) -> None:
        if _SIGNAL and signal.getsignal(_SIGNAL) == self._on_signal:
            # Setting SIG_IGN first discards any pending signal, which would kill the process under SIG_DFL.
            signal.signal(_SIGNAL, signal.SIG_IGN)
            signal.signal(_SIGNAL, signal.SIG_DFL)

    def call(self, function: Callable[[T], object], argument: T) -> tuple[object, BaseException | None]:
        """Call `function` interruptibly, and return its result and its exception, if any."""
        try:
            try:
                self._calling = True
                return function(argument), None
            finally:
                self._end_call()
        except BaseException as error:
            self._calling = False  # HandlerInterruptException may have been raised inside `_end_call`
            return None, error

    def interrupt(self) -> None:
        """Raise HandlerInterruptException in the current call, if there is one."""
        with self._lock:
            if self._calling:
                self._deliver()

    def _end_call(self) -> None:
        with self._lock:
            self._calling = False

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if self._calling and threading.get_ident() == self._thread:
            raise HandlerInterruptException

    def _set_asynchronous_exception(self) -> None:
        import ctypes

        ctypes.pythonapi.PyThreadState_SetAsyncExc(
            ctypes.c_ulong(self._thread), ctypes.py_object(HandlerInterruptException)
        )

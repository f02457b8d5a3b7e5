"""Lets SIGTERM end a program as Ctrl-C does.

Service managers and containers end programs with SIGTERM. By default it ends a Python process at once, so a
member of a consumer group neither stores its positions nor leaves the group. Event loops handle Ctrl-C well:
they cancel the tasks, and `async with` blocks clean up. So SIGTERM calls whatever handles SIGINT then.

Invariants:
- Only the first signal counts. `timeout` of coreutils sends it to the process and to its group, and the
  second one would interrupt the cleanup. SIGINT still does.
- A program that ignores SIGINT, as the background commands of a shell script do, goes on ignoring it.

Tests: tests/client/test_client_termination.py, tests/cli/test_cli_group_reading.py.
"""

from __future__ import annotations

import signal
from types import FrameType

_received: list[int] = []


def interrupt_on_sigterm() -> None:
    """Let SIGTERM raise KeyboardInterrupt in the main thread, as Ctrl-C does.

    Call it once in the main thread, before the event loop starts.
    """
    interrupt_on(signal.SIGTERM)


def interrupt_on(*signals: int) -> None:
    """Let signals do what Ctrl-C does. Those that are ignored stay so."""
    if signal.getsignal(signal.SIGINT) in (signal.SIG_IGN, signal.SIG_DFL):
        if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
            if not hasattr(signal, "pthread_sigmask"):  # Windows, where no other program sends these signals
                return
            # An event loop handles interrupts only if SIGINT has its usual handler. Blocked, the signal
            # itself does not arrive.
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in signals:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, _interrupt)


def received() -> int | None:
    """Return the signal that has ended the program this way, None if there was none."""
    return _received[0] if _received else None


def _interrupt(number: int, frame: FrameType | None) -> None:
    signal.signal(number, signal.SIG_IGN)  # also while Python ends, when it has no handlers any more
    if _received:
        return
    _received.append(number)
    handler = signal.getsignal(signal.SIGINT)
    if callable(handler):
        handler(signal.SIGINT, frame)
    else:
        signal.default_int_handler(signal.SIGINT, frame)

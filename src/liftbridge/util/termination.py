"""Makes SIGTERM stop a program the way Ctrl-C does.

Service managers and containers stop programs with SIGTERM. By default it kills a Python process immediately,
so a member of a consumer group neither stores its positions nor leaves the group. Event loops handle Ctrl-C
well: they cancel the tasks, and `async with` blocks clean up. SIGTERM therefore calls
the current SIGINT handler.

Invariants:
- Only the first SIGTERM counts. The `timeout` command sends it both to the process and to its group, and the
  second one would interrupt the cleanup. SIGINT can still interrupt the cleanup.
- A program that ignores SIGINT, as the background commands of a shell script do, continues to ignore it.

Tests: tests/client/test_client_termination.py, tests/cli/consumers/test_cli_group_reading.py.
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
    """Make the given signals act like Ctrl-C. Signals that are ignored stay ignored."""
    if signal.getsignal(signal.SIGINT) in (signal.SIG_IGN, signal.SIG_DFL):
        if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
            if not hasattr(signal, "pthread_sigmask"):  # Windows, where no other program sends these signals
                return
            # An event loop handles interrupts only if SIGINT has its usual handler. Block the signal, so that
            # it is still effectively ignored.
            signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in signals:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, _interrupt)


def received() -> int | None:
    """Return the number of the signal that interrupted the program, or None."""
    return _received[0] if _received else None


def _interrupt(number: int, frame: FrameType | None) -> None:
    signal.signal(number, signal.SIG_IGN)  # ignore repeats, even during interpreter shutdown
    if _received:
        return
    _received.append(number)
    handler = signal.getsignal(signal.SIGINT)
    if callable(handler):
        handler(signal.SIGINT, frame)
    else:
        signal.default_int_handler(signal.SIGINT, frame)

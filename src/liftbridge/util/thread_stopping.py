"""Stops a thread that uses the synchronous client, as Ctrl-C stops the main thread. The fixture needs this.

Invariants:
- A thread is interrupted only inside a call of the client, and only once, so its cleanup can use the client.
- `Client.work` is never interrupted, because it stops by itself once its running jobs have finished.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass


class ThreadStopped(KeyboardInterrupt):
    """Another thread has asked this one to stop."""


@dataclass
class StopRequest:
    """Which calls of a thread are interrupted. Another thread sets the fields."""

    waiting_call: bool = False
    any_call: bool = False


class _CurrentThread(threading.local):
    stop_request: StopRequest | None = None


_current = _CurrentThread()


@contextmanager
def stoppable_by(request: StopRequest | None) -> Iterator[None]:
    """Make the current thread follow this request during the block, or none."""
    previous = _current.stop_request
    _current.stop_request = request
    try:
        yield
    finally:
        _current.stop_request = previous


def raise_if_stopped(*, is_waiting: bool) -> None:
    request = _current.stop_request
    if request is not None and (request.any_call or (is_waiting and request.waiting_call)):
        _current.stop_request = None
        raise ThreadStopped

"""Polling for a condition that another process or thread makes true.

Tests: tests/support/test_harness.py.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import anyio

# Seconds after which a test gives up. Only failing tests wait so long.
TIMEOUT = 30.0
_MIN_DELAY = 0.005
_MAX_DELAY = 0.1
_GIL_HANDOVER_SECONDS = 0.0005


def until(
    condition: Callable[[], Any],
    seconds: float = TIMEOUT,
    *,
    alive: Callable[[], bool] = lambda: True,
    retry_on: type[Exception] | tuple[type[Exception], ...] = (),
    describe: Callable[[], str] = str,
) -> Any:
    """Poll until `condition` returns something true, and return that.

    Args:
        alive: whether the process that has to make the condition true still runs.
        retry_on: errors of the condition that mean "not yet". All others are raised at once.
        describe: returns more text for a failure, such as a log.

    Raises:
        AssertionError: with the last value and the last error, after `seconds` or the end of the process.
    """
    poll = _Poll(condition, seconds, alive, retry_on, describe)
    for delay in poll.delays():
        time.sleep(delay)
    return poll.value


async def until_async(condition: Callable[[], Any], seconds: float = 2 * TIMEOUT) -> Any:
    """Like `until`, for async tests. It has no backoff, because the state of a server in the test's own
    process may pass quickly."""
    poll = _Poll(condition, seconds)
    for _ in poll.delays():
        await anyio.sleep(_MIN_DELAY)
    return poll.value


async def spin_until(condition: Callable[[], Any]) -> Any:
    """Like `until_async`, but without the event loop's clock, so that a mock clock can stand still."""
    poll = _Poll(condition, TIMEOUT)
    for _ in poll.delays():
        # A loop that never blocks releases the GIL too briefly for a thread on another core to take it.
        time.sleep(_GIL_HANDOVER_SECONDS)
        await anyio.sleep(0)
    return poll.value


@dataclass
class _Poll:
    condition: Callable[[], Any]
    seconds: float
    alive: Callable[[], bool] = lambda: True
    retry_on: type[Exception] | tuple[type[Exception], ...] = ()
    describe: Callable[[], str] = str
    value: Any = None

    def delays(self) -> Iterator[float]:
        """Yield the time to sleep after each attempt that fails."""
        deadline = time.monotonic() + self.seconds
        delay, last_error = _MIN_DELAY, None
        while True:
            alive = self.alive()  # first, so that the condition sees all that the process did
            try:
                self.value = self.condition()
            except self.retry_on as error:
                last_error = error
            if self.value:
                return
            if not alive or time.monotonic() > deadline:
                reason = f"timed out after {self.seconds:g} s" if alive else "the process has exited"
                text = f"{reason}; last value: {self.value!r}; last error: {last_error!r}\n{self.describe()}"
                raise AssertionError(text) from last_error
            yield delay
            delay = min(delay * 1.2, _MAX_DELAY)

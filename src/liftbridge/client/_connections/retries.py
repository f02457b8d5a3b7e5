"""The retry policy that calls, publishers, subscriptions and workers share."""

from __future__ import annotations

import random

import anyio

from liftbridge.client.errors import ResponseTooLargeError, RpcError, StatusCode, TlsError
from liftbridge.protocol import reasons
from liftbridge.util.backoff import ExponentialBackoff

TRANSIENT = (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED)
"""Statuses that leave open whether a call has run."""
TOKEN_RENEWAL_TIMEOUT = 30.0
"""Seconds to keep retrying with an expired token, in case the token file is about to be renewed."""

_MAX_RETRY_DELAY = 1.0


def is_temporary(error: BaseException) -> bool:
    """Return whether the same call may succeed later, according to the table of reasons."""
    return (
        isinstance(error, RpcError)
        and not isinstance(error, TlsError | ResponseTooLargeError)
        and reasons.is_temporary(error.reason, error.code.name)
    )


class RetryBudget:
    """The deadline for all attempts of an operation, and the exponential backoff between them."""

    def __init__(self, timeout: float, first_delay: float, began: float | None = None) -> None:
        self._deadline = (anyio.current_time() if began is None else began) + timeout
        self._first_delay = first_delay
        self._backoff: ExponentialBackoff | None = None  # most operations need none
        self.count = 0
        """The number of retries so far."""

    @property
    def left(self) -> float:
        """Seconds until the deadline, but at least a millisecond, so that it is usable as a timeout."""
        return max(self._deadline - anyio.current_time(), 0.001)

    async def wait(self) -> bool:
        """Sleep until the next attempt, or return False if that would pass the deadline."""
        self._backoff = self._backoff or ExponentialBackoff(self._first_delay, _MAX_RETRY_DELAY)
        delay = self._backoff.next_delay() * random.uniform(0.8, 1.2)  # noqa: S311  # jitter, not a secret
        if anyio.current_time() + delay >= self._deadline:
            return False
        await anyio.sleep(delay)
        self.count += 1
        return True

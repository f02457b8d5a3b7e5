"""A short-lived cache for an answer of the cluster that several pages share.

Invariants:
- At most one fetch runs at a time, and pages that only poll spend at most a tenth of the time on fetches.
- A fetch that began before `invalidate` does not count as fresh, because it may have missed the change.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

import anyio

MIN_TTL = 2.0

T = TypeVar("T")


class CachedValue(Generic[T]):
    """The last result of `fetch`, which is kept for `MIN_TTL` seconds, or longer if fetching is slow."""

    _value: T

    def __init__(self, fetch: Callable[[], Awaitable[T]]) -> None:
        self._fetch = fetch
        self._lock = anyio.Lock()
        self._stale_at = -math.inf
        self._invalidations = 0

    async def get(self, *, fresh: bool = False) -> T:
        """Return the value, fetching it first if it is stale or `fresh` is set."""
        async with self._lock:
            begun = anyio.current_time()
            invalidations = self._invalidations
            if fresh or begun >= self._stale_at:
                self._value = await self._fetch()
                if invalidations == self._invalidations:
                    now = anyio.current_time()
                    self._stale_at = now + max(MIN_TTL, 10 * (now - begun))
            return self._value

    def invalidate(self) -> None:
        """Mark the value as stale after a change."""
        self._invalidations += 1
        self._stale_at = -math.inf

"""Combines concurrent identical requests into one.

A caller gets a result whose computation started after its request, so the result reflects everything that
happened before. Requests that arrive during a computation share the next one. However many callers there are,
one computation runs and at most one is pending.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

import trio

T = TypeVar("T")


class _CoalescedCallResult(Generic[T]):
    """The result of one computation, shared by the callers that waited for it."""

    __slots__ = ("answer", "error", "made")

    def __init__(self) -> None:
        self.made = False
        self.answer: T | None = None
        self.error: Exception | None = None


class CoalescedCall(Generic[T]):
    """Runs the async function `make` for concurrent callers. Those waiting when a run starts share it."""

    def __init__(self, make: Callable[[], Awaitable[T]]) -> None:
        self._make = make
        self._lock = trio.Lock()
        self._next: _CoalescedCallResult[T] = _CoalescedCallResult()

    async def ask(self) -> T:
        """Return the result. If `make` raises an error, all callers get it."""
        mine = self._next
        async with self._lock:
            # If a caller is cancelled during the computation, the next waiting caller computes the result.
            if not mine.made:
                if self._next is mine:
                    self._next = _CoalescedCallResult()
                try:
                    mine.answer = await self._make()
                except Exception as error:
                    mine.error = error
                mine.made = True
        if mine.error is not None:
            raise mine.error
        return mine.answer  # type: ignore[return-value]  # None only if `make` returned it

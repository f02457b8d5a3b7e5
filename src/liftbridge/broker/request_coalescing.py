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
        self._run_ended: trio.Event | None = None  # None while nothing runs
        self._next: _CoalescedCallResult[T] = _CoalescedCallResult()

    async def ask(self) -> T:
        """Return the result. If `make` raises an error, all callers get it."""
        mine = self._next
        await trio.lowlevel.checkpoint()
        # If a caller is cancelled during the computation, another waiting caller computes the result.
        while not mine.made:
            if self._run_ended is not None:
                await self._run_ended.wait()  # a lock would pass only one caller per turn of the event loop
                continue
            if self._next is mine:
                self._next = _CoalescedCallResult()
            self._run_ended = ended = trio.Event()
            try:
                mine.answer = await self._make()
            except Exception as error:
                mine.error = error
            finally:
                self._run_ended = None
                ended.set()
            mine.made = True
        if mine.error is not None:
            raise mine.error
        return mine.answer  # type: ignore[return-value]  # None only if `make` returned it

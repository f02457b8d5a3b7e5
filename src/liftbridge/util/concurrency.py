"""Visits many partitions, or other items, without waiting a round trip for each. Runs on Trio and asyncio.

Invariants:
- The caller sees what a loop over the items would give: the results in their order, or the error of the
  earliest item that failed, as itself and not in an exception group.
- Visits start in the order of their items, and there are never more tasks than the limit.
- No visit is still running when the call ends.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import TypeVar

import sniffio

# A stream of 100 partitions takes one round, and one of 10,000 does not flood its servers with calls.
MAX_CONCURRENT_VISITS = 128

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")
_Task = Callable[[], Coroutine[object, object, None]]


async def visit_all(
    visit: Callable[[_Item], Awaitable[_Result]],
    items: Iterable[_Item],
    limit: int = MAX_CONCURRENT_VISITS,
    *,
    keep_going: bool = False,
) -> list[_Result]:
    """Return `[await visit(item) for item in items]`, with up to `limit` visits running concurrently.

    When a visit fails, those of later items are cancelled or never started, and those of earlier items
    finish. With `keep_going`, all items are visited before the error is raised.
    """
    import anyio  # imported late, since the parsers of commands import this module

    listed = list(items)
    if len(listed) <= 1:
        return [await visit(item) for item in listed]
    waiting = enumerate(listed)
    running: dict[int, anyio.CancelScope] = {}
    results: dict[int, _Result] = {}
    errors: dict[int, BaseException] = {}
    last = len(listed)  # no item after this one is to be visited

    async def work() -> None:
        nonlocal last
        for index, item in waiting:
            if index > last:
                return
            try:
                with anyio.CancelScope() as running[index]:
                    results[index] = await visit(item)
            except (Exception, KeyboardInterrupt) as error:  # re-raised when all tasks have ended
                # Ctrl-C waits for no other visit.
                position = index if isinstance(error, Exception) else -1
                errors[position] = error
                if position < 0 or not keep_going:
                    last = min(last, position)
                for other, scope in running.items():
                    if other > last:
                        scope.cancel()
            finally:
                del running[index]

    task = _with_callers_protection(work)
    async with anyio.create_task_group() as tasks:
        for _ in range(min(limit, len(listed))):
            tasks.start_soon(task)
    if errors:
        raise errors[min(errors)]
    return [results[index] for index in range(len(listed))]


def _with_callers_protection(work: _Task) -> _Task:
    """Protect a task from KeyboardInterrupt if the caller is, since Trio's tasks do not inherit that."""
    if sniffio.current_async_library() != "trio":
        return work
    lowlevel = sys.modules["trio"].lowlevel  # not imported, because the client does not depend on Trio
    if not lowlevel.currently_ki_protected():
        return work

    async def protected() -> None:
        await work()

    wrapped: _Task = lowlevel.enable_ki_protection(protected)
    return wrapped

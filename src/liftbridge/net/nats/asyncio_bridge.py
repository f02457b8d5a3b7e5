"""Bridges asyncio and Trio, because nats-py is asyncio code, and the server and `publish` run on Trio.

trio-asyncio runs an asyncio loop inside Trio, but it depends on parts of asyncio that Python 3.14 has
removed. From that version on, an asyncio loop runs in a worker thread and calls into Trio for all I/O. Both
bridges have the same interface: `call_asyncio` runs an asyncio function from Trio, and `call_trio` runs a
Trio function inside it. Results, exceptions and cancellation pass in both directions.

Importing trio-asyncio replaces asyncio's event loop policy, so no other module imports it.

Invariant: when `call_asyncio` returns or raises, nothing that it started is still running.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Protocol, TypeVar

import trio

Result = TypeVar("Result")


class AsyncioBridge(Protocol):
    """A way to call asyncio code from Trio, and Trio code from that asyncio code."""

    def opened(self) -> AbstractAsyncContextManager[asyncio.AbstractEventLoop | None]:
        """Return the context in which `call_asyncio` may be used. It yields the shared asyncio
        loop, if any."""

    async def call_asyncio(self, function: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        """Run an asyncio function from Trio."""

    async def call_trio(self, function: Callable[[], Awaitable[None]]) -> None:
        """Run a Trio function from a function that `call_asyncio` runs."""


class TrioAsyncioBridge:
    @asynccontextmanager
    async def opened(self) -> AsyncIterator[asyncio.AbstractEventLoop | None]:
        import trio_asyncio

        async with trio_asyncio.open_loop() as loop:
            yield loop

    async def call_asyncio(self, function: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        import trio_asyncio

        result: Result = await trio_asyncio.aio_as_trio(function)()
        return result

    async def call_trio(self, function: Callable[[], Awaitable[None]]) -> None:
        import trio_asyncio

        await trio_asyncio.trio_as_aio(function)()


class ThreadedAsyncioBridge:
    """A bridge that runs each call in a new asyncio loop in a worker thread."""

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[asyncio.AbstractEventLoop | None]:
        yield None

    async def call_asyncio(self, function: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        return await trio.to_thread.run_sync(_run, function)

    async def call_trio(self, function: Callable[[], Awaitable[None]]) -> None:
        """Run a Trio function. This blocks the loop, so the function has to enforce its own timeouts."""
        trio.from_thread.run(function)


def _run(function: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
    """Run a coroutine like `asyncio.run`, but avoid the default loop, which trio-asyncio replaces."""
    loop = asyncio.SelectorEventLoop()
    try:
        return loop.run_until_complete(function())
    finally:
        left = asyncio.all_tasks(loop)
        for task in left:
            task.cancel()
        loop.run_until_complete(asyncio.wait(left) if left else loop.shutdown_asyncgens())
        loop.close()


BRIDGE: AsyncioBridge = ThreadedAsyncioBridge() if sys.version_info >= (3, 14) else TrioAsyncioBridge()

"""Runs slow loads in tasks of their own, one for each key.

A load can take longer than its caller waits. If it ended with that caller, each attempt would begin again,
and none would finish.

Tests: tests/system/server/test_server_queues.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field

import trio

from liftbridge.net.rpc import StatusCode, rpc_error


@dataclass
class _Load:
    ended: trio.Event = field(default_factory=trio.Event)
    error: Exception | None = None


class Loads:
    """The loads that run in a nursery."""

    def __init__(self, tasks: trio.Nursery) -> None:
        self._tasks = tasks
        self._running: dict[Hashable, _Load] = {}

    async def run(self, key: Hashable, load: Callable[[], Awaitable[None]]) -> bool:
        """Wait for a load, and raise its error. Returns False if another one ran already, and has ended."""
        running = self._running.get(key)
        is_own = running is None
        if running is None:
            if self._tasks.cancel_scope.cancel_called:
                raise rpc_error(StatusCode.UNAVAILABLE, "the server is shutting down; call the next leader")
            running = self._running[key] = _Load()
            self._tasks.start_soon(self._run, key, load)
        await running.ended.wait()
        if is_own and running.error is not None:
            raise running.error
        return is_own

    async def _run(self, key: Hashable, load: Callable[[], Awaitable[None]]) -> None:
        try:
            await load()
        except Exception as error:  # the caller gets it
            self._running[key].error = error
        finally:
            self._running.pop(key).ended.set()

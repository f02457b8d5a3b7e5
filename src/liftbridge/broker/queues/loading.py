"""Runs slow load operations, such as reading a queue's state, in background tasks, at most one per key.

A load can take longer than its caller is willing to wait. If it were cancelled with the caller, every attempt
would start over and none would finish.

Tests: tests/system/server/test_server_queues.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field

import trio

from liftbridge.net.rpc import rpc_error
from liftbridge.protocol.reasons import Reason


@dataclass
class _BackgroundLoadState:
    ended: trio.Event = field(default_factory=trio.Event)
    error: Exception | None = None


class BackgroundLoader:
    """A runner of background loads that outlive their callers, with at most one load per key."""

    def __init__(self, tasks: trio.Nursery) -> None:
        self._tasks = tasks
        self._running: dict[Hashable, _BackgroundLoadState] = {}

    async def run(self, key: Hashable, load: Callable[[], Awaitable[None]]) -> bool:
        """Start a load, wait for it and raise its error, if any.

        If a load with this key is already running, wait for that one instead and return False.
        """
        running = self._running.get(key)
        is_own = running is None
        if running is None:
            if self._tasks.cancel_scope.cancel_called:
                raise rpc_error(Reason.UNAVAILABLE, "the server is shutting down; call the next leader")
            running = self._running[key] = _BackgroundLoadState()
            self._tasks.start_soon(self._run, key, load)
        await running.ended.wait()
        if is_own and running.error is not None:
            raise running.error
        return is_own

    async def _run(self, key: Hashable, load: Callable[[], Awaitable[None]]) -> None:
        try:
            await load()
        except Exception as error:  # re-raised in the caller
            self._running[key].error = error
        finally:
            self._running.pop(key).ended.set()

"""Keeps a member of a consumer group alive while its program blocks the event loop.

A handler that calls `time.sleep` or a synchronous library stops everything in its event loop, the heartbeats
too. So a thread watches the loop. When no heartbeat of the loop was answered for half of the group's timeout,
the thread sends them over a connection of its own, until the loop does so again. While a program does not
block, the thread only sleeps.

Invariants:
- A program that blocks for longer than `Options.blocked_timeout` loses its membership, so that others get the
  partitions of one that hangs.
- The thread counts its own looks at the loop instead of the time. So a suspended process is not called
  blocked.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace

import anyio

from liftbridge.client._connections.routing import Router
from liftbridge.client._groups.membership import Membership, Standing
from liftbridge.client._util.background import protected
from liftbridge.client.errors import LiftbridgeError, RpcError

logger = logging.getLogger("liftbridge.client")

_LOOKS = 10  # at the event loop, in the time after which the group removes a silent member
_SILENT = 0.5  # of that time: then the thread takes over
_PAUSE = 0.3  # of that time, between two heartbeats of the thread
_STEP = 0.05  # seconds in which a thread that sends heartbeats notices that it is to end


class Heartbeats:
    """The thread of a member. The event loop calls all methods without an underscore."""

    def __init__(
        self,
        membership: Membership,
        open_router: Callable[[], AbstractAsyncContextManager[Router]],
        blocked_timeout: float,
    ) -> None:
        self._membership = membership
        self._open_router = open_router
        self._timeout = membership.consumer_timeout
        self._interval = self._timeout / _LOOKS
        self._blocked_timeout = blocked_timeout
        self._most_looks = max(1, round(blocked_timeout / self._interval))
        self._stopping = threading.Event()
        self._loop_thread = threading.get_ident()
        self._turns = 0  # the event loop counts up while it runs
        self._seen = 0
        self._still = 0  # looks in a row at which the loop had not moved
        self._by_loop = self._answered = time.monotonic()
        name = f"heartbeats of {membership.consumer}"
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    @property
    def silence(self) -> float:
        """Seconds since the coordinator has answered a heartbeat."""
        return time.monotonic() - self._answered

    def note_answer(self) -> None:
        """The coordinator has answered a heartbeat of the event loop."""
        self._by_loop = self._answered = time.monotonic()

    async def show_life(self) -> None:
        """Show the thread that the event loop runs, until cancelled."""
        while True:
            self._turns += 1
            await anyio.sleep(self._interval / 2)

    async def stop(self) -> None:
        self._stopping.set()
        await anyio.to_thread.run_sync(self._thread.join)

    # In the thread.

    def _run(self) -> None:
        while not self._stopping.wait(self._interval):
            if self._look():
                anyio.run(self._stand_in, backend="asyncio")

    def _look(self) -> bool:
        """Look at the event loop, once in an interval. Returns whether the thread has to send heartbeats."""
        if self._turns != self._seen:
            self._seen, self._still = self._turns, 0
        else:
            self._still += 1
        if self._still == _LOOKS + 1:
            logger.warning(
                "consumer %s: the program has blocked the event loop for longer than the %g s after which "
                "group %s removes silent members, %s; a thread keeps the membership. Call what blocks with "
                "`await anyio.to_thread.run_sync(...)`",
                self._membership.consumer,
                self._timeout,
                self._membership.group,
                _place_of(self._loop_thread),
            )
        if self._still >= self._most_looks:
            if self._still == self._most_looks:
                logger.error(
                    "consumer %s: the program has blocked the event loop for %g s (blocked_timeout), %s; "
                    "group %s gives its partitions to others",
                    self._membership.consumer,
                    self._blocked_timeout,
                    _place_of(self._loop_thread),
                    self._membership.group,
                )
            return False
        return time.monotonic() - self._by_loop > _SILENT * self._timeout

    async def _stand_in(self) -> None:
        """Send heartbeats until the event loop does, or the thread is to end."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(protected(self._send))
            steps = max(1, round(self._interval / _STEP))
            while not self._stopping.is_set():
                for _ in range(steps):
                    if not self._stopping.is_set():
                        await anyio.sleep(self._interval / steps)
                if not self._look():
                    break
            tasks.cancel_scope.cancel()

    async def _send(self) -> None:
        while True:
            try:
                async with self._open_router() as router:
                    await router.discover()
                    await self._send_through(router)
            except LiftbridgeError as error:
                logger.info("consumer %s: no heartbeat could be sent: %s", self._membership.consumer, error)
            await anyio.sleep(self._interval)

    async def _send_through(self, router: Router) -> None:
        own = replace(self._membership, router=router)
        while True:
            try:
                await own.heartbeat()
            except RpcError as error:
                if await own.standing(error) is Standing.MOVED:
                    continue
                await anyio.sleep(self._interval)
            else:
                self._answered = time.monotonic()
                await anyio.sleep(self._timeout * _PAUSE)


def _place_of(thread: int) -> str:
    frame = sys._current_frames().get(thread)
    if frame is None:
        return "at an unknown place"
    return f"at {frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"

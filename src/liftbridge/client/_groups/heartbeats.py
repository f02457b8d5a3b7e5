"""A watchdog thread that keeps a consumer group membership alive while the event loop is blocked.

A handler that calls `time.sleep` or a synchronous library stops its whole event loop, including the
heartbeats. When none of the loop's heartbeats has succeeded for half the consumer timeout, the thread sends
them over its own connection until the loop recovers. Otherwise the thread only sleeps.

Invariants:
- A program that blocks for longer than `Options.blocked_timeout` loses its membership, so that other members
  take over the partitions of a hung one.
- The thread measures blocking by counting its own polls, not by the clock. Suspending the whole process stops
  the thread too, so a suspension does not count as blocking.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace

import anyio

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._groups.membership import GroupMembershipClient
from liftbridge.client._util.background import protected
from liftbridge.client.errors import LiftbridgeError, RpcError
from liftbridge.protocol.group_member import HEARTBEAT_FRACTION, Recovery

logger = logging.getLogger("liftbridge.client")

_POLLS_PER_TIMEOUT = 10  # checks of the event loop per consumer timeout
_TAKEOVER_FRACTION = 0.5  # fraction of the consumer timeout after which the thread takes over
_STOP_POLL_INTERVAL = 0.05  # seconds between checks for a stop request while sending heartbeats


class HeartbeatThread:
    """The watchdog thread of one group member. Its public methods are called from the event loop."""

    def __init__(
        self,
        membership: GroupMembershipClient,
        open_router: Callable[[], AbstractAsyncContextManager[RpcRouter]],
        blocked_timeout: float,
    ) -> None:
        self._membership = membership
        self._open_router = open_router
        self._timeout = membership.member.consumer_timeout
        self._interval = self._timeout / _POLLS_PER_TIMEOUT
        self._blocked_timeout = blocked_timeout
        self._max_stalled_polls = max(1, round(blocked_timeout / self._interval))
        self._stopping = threading.Event()
        self._loop_thread = threading.get_ident()
        self._ticks = 0  # incremented by the event loop while it is running
        self._seen_ticks = 0
        self._stalled_polls = 0  # consecutive polls in which the event loop made no progress
        name = f"heartbeats of {membership.member.consumer}"
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    async def tick_forever(self) -> None:
        """Increment the tick counter until cancelled, to show the thread that the event loop is running."""
        while True:
            self._ticks += 1
            await anyio.sleep(self._interval / 2)

    async def stop(self) -> None:
        self._stopping.set()
        await anyio.to_thread.run_sync(self._thread.join)

    # The methods below run in the watchdog thread.

    def _run(self) -> None:
        while not self._stopping.wait(self._interval):
            if self._poll():
                anyio.run(self._take_over, backend="asyncio")

    def _poll(self) -> bool:
        """Check the event loop's progress, and return whether the thread must send heartbeats."""
        if self._ticks != self._seen_ticks:
            self._seen_ticks = self._ticks
            self._stalled_polls = 0
        else:
            self._stalled_polls += 1
        if self._stalled_polls == _POLLS_PER_TIMEOUT + 1:
            logger.warning(
                "consumer %s: the program has blocked the event loop for longer than the %g s after which "
                "group %s removes silent members, %s; a thread keeps the membership. Run blocking code with "
                "`await anyio.to_thread.run_sync(...)`",
                self._membership.member.consumer,
                self._timeout,
                self._membership.member.group,
                _location_of(self._loop_thread),
            )
        if self._stalled_polls >= self._max_stalled_polls:
            if self._stalled_polls == self._max_stalled_polls:
                logger.error(
                    "consumer %s: the program has blocked the event loop for %g s (blocked_timeout), %s; "
                    "group %s gives its partitions to others",
                    self._membership.member.consumer,
                    self._blocked_timeout,
                    _location_of(self._loop_thread),
                    self._membership.member.group,
                )
            return False
        return not self._membership.has_left and self._membership.silence > _TAKEOVER_FRACTION * self._timeout

    async def _take_over(self) -> None:
        """Send heartbeats until the event loop recovers or the thread is stopped."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(protected(self._send))
            steps = max(1, round(self._interval / _STOP_POLL_INTERVAL))
            while not self._stopping.is_set():
                for _ in range(steps):
                    if not self._stopping.is_set():
                        await anyio.sleep(self._interval / steps)
                if not self._poll():
                    break
            tasks.cancel_scope.cancel()

    async def _send(self) -> None:
        while True:
            try:
                async with self._open_router() as router:
                    await router.discover()
                    await self._send_through(router)
            except LiftbridgeError as error:
                logger.info(
                    "consumer %s: no heartbeat could be sent: %s", self._membership.member.consumer, error
                )
            await anyio.sleep(self._interval)

    async def _send_through(self, router: RpcRouter) -> None:
        # A copy without partitions, because those belong to the thread of the event loop.
        own = replace(self._membership, router=router, member=replace(self._membership.member, owned={}))
        while True:
            try:
                await own.heartbeat(own.member.plain_heartbeat())
            except RpcError as error:
                if await own.diagnose(error) is Recovery.RETRY_NOW:
                    continue
                await anyio.sleep(self._interval)
            else:
                await anyio.sleep(self._timeout * HEARTBEAT_FRACTION)


def _location_of(thread: int) -> str:
    frame = sys._current_frames().get(thread)
    if frame is None:
        return "at an unknown place"
    return f"at {frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"

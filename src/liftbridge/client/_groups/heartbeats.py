"""A watchdog thread that keeps a consumer group membership alive while the event loop is blocked.

A handler that calls `time.sleep` or a synchronous library stops its whole event loop, including the
`Consume` call, which the server then ends. When the call has been silent for half the consumer timeout, the
thread sends heartbeats to the group over its own connection, until the loop recovers and resumes the session.
Otherwise the thread only sleeps.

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
import time

import anyio

from liftbridge.client._groups.session import Session
from liftbridge.client._groups.settings import MemberSettings
from liftbridge.client._util.background import protected
from liftbridge.client.errors import LiftbridgeError
from liftbridge.proto import api_pb2

logger = logging.getLogger("liftbridge.client")

_POLLS_PER_TIMEOUT = 10  # checks of the event loop per consumer timeout
_TAKEOVER_FRACTION = 0.5  # fraction of the consumer timeout after which the thread takes over
_STOP_POLL_INTERVAL = 0.05  # seconds between checks for a stop request while sending heartbeats


class HeartbeatThread:
    """The watchdog thread of one group member. Its public methods are called from the event loop."""

    def __init__(self, settings: MemberSettings, session: Session) -> None:
        self._settings = settings
        self._session = session
        self._stopping = threading.Event()
        self._loop_thread = threading.get_ident()
        self._ticks = 0  # incremented by the event loop while it is running
        self._seen_ticks = 0
        self._stalled_polls = 0  # consecutive polls in which the event loop made no progress
        name = f"heartbeats of {settings.consumer}"
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    @property
    def _interval(self) -> float:
        return self._session.consumer_timeout / _POLLS_PER_TIMEOUT

    async def tick_forever(self) -> None:
        """Increment the tick counter until cancelled, to show the thread that the event loop is running."""
        await self._session.wait_until(lambda: self._session.is_member)
        self._thread.start()
        while True:
            self._ticks += 1
            await anyio.sleep(self._interval / 2)

    async def stop(self) -> None:
        self._stopping.set()
        if self._thread.is_alive():
            await anyio.to_thread.run_sync(self._thread.join)

    # The methods below run in the watchdog thread.

    def _run(self) -> None:
        while not self._stopping.wait(self._interval):
            if self._poll():
                anyio.run(self._take_over, backend="asyncio")

    def _poll(self) -> bool:
        """Check the event loop's progress, and return whether the thread must send heartbeats."""
        session = self._session
        blocked_timeout = self._settings.options.blocked_timeout
        max_stalled_polls = max(1, round(blocked_timeout / self._interval))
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
                self._settings.consumer,
                session.consumer_timeout,
                self._settings.group,
                _location_of(self._loop_thread),
            )
        if self._stalled_polls >= max_stalled_polls:
            if self._stalled_polls == max_stalled_polls:
                logger.error(
                    "consumer %s: the program has blocked the event loop for %g s (blocked_timeout), %s; "
                    "group %s gives its partitions to others",
                    self._settings.consumer,
                    blocked_timeout,
                    _location_of(self._loop_thread),
                    self._settings.group,
                )
            return False
        silence = time.monotonic() - session.answered_at
        return session.is_member and silence > _TAKEOVER_FRACTION * session.consumer_timeout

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
        settings = self._settings
        request = api_pb2.FetchConsumerGroupAssignmentsRequest(
            groupId=settings.group,
            consumerId=settings.consumer,
            instance=self._session.instance,
            epoch=self._session.assignment.epoch,
        ).SerializeToString()
        async with settings.router.another() as router:
            while True:
                try:
                    await router.call("FetchConsumerGroupAssignments", request, 2 * self._interval)
                except LiftbridgeError as error:
                    logger.info("consumer %s: no heartbeat could be sent: %s", settings.consumer, error)
                await anyio.sleep(self._interval)


def _location_of(thread: int) -> str:
    frame = sys._current_frames().get(thread)
    if frame is None:
        return "at an unknown place"
    return f"at {frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"

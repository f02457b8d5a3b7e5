"""The tasks that drive a `Member` (`group_member.py`): one sends its heartbeats, and one owns each partition.

Two subclasses supply the calls: `ConsumeCall` on the server (`broker/groups/consume/call.py`), and
`MemberDriver` in the Python client (`client/_groups/driver.py`). The loop uses anyio, so it runs in both.

Invariants:
- A partition is released, or read again, only after `_hand_over` has returned.
- A release ends whatever the heartbeats are waiting for, so that the coordinator learns of it at once.

Tests: tests/client/groups, tests/virtual/test_virtual_handovers.py.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import nullcontext
from functools import partial
from typing import Generic, TypeVar

import anyio

from liftbridge.proto.api_pb2 import (
    FetchConsumerGroupAssignmentsRequest,
    FetchConsumerGroupAssignmentsResponse,
)
from liftbridge.protocol.group_member import Member
from liftbridge.protocol.group_partitions import OwnedPartition

MIN_HEARTBEAT_INTERVAL = 0.01

Error = TypeVar("Error", bound=Exception)
StartTask = Callable[[Callable[[], Coroutine[object, object, None]]], object]
"""The `start_soon` of a nursery or task group."""


class MemberLoop(ABC, Generic[Error]):
    """The loop of a member that has joined its group.

    Args:
        member: The state of the member.
        now: The clock of the event loop.
        error_type: What `_send_heartbeat` raises if its call fails.
        max_wait: For how many seconds the coordinator may hold back the answer to a heartbeat.
    """

    def __init__(
        self, member: Member, now: Callable[[], float], error_type: type[Error], max_wait: float = math.inf
    ) -> None:
        self.member = member
        self._now = now
        self._error_type = error_type
        self._max_wait = max_wait
        self._waiting: anyio.CancelScope | None = None

    async def _run_heartbeats(self, start_task: StartTask) -> None:
        """Send heartbeats, and start a task for each granted partition, until `_recover` gives up."""
        while True:
            await self._before_heartbeat()
            try:
                await self._heartbeat(start_task)
                pause = self.member.heartbeat_pause
            except self._error_type as error:
                if (retry_delay := await self._recover(error)) is None:
                    return
                pause = retry_delay
            await anyio.sleep(MIN_HEARTBEAT_INTERVAL)
            if pause and not self.member.has_released:
                with self._until_release():
                    await anyio.sleep(pause)

    async def _heartbeat(self, start_task: StartTask) -> None:
        sent = self._now()
        request = self.member.next_heartbeat(sent, self._max_wait)
        with self._until_release() if request.waitMs else nullcontext():
            response = await self._send_heartbeat(request)
            for owned in self._on_assignment(response, sent):
                reading = anyio.CancelScope()
                owned.stop_reading = reading.cancel
                start_task(partial(self._own, owned, reading))

    async def _own(self, owned: OwnedPartition, reading: anyio.CancelScope) -> None:
        """Read a partition until it is revoked, and hand it over. If it stays assigned, it starts again."""
        with reading:
            await self._read(owned)
        owned.revoke()
        await self._hand_over(owned)
        self.member.release(owned)
        if self._waiting is not None:
            self._waiting.cancel()

    def _until_release(self) -> anyio.CancelScope:
        """Return a scope for a wait of the heartbeats' task, which the next release cancels."""
        self._waiting = anyio.CancelScope()
        return self._waiting

    @abstractmethod
    async def _before_heartbeat(self) -> None:
        """Return when the next heartbeat is to be sent."""

    @abstractmethod
    async def _send_heartbeat(
        self, request: FetchConsumerGroupAssignmentsRequest
    ) -> FetchConsumerGroupAssignmentsResponse:
        """Return the coordinator's answer."""

    @abstractmethod
    def _on_assignment(
        self, response: FetchConsumerGroupAssignmentsResponse, sent: float
    ) -> list[OwnedPartition]:
        """Pass an answer to `Member.on_assignment`, and return the partitions to start reading."""

    @abstractmethod
    async def _recover(self, error: Error) -> float | None:
        """Handle a failed heartbeat. Return the pause before the next one, or None to end the loop."""

    @abstractmethod
    async def _read(self, owned: OwnedPartition) -> None:
        """Deliver the messages of a partition. A revocation cancels this, and a return revokes it."""

    @abstractmethod
    async def _hand_over(self, owned: OwnedPartition) -> None:
        """Wait until the program has finished with a revoked partition, and store its position."""

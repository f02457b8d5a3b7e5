"""Enforces the deadlines of the unary calls on a connection.

One task does this for all of them, because a cancel scope for each would cost a third of the call.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import anyio

from liftbridge.client._connections.call import GrpcClientCall
from liftbridge.client._util.background import current_clock
from liftbridge.client.errors import DeadlineExceededError, Reason


class OverdueCallError(DeadlineExceededError):
    """A unary call has passed its deadline here, as opposed to at the server."""


class CallDeadlines:
    """Cancels those of a connection's open `calls` that have passed their `deadline`."""

    def __init__(self, calls: Mapping[int, GrpcClientCall]) -> None:
        self._calls = calls
        self._now = current_clock()
        self._alarm = anyio.CancelScope()  # its deadline is not later than that of any call

    def set(self, call: GrpcClientCall, deadline: float) -> None:
        call.deadline = deadline
        if deadline < self._alarm.deadline:
            self._alarm.deadline = deadline

    async def run(self) -> None:
        while True:
            with self._alarm:
                await anyio.sleep_forever()
            now = self._now()
            for call in [call for call in self._calls.values() if call.deadline <= now]:
                if call.extended_deadline is not None:
                    call.deadline = call.extended_deadline()
                if call.deadline <= now:
                    call.cancel(OverdueCallError.of(Reason.DEADLINE_EXCEEDED, ""))
            due = min((call.deadline for call in self._calls.values()), default=math.inf)
            self._alarm = anyio.CancelScope(deadline=due)

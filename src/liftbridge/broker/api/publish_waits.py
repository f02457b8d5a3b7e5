"""What the task of a publish call does when the pipeline (`native/wire/publish.pxi`) has stopped it.

Tests: tests/system/server/test_server_publish.py, tests/virtual/test_virtual_forwarded_publishes.py.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

import trio

from liftbridge.broker.events import AutoResetEvent
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.publishing.service import PublishService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.native._wire import Part, PublishCall, PublishWaitReason
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

# These waits are rare, and poll so that the usual case needs no events.
PART_POLL_INTERVAL = 0.002
LANE_POLL_INTERVAL = 0.05


class CallWakeups:
    """The signals that wake the tasks of one publish call.

    Attributes:
        answers: set when there are responses that a task has to send (see `CallResponses.outlet`).
        progress: set when responses have arrived or have been sent.
        reading: the scope in which a streaming call reads requests.
    """

    def __init__(self) -> None:
        self.answers = AutoResetEvent()
        self.progress = AutoResetEvent()
        self.reading = trio.CancelScope()

    def answered(self) -> None:
        self.answers.set()
        self.progress.set()

    def interrupted(self) -> None:
        self.reading.cancel()


TaskCall: TypeAlias = "PublishCall[CallWakeups]"


async def wait_until(call: TaskCall, condition: Callable[[], bool]) -> None:
    """Wait for a condition that changes when responses arrive or are sent."""
    responses = call.responses
    assert responses.owner is not None, "the call is closed"
    try:
        while not condition():
            responses.awaited = True
            await responses.owner.progress.wait()
    finally:
        responses.awaited = False


async def wait_finished(part: Part | None) -> None:
    while part is not None and not part.is_finished:  # noqa: ASYNC110
        await trio.sleep(PART_POLL_INTERVAL)


class ObstacleWaiter:
    """Handles the obstacles that are the same for unary and streaming calls."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._partitions = services[PartitionService]
        self._publishing = services[PublishService]

    async def wait(self, call: TaskCall, connection: object) -> None:
        """Wait until the blocked request can be submitted again. Raises MetadataError if it has to fail."""
        responses = call.responses
        detail = call.obstacle_detail
        match call.obstacle:
            case PublishWaitReason.BACKLOG:
                await wait_until(call, lambda: not responses.has_backlog())
            case PublishWaitReason.WINDOW_FULL:
                call.credit = await self._publishing.window.wait_for_credit(connection, detail)
            case PublishWaitReason.PARTITION_NOT_READY:
                await self._partitions.pausing.ready(*call.blocked[:2])
            case PublishWaitReason.PARTITION_STALLED:
                await self._wait_for_lane(call, connection)
            case PublishWaitReason.PRODUCER_UNPLACED:
                await wait_until(call, lambda: responses.is_settled)
                call.place_producer(await self._publishing.producers.next_numbers(*detail))
            case PublishWaitReason.PAYLOAD_LIMIT:
                await self._partitions.publisher.connection.payload_limit.refresh()
                call.limit_checked = True
            case PublishWaitReason.LANE_NOT_EMPTY:
                await wait_finished(detail)
                call.lane_awaited = True

    async def _wait_for_lane(self, call: PublishCall[Any], connection: object) -> None:
        lane, awaits_commit = call.obstacle_detail
        with trio.move_on_after(self._publishing.timeout):
            while lane.is_full(awaits_commit):  # noqa: ASYNC110
                await trio.sleep(LANE_POLL_INTERVAL)
            # Take turns, because all calls that have waited for this leader continue now.
            await self._publishing.window.wait_for_credit(connection, 1)
            return
        cause = self._publishing.supervisor.explain_timeout(lane)
        raise MetadataError(Reason.PUBLISH_AGAIN, f"{cause}; publish again")

"""What the task of a publish call does when the pipeline (`native/wire/publish.pxi`) has stopped it.

Tests: tests/system/server/test_server_publish.py, tests/virtual/test_virtual_forwarded_publishes.py.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import TypeAlias

import trio

from liftbridge.broker.cluster.health.monitor import HealthService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.publishing.service import PublishService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.native._wire import Part, PublishCall, PublishWaitReason
from liftbridge.net.poller import recheck_deadlines
from liftbridge.protocol.error_texts import with_advice
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.wakeup import Wakeup

# This wait is rare, and polls so that the usual case needs no events.
PART_POLL_INTERVAL = 0.002
# A call that has to end goes on while it gets acks at least this often, but for `MAX_ENDING_SECONDS` at most.
ENDING_SECONDS = 0.5
MAX_ENDING_SECONDS = 5.0


class CallWakeups:
    """The signals that wake the tasks of one publish call.

    Attributes:
        answers: set when there are responses that a task has to send (see `CallResponses.outlet`).
        progress: set when responses have arrived or have been sent.
        reading: the scope in which a streaming call reads requests.
    """

    def __init__(self) -> None:
        self.answers = Wakeup()
        self.progress = Wakeup()
        self.reading = trio.CancelScope()
        self._latest_end = math.inf

    def answered(self) -> None:
        self.answers.set()
        self.progress.set()

    def end_soon(self) -> None:
        """Stop reading requests soon. This is called again for each later ack, which postpones the end.

        A call that ended at once would end again with the first request that its client resends, and so one
        failing partition would stop all others.
        """
        now = trio.current_time()
        self._latest_end = min(self._latest_end, now + MAX_ENDING_SECONDS)
        self.reading.deadline = min(self._latest_end, now + ENDING_SECONDS)
        recheck_deadlines()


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


async def wait_finished(parts: Collection[Part]) -> None:
    while not all(part.is_finished for part in parts):  # noqa: ASYNC110
        await trio.sleep(PART_POLL_INTERVAL)


class PublishWaiter:
    """Handles the reasons to wait that are the same for unary and streaming calls."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._partitions = services[PartitionService]
        self._publishing = services[PublishService]
        self._controller = services[ClusterService].controller
        self._fitness = services[HealthService]

    async def wait(self, call: TaskCall, connection: object) -> None:
        """Wait until the blocked request can be submitted again. Raises MetadataError if it has to fail."""
        responses = call.responses
        detail = call.wait_detail
        match call.wait_reason:
            case PublishWaitReason.BACKLOG:
                await wait_until(call, lambda: not responses.has_backlog())
            case PublishWaitReason.WINDOW_FULL:
                await self._wait_for_share(call, connection)
            case PublishWaitReason.PARTITION_NOT_READY:
                await self._partitions.pausing.ready(*call.blocked[:2])
            case PublishWaitReason.METADATA_UNCONFIRMED:
                await self._catch_up()
                call.metadata_checked = True
            case PublishWaitReason.PRODUCER_UNPLACED:
                await self._place_producer(call)
            case PublishWaitReason.PAYLOAD_LIMIT:
                await self._partitions.publisher.connection.payload_limit.refresh()
                call.limit_checked = True
            case PublishWaitReason.LANE_NOT_EMPTY:
                await wait_finished(detail)
                call.lane_awaited = True

    async def _wait_for_share(self, call: TaskCall, connection: object) -> None:
        lane, share, cost = call.wait_detail
        while True:
            with trio.move_on_after(self._publishing.timeout):
                call.credit = await self._publishing.admission.wait_for_credit(share, connection, cost)
                return
            if share.is_silent:
                raise _publish_again(self._publishing.supervisor.explain_timeout(lane))

    async def _catch_up(self) -> None:
        if self._fitness.cut_off is None:
            with suppress(MetadataError):
                return await self._controller.refresh_shared()
        raise _publish_again("this server cannot confirm that its metadata is current")

    async def _place_producer(self, call: TaskCall) -> None:
        responses = call.responses
        name = call.blocked[0].encode()
        await wait_until(call, lambda: responses.is_settled_in(name))
        if responses.has_failed_in(name):  # a later message could overtake it in a new partition
            raise _publish_again("an earlier message has failed")
        call.place_producer(await self._publishing.producers.next_numbers(*call.wait_detail))


def _publish_again(cause: str) -> MetadataError:
    return MetadataError(Reason.PUBLISH_AGAIN, with_advice(Reason.PUBLISH_AGAIN, cause))

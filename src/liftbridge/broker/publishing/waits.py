"""What the task of a publish call does when the pipeline has stopped it (`native/wire/waits.pxi`).

Tests: tests/system/server/test_server_publish.py, tests/virtual/test_virtual_forwarded_publishes.py.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

import trio

from liftbridge.broker.cluster.health.monitor import HealthService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.publishing.calls import TaskCall
from liftbridge.broker.publishing.service import PublishService
from liftbridge.broker.publishing.supervisor import failure_of
from liftbridge.broker.services import ServiceRegistry
from liftbridge.native._wire import (
    CallBacklog,
    LaneNotEmpty,
    MetadataUnconfirmed,
    NatsBacklog,
    Part,
    PartitionNotReady,
    PayloadLimitUnchecked,
    ProducerUnplaced,
    WindowFull,
)
from liftbridge.protocol.error_texts import with_advice
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

# This wait is rare, and polls so that the usual case needs no events.
PART_POLL_INTERVAL = 0.002


async def wait_finished(parts: Collection[Part]) -> None:
    while not all(part.is_finished for part in parts):  # noqa: ASYNC110
        await trio.sleep(PART_POLL_INTERVAL)


class PublishWaiter:
    """Handles the reasons to wait that are the same for all calls, and so neither quotas nor ack inboxes."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._partitions = services[PartitionService]
        self._publishing = services[PublishService]
        self._controller = services[ClusterService].controller
        self._health = services[HealthService]

    async def wait(self, call: TaskCall, connection: object) -> None:
        """Wait until the stopped request can be submitted again. Raises MetadataError if it has to fail."""
        match wait := call.pipeline.wait:
            case CallBacklog():
                await call.wait_until(lambda: not call.responses.has_backlog())
                wait.resume()
            case WindowFull():
                wait.resume(await self._wait_for_credit(wait, connection))
            case PartitionNotReady():
                await self._partitions.pausing.ready(wait.stream, wait.partition)
                wait.resume()
            case MetadataUnconfirmed():
                await self._catch_up()
                wait.resume()
            case ProducerUnplaced():
                wait.resume(await self._find_next_numbers(call, wait))
            case PayloadLimitUnchecked():
                await self._partitions.publisher.connection.payload_limit.refresh()
                wait.resume()
            case LaneNotEmpty():
                await wait_finished([wait.part])
                wait.resume()
            case NatsBacklog():
                await self._partitions.publisher.connection.wait_room()
                wait.resume()

    async def wait_or_fail(self, call: TaskCall, connection: object) -> None:
        """Like `wait`, but let the pipeline answer the request with the error."""
        wait = call.pipeline.wait
        try:
            await self.wait(call, connection)
        except MetadataError as error:
            assert wait is not None, "only waiting can fail"
            wait.fail(*failure_of(error))

    async def _wait_for_credit(self, wait: WindowFull, connection: object) -> int:
        while True:
            with trio.move_on_after(self._publishing.timeout):
                return await self._publishing.admission.wait_for_credit(wait.share, connection, wait.cost)
            if wait.share.is_silent:
                raise _publish_again(self._publishing.supervisor.explain_timeout(wait.lane))

    async def _catch_up(self) -> None:
        if self._health.cut_off is None:
            with suppress(MetadataError):
                return await self._controller.refresh_shared()
        raise _publish_again("this server cannot confirm that its metadata is current")

    async def _find_next_numbers(self, call: TaskCall, wait: ProducerUnplaced) -> list[list[int]]:
        name = wait.stream.encode()
        await call.wait_until(lambda: call.responses.is_settled_in(name))
        if call.responses.has_failed_in(name):  # a later message could overtake it in a new partition
            raise _publish_again("an earlier message has failed")
        return await self._publishing.producers.next_numbers(wait.stream_id, wait.partitions, wait.producer)


def _publish_again(cause: str) -> MetadataError:
    return MetadataError(Reason.PUBLISH_AGAIN, with_advice(Reason.PUBLISH_AGAIN, cause))

"""Publishes the server's own messages to the internal streams, as a client's `Publish` call would.

Tests: tests/system/server/test_server_cursors.py, tests/system/server/test_server_activity.py.
"""

from __future__ import annotations

from contextlib import closing

from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.publishing.calls import TaskCall
from liftbridge.broker.publishing.waits import PublishWaiter
from liftbridge.broker.services import ServiceRegistry
from liftbridge.native._wire import PublishCallKind
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import PREFIX_SIZE, message_frame
from liftbridge.protocol.reasons import Reason


class MessageNotStoredError(Exception):
    """An internal stream has not acked a message."""

    def __init__(self, text: str, reason: str = Reason.INTERNAL) -> None:
        super().__init__(text)
        self.reason = reason


class OwnMessagePublisher:
    def __init__(self, services: ServiceRegistry) -> None:
        self._publisher = services[PartitionService].publisher
        self._waiter = PublishWaiter(services)

    async def publish(self, request: api_pb2.PublishRequest) -> None:
        """Publish a message, and wait for its ack if it asks for one. The caller has to set a deadline.

        Raises MetadataError if the partition does not become ready, and MessageNotStoredError.
        """
        call = TaskCall(self._publisher, PublishCallKind.UNARY_CALL)
        call.pipeline.is_internal = True
        frame = memoryview(message_frame(request.SerializeToString()))
        with closing(call):
            while call.feed(frame):
                await self._waiter.wait(call, self)
            await call.wait_answered()
        if call.responses.failed:
            error = api_pb2.PublishResponse.FromString(call.responses.take_answers()[PREFIX_SIZE:]).asyncError
            raise MessageNotStoredError(error.message, error.reasonCode)

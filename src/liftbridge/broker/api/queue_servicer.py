"""The servicer of `liftbridge.queue.Queue`, which passes its calls to `broker/queues`.

Tests: tests/system/server/test_server_queues.py.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

from liftbridge.broker.authz import RpcAuthorizer
from liftbridge.broker.authz.listings import visible_part
from liftbridge.broker.forwarding.forwarder import RpcForwarder, forwarded
from liftbridge.broker.queues.admin import QueueAdmin
from liftbridge.broker.queues.workers import WorkerHandler
from liftbridge.net.rpc import EncodedGrpcMessages, RpcRequest, raw_requests
from liftbridge.proto import queue_grpc
from liftbridge.proto import queue_pb2 as pb


class QueueServicer(queue_grpc.QueueServicer):
    """The implementation of the gRPC service `liftbridge.queue.Queue`."""

    def __init__(
        self,
        workers: WorkerHandler,
        admin: QueueAdmin,
        forwarder: RpcForwarder,
        authorizer: RpcAuthorizer | None,
    ) -> None:
        self._authorizer = authorizer
        self.forwarder = forwarder
        self._workers = workers
        self._admin = admin

    @raw_requests
    async def Work(self, input_messages: AsyncIterator[EncodedGrpcMessages], request: RpcRequest) -> None:
        await self._workers.work(input_messages, request)

    @forwarded
    async def Extend(self, input_message: pb.ExtendRequest, request: RpcRequest) -> pb.ExtendResponse:
        return await self._workers.extend(input_message)

    async def ListQueues(
        self, input_message: pb.ListQueuesRequest, request: RpcRequest
    ) -> pb.ListQueuesResponse:
        names = await self._admin.names(input_message.stream)
        response = pb.ListQueuesResponse(
            queues=[pb.QueueName(stream=name, group=group) for name, group in names]
        )
        return visible_part(self._authorizer, request.context, input_message, response)

    async def DescribeQueues(
        self, input_message: pb.DescribeQueuesRequest, request: RpcRequest
    ) -> pb.DescribeQueuesResponse:
        response = await self._admin.describe(input_message.stream, input_message.group)
        return visible_part(self._authorizer, request.context, input_message, response)

    async def RetryDeadJobs(
        self, input_message: pb.RetryDeadJobsRequest, request: RpcRequest
    ) -> pb.RetryDeadJobsResponse:
        return await self._admin.retry(input_message)

    async def PurgeQueue(
        self, input_message: pb.PurgeQueueRequest, request: RpcRequest
    ) -> pb.PurgeQueueResponse:
        return await self._admin.purge(input_message)

    async def ListDeadJobs(
        self, input_message: pb.ListDeadJobsRequest, request: RpcRequest
    ) -> pb.ListDeadJobsResponse:
        return await self._admin.dead_jobs(input_message)

    async def RetryJob(self, input_message: pb.RetryJobRequest, request: RpcRequest) -> pb.RetryJobResponse:
        return await self._admin.retry_job(input_message)

    async def DropJob(self, input_message: pb.DropJobRequest, request: RpcRequest) -> pb.DropJobResponse:
        return await self._admin.drop_job(input_message)

    async def SetQueuePaused(
        self, input_message: pb.SetQueuePausedRequest, request: RpcRequest
    ) -> pb.SetQueuePausedResponse:
        return await self._admin.set_paused(input_message)

    async def SeekQueue(
        self, input_message: pb.SeekQueueRequest, request: RpcRequest
    ) -> pb.SeekQueueResponse:
        return await self._admin.seek(input_message)

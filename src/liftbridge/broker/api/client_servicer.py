"""The servicer of the client API `proto.API`.

Each method passes its call to the handler in the package of its feature. A `MetadataError` becomes the status
of the call. Calls that need a partition leader or a group coordinator go through the forwarder
(`broker/forwarding`). The gRPC layer responds with UNIMPLEMENTED to any RPC that is not overridden here.

Tests: tests/system/server/test_server_streams.py, tests/system/conformance/test_statuses.py.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial

from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.authz.recording import RecordingPermission
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.cursors.handler import CursorHandler
from liftbridge.broker.forwarding.forwarder import RpcForwarder, forwarded
from liftbridge.broker.groups.consume.handler import ConsumeHandler
from liftbridge.broker.groups.consumer_groups import ConsumerGroupManager
from liftbridge.broker.groups.heartbeats import GroupHeartbeatHandler
from liftbridge.broker.keys.fetching import KeyFetcher
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.publishing.handlers import PublishHandlers
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.stream_admin.creation import StreamCreator
from liftbridge.broker.stream_info.metadata import MetadataHandler
from liftbridge.broker.subscriptions.handler import SubscriptionHandler
from liftbridge.native._wire import PublishCallKind
from liftbridge.net.rpc import EncodedGrpcMessages, InlineUnaryCall, RpcRequest, inline, raw_requests
from liftbridge.proto import api_grpc, api_pb2


class ApiServicer(api_grpc.APIServicer):
    """The implementation of `proto.API`."""

    def __init__(
        self,
        services: ServiceRegistry,
        *,
        publishing: PublishHandlers,
        creator: StreamCreator,
        metadata: MetadataHandler,
        subscriptions: SubscriptionHandler,
        keys: KeyFetcher,
        cursors: CursorHandler,
        groups: ConsumerGroupManager,
        heartbeats: GroupHeartbeatHandler,
        consume: ConsumeHandler,
        forwarder: RpcForwarder,
    ) -> None:
        self.forwarder = forwarder
        self._authorizer = services[AccessControlService].authorizer
        self._catalog = services[ClusterService].controller.catalog
        self._pausing = services[PartitionService].pausing
        self._publishing = publishing
        self._creator = creator
        self._metadata = metadata
        self._subscriptions = subscriptions
        self._keys = keys
        self._cursors = cursors
        self._groups = groups
        self._heartbeats = heartbeats
        self._consume = consume

    # -- streams ---------------------------------------------------------------------------------------

    async def CreateStream(
        self, input_message: api_pb2.CreateStreamRequest, request: RpcRequest
    ) -> api_pb2.CreateStreamResponse:
        return await self._creator.create(
            input_message, RecordingPermission(self._authorizer, request.context)
        )

    async def DeleteStream(
        self, input_message: api_pb2.DeleteStreamRequest, request: RpcRequest
    ) -> api_pb2.DeleteStreamResponse:
        await self._catalog.delete_stream(input_message.name)
        return api_pb2.DeleteStreamResponse()

    async def PauseStream(
        self, input_message: api_pb2.PauseStreamRequest, request: RpcRequest
    ) -> api_pb2.PauseStreamResponse:
        await self._pausing.pause(
            input_message.name, input_message.partitions, resume_all=input_message.resumeAll
        )
        return api_pb2.PauseStreamResponse()

    async def SetStreamReadonly(
        self, input_message: api_pb2.SetStreamReadonlyRequest, request: RpcRequest
    ) -> api_pb2.SetStreamReadonlyResponse:
        await self._pausing.set_readonly(
            input_message.name, input_message.partitions, readonly=input_message.readonly
        )
        return api_pb2.SetStreamReadonlyResponse()

    # -- metadata --------------------------------------------------------------------------------------

    async def FetchMetadata(
        self, input_message: api_pb2.FetchMetadataRequest, request: RpcRequest
    ) -> EncodedGrpcMessages:
        return await self._metadata.of_cluster(input_message, request)

    async def FetchPartitionMetadata(
        self, input_message: api_pb2.FetchPartitionMetadataRequest, request: RpcRequest
    ) -> api_pb2.FetchPartitionMetadataResponse | EncodedGrpcMessages:
        return await self._metadata.of_partition(input_message, request)

    # -- publishing ------------------------------------------------------------------------------------

    def _begin_publish(self, request: bytes, rpc: InlineUnaryCall) -> bool:
        return self._publishing.inline.begin(request, rpc)

    @inline(_begin_publish)
    async def Publish(
        self, input_message: api_pb2.PublishRequest, request: RpcRequest
    ) -> EncodedGrpcMessages:
        return await self._publishing.unary.publish(input_message, request)

    def _begin_append(self, request: bytes, rpc: InlineUnaryCall) -> bool:
        return self._publishing.inline.begin(request, rpc, PublishCallKind.APPEND_CALL)

    @inline(_begin_append)
    async def Append(self, input_message: api_pb2.AppendRequest, request: RpcRequest) -> EncodedGrpcMessages:
        return await self._publishing.unary.publish(input_message, request)

    async def PublishToSubject(
        self, input_message: api_pb2.PublishToSubjectRequest, request: RpcRequest
    ) -> EncodedGrpcMessages:
        return await self._publishing.unary.publish_to_subject(input_message, request)

    @raw_requests
    async def PublishAsync(
        self, input_messages: AsyncIterator[EncodedGrpcMessages], request: RpcRequest
    ) -> None:
        await self._publishing.streaming.serve(input_messages, request, PublishCallKind.STREAM_CALL)

    @raw_requests
    async def PublishBatches(
        self, input_messages: AsyncIterator[EncodedGrpcMessages], request: RpcRequest
    ) -> None:
        await self._publishing.streaming.serve(input_messages, request, PublishCallKind.BATCH_CALL)

    # -- subscribing -----------------------------------------------------------------------------------

    async def Subscribe(self, input_message: api_pb2.SubscribeRequest, request: RpcRequest) -> None:
        await self._subscriptions.subscribe(input_message, request)

    async def SubscribeBatches(self, input_message: api_pb2.SubscribeRequest, request: RpcRequest) -> None:
        await self.Subscribe(input_message, request)

    # -- keys ------------------------------------------------------------------------------------------

    def _begin_fetch_key(self, request: bytes, rpc: InlineUnaryCall) -> bool:
        return self._keys.fetch_inline(request, rpc)

    @inline(_begin_fetch_key)
    @forwarded
    async def FetchKey(
        self, input_message: api_pb2.FetchKeyRequest, request: RpcRequest
    ) -> EncodedGrpcMessages:
        return await self._keys.fetch(input_message, request)

    # -- cursors ---------------------------------------------------------------------------------------

    @forwarded
    async def SetCursor(
        self, input_message: api_pb2.SetCursorRequest, request: RpcRequest
    ) -> api_pb2.SetCursorResponse:
        return await self._cursors.set(input_message, request.context)

    @forwarded
    async def FetchCursor(
        self, input_message: api_pb2.FetchCursorRequest, request: RpcRequest
    ) -> api_pb2.FetchCursorResponse:
        return await self._cursors.fetch(input_message, request.context)

    # -- consumer groups -------------------------------------------------------------------------------

    async def JoinConsumerGroup(
        self, input_message: api_pb2.JoinConsumerGroupRequest, request: RpcRequest
    ) -> api_pb2.JoinConsumerGroupResponse:
        group = await self._groups.join(
            input_message.groupId,
            input_message.consumerId,
            input_message.streams,
            instance=input_message.instance,
            replace=input_message.replace,
            handover_timeout_ms=input_message.handoverTimeoutMs,
        )
        return self._groups.join_response(group, input_message.consumerId)

    async def LeaveConsumerGroup(
        self, input_message: api_pb2.LeaveConsumerGroupRequest, request: RpcRequest
    ) -> api_pb2.LeaveConsumerGroupResponse:
        await self._groups.leave(
            input_message.groupId, input_message.consumerId, input_message.instance, input_message.cause
        )
        return api_pb2.LeaveConsumerGroupResponse()

    async def FetchConsumerGroupAssignments(
        self, input_message: api_pb2.FetchConsumerGroupAssignmentsRequest, request: RpcRequest
    ) -> api_pb2.FetchConsumerGroupAssignmentsResponse | EncodedGrpcMessages:
        # Fail at once if the coordinator is down, instead of waiting for a new one. It is replaced only after
        # members have noticed the failure and reported it.
        local = partial(self._heartbeats.answer, input_message)
        return await self.forwarder.unary(request, input_message, local, waits=False)

    async def Consume(
        self, input_messages: AsyncIterator[api_pb2.ConsumeRequest], request: RpcRequest
    ) -> None:
        await self._consume.serve(input_messages, request)

    async def ReportConsumerGroupCoordinator(
        self, input_message: api_pb2.ReportConsumerGroupCoordinatorRequest, request: RpcRequest
    ) -> api_pb2.ReportConsumerGroupCoordinatorResponse:
        await self._groups.election.report(
            input_message.groupId,
            input_message.consumerId,
            input_message.coordinator,
            input_message.epoch,
        )
        return api_pb2.ReportConsumerGroupCoordinatorResponse()

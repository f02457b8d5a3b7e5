"""The servicer of the client API `proto.API`.

Its methods validate requests and convert between protobuf and the server's objects; the controller and the
subscriptions do the actual work. A `MetadataError` becomes the status of the call. Calls that need a
partition leader or a group coordinator go through the forwarder (`broker/forwarding`). The gRPC layer
responds with UNIMPLEMENTED to any RPC that is not overridden here.

Tests: tests/system/server/test_server_streams.py, tests/system/conformance/test_statuses.py.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, nullcontext, suppress
from dataclasses import replace
from functools import partial

import trio
from google.protobuf.message import DecodeError

from liftbridge.broker.api.publish_servicer import PublishServicer
from liftbridge.broker.cluster.health.monitor import HealthService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.cursors.store import CursorStore
from liftbridge.broker.forwarding import LEADER_OF
from liftbridge.broker.forwarding.callers import metadata_value
from liftbridge.broker.forwarding.errors import not_leader
from liftbridge.broker.forwarding.forwarder import RpcForwarder, forwarded
from liftbridge.broker.groups.consume.cluster_calls import LocalReader
from liftbridge.broker.groups.consume.handler import ConsumeHandler
from liftbridge.broker.groups.consume.leases import RENEW
from liftbridge.broker.groups.consumer_groups import ConsumerGroupManager
from liftbridge.broker.groups.heartbeats import GroupHeartbeatHandler
from liftbridge.broker.groups.start_writer import GroupStartPositionWriter
from liftbridge.broker.partitions.reading import key_reads
from liftbridge.broker.partitions.reading.availability import (
    confirm_leader,
    led_elsewhere_error,
    unavailable_error,
)
from liftbridge.broker.partitions.reading.current_values import current_values, resolve_current
from liftbridge.broker.partitions.reading.frame_cache import EncodedMessageCache
from liftbridge.broker.partitions.reading.positions import resolve
from liftbridge.broker.partitions.reading.resumption import response_headers, with_reader_state
from liftbridge.broker.partitions.reading.subscriptions import (
    Delivery,
    SubscriptionRange,
    deliver,
    refuse_paused,
)
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.publishing.publishers import PublisherRegistry
from liftbridge.broker.quotas.service import QuotaService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.stream_admin.editing import (
    warn_about_overlap,
    warn_about_replicas,
    warn_about_retention,
)
from liftbridge.broker.stream_info.description import removed_until
from liftbridge.broker.stream_info.metadata_responses import MetadataResponseBuilder, describe_partition
from liftbridge.broker.subscriptions.heartbeats import SubscriptionHeartbeats
from liftbridge.broker.subscriptions.registry import SubscriptionRegistry
from liftbridge.core.metadata.groups import check_ids
from liftbridge.core.metadata.model import PartitionRecord, settings_of_request, subjects_of_request
from liftbridge.core.metadata.validation import CURSORS_STREAM, shown
from liftbridge.log import LogError
from liftbridge.log.reader import Framing
from liftbridge.net.rpc import (
    AdmissionPendingException,
    CallContext,
    EncodedGrpcMessages,
    InlineUnaryCall,
    NonblockingResponseSender,
    RpcRequest,
    inline,
    rpc_error,
)
from liftbridge.net.rpc.call import Guard
from liftbridge.proto import api_pb2
from liftbridge.protocol.keys import MAX_KEY_BYTES, partition_of_key
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.names import GAPS_HEADER
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.record_batches import SUBSCRIBE_BATCHES, max_batch_bytes

# How long CreateStream waits for the partition leaders to subscribe to NATS.
LEADER_TIMEOUT = 5.0
# How long a call about an unknown partition waits for newer metadata from the controller.
REFRESH_TIMEOUT = 1.0

logger = logging.getLogger("liftbridge")


class ApiServicer(PublishServicer):
    """The implementation of `proto.API`. The publish RPCs are in the base class."""

    def __init__(
        self,
        services: ServiceRegistry,
        tasks: trio.Nursery,
        cursors: CursorStore,
        groups: ConsumerGroupManager,
        group_starts: GroupStartPositionWriter,
        subscriptions: SubscriptionRegistry,
        publishers: PublisherRegistry,
        metadata: MetadataResponseBuilder,
        forwarder: RpcForwarder,
    ) -> None:
        super().__init__(services, publishers)
        self.consume_calls = ConsumeHandler(services, tasks, groups, cursors, self)
        self._config = config = services.config
        self._controller = services[ClusterService].controller
        self._replicas = services[PartitionService].replicas
        self._readiness = services[PartitionService].readiness
        self._pausing = services[PartitionService].pausing
        self._erasures = services[PartitionService].erasure_guard
        self._quotas = services[QuotaService]
        self._tasks = tasks
        self._fitness = services[HealthService]
        self._cursors = cursors
        self._groups = groups
        self._heartbeats = GroupHeartbeatHandler(self._controller, groups, group_starts, tasks)
        services[ClusterService].cluster.requests.serve(RENEW, self._heartbeats.renew)
        self._subscriptions = subscriptions
        self._metadata = metadata
        self.forwarder = forwarder
        self.guard: Guard | None = None  # authorizes the calls that are served inline
        self._frame_cache = EncodedMessageCache(config.streams.read_cache_max_bytes)

    # -- streams ---------------------------------------------------------------------------------------

    async def CreateStream(
        self, input_message: api_pb2.CreateStreamRequest, request: RpcRequest
    ) -> api_pb2.CreateStreamResponse:
        if lack := self._replicas.lack_of_room(input_message.partitions):
            await self._controller.refresh()
            self._controller.state.check_name_is_free(input_message.name)  # an existing stream needs no room
            raise rpc_error(Reason.RESOURCE_EXHAUSTED, lack)
        subject, *more_subjects = subjects_of_request(input_message)
        settings = settings_of_request(input_message)
        cap = self._config.streams.replication_factor_cap
        stream = await self._controller.catalog.create_stream(
            name=input_message.name,
            subject=subject,
            more_subjects=more_subjects,
            group=input_message.group,
            replication_factor=input_message.replicationFactor,
            partitions=input_message.partitions,
            settings=settings,
            replication_cap=cap,
        )
        if with_comma := [subject for subject in stream.subjects if "," in subject]:
            logger.warning(
                "stream %s records the single NATS subject %s: the comma is part of it, not a separator",
                shown(stream.name),
                shown(with_comma[0]),
            )
        warnings = warn_about_overlap(self._replicas, stream) + warn_about_retention(self._config, stream)
        warnings += warn_about_replicas(self._controller.state, stream)
        if not cap:
            warnings += self._controller.catalog.durability_warnings(stream, settings)
        with trio.move_on_after(LEADER_TIMEOUT):
            warnings += await self._readiness.wait(stream)
        return api_pb2.CreateStreamResponse(warnings=warnings, replicated=stream.settings.is_replicated)

    async def DeleteStream(
        self, input_message: api_pb2.DeleteStreamRequest, request: RpcRequest
    ) -> api_pb2.DeleteStreamResponse:
        await self._controller.catalog.delete_stream(input_message.name)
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
        await self._check_metadata(input_message)
        number = metadata_value(request.context, LEADER_OF)
        if number is None:
            return await self._metadata.of_cluster(input_message, request.context.authority)
        if len(input_message.streams) != 1 or not (number.isdecimal() and len(number) <= 10):
            text = f"the metadata {LEADER_OF} needs the number of a partition, and a request for one stream"
            raise rpc_error(Reason.INVALID_ARGUMENT, text)
        local = partial(self._metadata_of_leader, input_message, int(number), request.context.authority)
        return await self.forwarder.unary(request, input_message, local)

    async def _check_metadata(self, request: api_pb2.FetchMetadataRequest) -> None:
        """Raise UNAVAILABLE if stale metadata could keep a client here, or deny that a stream exists.

        Clients connect by asking about the cursors or about all streams. That is always answered, so that
        operators can inspect a server without a majority.
        """
        names = [name for name in request.streams if name != CURSORS_STREAM]
        if self._fitness.cut_off and (request.groups or not all(map(self._serves_stream, names))):
            self._refuse_if_cut_off()
        if any(name not in self._controller.state.streams for name in names):
            await self._catch_up()

    def _serves_stream(self, name: str) -> bool:
        """Return whether this server has a replica of a stream that clients may use without a majority."""
        return any(not partition.cut_off for partition in self._replicas.of_stream(name))

    def _refuse_if_cut_off(self) -> None:
        if self._fitness.cut_off is not None:
            raise rpc_error(Reason.UNAVAILABLE, str(self._fitness.cut_off))

    async def _catch_up(self) -> None:
        doubt = "this server cannot tell whether the stream or partition exists"
        await self._controller.require_current(doubt, REFRESH_TIMEOUT)

    async def _metadata_of_leader(
        self, input_message: api_pb2.FetchMetadataRequest, number: int, authority: str
    ) -> EncodedGrpcMessages:
        (stream,) = input_message.streams
        metadata = await self._learn_partition(stream, number)
        if metadata is not None and metadata.leader not in ("", self._controller.broker):
            raise led_elsewhere_error(metadata.leader, f"partition {number} of stream {stream!r}")
        return await self._metadata.of_cluster(input_message, authority)

    async def FetchPartitionMetadata(
        self, input_message: api_pb2.FetchPartitionMetadataRequest, request: RpcRequest
    ) -> api_pb2.FetchPartitionMetadataResponse | EncodedGrpcMessages:
        metadata = await self._learn_partition(input_message.stream, input_message.partition)
        # Do not wait for a leader if the partition is paused, because the leader would refuse the call too.
        paused = metadata is not None and metadata.paused
        local = partial(self._describe_partition, input_message, request)
        return await self.forwarder.unary(request, input_message, local, waits=not paused)

    async def _describe_partition(
        self, input_message: api_pb2.FetchPartitionMetadataRequest, request: RpcRequest
    ) -> api_pb2.FetchPartitionMetadataResponse:
        partition = self._find(input_message.stream, input_message.partition)
        await confirm_leader(partition, established=True)
        if partition.state is not ReplicaState.LEADING:
            status = unavailable_error(partition)
            if partition.state not in (ReplicaState.FOLLOWING, ReplicaState.MOVED):
                status = not_leader(partition.metadata.leader, status.status.status_message)
            raise status
        response = api_pb2.FetchPartitionMetadataResponse()
        describe_partition(response.metadata, partition)
        # The response message has no fields for these values, so they are sent as trailing metadata.
        request.trailing = (
            ("liftbridge-written-offset", str(partition.replica_log.written_offset)),
            ("liftbridge-synced-offset", str(partition.replica_log.synced_offset)),
            ("liftbridge-unsynced-bytes", str(partition.replica_log.unsynced_bytes)),
        )
        if input_message.withRemovedUntil:
            response.removedUntil = await removed_until(partition)
        return response

    # -- subscribing -----------------------------------------------------------------------------------

    async def Subscribe(self, input_message: api_pb2.SubscribeRequest, request: RpcRequest) -> None:
        where = input_message.stream, input_message.partition
        local = partial(self.read, input_message, request)
        await self.forwarder.subscription(request, input_message, local, where)

    async def SubscribeBatches(self, input_message: api_pb2.SubscribeRequest, request: RpcRequest) -> None:
        await self.Subscribe(input_message, request)

    async def read(
        self,
        input_message: api_pb2.SubscribeRequest,
        request: RpcRequest,
        reader: LocalReader | None = None,
        context: CallContext | None = None,
    ) -> None:
        """Serve a subscription from this server's log.

        A `reader` gets its batches instead of the client, and is shown to operators as `context`.
        """
        consumer = input_message.consumer
        if consumer.groupId:
            check_ids(groupId=consumer.groupId, consumerId=consumer.consumerId)
            await self._groups.learn_epoch(consumer.groupId, consumer.groupEpoch)
        await self._learn_partition(input_message.stream, input_message.partition)
        partition = self._find(input_message.stream, input_message.partition)
        keeps_paused = input_message.keepPaused
        reads_paused = keeps_paused and partition.metadata.paused
        async with self._replicas.runner.reading_paused(partition) if reads_paused else nullcontext():
            if input_message.resume and not reads_paused:
                await self._resume_to_read(input_message.stream, input_message.partition)
            partition = self._find(input_message.stream, input_message.partition)
            await self._wait_until_current(partition, input_message)
            if partition.state is ReplicaState.PAUSED and not (keeps_paused and partition.serves_as_leader):
                if reader is not None:
                    raise unavailable_error(partition)
                async for frames in refuse_paused(partition):
                    await request.send(frames)
            self._check_reader(partition, input_message, is_consume=reader is not None)
            epoch = partition.metadata.leader_epoch
            report_gaps = reader is not None or metadata_value(request.context, GAPS_HEADER) is not None
            subscription = await _resolve_range(partition, input_message, report_gaps=report_gaps)
            if reader is not None and input_message.readISRReplica:
                subscription = replace(subscription, followed_epoch=epoch)
            with self._subscriptions.listed(
                partition, subscription, input_message, context or request.context
            ):
                if reader is None:
                    await self._send_range(partition, subscription, input_message, request)
                    return
                batches = self._responses(partition, subscription, input_message, request, reader.outlet)
                async with aclosing(batches):
                    await reader.read(response_headers(partition, input_message, subscription), batches)

    def follower(self, stream: str, partition_id: int) -> PartitionReplica | None:
        """Return this server's replica of a partition, unless it is the leader."""
        partition = self._replicas.partition(stream, partition_id)
        return None if partition is None or partition.is_named_leader else partition

    async def _wait_until_current(
        self, partition: PartitionReplica, input_message: api_pb2.SubscribeRequest
    ) -> None:
        """Wait until the replica knows its role, and has the messages that the request may refer to."""
        if partition.state is ReplicaState.OPENING:
            await partition.wait_if_starting_as_leader()
        if (
            partition.state is ReplicaState.LEADING
            and input_message.startPosition == api_pb2.OFFSET
            and input_message.startOffset > partition.log.next_offset
        ):
            # The client may have published without waiting for acks. Let those messages arrive before
            # checking the offset.
            await self._replicas.wait_received()
        await confirm_leader(partition, established=input_message.reverse)

    def _check_reader(
        self, partition: PartitionReplica, input_message: api_pb2.SubscribeRequest, *, is_consume: bool
    ) -> None:
        """Raise RpcFailedError unless this replica may serve this subscriber. `Consume` may use followers."""
        if not (partition.readable if input_message.readISRReplica else partition.serves_as_leader):
            raise unavailable_error(partition)
        if input_message.consumer.groupId:
            if partition.state is not ReplicaState.LEADING and not is_consume:
                raise rpc_error(
                    Reason.INVALID_ARGUMENT,
                    "a consumer of a group reads from the leader, and cannot use readISRReplica",
                )
            self._groups.fences.check(partition, input_message.consumer)

    async def _send_range(
        self,
        partition: PartitionReplica,
        subscription: SubscriptionRange,
        input_message: api_pb2.SubscribeRequest,
        request: RpcRequest,
    ) -> None:
        """Send the response headers, and then messages and heartbeats until the subscription ends."""
        heartbeats = SubscriptionHeartbeats(request, self._tasks)
        filtered = () if subscription.scan is None else subscription.scan.CONFIRMATION
        if (
            headers := heartbeats.confirmation
            + filtered
            + response_headers(partition, input_message, subscription)
        ):
            request.begin_response(headers)
        async with aclosing(self._responses(partition, subscription, input_message, request)) as responses:
            try:
                with heartbeats:
                    async for frames in responses:
                        await request.send(frames)
            finally:
                if not partition.serves_as_leader:
                    where = input_message.stream, input_message.partition
                    self.forwarder.redirects.record_interruption(request.context, where)

    def _responses(
        self,
        partition: PartitionReplica,
        subscription: SubscriptionRange,
        input_message: api_pb2.SubscribeRequest,
        request: RpcRequest,
        outlet: NonblockingResponseSender | None = None,
    ) -> AsyncGenerator[EncodedGrpcMessages, None]:
        """Return the responses for a range, subject to the client's quota and its consumer group.

        Commits send new messages to the client directly, or as batches to `outlet`.
        """
        throttle = self._quotas.reader(request)
        framing: Framing = partition.prefix
        if request.context.method == SUBSCRIBE_BATCHES or outlet is not None:
            limit = max_batch_bytes(input_message.maxBatchBytes)
            framing = limit if throttle is None else min(limit, throttle.slice_bytes)
        if throttle is not None:
            throttle.outlet = outlet or request.outlet
        delivery = Delivery(
            framing, throttle or outlet or request.outlet, self._frame_cache, self._tasks, self._erasures
        )
        is_per_key = input_message.startPosition == api_pb2.LATEST_PER_KEY
        values = current_values(partition, input_message, subscription, delivery) if is_per_key else None
        responses = deliver(partition, subscription, delivery, values)
        if throttle is not None:
            responses = throttle.paced(responses)
        if input_message.consumer.groupId:
            responses = self._groups.fences.hold(partition, input_message.consumer, responses)
        return responses

    async def _resume_to_read(self, stream: str, partition_id: int) -> None:
        try:
            await self._pausing.resumed(stream, partition_id)
        except MetadataError as error:
            if error.code is not Reason.RESOURCE_EXHAUSTED:
                raise
            raise rpc_error(Reason.INTERNAL, error.text) from error  # older clients would see a normal end

    async def _learn_partition(self, stream: str, partition_id: int) -> PartitionRecord | None:
        """Return the metadata of a partition, or None if it does not exist.

        For an unknown partition, catch up with the controller first: a client behind a load balancer may have
        just created it through another server.
        """
        with suppress(MetadataError):
            return self._controller.state.partition(stream, partition_id)
        await self._catch_up()
        with suppress(MetadataError):
            return self._controller.state.partition(stream, partition_id)
        return None

    def _find(self, stream: str, partition_id: int) -> PartitionReplica:
        partition = self._replicas.partition(stream, partition_id)
        if partition is not None:
            return partition
        metadata = self._controller.state.streams.get(stream)
        if metadata is None:
            raise rpc_error(Reason.STREAM_NOT_FOUND, f"No such partition: there is no stream {shown(stream)}")
        if not 0 <= partition_id < len(metadata.partitions):
            raise rpc_error(
                Reason.PARTITION_NOT_FOUND,
                f"No such partition: stream {shown(stream)} has no partition {partition_id}",
            )
        raise led_elsewhere_error(
            metadata.partitions[partition_id].leader, f"partition {partition_id} of stream {stream!r}"
        )

    # -- keys ------------------------------------------------------------------------------------------

    def _begin_fetch_key(self, request: bytes, rpc: InlineUnaryCall) -> bool:
        """Try to serve a `FetchKey` inline. That is possible if nothing has to be confirmed or awaited."""
        try:
            message = api_pb2.FetchKeyRequest.FromString(request)
            number = partition_of_key(
                message.key, len(self._controller.state.stream(message.stream).partitions)
            )
            partition = self._replicas.partition(message.stream, number)
            if (
                partition is None
                or self._quotas.limits_reads
                or not key_reads.needs_no_checks(partition, message)
            ):
                return False
            offset = key_reads.newest_offset(partition, message)
            if offset > partition.replica_log.high_watermark:
                return False
            read = partial(key_reads.read_page, partition, message, offset, key_reads.PAGE_BYTES)
            page = read(nowait=True)
            if self.guard is not None:
                self.guard(rpc.context, message, rpc.abort)
        except (DecodeError, MetadataError, OSError, LogError, AdmissionPendingException):
            return False  # the handler waits, or reports the error once the caller is authorized
        response = key_reads.response_of(partition, page, read)
        rpc.respond(bytes(response.data), response.reread)
        return True

    @inline(_begin_fetch_key)
    @forwarded
    async def FetchKey(
        self, input_message: api_pb2.FetchKeyRequest, request: RpcRequest
    ) -> EncodedGrpcMessages:
        name = input_message.stream
        state = self._controller.state
        if name not in state.streams or not state.stream(name).settings.is_keyed:
            await self._catch_up()
        key_reads.check_keyed(state.stream(name))
        if not 0 < len(input_message.key) <= MAX_KEY_BYTES:
            raise rpc_error(Reason.INVALID_ARGUMENT, f"give a key of 1 to {MAX_KEY_BYTES} bytes")
        number = partition_of_key(input_message.key, len(state.stream(name).partitions))
        partition = self._find(name, number)
        if partition.state is ReplicaState.OPENING:
            await partition.wait_if_starting_as_leader()
        if (throttle := self._quotas.reader(request)) is None:
            return await key_reads.fetch_key(partition, input_message)
        return await throttle.delay(await key_reads.fetch_key(partition, input_message, throttle.page_bytes))

    # -- cursors ---------------------------------------------------------------------------------------

    @forwarded
    async def SetCursor(
        self, input_message: api_pb2.SetCursorRequest, request: RpcRequest
    ) -> api_pb2.SetCursorResponse:
        return await self.set_cursor(input_message, request.context)

    async def set_cursor(
        self, input_message: api_pb2.SetCursorRequest, context: CallContext
    ) -> api_pb2.SetCursorResponse:
        await self._cursors.set(input_message, context.metadata, deadline=context.has_deadline)
        return api_pb2.SetCursorResponse()

    @forwarded
    async def FetchCursor(
        self, input_message: api_pb2.FetchCursorRequest, request: RpcRequest
    ) -> api_pb2.FetchCursorResponse:
        return await self.fetch_cursor(input_message, request.context)

    async def fetch_cursor(
        self, input_message: api_pb2.FetchCursorRequest, context: CallContext
    ) -> api_pb2.FetchCursorResponse:
        self._refuse_if_cut_off()
        offset = await self._cursors.fetch(
            input_message.stream,
            input_message.partition,
            input_message.cursorId,
            deadline=context.has_deadline,
        )
        return api_pb2.FetchCursorResponse(offset=offset)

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
        member = group.members.get(input_message.consumerId)
        return api_pb2.JoinConsumerGroupResponse(
            coordinator=group.coordinator,
            epoch=group.epoch,
            consumerTimeout=self._groups.consumer_timeout,
            coordinatorTimeout=self._groups.coordinator_timeout,
            cooperative=member is not None and member.is_cooperative,
        )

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
        local = partial(self.fetch_assignments, input_message)
        return await self.forwarder.unary(request, input_message, local, waits=False)

    async def fetch_assignments(
        self, input_message: api_pb2.FetchConsumerGroupAssignmentsRequest
    ) -> api_pb2.FetchConsumerGroupAssignmentsResponse:
        self._refuse_if_cut_off()  # the group may have another coordinator
        return await self._heartbeats.answer(input_message)

    async def Consume(
        self, input_messages: AsyncIterator[api_pb2.ConsumeRequest], request: RpcRequest
    ) -> None:
        await self.consume_calls.serve(input_messages, request)

    async def ReportConsumerGroupCoordinator(
        self, input_message: api_pb2.ReportConsumerGroupCoordinatorRequest, request: RpcRequest
    ) -> api_pb2.ReportConsumerGroupCoordinatorResponse:
        await self._groups.report(
            input_message.groupId,
            input_message.consumerId,
            input_message.coordinator,
            input_message.epoch,
        )
        return api_pb2.ReportConsumerGroupCoordinatorResponse()


async def _resolve_range(
    partition: PartitionReplica, input_message: api_pb2.SubscribeRequest, *, report_gaps: bool
) -> SubscriptionRange:
    """Return the offsets that a subscription delivers. Raises RpcFailedError."""
    if input_message.startPosition == api_pb2.LATEST_PER_KEY:
        subscription = resolve_current(partition, input_message, report_gaps=report_gaps)
    else:
        subscription = await resolve(partition, input_message, report_gaps=report_gaps)
    return await with_reader_state(partition, input_message, subscription)

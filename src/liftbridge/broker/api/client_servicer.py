"""The servicer of the client API `proto.API`: every RPC, the order of its checks, and the status of each
failure.

The methods validate requests and convert between protobuf and the objects of the server. The work is done by
the controller (metadata), the publisher and the subscriptions. A `MetadataError` becomes the status of the
call. An RPC that is not overridden here is not supported, and the gRPC layer answers UNIMPLEMENTED.

Tests: tests/server/test_server_streams.py, tests/conformance/test_statuses.py.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing, contextmanager
from functools import partial

import trio

from liftbridge._wire import explain_refusal
from liftbridge.broker.api.ack_inboxes import AckInboxes
from liftbridge.broker.api.group_starts import GroupStarts
from liftbridge.broker.api.metadata_responses import MetadataResponses, describe_partition
from liftbridge.broker.api.open_subscriptions import OpenSubscriptions
from liftbridge.broker.authz.access import Access
from liftbridge.broker.cluster.part import Metadata
from liftbridge.broker.connections.part import Connections
from liftbridge.broker.internal_streams.cursors import Cursors
from liftbridge.broker.partitions.consumer_groups import ConsumerGroups
from liftbridge.broker.partitions.frame_cache import FrameCache
from liftbridge.broker.partitions.part import Partitions
from liftbridge.broker.partitions.partition import Partition, State
from liftbridge.broker.partitions.pausing import NoRoomError
from liftbridge.broker.partitions.publisher import (
    ACKS_TOO_LATE,
    AckLostError,
    Call,
    NatsPermissionError,
    NatsUnavailableError,
    NotAnAckError,
    PublishRefusedError,
    Ready,
    UnaryPublish,
    no_wait,
)
from liftbridge.broker.partitions.subscriptions import (
    GAPS,
    deliver,
    ended,
    led_elsewhere,
    refuse_paused,
    resolve,
)
from liftbridge.broker.parts import Parts
from liftbridge.broker.quotas.part import Quotas
from liftbridge.broker.quotas.publishing import PacedCall
from liftbridge.client.errors import LED_ELSEWHERE
from liftbridge.grpc_messages import message_frame
from liftbridge.metadata.errors import MetadataError
from liftbridge.metadata.features import replicates_paused
from liftbridge.metadata.groups import check_ids
from liftbridge.metadata.mirrors import refuse_mirror
from liftbridge.metadata.model import Stream, settings_of_request, subjects_of_request
from liftbridge.metadata.validation import RESERVED_NAMES, belongs_to_servers, check_publish_subject, shown
from liftbridge.proto import api_grpc, api_pb2
from liftbridge.rpc import (
    Frames,
    InlineCall,
    Request,
    RpcFailedError,
    StatusCode,
    inline,
    raw_requests,
    rpc_error,
)

# How long PublishAsync waits for outstanding acks after the last message of the client.
LAST_ACKS_SECONDS = 5.0
# The same while the server stops. It ends all calls after a second.
STOPPING_ACKS_SECONDS = 0.8
# The response to a publish without an ack, with its length prefix.
NO_ACK = message_frame(api_pb2.PublishResponse().SerializeToString())
# How long CreateStream waits for the leaders when the caller sets no deadline.
LEADERS_SECONDS = 5.0
# `PublishAsync` has its own error codes, while `Publish` uses the status of the call. There, a wrong offset
# is UNKNOWN, as in the original Liftbridge. Temporary errors are UNKNOWN too, because clients retry those.
_STATUS_OF_PUBLISH: dict[int, StatusCode] = {
    api_pb2.PublishAsyncError.BAD_REQUEST: StatusCode.INVALID_ARGUMENT,
    api_pb2.PublishAsyncError.INTERNAL: StatusCode.INTERNAL,
    api_pb2.PublishAsyncError.READONLY: StatusCode.FAILED_PRECONDITION,
    api_pb2.PublishAsyncError.ENCRYPTION_FAILED: StatusCode.INTERNAL,
}

logger = logging.getLogger("liftbridge")


class _StoppingError(Exception):
    """The server stops, so it takes no more messages of a call."""


class ApiServicer(api_grpc.APIServicer):
    """The service `proto.API`."""

    def __init__(
        self,
        parts: Parts,
        cursors: Cursors,
        groups: ConsumerGroups,
        group_starts: GroupStarts,
        subscriptions: OpenSubscriptions,
    ) -> None:
        self._config = config = parts.config
        self._controller = controller = parts[Metadata].controller
        self._streams = streams = parts[Partitions].streams
        self._publisher = parts[Partitions].publisher
        self._retentions = parts[Partitions].retentions
        self._readiness = parts[Partitions].readiness
        self._pausing = parts[Partitions].pausing
        self._authorizer = authorizer = parts[Access].authorizer
        self._quotas = parts[Quotas]
        self._publish_quotas = parts[Quotas].publishing
        self._cursors = cursors
        self._groups = groups
        self._group_starts = group_starts
        self._subscriptions = subscriptions
        addresses = parts[Connections].addresses
        self._metadata = MetadataResponses(controller.broker, addresses, controller.state, streams)
        self._inboxes = AckInboxes(config.clustering.namespace, controller.state, streams.routes, authorizer)
        self._shared = FrameCache(config.streams.read_cache_max_bytes)
        self._stopping = False
        self._taking: set[trio.CancelScope] = set()  # PublishAsync calls that wait for requests
        self._publishing = 0
        self._published = trio.Event()

    # -- streams ---------------------------------------------------------------------------------------

    async def CreateStream(
        self, input_message: api_pb2.CreateStreamRequest, request: Request
    ) -> api_pb2.CreateStreamResponse:
        if lack := self._streams.lack_of_room(input_message.partitions):
            raise rpc_error(StatusCode.RESOURCE_EXHAUSTED, lack)
        subject, *more_subjects = subjects_of_request(input_message)
        replicas = input_message.replicationFactor
        if cap := self._config.streams.replication_factor_cap:
            replicas = min(replicas, cap)
        stream = await self._controller.create_stream(
            name=input_message.name,
            subject=subject,
            more_subjects=more_subjects,
            group=input_message.group,
            replication_factor=replicas,
            partitions=input_message.partitions,
            settings=settings_of_request(input_message),
        )
        if with_comma := [each for each in stream.subjects if "," in each]:
            logger.warning(
                "stream %s records the one NATS subject %s: a comma is a part of it, and separates nothing",
                shown(stream.name),
                shown(with_comma[0]),
            )
        with trio.move_on_after(LEADERS_SECONDS):
            await self._readiness.wait(stream)
        return api_pb2.CreateStreamResponse()

    async def DeleteStream(
        self, input_message: api_pb2.DeleteStreamRequest, request: Request
    ) -> api_pb2.DeleteStreamResponse:
        await self._controller.delete_stream(input_message.name)
        return api_pb2.DeleteStreamResponse()

    async def PauseStream(
        self, input_message: api_pb2.PauseStreamRequest, request: Request
    ) -> api_pb2.PauseStreamResponse:
        await self._pausing.pause(
            input_message.name, input_message.partitions, resume_all=input_message.resumeAll
        )
        return api_pb2.PauseStreamResponse()

    async def SetStreamReadonly(
        self, input_message: api_pb2.SetStreamReadonlyRequest, request: Request
    ) -> api_pb2.SetStreamReadonlyResponse:
        await self._pausing.set_readonly(
            input_message.name, input_message.partitions, readonly=input_message.readonly
        )
        return api_pb2.SetStreamReadonlyResponse()

    # -- metadata --------------------------------------------------------------------------------------

    async def FetchMetadata(self, input_message: api_pb2.FetchMetadataRequest, request: Request) -> Frames:
        return await self._metadata.of_cluster(input_message, request.context.authority)

    async def FetchPartitionMetadata(
        self, input_message: api_pb2.FetchPartitionMetadataRequest, request: Request
    ) -> api_pb2.FetchPartitionMetadataResponse:
        partition = self._find(input_message.stream, input_message.partition)
        if partition.state is not State.LEADING:
            status = ended(partition)
            if partition.state not in (State.FOLLOWING, State.MOVED):
                text = f"{LED_ELSEWHERE}: {status.status.status_message}"
                status = rpc_error(StatusCode.FAILED_PRECONDITION, text)
            raise status
        response = api_pb2.FetchPartitionMetadataResponse()
        describe_partition(response.metadata, partition)
        # The response message has no fields for these values.
        request.trailing = (
            ("liftbridge-written-offset", str(partition.data.written_offset)),
            ("liftbridge-synced-offset", str(partition.data.synced_offset)),
            ("liftbridge-unsynced-bytes", str(partition.data.unsynced_bytes)),
        )
        return response

    # -- subscribing -----------------------------------------------------------------------------------

    async def Subscribe(
        self, input_message: api_pb2.SubscribeRequest, request: Request
    ) -> AsyncIterator[Frames]:
        consumer = input_message.consumer
        if consumer.groupId:
            check_ids(groupId=consumer.groupId, consumerId=consumer.consumerId)
            await self._groups.learn_epoch(consumer.groupId, consumer.groupEpoch)
        partition = self._find(input_message.stream, input_message.partition)
        keeps_paused = input_message.keepPaused and replicates_paused(self._controller.state.brokers.values())
        async with AsyncExitStack() as stack:
            if keeps_paused and partition.model.paused:
                await stack.enter_async_context(self._streams.reading_paused(partition))
            elif input_message.resume:
                await self._resume_to_read(input_message.stream, input_message.partition)
            partition = self._find(input_message.stream, input_message.partition)
            while partition.state is State.OPENING:
                await partition.ready.wait()
            if (
                partition.state is State.LEADING
                and input_message.startPosition == api_pb2.OFFSET
                and input_message.startOffset > partition.data.log.next_offset
            ):
                # The client may have published without acks. Its messages have to arrive before the offset is
                # checked.
                await self._streams.wait_received()
            if partition.state is State.PAUSED and not (keeps_paused and partition.leads):
                async for frames in refuse_paused(partition):
                    yield frames
            if not (partition.readable if input_message.readISRReplica else partition.leads):
                raise ended(partition)
            if consumer.groupId and partition.state is not State.LEADING:
                raise rpc_error(
                    StatusCode.INVALID_ARGUMENT,
                    "a consumer of a group reads from the leader; not readISRReplica",
                )
            if consumer.groupId:
                self._groups.fences.check(partition, consumer)
            report_gaps = any(name == GAPS for name, _ in request.context.metadata)
            wanted = await resolve(partition, input_message, report_gaps=report_gaps)
            if wanted.scan is not None:
                request.begin_response(wanted.scan.CONFIRMATION)
            reader = self._quotas.reader(request)
            batches = deliver(partition, wanted, self._shared, reader or request.outlet)
            if reader is not None:
                batches = reader.paced(batches)
            if consumer.groupId:
                batches = self._groups.fences.hold(partition, consumer, batches)
            async with (
                aclosing(batches),
                self._subscriptions.listed(partition, wanted, consumer, request.context),
            ):
                async for frames in batches:
                    yield frames

    async def _resume_to_read(self, stream: str, partition_id: int) -> None:
        try:
            await self._pausing.resumed(stream, partition_id)
        except NoRoomError as error:
            raise rpc_error(StatusCode.INTERNAL, str(error)) from error

    def _find(self, stream: str, partition_id: int) -> Partition:
        partition = self._streams.partition(stream, partition_id)
        if partition is not None:
            return partition
        model = self._controller.state.streams.get(stream)
        if model is None:
            raise rpc_error(StatusCode.NOT_FOUND, f"No such partition: there is no stream {shown(stream)}")
        if not 0 <= partition_id < len(model.partitions):
            raise rpc_error(
                StatusCode.NOT_FOUND,
                f"No such partition: stream {shown(stream)} has no partition {partition_id}",
            )
        raise led_elsewhere(
            model.partitions[partition_id].leader, f"partition {partition_id} of stream {stream!r}"
        )

    # -- cursors ---------------------------------------------------------------------------------------

    async def SetCursor(
        self, input_message: api_pb2.SetCursorRequest, request: Request
    ) -> api_pb2.SetCursorResponse:
        await self._cursors.set(
            input_message.stream,
            input_message.partition,
            input_message.cursorId,
            input_message.offset,
            deadline=request.context.has_deadline,
            metadata=request.context.metadata,
            instance=input_message.instance,
        )
        return api_pb2.SetCursorResponse()

    async def FetchCursor(
        self, input_message: api_pb2.FetchCursorRequest, request: Request
    ) -> api_pb2.FetchCursorResponse:
        offset = await self._cursors.fetch(
            input_message.stream,
            input_message.partition,
            input_message.cursorId,
            deadline=request.context.has_deadline,
        )
        return api_pb2.FetchCursorResponse(offset=offset)

    # -- publishing ------------------------------------------------------------------------------------

    def _begin_publish(self, request: bytes, call: InlineCall, *, counted: bool = False) -> bool:
        """Process a typical `Publish` without a task. Such a call waits only for its ack."""
        if self._publish_quotas is not None and not counted:
            begin = partial(self._begin_publish, request, call, counted=True)
            return self._publish_quotas.begin_at_once(call.context, request, begin)
        publish = self._publisher.begin(request, wait=call.timeout is not None)
        if publish is None:
            return False
        if not publish.wire.outstanding:
            publish.close()
            call.respond(NO_ACK)
        else:
            call.on_end = publish.close
            call.on_late = publish.missing_ack_reason
            publish.on_ack = partial(self._end_publish, request, call)
        publish.wire.store()
        return True

    def _end_publish(self, request: bytes, call: InlineCall, publish: UnaryPublish) -> None:
        if publish.wire.failure is not None:
            # A lost ack is as if it had not come in time, which clients know how to deal with.
            status = StatusCode.UNKNOWN if publish.wire.refused else StatusCode.DEADLINE_EXCEEDED
            call.fail(rpc_error(status, publish.wire.failure))
            return
        response = publish.wire.first_response()
        if response is not None:
            call.respond(response)
            return
        ack = api_pb2.Ack.FromString(publish.wire.take_first_ack() or b"")
        call.fail(self._negative(api_pb2.PublishRequest.FromString(request), ack))

    @inline(_begin_publish)
    async def Publish(
        self, input_message: api_pb2.PublishRequest, request: Request
    ) -> api_pb2.PublishResponse:
        stream = self._check_publish(input_message)
        if self._publish_quotas is not None:
            await self._wait_for_quotas(request, input_message.ByteSize(), [stream.name])
            stream = self._check_publish(input_message)  # it may have changed meanwhile
        message = _message_of(input_message, stream.partition_subject(input_message.partition))
        message.offset, message.stream = input_message.expectedOffset, input_message.stream
        message.producer, message.number = input_message.producer, input_message.number
        message.unacked, message.age = input_message.unacked, input_message.age
        ready = partial(self._pausing.ready, input_message.stream, input_message.partition)
        ack = await self._publish(message, request, ready)
        if ack is None:
            return api_pb2.PublishResponse()
        if ack.ackError != api_pb2.Ack.OK:
            raise self._negative(input_message, ack)
        return api_pb2.PublishResponse(ack=ack)

    def _negative(self, message: api_pb2.PublishRequest, ack: api_pb2.Ack) -> RpcFailedError:
        partition = self._streams.partition(message.stream, message.partition)
        if partition is not None and partition.model.readonly and ack.ackError == api_pb2.Ack.UNKNOWN:
            return _readonly(partition.stream.name, partition.model.id)
        code, text = explain_refusal(ack.ackError, ack.reason.encode())
        return rpc_error(_STATUS_OF_PUBLISH.get(code, StatusCode.UNKNOWN), text)

    async def PublishToSubject(
        self, input_message: api_pb2.PublishToSubjectRequest, request: Request
    ) -> api_pb2.PublishToSubjectResponse:
        try:
            check_publish_subject(input_message.subject.encode())
        except MetadataError as error:
            raise rpc_error(StatusCode.UNKNOWN, error.text) from error
        if belongs_to_servers(input_message.subject, self._config.clustering.namespace):
            text = f"subject {shown(input_message.subject)} belongs to the servers of this cluster"
            raise rpc_error(StatusCode.PERMISSION_DENIED, text)
        await self._wait_for_quotas(
            request, input_message.ByteSize(), self._quotas.recorders(input_message.subject)
        )
        ack = await self._publish(_message_of(input_message, input_message.subject), request)
        return api_pb2.PublishToSubjectResponse(ack=ack)

    async def _wait_for_quotas(self, request: Request, size: int, streams: Sequence[str]) -> None:
        if self._publish_quotas is not None:
            request.rest_not_run = True
            await self._publish_quotas.wait(request.context, size, streams)

    def _check_publish(self, message: api_pb2.PublishRequest) -> Stream:
        if not message.stream:
            raise rpc_error(StatusCode.INVALID_ARGUMENT, "a publish needs the name of a stream")
        stream = self._controller.state.streams.get(message.stream)
        if stream is None:
            raise rpc_error(StatusCode.NOT_FOUND, f"there is no stream {shown(message.stream)}")
        if stream.name in RESERVED_NAMES:
            text = f"only servers publish to stream {stream.name!r}"
            raise rpc_error(StatusCode.PERMISSION_DENIED, text)
        if not 0 <= message.partition < len(stream.partitions):
            raise rpc_error(
                StatusCode.NOT_FOUND,
                f"No such partition: stream {shown(message.stream)} has no partition {message.partition}",
            )
        if stream.partitions[message.partition].readonly:
            refuse_mirror(stream, "it is readonly")
            raise _readonly(stream.name, message.partition)
        route = self._streams.routes.get(message.stream.encode())
        if route is not None and route.check_offsets and message.ackPolicy == api_pb2.NONE:
            raise rpc_error(
                StatusCode.INVALID_ARGUMENT, "stream with concurrency control must have AckPolicy set"
            )
        return stream

    async def _publish(
        self, message: api_pb2.Message, request: Request, ready: Ready = no_wait
    ) -> api_pb2.Ack | None:
        """Publish after `ready` has returned. Wait for the ack if the message requests one and the caller has
        set a deadline."""
        if message.ackPolicy not in api_pb2.AckPolicy.values():
            raise rpc_error(
                StatusCode.INVALID_ARGUMENT,
                f"unknown ack policy {message.ackPolicy}; it is LEADER, ALL or NONE",
            )
        if message.headers:
            streams = [message.stream] if message.stream else self._publisher.paths.recorders(message.subject)
            self._retentions.check(message, streams)

        async def begin() -> None:
            await ready()
            request.rest_not_run = False

        request.rest_not_run = True
        try:
            if message.ackInbox:
                self._inboxes.check(message.ackInbox, request.context)
            if message.ackPolicy == api_pb2.NONE or not request.context.has_deadline:
                await self._publisher.publish(message.subject, message, begin)
                return None
            return await self._publisher.publish_and_wait(message.subject, message, begin)
        except NoRoomError as error:
            raise rpc_error(StatusCode.RESOURCE_EXHAUSTED, str(error)) from error
        except AckLostError as error:
            raise rpc_error(StatusCode.DEADLINE_EXCEEDED, str(error)) from error
        except (PublishRefusedError, NatsUnavailableError, NatsPermissionError, NotAnAckError) as error:
            raise rpc_error(StatusCode.UNKNOWN, str(error)) from error

    @raw_requests
    async def PublishAsync(self, input_messages: AsyncIterator[Frames], request: Request) -> None:
        authorizer = self._authorizer
        permit = None if authorizer is None else authorizer.permit(request.context)
        self._publishing += 1
        async with self._publisher.call(permit=permit) as call:
            try:
                await self._run_publish_call(call, input_messages, request)
            finally:
                self._publishing -= 1
                self._published.set()
                if authorizer is not None:
                    authorizer.note_denied(request.context, call.messages.denied)

    async def _run_publish_call(
        self, call: Call, input_messages: AsyncIterator[Frames], request: Request
    ) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_answers, call, request)
            pace = None if self._publish_quotas is None else PacedCall(self._publish_quotas, request)
            request.inlet.intake = call.messages if pace is None else None  # only the task can wait
            try:
                await self._take_requests(call, input_messages, pace)
            finally:
                request.inlet.intake = None
            with trio.move_on_after(STOPPING_ACKS_SECONDS if self._stopping else LAST_ACKS_SECONDS):
                while call.messages.outstanding:
                    await call.wait_progress()
            if self._stopping:
                call.messages.lose(ACKS_TOO_LATE)
            call.closing = True
            call.news.set()
        if self._stopping:
            # Each message that was sent to NATS has an answer now, unless the call gave up waiting for it.
            request.rest_not_run = not call.unanswered
            raise rpc_error(
                StatusCode.UNAVAILABLE, "the server is shutting down; it has stored the messages with acks"
            )

    async def finish_publishing(self) -> None:
        """Accept no more messages from PublishAsync calls before the server stops. Returns when all accepted
        messages have their acks and the calls have ended."""
        self._stopping = True
        for scope in self._taking:
            scope.cancel()
        while self._publishing:
            self._published = trio.Event()
            await self._published.wait()

    async def _take_requests(
        self, call: Call, requests: AsyncIterator[Frames], pace: PacedCall | None
    ) -> None:
        try:
            while (frames := await self._next_request(requests)) is not None:
                if pace is None:
                    await self._publisher.send_requests(call, frames.data, self._wait_ready)
                    continue
                for piece in pace.slices(frames.data):
                    with self._until_stop():
                        await pace.wait(piece)
                    await self._publisher.send_requests(call, piece.frames, self._wait_ready)
        except _StoppingError:
            pass  # the client sends the rest to another server
        except ValueError as error:
            raise rpc_error(StatusCode.INTERNAL, f"the call is broken: {error}") from error

    async def _next_request(self, requests: AsyncIterator[Frames]) -> Frames | None:
        """Return the next request of a client. None if there is none or the server is stopping."""
        if self._stopping:
            return None
        with trio.CancelScope() as scope:
            self._taking.add(scope)
            try:
                return await anext(requests, None)
            finally:
                self._taking.discard(scope)
        return None

    async def _wait_ready(self, stream: bytes, partition_id: int) -> str | None:
        """Wait until PublishAsync can send messages to a partition. Returns the reason if that fails. Raises
        _StoppingError if the server stops before."""
        with self._until_stop():
            try:
                await self._pausing.ready(stream.decode(), partition_id)
            except MetadataError as error:
                return error.text
            except NoRoomError as error:
                return str(error)
        return None

    @contextmanager
    def _until_stop(self) -> Iterator[None]:
        """Let PublishAsync wait. Raises _StoppingError if the server stops before the block ends."""
        if self._stopping:
            raise _StoppingError
        with trio.CancelScope() as scope:
            self._taking.add(scope)
            try:
                yield
            finally:
                self._taking.discard(scope)
        if scope.cancelled_caught:
            raise _StoppingError

    async def _send_answers(self, call: Call, request: Request) -> None:
        """Send the available answers, until the call is closing and none are left."""
        while True:
            answers = call.messages.take_answers()
            if answers:
                await request.send(Frames(answers))
                call.note_progress()
            elif call.closing:
                return
            else:
                call.messages.outlet = request.outlet
                await call.news.wait()
                call.messages.outlet = None

    # -- consumer groups -------------------------------------------------------------------------------

    async def JoinConsumerGroup(
        self, input_message: api_pb2.JoinConsumerGroupRequest, request: Request
    ) -> api_pb2.JoinConsumerGroupResponse:
        group = await self._groups.join(
            input_message.groupId,
            input_message.consumerId,
            input_message.streams,
            instance=input_message.instance,
            replace=input_message.replace,
        )
        return api_pb2.JoinConsumerGroupResponse(
            coordinator=group.coordinator,
            epoch=group.epoch,
            consumerTimeout=self._groups.consumer_timeout,
            coordinatorTimeout=self._groups.coordinator_timeout,
        )

    async def LeaveConsumerGroup(
        self, input_message: api_pb2.LeaveConsumerGroupRequest, request: Request
    ) -> api_pb2.LeaveConsumerGroupResponse:
        await self._groups.leave(input_message.groupId, input_message.consumerId, input_message.instance)
        return api_pb2.LeaveConsumerGroupResponse()

    async def FetchConsumerGroupAssignments(
        self, input_message: api_pb2.FetchConsumerGroupAssignmentsRequest, request: Request
    ) -> api_pb2.FetchConsumerGroupAssignmentsResponse:
        await self._groups.learn_epoch(input_message.groupId, input_message.epoch)
        member = self._groups.assignments(
            input_message.groupId,
            input_message.consumerId,
            input_message.epoch,
            input_message.instance,
        )
        if input_message.HasField("start"):
            await self._group_starts.store(input_message.groupId, member.share, input_message.start)
        response = api_pb2.FetchConsumerGroupAssignmentsResponse(epoch=input_message.epoch)
        for stream, partitions in member.share.items():
            if partitions:
                response.assignments.add(stream=stream, partitions=partitions)
        return response

    async def ReportConsumerGroupCoordinator(
        self, input_message: api_pb2.ReportConsumerGroupCoordinatorRequest, request: Request
    ) -> api_pb2.ReportConsumerGroupCoordinatorResponse:
        await self._groups.report(
            input_message.groupId,
            input_message.consumerId,
            input_message.coordinator,
            input_message.epoch,
        )
        return api_pb2.ReportConsumerGroupCoordinatorResponse()


def _message_of(
    request: api_pb2.PublishRequest | api_pb2.PublishToSubjectRequest, subject: str
) -> api_pb2.Message:
    """Return the message that a request publishes."""
    return api_pb2.Message(
        key=request.key,
        value=request.value,
        subject=subject,
        headers=request.headers,
        ackInbox=request.ackInbox,
        correlationId=request.correlationId,
        ackPolicy=request.ackPolicy,
    )


def _readonly(stream: str, partition_id: int) -> RpcFailedError:
    """Return the status for a publish to a readonly partition."""
    return rpc_error(
        StatusCode.FAILED_PRECONDITION,
        f"partition {partition_id} of stream {stream!r} is readonly; SetStreamReadonly makes it writable",
    )

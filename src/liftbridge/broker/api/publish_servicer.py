"""The RPCs of `proto.API` that publish: `Publish`, `PublishAsync` and `PublishToSubject`.

Tests: tests/server/test_server_publish.py, tests/conformance/test_statuses.py.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import trio

from liftbridge._wire import explain_refusal
from liftbridge.broker.api.ack_inboxes import AckInboxes
from liftbridge.broker.authz.access import Access
from liftbridge.broker.cluster.part import Metadata
from liftbridge.broker.partitions.part import Partitions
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
from liftbridge.broker.parts import Parts
from liftbridge.broker.quotas.part import Quotas
from liftbridge.broker.quotas.publishing import PacedCall
from liftbridge.grpc_messages import message_frame
from liftbridge.metadata.errors import MetadataError
from liftbridge.metadata.mirrors import refuse_mirror
from liftbridge.metadata.model import Stream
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
# `PublishAsync` has its own error codes, while `Publish` uses the status of the call. There, a wrong offset
# is UNKNOWN, as in the original Liftbridge. Temporary errors are UNKNOWN too, because clients retry those.
_STATUS_OF_PUBLISH: dict[int, StatusCode] = {
    api_pb2.PublishAsyncError.BAD_REQUEST: StatusCode.INVALID_ARGUMENT,
    api_pb2.PublishAsyncError.INTERNAL: StatusCode.INTERNAL,
    api_pb2.PublishAsyncError.READONLY: StatusCode.FAILED_PRECONDITION,
    api_pb2.PublishAsyncError.ENCRYPTION_FAILED: StatusCode.INTERNAL,
}


class _StoppingError(Exception):
    """The server stops, so it takes no more messages of a call."""


class PublishServicer(api_grpc.APIServicer):
    """The base class of `ApiServicer`."""

    def __init__(self, parts: Parts) -> None:
        self._config = config = parts.config
        self._controller = controller = parts[Metadata].controller
        self._streams = streams = parts[Partitions].streams
        self._publisher = parts[Partitions].publisher
        self._retentions = parts[Partitions].retentions
        self._pausing = parts[Partitions].pausing
        self._authorizer = authorizer = parts[Access].authorizer
        self._quotas = parts[Quotas]
        self._publish_quotas = parts[Quotas].publishing
        self._inboxes = AckInboxes(config.clustering.namespace, controller.state, streams.routes, authorizer)
        self._stopping = False
        self._taking: set[trio.CancelScope] = set()  # PublishAsync calls that wait for requests
        self._publishing = 0
        self._published = trio.Event()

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

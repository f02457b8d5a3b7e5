"""Serves `Publish`, `Append` and `PublishToSubject` in a task.

Most calls of the first two need none (`inline.py`). They come here if their request has to wait, or has not
arrived in one read.

Tests: tests/system/server/test_server_publish.py, tests/system/conformance/test_statuses.py.
"""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial

from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.cluster.health.monitor import HealthService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.publishing.ack_inboxes import AckInboxValidator
from liftbridge.broker.publishing.calls import SHUTTING_DOWN, ClientCalls, ServerStoppingError, TaskCall
from liftbridge.broker.publishing.waits import PublishWaiter, wait_finished
from liftbridge.broker.quotas.publishing import charge_of
from liftbridge.broker.quotas.service import QuotaService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.core.metadata.mirrors import refuse_mirror
from liftbridge.core.metadata.validation import belongs_to_servers, check_publish_subject, shown
from liftbridge.native._wire import (
    AckInboxUnchecked,
    AckRouter,
    MessageCollectingSink,
    MetadataUnconfirmed,
    PublishCall,
    PublishCallKind,
    QuotaExceeded,
)
from liftbridge.net.nats.subscriber import NatsPermissionError
from liftbridge.net.rpc import CallContext, EncodedGrpcMessages, RpcFailedError, RpcRequest, rpc_error
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import PREFIX_SIZE, message_frame
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

# The response to a publish without an ack, with its length prefix.
NO_ACK = message_frame(api_pb2.PublishResponse().SerializeToString())

_Error = api_pb2.PublishAsyncError
# Maps the error codes of `PublishAsync`, which the publish pipeline uses, to the gRPC status of a unary call.
# All other codes become UNKNOWN: a wrong expected offset, as in the original Liftbridge, and temporary
# errors, because clients retry on UNKNOWN.
_STATUS_OF_ERROR: dict[int, Reason] = {
    _Error.BAD_REQUEST: Reason.INVALID_ARGUMENT,
    _Error.NOT_FOUND: Reason.NOT_FOUND,
    _Error.READONLY: Reason.FAILED_PRECONDITION,
    _Error.ENCRYPTION_FAILED: Reason.INTERNAL,
    _Error.PERMISSION_DENIED: Reason.PERMISSION_DENIED,
}

_UNARY = PublishCallKind.UNARY_CALL


class _AckInboxSubscriber:
    """A NATS subscriber that passes acks from a client-chosen inbox to the client's publish call."""

    def __init__(self, router: AckRouter, call: PublishCall) -> None:
        self._router = router
        self.sink = MessageCollectingSink(self)
        self._call = call

    def on_messages(self) -> None:
        for _, _, payload in self.sink.take():
            if self._call.responses.outstanding:
                self._router.deliver(self._call, payload)


class UnaryPublishHandler:
    """The handler of the publish RPCs that have one request and one response."""

    def __init__(self, services: ServiceRegistry, calls: ClientCalls) -> None:
        self._calls = calls
        self._namespace = services.config.clustering.namespace
        self._state = services[ClusterService].controller.state
        self._publisher = services[PartitionService].publisher
        self._retentions = services[PartitionService].retentions
        self._health = services[HealthService]
        self._waiter = PublishWaiter(services)
        self._quotas = services[QuotaService]
        self._inboxes = AckInboxValidator(
            self._namespace, self._state, self._publisher.routes, services[AccessControlService].authorizer
        )

    async def publish(
        self, message: api_pb2.PublishRequest | api_pb2.AppendRequest, request: RpcRequest
    ) -> EncodedGrpcMessages:
        """Serve a `Publish` or an `Append`."""
        is_append = isinstance(message, api_pb2.AppendRequest)
        call = TaskCall(self._publisher, PublishCallKind.APPEND_CALL if is_append else _UNARY)
        self._calls.set_caller(call.pipeline, request.context)
        return await self._publish_one(call, message, request)

    async def publish_to_subject(
        self, input_message: api_pb2.PublishToSubjectRequest, request: RpcRequest
    ) -> EncodedGrpcMessages:
        subject = input_message.subject
        try:
            check_publish_subject(subject.encode())
        except MetadataError as error:
            raise rpc_error(Reason.UNKNOWN, error.text) from error
        if belongs_to_servers(subject, self._namespace):
            text = f"subject {shown(subject)} belongs to the servers of this cluster"
            raise rpc_error(Reason.PERMISSION_DENIED, text)
        request.rest_not_run = True
        if input_message.headers:
            self._retentions.check(input_message.headers, self._publisher.paths.recorders(subject))
        if (quotas := self._quotas.publishing) is not None:
            await quotas.wait(request.context, input_message.ByteSize(), self._quotas.recorders(subject))
        await wait_finished(self._publisher.paths.unordered_parts(subject))
        message = api_pb2.PublishRequest(
            key=input_message.key,
            value=input_message.value,
            headers=input_message.headers,
            ackInbox=input_message.ackInbox,
            correlationId=input_message.correlationId,
            ackPolicy=input_message.ackPolicy,
            expectedOffset=-1,  # no condition; the default would demand offset 0
        )
        call = TaskCall(self._publisher, _UNARY)
        # The response has the same encoding as that of `Publish`.
        return await self._publish_one(call, message, request, subject)

    async def _publish_one(
        self,
        call: TaskCall,
        message: api_pb2.PublishRequest | api_pb2.AppendRequest,
        request: RpcRequest,
        subject: str = "",
    ) -> EncodedGrpcMessages:
        """Publish the message of a unary call, to `subject` if one is given, and close `call`.

        Waits for the ack of an append, and of a message that requests one if the client has set a deadline.
        """
        pipeline = call.pipeline
        pipeline.silent = not request.context.has_deadline and pipeline.kind is _UNARY
        if subject:
            pipeline.use_subject(subject.encode(), self._publisher.paths.plain_recorders(subject))
        with ExitStack() as cleanup:
            cleanup.callback(call.close)
            wait = partial(self._wait, call, message, request, cleanup)
            request.rest_not_run = True
            try:
                await self._calls.feed(call, memoryview(message_frame(message.SerializeToString())), wait)
            except ServerStoppingError:
                raise rpc_error(Reason.UNAVAILABLE, SHUTTING_DOWN) from None
            request.rest_not_run = not pipeline.published
            if subject:
                self._publisher.paths.mark_in_nats(subject)
                if pipeline.published:
                    self._count_for_recorders(request.context, subject, message.ByteSize())
            await call.wait_answered()
        if call.responses.failed:
            raise self.status_of(pipeline, call.responses.take_answers(), message.stream)
        return EncodedGrpcMessages(call.responses.take_answers() or NO_ACK)

    def _count_for_recorders(self, context: CallContext, subject: str, size: int) -> None:
        """Count a message of `PublishToSubject` in each stream that records its subject."""
        counter = self._calls.publishers.counter(context)
        for name in self._publisher.paths.recorders(subject):
            if (stream := self._state.streams.get(name)) is not None:
                counter.add(stream.stream_id.bytes, 1, size)
        counter.end_batch()

    async def _wait(
        self,
        call: TaskCall,
        message: api_pb2.PublishRequest | api_pb2.AppendRequest,
        request: RpcRequest,
        cleanup: ExitStack,
    ) -> None:
        match wait := call.pipeline.wait:
            case QuotaExceeded():
                assert self._quotas.publishing is not None
                await self._quotas.publishing.take(request.context, charge_of(wait), message.ByteSize())
                wait.resume()
            case AckInboxUnchecked():
                assert isinstance(message, api_pb2.PublishRequest), "an append names no ack inbox"
                self._inboxes.check(message.ackInbox, request.context)
                if wait.via_nats and not call.pipeline.silent and message.ackPolicy != api_pb2.NONE:
                    await self._subscribe_to_inbox(call, message.ackInbox, cleanup)
                wait.resume()
            case MetadataUnconfirmed():
                await self._waiter.wait_or_fail(call, request.outlet.connection)
            case _:
                await self._waiter.wait(call, request.outlet.connection)

    async def _subscribe_to_inbox(self, call: TaskCall, inbox: str, cleanup: ExitStack) -> None:
        subscriptions = self._publisher.connection.subscriptions
        subscriber = _AckInboxSubscriber(self._publisher.router, call.pipeline)
        try:
            sid = await subscriptions.subscribe(inbox, subscriber.sink)
        except NatsPermissionError as error:
            raise rpc_error(Reason.UNKNOWN, str(error)) from error
        cleanup.callback(subscriptions.unsubscribe, sid)

    def status_of(self, call: PublishCall, answer: bytes, stream: str) -> RpcFailedError:
        """Convert an error response of the pipeline to the status of a unary call.

        The stream name is added only for unary calls. Clients of the original Liftbridge match on the error
        text of `PublishAsync`, and a stream name in that text could cause a false match.
        """
        error = api_pb2.PublishResponse.FromString(answer[PREFIX_SIZE:]).asyncError
        status = _STATUS_OF_ERROR.get(error.code, Reason.UNKNOWN)
        text = error.message
        # An error without a specific reason has the name of its code, which differs in a unary call.
        reason = Reason.__members__.get(error.reasonCode, status)
        if reason is Reason.UNAUTHENTICATED:
            return rpc_error(reason, text)
        if reason is reason.code:
            reason = status
        if reason is Reason.KEY_CONFLICT:
            conflict = rpc_error(reason, text)
            conflict.status.newest_offset = error.newestOffset
            return conflict
        if call.responses.lost or (reason is Reason.OUTCOME_UNKNOWN and self._health.cut_off is not None):
            status = Reason.DEADLINE_EXCEEDED  # clients then treat it like an ack timeout
        elif error.code == _Error.NOT_FOUND:
            if not stream:
                return rpc_error(Reason.INVALID_ARGUMENT, "a publish needs the name of a stream")
            text += f" in stream {shown(stream)}" if stream in self._state.streams else f": {shown(stream)}"
        elif error.code == _Error.READONLY and stream in self._state.streams:
            try:
                refuse_mirror(self._state.streams[stream], "it is readonly")
            except MetadataError as mirror:
                return rpc_error(Reason.READONLY, mirror.text)
        return rpc_error(reason, text, status)

"""The publish RPCs: `Publish`, `PublishAsync`, `PublishBatches`, `PublishToSubject`, `Append`.

All of them pass their requests to the publish pipeline (native/wire/publish.pxi), which validates, sends and
answers them. This normally happens inline while the socket is read, without waking a task. If a request has
to wait for something (a `PublishWaitReason`), the pipeline stops before it; the call's task then waits
(`publishing/waits.py`) and feeds the request again.

Invariant: the task of a call and the reader of its socket never publish at the same time.

Tests: tests/system/server/test_server_publish.py, tests/system/conformance/test_statuses.py.
"""

from __future__ import annotations

import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

import trio

from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.cluster.health.monitor import HealthService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.publishing.ack_inboxes import AckInboxValidator
from liftbridge.broker.publishing.publishers import PublisherRegistry
from liftbridge.broker.publishing.service import PublishService
from liftbridge.broker.publishing.supervisor import LaneSupervisor, failure_of
from liftbridge.broker.publishing.waits import (
    CallWakeups,
    PublishWaiter,
    TaskCall,
    wait_finished,
    wait_until,
)
from liftbridge.broker.quotas.publishing import PublishThrottle
from liftbridge.broker.quotas.service import QuotaService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.core.metadata.mirrors import refuse_mirror
from liftbridge.core.metadata.validation import belongs_to_servers, check_publish_subject, shown
from liftbridge.native._wire import (
    AckRouter,
    MessageCollectingSink,
    PublishCall,
    PublishCallKind,
    PublisherCounter,
    PublishWaitReason,
)
from liftbridge.net.nats.subscriber import NatsPermissionError
from liftbridge.net.rpc import (
    CallContext,
    EncodedGrpcMessages,
    InlineUnaryCall,
    RpcFailedError,
    RpcRequest,
    inline,
    raw_requests,
    rpc_error,
)
from liftbridge.proto import api_grpc, api_pb2
from liftbridge.protocol.grpc_messages import PREFIX_SIZE, message_frame
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.wakeup import Wakeup

# How long a call that has to end waits for outstanding acks. A shutdown closes all calls after one second.
LAST_ACKS_TIMEOUT = 0.8
SHUTTING_DOWN = "the server is shutting down"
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

Owner = TypeVar("Owner")


class _ServerStoppingError(Exception):
    """The server is shutting down and accepts no more messages on this call."""


class _InlinePublishCallback:
    """Holds the callback that sends the response to an inline `Publish` call, which has no task."""

    __slots__ = ("answered",)
    answered: Callable[[], None]


class _CachedPermissions(NamedTuple):
    """The permissions, quota meter and counter that the inline calls on one connection share.

    They can be reused until the time `until`, by calls with the same gRPC `metadata`, as long as the route
    table is still at `version`.
    """

    template: PublishCall[None]
    metadata: object
    version: int
    until: float


class _AckInboxSubscriber:
    """A NATS subscriber that passes acks from a client-chosen inbox to the client's publish call."""

    def __init__(self, router: AckRouter, call: PublishCall[Any]) -> None:
        self._router = router
        self.sink = MessageCollectingSink(self)
        self._call = call

    def on_messages(self) -> None:
        for _, _, payload in self.sink.take():
            if self._call.responses.outstanding:
                self._router.deliver(self._call, payload)


class PublishServicer(api_grpc.APIServicer):
    """The publish RPCs of `proto.API`, as the base class of `ApiServicer`."""

    def __init__(self, services: ServiceRegistry, publishers: PublisherRegistry) -> None:
        self._publishers = publishers
        partitions = services[PartitionService]
        self._namespace = services.config.clustering.namespace
        self._state = services[ClusterService].controller.state
        self._publisher = partitions.publisher
        self._supervisor = services[PublishService].supervisor
        self._retentions = partitions.retentions
        self._fitness = services[HealthService]
        self._waiter = PublishWaiter(services)
        self._authorizer = services[AccessControlService].authorizer
        self._quotas = services[QuotaService]
        self._inboxes = AckInboxValidator(
            self._namespace, self._state, self._publisher.routes, self._authorizer
        )
        self._inline_callers = WeakKeyDictionary[object, _CachedPermissions]()  # by connection
        # Without authorization and quotas, the inline calls of a connection share only this.
        self._inline_counters = WeakKeyDictionary[object, PublisherCounter]()
        self._stopping = False
        self._waiting: set[trio.CancelScope] = set()  # see `_until_stop`
        self._publishing = 0  # open streaming calls
        self._call_ended = Wakeup()

    # -- the pipeline ----------------------------------------------------------------------------------

    def _open(self, owner: Owner, context: CallContext, kind: PublishCallKind) -> PublishCall[Owner]:
        """Open a pipeline call that publishes to streams, with authorization and quotas attached."""
        call = self._publisher.open(owner, kind)
        call.counter = self._publishers.counter(context)
        if self._authorizer is not None:
            call.restrict(self._authorizer.permit(context), self._authorizer.permitted_routes(context))
        if self._quotas.publishing is not None:
            call.meter = self._quotas.publishing.meter(context)
        return call

    async def _feed(
        self,
        call: TaskCall,
        frames: memoryview,
        wait: Callable[[], Awaitable[tuple[Reason, str] | None]],
    ) -> None:
        """Publish the requests in `frames`.

        If a request cannot be published yet, `wait` is called. It returns None once the request can proceed,
        or the reason and text of its error. Raises ValueError if the frames are not PublishRequests, and
        _ServerStoppingError at shutdown.
        """
        wakeups = call.responses.owner
        assert wakeups is not None
        failure = None
        while frames:
            try:
                frames = frames[await self._publisher.feed(call, frames, failure) :]
            finally:
                wakeups.answers.set()  # send the error responses of refused requests
            failure = None
            if frames:
                with self._until_stop():
                    await trio.lowlevel.checkpoint()
                    failure = await wait()
        call.limit_checked = call.metadata_checked = False

    @contextmanager
    def _until_stop(self) -> Iterator[None]:
        """Run a block that waits, and interrupt it with _ServerStoppingError when the server shuts down."""
        if self._stopping:
            raise _ServerStoppingError
        with trio.CancelScope() as scope:
            self._waiting.add(scope)
            try:
                yield
            finally:
                self._waiting.discard(scope)
        if scope.cancelled_caught:
            raise _ServerStoppingError

    async def finish_publishing(self) -> None:
        """Stop accepting messages on streaming calls, and wait for those calls to finish."""
        self._stopping = True
        for scope in self._waiting:
            scope.cancel()
        while self._publishing:
            await self._call_ended.wait()

    # -- unary calls -----------------------------------------------------------------------------------

    def _begin_publish(self, request: bytes, rpc: InlineUnaryCall, kind: PublishCallKind = _UNARY) -> bool:
        """Try to serve a `Publish` or an `Append` inline, without starting a task.

        Returns False if the request has to wait for anything other than its ack, and so needs a task.
        """
        owner = _InlinePublishCallback()
        call = self._open_inline(owner, rpc, kind)
        if call is None:
            return False
        call.silent = rpc.timeout is None and kind is _UNARY
        owner.answered = partial(self._end_publish, rpc, call)
        rpc.on_end = close = partial(self._publisher.router.close, call)
        if not call.offer(request):
            rpc.on_end = None
            close()
            return False
        if call.responses.outstanding:
            rpc.on_late = partial(_missing_ack_reason, call, self._supervisor)
        elif not rpc.ended:
            self._end_publish(rpc, call, request)
        return True

    def _open_inline(
        self, owner: Owner, rpc: InlineUnaryCall, kind: PublishCallKind
    ) -> PublishCall[Owner] | None:
        """Open a pipeline call, or return None if the client must be authenticated first."""
        authorizer = self._authorizer
        version = self._publisher.routes.version
        if authorizer is None and self._quotas.publishing is None:
            if (counter := self._inline_counters.get(rpc.connection)) is None:
                counter = self._inline_counters[rpc.connection] = self._publishers.counter(rpc.context)
            call = self._publisher.open(owner, kind)
            call.counter = counter
            return call
        caller = self._inline_callers.get(rpc.connection)
        if not (
            caller
            and caller.version == version
            and caller.metadata == rpc.head.metadata
            and time.time() < caller.until
        ):
            context = rpc.context
            if authorizer is not None and not authorizer.client_of(context):
                return None
            template = self._open(None, context, _UNARY)
            self._publisher.router.close(template)
            until = math.inf if authorizer is None else authorizer.reusable_until()
            caller = self._inline_callers[rpc.connection] = _CachedPermissions(
                template, context.metadata, version, until
            )
        call = self._publisher.open(owner, kind)
        call.inherit(caller.template)
        return call

    def _end_publish(self, rpc: InlineUnaryCall, call: PublishCall[Any], request: bytes = b"") -> None:
        """Answer an inline call. Its request is not kept while it waits for the ack."""
        answer = call.responses.take_answers()
        if call.responses.failed:
            stream = call.stream if call.published else api_pb2.PublishRequest.FromString(request).stream
            rpc.fail(self._failure(call, answer, stream), not_run=not call.published)
        else:
            rpc.respond(answer or NO_ACK)

    @inline(_begin_publish)
    async def Publish(
        self, input_message: api_pb2.PublishRequest, request: RpcRequest
    ) -> EncodedGrpcMessages:
        call = self._open(CallWakeups(), request.context, _UNARY)
        return await self._publish_one(call, input_message, request)

    @inline(partial(_begin_publish, kind=PublishCallKind.APPEND_CALL))
    async def Append(self, input_message: api_pb2.AppendRequest, request: RpcRequest) -> EncodedGrpcMessages:
        call = self._open(CallWakeups(), request.context, PublishCallKind.APPEND_CALL)
        return await self._publish_one(call, input_message, request)

    async def PublishToSubject(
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
        call = self._publisher.open(CallWakeups(), _UNARY)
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
        wakeups = call.responses.owner
        assert wakeups is not None
        call.silent = not request.context.has_deadline and call.kind is _UNARY
        if subject:
            call.use_subject(subject.encode(), self._publisher.paths.plain_recorders(subject))
        with ExitStack() as cleanup:
            cleanup.callback(self._publisher.router.close, call)
            wait = partial(self._wait_unary, call, message, request, cleanup)
            request.rest_not_run = True
            try:
                await self._feed(call, memoryview(message_frame(message.SerializeToString())), wait)
            except _ServerStoppingError:
                raise rpc_error(Reason.UNAVAILABLE, SHUTTING_DOWN) from None
            request.rest_not_run = not call.published
            if subject:
                self._publisher.paths.mark_in_nats(subject)
                if call.published:
                    self._count_for_recorders(request.context, subject, message.ByteSize())
            while call.responses.outstanding:
                await wakeups.answers.wait()
        if call.responses.failed:
            raise self._failure(call, call.responses.take_answers(), message.stream)
        return EncodedGrpcMessages(call.responses.take_answers() or NO_ACK)

    def _count_for_recorders(self, context: CallContext, subject: str, size: int) -> None:
        """Count a message of `PublishToSubject` in each stream that records its subject."""
        counter = self._publishers.counter(context)
        for name in self._publisher.paths.recorders(subject):
            if (stream := self._state.streams.get(name)) is not None:
                counter.add(stream.stream_id.bytes, 1, size)
        counter.end_batch()

    async def _wait_unary(
        self,
        call: PublishCall[Any],
        message: api_pb2.PublishRequest | api_pb2.AppendRequest,
        request: RpcRequest,
        cleanup: ExitStack,
    ) -> tuple[Reason, str] | None:
        context = request.context
        if call.wait_reason is PublishWaitReason.QUOTA_EXCEEDED:
            assert self._quotas.publishing is not None and call.meter is not None
            await self._quotas.publishing.take(context, call.meter.due, message.ByteSize())
            call.meter.mark_paid()
        elif call.wait_reason is PublishWaitReason.ACK_INBOX_UNCHECKED:
            assert isinstance(message, api_pb2.PublishRequest), "an append names no ack inbox"
            self._inboxes.check(message.ackInbox, context)
            goes_through_nats = call.wait_detail
            if goes_through_nats and not call.silent and message.ackPolicy != api_pb2.NONE:
                connection = self._publisher.connection
                subscriber = _AckInboxSubscriber(self._publisher.router, call)
                try:
                    sid = await connection.subscriptions.subscribe(message.ackInbox, subscriber.sink)
                except NatsPermissionError as error:
                    raise rpc_error(Reason.UNKNOWN, str(error)) from error
                cleanup.callback(connection.subscriptions.unsubscribe, sid)
            call.inbox_checked = True
        elif call.wait_reason is PublishWaitReason.METADATA_UNCONFIRMED:
            return await self._wait_until_unblocked(call, request)
        else:
            await self._waiter.wait(call, request.outlet.connection)
        return None

    def _failure(self, call: PublishCall[Any], answer: bytes, stream: str) -> RpcFailedError:
        """Convert an error response of the pipeline to the status of a unary call.

        The stream name is added only for unary calls. Released clients match on the error text of
        `PublishAsync`, and a stream name in that text could cause a false match.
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
        if call.responses.lost or (reason is Reason.OUTCOME_UNKNOWN and self._fitness.cut_off is not None):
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

    # -- streaming calls -------------------------------------------------------------------------------

    @raw_requests
    async def PublishAsync(
        self, input_messages: AsyncIterator[EncodedGrpcMessages], request: RpcRequest
    ) -> None:
        await self._serve_stream(input_messages, request, PublishCallKind.STREAM_CALL)

    @raw_requests
    async def PublishBatches(
        self, input_messages: AsyncIterator[EncodedGrpcMessages], request: RpcRequest
    ) -> None:
        await self._serve_stream(input_messages, request, PublishCallKind.BATCH_CALL)

    async def _serve_stream(
        self, input_messages: AsyncIterator[EncodedGrpcMessages], request: RpcRequest, kind: PublishCallKind
    ) -> None:
        wakeups = CallWakeups()
        call = self._open(wakeups, request.context, kind)
        responses = call.responses
        responses.flow = request.inlet.flow
        closing = trio.Event()
        self._publishing += 1
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_send_answers, call, wakeups, request, closing)
                with wakeups.reading:
                    await self._take_requests(call, input_messages, request)
                await self._finish_responses(call)
                closing.set()
                wakeups.answers.set()
        finally:
            self._publisher.router.close(call)
            self._publishing -= 1
            self._call_ended.set()
            if self._authorizer is not None:
                self._authorizer.audit_denied_messages(request.context, call.denied)
        if self._stopping:
            request.rest_not_run = not responses.has_unanswered
            raise rpc_error(
                Reason.UNAVAILABLE,
                "the server is shutting down; every acknowledged message is stored",
            )
        if responses.end_cause is not None and (wakeups.reading.cancelled_caught or responses.has_unanswered):
            reason, cause = responses.end_cause
            request.rest_not_run = not responses.has_unanswered
            status = Reason.UNAUTHENTICATED if reason == Reason.UNAUTHENTICATED else Reason.UNAVAILABLE
            raise rpc_error(status, f"{cause}; open a new call, and resend in order what is not acked")

    async def _finish_responses(self, call: TaskCall) -> None:
        """Wait for the results of a call that takes no more requests, for as long as they are of use."""
        responses = call.responses
        responses.end_requests(_end_cause(call) or SHUTTING_DOWN)
        with suppress(_ServerStoppingError), self._until_stop():
            await wait_until(call, lambda: responses.is_settled or responses.has_unanswered)
        with trio.move_on_after(LAST_ACKS_TIMEOUT):
            await wait_until(call, lambda: responses.is_settled)
        responses.give_up(_end_cause(call) or "the server stopped before the ack came")

    async def _take_requests(
        self,
        call: TaskCall,
        received: AsyncIterator[EncodedGrpcMessages],
        request: RpcRequest,
    ) -> None:
        """Publish requests until the client has sent its last one or the server shuts down."""
        wait = partial(self._wait_async, call, request, PublishThrottle(request))
        request.inlet.inline_handler = call  # the socket reader publishes inline while this task is idle
        try:
            while True:
                with self._until_stop():
                    frames = await anext(received, None)
                if frames is None:
                    break
                await self._feed(call, memoryview(frames.take()), wait)
        except _ServerStoppingError:
            pass  # the client sends the rest to another server
        except ValueError as error:
            raise rpc_error(
                Reason.INTERNAL, f"a request is malformed, so the call is broken: {error}"
            ) from error
        finally:
            request.inlet.inline_handler = None

    async def _wait_async(
        self, call: TaskCall, request: RpcRequest, pace: PublishThrottle
    ) -> tuple[Reason, str] | None:
        if call.wait_reason is PublishWaitReason.QUOTA_EXCEEDED:
            assert call.meter is not None
            await pace.take(call.meter.due, call.blocked[2])
            call.meter.mark_paid()
            return None
        return await self._wait_until_unblocked(call, request)

    async def _wait_until_unblocked(self, call: TaskCall, request: RpcRequest) -> tuple[Reason, str] | None:
        try:
            await self._waiter.wait(call, request.outlet.connection)
        except MetadataError as error:
            return failure_of(error)
        return None


async def _send_answers(
    call: PublishCall[Any], wakeups: CallWakeups, request: RpcRequest, closing: trio.Event
) -> None:
    """Send responses as they become available, until the call is closing and none are left."""
    while True:
        if (answers := EncodedGrpcMessages(call.responses.take_answers())).data:
            await request.send(answers)
            wakeups.progress.set()
        elif closing.is_set():
            return
        else:
            call.responses.outlet = request.outlet
            await wakeups.answers.wait()
            call.responses.outlet = None


def _end_cause(call: TaskCall) -> str:
    return "" if call.responses.end_cause is None else call.responses.end_cause[1]


def _missing_ack_reason(call: PublishCall[Any], supervisor: LaneSupervisor) -> str:
    """Explain why a unary call has received no ack, or return "" if the cause is unknown."""
    return next(map(supervisor.explain_timeout, call.responses.busy_lanes()), "")

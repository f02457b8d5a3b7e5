"""What a publisher does with the server's responses: it settles a message, or has it resent.

Invariant: a rejection affects only the rejected message, unless it shows that the call's token has expired.
"""

from __future__ import annotations

import math

import anyio
import anyio.lowlevel

from liftbridge.client._connections.retries import is_temporary
from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._publish.calls import MainCallState, PublishCall
from liftbridge.client._publish.future import BatchAcks, PublishFuture
from liftbridge.client._publish.outbox import Outbox, PublisherSettings
from liftbridge.client._publish.partitioners import PartitionChooser
from liftbridge.client._publish.single import (
    STALE_PARTITION_STATUSES,
    final_error,
    is_outcome_unknown,
    may_have_stored,
    unknown_outcome,
)
from liftbridge.client._publish.timeouts import AckTimeouts
from liftbridge.client._util.hooks import report
from liftbridge.client.errors import (
    IncorrectOffsetError,
    MessageTooLargeError,
    NotFoundError,
    PartitionReadonlyError,
    PermissionDeniedError,
    PublishError,
    Reason,
    RpcError,
    StatusCode,
    UnauthenticatedError,
)
from liftbridge.client.values import AckPolicy, ack_of
from liftbridge.proto import api_pb2

_decode_response = api_pb2.PublishResponse.FromString
_decode_batch_response = api_pb2.PublishBatchResponse.FromString
_Code = api_pb2.PublishAsyncError
_ASYNC_ERRORS: dict[int, tuple[type[RpcError], StatusCode]] = {
    _Code.BAD_REQUEST: (PublishError, StatusCode.INVALID_ARGUMENT),
    _Code.NOT_FOUND: (NotFoundError, StatusCode.NOT_FOUND),
    _Code.INTERNAL: (PublishError, StatusCode.INTERNAL),
    _Code.READONLY: (PartitionReadonlyError, StatusCode.FAILED_PRECONDITION),
    _Code.INCORRECT_OFFSET: (IncorrectOffsetError, StatusCode.UNKNOWN),
    _Code.ENCRYPTION_FAILED: (PublishError, StatusCode.INTERNAL),
    _Code.PERMISSION_DENIED: (PermissionDeniedError, StatusCode.PERMISSION_DENIED),
}
# Rejections after which only a message with a sequence number can be resent safely.
_RESEND_IF_NUMBERED = (Reason.EARLIER_MESSAGES_MISSING, Reason.NATS_UNAVAILABLE, Reason.OUTCOME_UNKNOWN)


class ResponseHandler:
    """Applies the acks, rejections and quota notices of a publisher's calls to its outbox."""

    def __init__(
        self,
        router: RpcRouter,
        settings: PublisherSettings,
        outbox: Outbox,
        main: MainCallState,
        partitions: PartitionChooser,
        timeouts: AckTimeouts,
    ) -> None:
        self._router = router
        self._settings = settings
        self._outbox = outbox
        self._main = main
        self._partitions = partitions
        self._timeouts = timeouts

    async def receive(self, call: PublishCall) -> None:
        """Handle the responses of a call, and raise RpcError when it ends."""
        handle = self._on_batch_response if call.has_batches else self._on_response
        while responses := await call.rpc.receive():
            for raw in responses:
                handle(call, raw)
            call.forget_settled()
            if self._outbox.moving:
                self._outbox.restart([key for key in self._outbox.moving if self._outbox.queues[key].settled])
            self._outbox.settled.wake()
            self._main.has_response = True
            if not call.to_leader:
                self._main.responded_at = self._router.tasks.now()
                self.end_for_renewal(call)
            if len(responses) > 1:  # more may be buffered, and then `receive` does not wait
                await anyio.lowlevel.checkpoint()
        self._outbox.fire_and_forget.confirm()
        if self._main.is_renewing:
            self._router.invalidate_token(call.rpc.token)
        raise RpcError.of(Reason.UNAVAILABLE, "the server has ended the publish call", may_have_run=True)

    def _on_response(self, call: PublishCall, raw: bytes) -> None:
        response = _decode_response(raw)
        ack = response.ack
        future = self._outbox.in_flight.get(response.correlationId or ack.correlationId)
        if future is not None and self._settings.options.on_published is not None:
            self._report([future], response.asyncError if response.HasField("asyncError") else None)
        if future is None:  # a late response, a quota delay notice, or a fire-and-forget rejection
            if response.HasField("delay"):
                self._timeouts.on_quota_delay(
                    response.delay.reason, response.delay.correlationId, self._outbox.in_flight
                )
            elif self._settings.policy is AckPolicy.NONE and response.HasField("asyncError"):
                self._on_fire_and_forget_refusal(response.correlationId, response.asyncError)
        elif response.HasField("asyncError"):
            self._on_refusal(call, future, response.asyncError)
        else:
            self._main.has_ack = True
            self._outbox.acknowledge([future], ack_of(ack, future.partition))

    def _on_batch_response(self, call: PublishCall, raw: bytes) -> None:
        response = _decode_batch_response(raw)
        batch = call.unanswered.pop(response.correlationId, None)
        if batch is not None and self._settings.options.on_published is not None:
            refusal = response.refusals[0].error if response.refusals else None
            self._report(batch, response.error if response.HasField("error") else refusal)
        if batch is None:  # a late response, or a quota delay notice
            if response.HasField("delay"):
                delayed = call.unanswered.get(response.delay.correlationId)
                first = delayed[0].correlation_id if delayed else ""
                self._timeouts.on_quota_delay(response.delay.reason, first, self._outbox.in_flight)
        elif len(batch) == 1 and (ack := response.ack).correlationId == batch[0].correlation_id:
            # This is the message's own ack, which is quicker to read than the lists.
            self._main.has_ack = True
            self._outbox.acknowledge(batch, ack_of(ack, batch[0].partition))
        elif self._acknowledge_batch(batch, response) < len(batch):
            errors = {index: refusal.error for refusal in response.refusals for index in refusal.indexes}
            if response.HasField("error"):
                errors = dict.fromkeys(range(len(batch)), response.error)
            for index, future in enumerate(batch):
                if index in errors and future.correlation_id in self._outbox.in_flight:
                    self._on_refusal(call, future, errors[index])

    def _report(self, request: list[PublishFuture], error: api_pb2.PublishAsyncError | None) -> None:
        """Tell the hook of an answered request. Only messages with sequence numbers record their time."""
        sent = request[0].sent
        report(
            self._settings.options.on_published,
            self._settings.stream,
            len(request),
            sum(future.bytes for future in request),
            0.0 if sent is None else anyio.current_time() - sent,
            None if error is None else self._refusal_of(error),
        )

    def _acknowledge_batch(self, batch: list[PublishFuture], response: api_pb2.PublishBatchResponse) -> int:
        """Settle the stored messages of a batch, and return their number."""
        acks = BatchAcks(response)
        count = len(acks.offsets) - acks.offsets.count(-1)
        self._outbox.acknowledge(batch, acks)
        if count:
            self._main.has_ack = True
        return count

    def _refusal_of(self, error: api_pb2.PublishAsyncError) -> RpcError:
        """Return the exception for a rejected message, and drop metadata that it shows to be stale."""
        kind, status = _ASYNC_ERRORS.get(error.code, (PublishError, StatusCode.UNKNOWN))
        if status in STALE_PARTITION_STATUSES:
            self._router.forget(self._settings.stream)
            self._partitions.expire()
        refusal = kind(status, error.message, reason=error.reasonCode)
        if refusal.reason == Reason.UNAUTHENTICATED:
            refusal.advice = UnauthenticatedError.advice
        return refusal

    def _on_fire_and_forget_refusal(self, correlation_id: str, error: api_pb2.PublishAsyncError) -> None:
        refusal = self._refusal_of(error)
        resend = self._outbox.fire_and_forget.refused(correlation_id, refusal)
        if resend is not None:
            # This flag makes the dispatcher half-close the call, so that the server still reports the
            # rejections of all messages sent so far.
            self._main.is_renewing = True
            self._outbox.in_flight[correlation_id] = resend
            self._outbox.refused.append(resend)
            self._outbox.outstanding += 1
            self._outbox.bytes += resend.bytes
            self._outbox.work.wake()

    def _on_refusal(self, call: PublishCall, future: PublishFuture, error: api_pb2.PublishAsyncError) -> None:
        refusal = self._refusal_of(error)
        future.may_be_stored |= may_have_stored(refusal)
        if self._main.has_ack and refusal.reason == Reason.UNAUTHENTICATED and self._router.renews_token:
            # Servers recheck the call's token for each message, and it has expired during the call.
            if call.to_leader:
                self._router.invalidate_token(call.rpc.token)
                raise refusal  # ends this leader's call; its messages are resent through any server
            self._main.is_renewing = True
            future.deadline = math.inf
            self._outbox.refused.append(future)
            return
        if refusal.reason == Reason.NATS_UNAVAILABLE and not call.to_leader:
            self._main.lacks_nats = True
        if refusal.reason == Reason.MESSAGE_TOO_LARGE:
            refusal = refusal.reworded(MessageTooLargeError)
        elif self._outbox.numbered and refusal.reason in _RESEND_IF_NUMBERED:
            queue = self._outbox.queues[future.partition]
            if refusal.reason == Reason.EARLIER_MESSAGES_MISSING:
                future.give_up = max(future.give_up, queue.retry_until)
            else:
                self._outbox.last_refusal = refusal.message
                if queue.leader is not None:
                    self._router.leader_failed(queue.leader)
            if anyio.current_time() < future.give_up:
                self._outbox.schedule_resend(future)
                return
            refusal = unknown_outcome(refusal)
        elif is_outcome_unknown(refusal) and not self._settings.at_least_once:
            refusal = unknown_outcome(refusal)
        elif (
            is_temporary(refusal)
            and (self._settings.at_least_once or refusal.reason == Reason.PUBLISH_AGAIN)
            and anyio.current_time() < future.give_up
        ):
            self._outbox.last_refusal = refusal.message
            self._outbox.schedule_resend(future)
            return
        self._outbox.settle(
            future, None, final_error(refusal, future.may_be_stored, numbered=self._outbox.numbered)
        )

    def end_for_renewal(self, call: PublishCall) -> None:
        """End the call if its token has expired and all its messages have a response.

        The next call uses a fresh token and resends the rejected messages.
        """
        if not self._main.is_renewing:
            return
        if self._settings.policy is AckPolicy.NONE:
            return  # without acks, a rejection may still arrive until the server ends the call
        unanswered = [future for future in self._outbox.in_flight.values() if not future.refused]
        if not set(unanswered) - set(self._outbox.refused):
            self._router.invalidate_token(call.rpc.token)
            raise RpcError.of(Reason.UNAVAILABLE, "the token is not valid any more")

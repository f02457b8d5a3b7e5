"""Publishing of a single message, and translation of the server's rejections into exceptions.

A message without an ack may or may not be stored. If it has a sequence number (`producers.py`), it is resent
and the server stores it only once. The original Liftbridge server knows no sequence numbers, so the client
then raises `UnknownOutcomeError`, unless the caller prefers a duplicate to a loss (`at_least_once`). A
message that certainly never reached a server is always resent.

The first attempt of a numbered message goes to the partition leader if a connection to it is open. All other
attempts go to any server.

Invariant: a message goes to a second partition only if it was certainly not stored in the first.

Tests: tests/client/test_client_keyed.py, tests/client/publish.
"""

from __future__ import annotations

from collections.abc import Callable

import anyio

from liftbridge.client._connections.retries import TRANSIENT, RetryBudget, is_temporary
from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._publish.partitioners import Partitioner, partition_for, stream_to_partition
from liftbridge.client._publish.producers import ProducerPool
from liftbridge.client._util.hooks import report
from liftbridge.client.errors import (
    AckTimeoutError,
    ConflictError,
    DeadlineExceededError,
    IncorrectOffsetError,
    MessageTooLargeError,
    PartitionReadonlyError,
    PublishError,
    Reason,
    RpcError,
    StatusCode,
    TlsError,
    UnknownOutcomeError,
)
from liftbridge.client.options import Options
from liftbridge.client.values import Ack, AckPolicy, ack_of
from liftbridge.proto import api_pb2

_SERVER_TIMEOUT_MARGIN = 0.2  # seconds reserved for the server to report why there is no ack
STALE_PARTITION_STATUSES = (StatusCode.NOT_FOUND, StatusCode.INVALID_ARGUMENT)
"""Refusals that may mean that the partition was chosen from outdated metadata."""


class UnarySender:
    """Chooses a partition and a producer for each `Client.publish` and `Client.append`, and sends it."""

    def __init__(self, router: RpcRouter, options: Options) -> None:
        self._router = router
        self._options = options
        self._producers = ProducerPool()

    async def route(
        self,
        request: api_pb2.PublishRequest,
        partitioner: Partitioner | None,
        policy: AckPolicy,
        timeout: float | None,
        at_least_once: bool,
    ) -> Ack | None:
        """Publish a message to the partition that its key or the partitioner chooses."""
        stream = request.stream
        key = request.key
        value = request.value
        refusal: RpcError | None = None
        while True:
            info = await stream_to_partition(self._router, stream)
            if refusal is not None and partitioner is not None and not info.keyed:
                raise refusal  # a partitioner is asked only once
            chosen = partition_for(info, key, value, partitioner)
            if refusal is not None and chosen == request.partition:
                raise refusal
            request.partition = chosen
            try:
                return await self.send(
                    "Publish", request.SerializeToString(), stream, chosen, policy, timeout, at_least_once
                )
            except RpcError as error:
                # Since its metadata was cached, the stream may have become keyed or may have been recreated.
                if refusal or not key or error.cut_off or error.code not in STALE_PARTITION_STATUSES:
                    raise
                refusal = error

    async def send(
        self,
        method: str,
        request: bytes,
        stream: str,
        partition: int,
        policy: AckPolicy,
        timeout: float | None,
        at_least_once: bool,
        count: int = 1,
    ) -> Ack | None:
        """Send a publish or an append with a sequence number, so that it is safe to retry."""
        options = self._options
        now = self._router.tasks.now
        producer = None
        if policy is not AckPolicy.NONE and await self._router.takes_numbers():
            producer = self._producers.take(stream, partition, now())
        attempt_timeout = timeout or options.ack_timeout
        may_retry = at_least_once or (producer is not None and timeout is None)
        began = 0.0 if options.on_published is None else now()
        try:
            ack = await publish_one(
                self._router,
                request,
                policy,
                partition,
                timeout=attempt_timeout,
                retry_timeout=max(options.retry_timeout, attempt_timeout) if may_retry else attempt_timeout,
                pause=options.retry_pause,
                at_least_once=at_least_once,
                fields=None if producer is None else producer.next_fields(),
                stream=stream,
                method=method,
                on_retry=options.on_retry,
            )
        except RpcError as error:
            report(options.on_published, stream, count, len(request), now() - began, error)
            # Conflicts are routine, and the leader has to remember every new producer for minutes.
            if isinstance(error, ConflictError) and producer is not None and not error.cut_off:
                self._producers.put_back(stream, partition, producer, now())
            raise
        if producer is not None:
            self._producers.put_back(stream, partition, producer, now())
        if options.on_published is not None:
            report(options.on_published, stream, count, len(request), now() - began, None)
        return ack


async def publish_one(
    router: RpcRouter,
    request: bytes,
    policy: AckPolicy,
    partition: int,
    *,
    timeout: float,
    retry_timeout: float,
    pause: float,
    at_least_once: bool,
    fields: Callable[[float], bytes] | None = None,
    may_be_stored: bool = False,
    stream: str | None = None,
    method: str = "Publish",
    excludes_upload: bool = False,
    on_retry: Callable[[str, BaseException], object] | None = None,
) -> Ack | None:
    """Publish a message and wait for its ack. Raises the errors of `Client.publish`.

    Args:
        request: The serialized request of `method`. `policy`, `partition` and `stream` repeat its fields.
        timeout: Seconds to wait for the ack in each attempt.
        retry_timeout: Seconds for all attempts together.
        pause: The delay before the first retry.
        at_least_once: Resend an unacknowledged message even if that risks a duplicate.
        fields: Given the current time, returns the sequence number fields to append to the request. None if
            the servers do not support sequence numbers.
        may_be_stored: Whether an earlier attempt may have stored the message.
        excludes_upload: Whether an attempt's timeout restarts while the request is moving.
    """
    began = router.tasks.now()
    left = retry_timeout
    retries = RetryBudget(retry_timeout, pause, began)
    leader = None
    failure: RpcError | None = None
    if stream is not None and policy is AckPolicy.NONE:
        router.leaders.avoid(stream)
    elif stream is not None and fields is not None:
        leader = router.leaders.connection(stream, partition)
    while True:
        numbered = request if fields is None else request + fields(began)
        connection = leader or router.connection_if_open()
        try:
            if connection is None:
                with anyio.fail_after(left):
                    connection = await router.any_connection()
                began = anyio.current_time()
                left = retries.left
            attempt_timeout = min(timeout, left)
            margin = min(_SERVER_TIMEOUT_MARGIN, attempt_timeout / 10)
            raw = await connection.unary(
                method, numbered, attempt_timeout, margin=margin, excludes_upload=excludes_upload
            )
            response = api_pb2.PublishResponse.FromString(raw)
            return _acknowledged(response, policy, response.partition if method == "Append" else partition)
        except TlsError:
            raise
        except RpcError as error:
            may_be_stored |= connection is not None and error.may_have_run and may_have_stored(error)
            if stream is not None and error.code in STALE_PARTITION_STATUSES:
                router.forget(stream)
            failure = error
        except TimeoutError:
            # The last attempt may have almost no time, so the previous error is more informative.
            if failure is None:
                failure = DeadlineExceededError.of(Reason.DEADLINE_EXCEEDED, "no server answered in time")
        retry = _may_resend(failure, may_be_stored, at_least_once=at_least_once, numbered=fields is not None)
        if leader is not None and retry:
            router.leader_failed(leader)
        elif connection is not None and retry:
            connection.on_failure()
        leader = None
        if not retry or not await retries.wait():
            final = final_error(
                _publish_error(failure, may_be_stored), may_be_stored, numbered=fields is not None
            )
            final.cut_off = may_be_stored
            raise final from failure
        report(on_retry, method, failure)
        began = anyio.current_time()
        left = retries.left


def _acknowledged(response: api_pb2.PublishResponse, policy: AckPolicy, partition: int) -> Ack | None:
    if policy == AckPolicy.NONE:
        return None
    if not response.HasField("ack"):
        raise UnknownOutcomeError.of(Reason.OUTCOME_UNKNOWN, "the server took the message and sent no ack")
    return ack_of(response.ack, partition)


def _may_resend(error: RpcError, may_be_stored: bool, *, at_least_once: bool, numbered: bool) -> bool:
    if not is_temporary(error):
        return False
    if error.code is StatusCode.UNAVAILABLE or error.reason == Reason.PUBLISH_AGAIN:
        return at_least_once or numbered or not may_be_stored
    if numbered and (
        error.code is StatusCode.DEADLINE_EXCEEDED
        or is_outcome_unknown(error)
        or error.reason == Reason.NATS_UNAVAILABLE
    ):
        return True
    return at_least_once


def _publish_error(error: RpcError, may_be_stored: bool) -> RpcError:
    """Give the error of the last attempt the class that callers of `publish` expect."""
    if isinstance(error, UnknownOutcomeError):
        return error
    if error.code is StatusCode.DEADLINE_EXCEEDED and may_be_stored:
        return error.reworded(AckTimeoutError, f"no ack came in time: {error.message}", may_have_run=True)
    if is_outcome_unknown(error):
        return unknown_outcome(error)
    if may_be_stored and (error.code in TRANSIENT or error.reason == Reason.NATS_UNAVAILABLE):
        return lost_ack(error)
    if error.code is StatusCode.FAILED_PRECONDITION:
        return error.reworded(PartitionReadonlyError)
    if error.reason == Reason.INCORRECT_OFFSET:
        return error.reworded(IncorrectOffsetError)
    if error.reason == Reason.MESSAGE_TOO_LARGE:
        return error.reworded(MessageTooLargeError)
    return error.reworded(PublishError) if error.code is StatusCode.UNKNOWN else error


def unknown_outcome(error: RpcError, text: str = "") -> UnknownOutcomeError:
    """Return the error for a message that may be stored. It keeps any reason that does not deny this."""
    reason = error.reason if may_have_stored(error) else Reason.OUTCOME_UNKNOWN
    return UnknownOutcomeError(error.code, text or error.message, may_have_run=True, reason=reason)


def lost_ack(error: RpcError) -> UnknownOutcomeError:
    """Return the error for a message that was already sent when `error` ended its call."""
    return unknown_outcome(error, f"the message was sent, but its ack was lost: {error.message}")


def is_outcome_unknown(error: RpcError) -> bool:
    """Return whether the server reports that the message may or may not have been stored."""
    return error.reason in (Reason.OUTCOME_UNKNOWN, Reason.PRODUCER_FORGOTTEN)


def may_have_stored(error: RpcError) -> bool:
    """Return whether an attempt that was sent and failed with `error` may have stored its message."""
    is_unanswered = error.code in TRANSIENT and error.reason != Reason.PUBLISH_AGAIN
    return is_unanswered or is_outcome_unknown(error) or error.reason == Reason.NATS_UNAVAILABLE


def final_error(error: RpcError, may_be_stored: bool, *, numbered: bool) -> RpcError:
    """Return the error for a message whose last attempt has failed with `error`.

    A refusal says nothing about an earlier attempt, unless the message is too large for either, or the leader
    has looked up its sequence number, as it does before it checks an expected offset or a condition.
    """
    covers_all_attempts = isinstance(error, MessageTooLargeError) or (
        numbered and isinstance(error, IncorrectOffsetError | ConflictError)
    )
    if (
        not may_be_stored
        or covers_all_attempts
        or not isinstance(error, PublishError | PartitionReadonlyError)
    ):
        return error
    text = f"an earlier attempt may have stored the message, and the last one was refused: {error.message}"
    return unknown_outcome(error, text)


def refusal_of(ack: api_pb2.Ack) -> RpcError:
    """Return the exception for a negative ack of `PublishToSubject`."""
    if ack.ackError == api_pb2.Ack.INCORRECT_OFFSET:
        error = IncorrectOffsetError.of(
            Reason.INCORRECT_OFFSET,
            f"incorrect expected offset: stream {ack.stream!r} has optimistic_concurrency_control, and the "
            "original server expects offset 0 of every message that is published to a subject",
        )
        error.advice = "publish to the stream by its name"
        return error
    if ack.ackError == api_pb2.Ack.TOO_LARGE:
        text = "the message is larger than clustering.replication.max.bytes allows"
        return MessageTooLargeError(StatusCode.INVALID_ARGUMENT, text, reason=Reason.MESSAGE_TOO_LARGE)
    if ack.ackError == api_pb2.Ack.ENCRYPTION:
        return PublishError.of(Reason.INTERNAL, "the value could not be encrypted")
    refusal = PublishError(StatusCode.UNKNOWN, ack.reason, reason=ack.reasonCode)
    if refusal.reason == Reason.READONLY:
        return PartitionReadonlyError.of(Reason.READONLY, ack.reason)
    text = f"stream {ack.stream!r} could not store the message"
    return refusal.reworded(PublishError, f"{text}: {ack.reason}" if ack.reason else text)

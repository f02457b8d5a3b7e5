"""Publishing of a single message, and translation of the server's rejections into exceptions.

A message without an ack may or may not be stored. If it has a sequence number (`producers.py`), it is resent
and the server stores it only once. Older servers do not support sequence numbers, so the client raises
`UnknownOutcomeError`, unless the caller prefers a duplicate to a loss (`at_least_once`). A message that
certainly never reached a server is always resent.

The first attempt of a numbered message goes to the partition leader if a connection to it is open. All other
attempts go to any server.
"""

from __future__ import annotations

from collections.abc import Callable

import anyio

from liftbridge.client._connections.retries import RetryBudget
from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._publish.partitioners import Partitioner
from liftbridge.client.errors import (
    AckTimeoutError,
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
from liftbridge.client.values import Ack, AckPolicy, ack_of
from liftbridge.proto import api_pb2
from liftbridge.protocol.reasons import reason_in_text

_SERVER_TIMEOUT_MARGIN = 0.2  # seconds reserved for the server to report why there is no ack


async def choose_partition(
    router: RpcRouter,
    stream: str,
    key: bytes,
    value: bytes,
    partition: int | None,
    partitioner: Partitioner | None,
) -> int:
    """Return `partition` if it is given, otherwise the partitioner's choice, otherwise 0.

    Raises:
        NotFoundError: The stream does not exist.
        ValueError: The partitioner chose a partition that does not exist.
    """
    if partition is not None:
        return partition
    if partitioner is None:
        return 0
    count = len((await router.stream(stream)).partitions)
    return check_partition(partitioner(stream, key, value, count), count)


def check_partition(partition: int, count: int) -> int:
    if not 0 <= partition < count:
        raise ValueError(f"the partitioner chose {partition}; there are {count} partitions, numbered from 0")
    return partition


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
    sent: bool = False,
    stream: str | None = None,
) -> Ack | None:
    """Publish a message and wait for its ack. Raises the errors of `Client.publish`.

    Args:
        request: The serialized PublishRequest. `policy`, `partition` and `stream` repeat its fields.
        timeout: Seconds to wait for the ack in each attempt.
        retry_timeout: Seconds for all attempts together.
        pause: The delay before the first retry.
        at_least_once: Resend an unacknowledged message even if that risks a duplicate.
        fields: Given the current time, returns the sequence number fields to append to the request. None if
            the servers do not support sequence numbers.
        sent: Whether the message was sent before and may already be stored.
    """
    began, left = router.tasks.now(), retry_timeout
    retries = RetryBudget(retry_timeout, pause, began)
    leader = None
    failure: RpcError | None = None
    in_doubt = sent  # unlike `sent`, this is not set by an attempt that was refused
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
                began, left = anyio.current_time(), retries.left
            attempt_timeout = min(timeout, left)
            margin = min(_SERVER_TIMEOUT_MARGIN, attempt_timeout / 10)
            response = await connection.unary("Publish", numbered, attempt_timeout, margin=margin)
            return _acknowledged(api_pb2.PublishResponse.FromString(response), policy, partition)
        except TlsError:
            raise
        except RpcError as error:
            if connection is not None and error.may_have_run and error.reason != Reason.PUBLISH_AGAIN:
                sent, in_doubt = True, in_doubt or leaves_doubt(error)
            failure = error
        except TimeoutError:
            # The last attempt may have almost no time, so the previous error is more informative.
            if failure is None:
                failure = DeadlineExceededError(StatusCode.DEADLINE_EXCEEDED, "no server answered in time")
        retry = _may_resend(failure, sent=sent, at_least_once=at_least_once, numbered=fields is not None)
        if leader is not None and retry:
            router.leader_failed(leader)
        elif connection is not None and retry:
            connection.on_failure()
        leader = None
        if not retry or not await retries.wait():
            final = _publish_error(failure, sent=sent)
            raise (after_doubt(final, numbered=fields is not None) if in_doubt else final) from failure
        began, left = anyio.current_time(), retries.left


def _acknowledged(response: api_pb2.PublishResponse, policy: AckPolicy, partition: int) -> Ack | None:
    if policy == AckPolicy.NONE:
        return None
    if not response.HasField("ack"):
        raise UnknownOutcomeError(StatusCode.UNKNOWN, "the server took the message and sent no ack")
    return ack_of(response.ack, partition)


def _may_resend(error: RpcError, *, sent: bool, at_least_once: bool, numbered: bool) -> bool:
    if error.reason == Reason.PRODUCER_FORGOTTEN:
        return False
    if error.code is StatusCode.UNAVAILABLE or error.reason == Reason.PUBLISH_AGAIN:
        return at_least_once or numbered or not sent
    if numbered and (
        error.code is StatusCode.DEADLINE_EXCEEDED
        or is_outcome_unknown(error)
        or error.reason == Reason.NATS_UNAVAILABLE
    ):
        return True
    if not at_least_once or isinstance(error, UnknownOutcomeError):
        return at_least_once
    if error.reason == Reason.MESSAGE_TOO_LARGE:
        return False
    # Servers return UNKNOWN for temporary failures, such as a lost NATS connection or a partition that cannot
    # store, but also for an incorrect offset, which is final.
    return error.code is StatusCode.DEADLINE_EXCEEDED or (
        error.code is StatusCode.UNKNOWN and error.reason != Reason.INCORRECT_OFFSET
    )


def _publish_error(error: RpcError, *, sent: bool) -> RpcError:
    """Convert the error of the last attempt into the exception that the caller of `publish` gets."""
    if isinstance(error, UnknownOutcomeError):
        return error
    if is_outcome_unknown(error) and error.code is not StatusCode.DEADLINE_EXCEEDED:
        return UnknownOutcomeError(error.code, error.message, may_have_run=True, reason=error.reason)
    if error.code is StatusCode.DEADLINE_EXCEEDED and sent:
        return AckTimeoutError(error.code, f"no ack came in time: {error.message}", may_have_run=True)
    if sent and (
        error.code in (StatusCode.UNAVAILABLE, StatusCode.CANCELLED)
        or error.reason == Reason.NATS_UNAVAILABLE
    ):
        return lost_ack(error)
    if error.code is StatusCode.FAILED_PRECONDITION:
        return PartitionReadonlyError(error.code, error.message, reason=error.reason)
    if error.reason == Reason.INCORRECT_OFFSET:
        return IncorrectOffsetError(error.code, error.message, reason=error.reason)
    if error.reason == Reason.MESSAGE_TOO_LARGE:
        return MessageTooLargeError(error.code, error.message, reason=error.reason)
    if error.code is StatusCode.UNKNOWN:
        return PublishError(error.code, error.message, reason=error.reason)
    return error


def lost_ack(error: RpcError) -> UnknownOutcomeError:
    """Return the error for a message that was already sent when `error` ended its call."""
    text = f"the message was sent, but its ack was lost: {error.message}"
    return UnknownOutcomeError(error.code, text, may_have_run=True)


def is_outcome_unknown(error: RpcError) -> bool:
    """Return whether the server reports that the message may or may not have been stored."""
    return error.reason in (Reason.OUTCOME_UNKNOWN, Reason.PRODUCER_FORGOTTEN)


def leaves_doubt(error: RpcError) -> bool:
    """Return whether an attempt that was sent and failed with `error` may have stored its message."""
    unanswered = error.code in (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED)
    return unanswered or is_outcome_unknown(error) or error.reason == Reason.NATS_UNAVAILABLE


def after_doubt(error: RpcError, *, numbered: bool) -> RpcError:
    """Return the error for a message whose resend has failed, and which an earlier attempt may have stored.

    A refusal says nothing about that attempt, unless the message is too large for either, or the leader has
    looked up its sequence number, as it does before it checks the expected offset.
    """
    is_final = isinstance(error, MessageTooLargeError) or (
        numbered and isinstance(error, IncorrectOffsetError)
    )
    if is_final or not isinstance(error, PublishError | PartitionReadonlyError):
        return error
    text = f"an earlier attempt may have stored the message, and the last one was refused: {error.message}"
    return UnknownOutcomeError(error.code, text, may_have_run=True, reason=Reason.OUTCOME_UNKNOWN)


def refusal_of(ack: api_pb2.Ack) -> RpcError:
    """Return the exception for a negative ack."""
    if ack.ackError == api_pb2.Ack.INCORRECT_OFFSET:
        return IncorrectOffsetError(StatusCode.UNKNOWN, "incorrect expected offset")
    if ack.ackError == api_pb2.Ack.TOO_LARGE:
        text = "the message is larger than clustering.replication.max.bytes allows"
        return MessageTooLargeError(StatusCode.INVALID_ARGUMENT, text)
    if ack.ackError == api_pb2.Ack.ENCRYPTION:
        return PublishError(StatusCode.INTERNAL, "the value could not be encrypted")
    reason = ack.reasonCode or reason_in_text("UNKNOWN", ack.reason)
    if reason == Reason.READONLY:
        return PartitionReadonlyError(StatusCode.FAILED_PRECONDITION, ack.reason, reason=reason)
    text = f"stream {ack.stream!r} could not store the message"
    return PublishError(StatusCode.UNKNOWN, f"{text}: {ack.reason}" if ack.reason else text, reason=reason)

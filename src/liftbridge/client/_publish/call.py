"""Publishes one message and waits for its ack, and translates the answers of servers that refuse a message.

A message without an ack may be stored or not. With a number (`numbering.py`), it is sent again and stored
once. Servers of earlier versions do not know numbers. Then the client does not guess: it raises
`UnknownOutcomeError`. If the caller prefers a duplicate to a loss (`at_least_once`), it sends the message
again. A message that has certainly not reached a server is always sent again.

The first attempt of a numbered message goes to the leader if there is a connection to it (`leaders.py`). All
others go to any server.
"""

from __future__ import annotations

from collections.abc import Callable

import anyio

from liftbridge.client._connections.connection import Connection
from liftbridge.client._connections.routing import Pauses, Router
from liftbridge.client._publish.numbering import is_forgotten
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

_MARGIN = 0.2  # seconds in which a server can still say why there is no ack


async def choose_partition(
    router: Router,
    stream: str,
    key: bytes,
    value: bytes,
    partition: int | None,
    partitioner: Partitioner | None,
) -> int:
    """The partition a message goes to: the one that is named, else the partitioner's, else 0.

    Raises:
        NotFoundError: there is no such stream.
        ValueError: the partitioner chooses one that does not exist.
    """
    if partition is not None:
        return partition
    if partitioner is None:
        return 0
    count = len((await router.stream(stream)).partitions)
    return check_partition(partitioner(stream, key, value, count), count)


def check_partition(partition: int, count: int) -> int:
    if not 0 <= partition < count:
        raise ValueError(f"the partitioner chose {partition}; there are {count} partitions, from 0")
    return partition


async def publish_one(
    router: Router,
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
    """Publish a message and wait for its ack.

    Args:
        router: finds the server.
        request: the serialized PublishRequest.
        policy, partition: those of the request.
        timeout: for the ack, in seconds.
        retry_timeout: for all attempts.
        pause: before the second attempt.
        at_least_once: send it again when no ack came, at the risk of duplicates.
        fields: returns what to add to the request at a time, so that it can be sent again without that
            risk. None if the servers do not know numbers.
        sent: whether it was sent before, and may be stored.
        stream: that of the request, to find its leader.

    Raises:
        RpcError: as told by `Client.publish`.
    """
    began, left = router.tasks.now(), retry_timeout
    pauses = Pauses(retry_timeout, pause, began)
    leader = None
    if stream is not None and policy is AckPolicy.NONE:
        router.leaders.avoid(stream)
    elif stream is not None and fields is not None:
        leader = router.leaders.connection(stream, partition)
    while True:
        numbered = request if fields is None else request + fields(began)
        connection = leader or router.connection_at_hand()
        try:
            if connection is None:
                with anyio.fail_after(left):
                    connection = await router.any_connection()
                began, left = anyio.current_time(), pauses.left
            attempt_timeout = min(timeout, left)
            margin = min(_MARGIN, attempt_timeout / 10)
            answer = await connection.unary("Publish", numbered, attempt_timeout, margin=margin)
            return _acknowledged(api_pb2.PublishResponse.FromString(answer), policy, partition)
        except TlsError:
            raise
        except RpcError as error:
            sent = sent or (connection is not None and error.may_have_run and not passes_soon(error))
            failure: RpcError = error
        except TimeoutError:
            failure = DeadlineExceededError(StatusCode.DEADLINE_EXCEEDED, "no server answered in time")
        again = _may_be_sent_again(
            failure, sent=sent, at_least_once=at_least_once, numbered=fields is not None
        )
        silent = _retire_if_silent(connection, failure, began)
        if leader is not None and again:
            router.leader_failed(leader)
        elif silent or failure.code is StatusCode.UNAVAILABLE:
            router.prefer_another()
        leader = None
        if not again or not await pauses.wait():
            raise _publish_error(failure, sent=sent) from failure
        began, left = anyio.current_time(), pauses.left


def _retire_if_silent(connection: Connection | None, failure: RpcError, began: float) -> bool:
    """Let the next attempt have a new connection if this one has brought nothing in all its time."""
    if connection is None or failure.code is not StatusCode.DEADLINE_EXCEEDED:
        return False
    silent = connection.is_silent_since(began)
    if silent:
        connection.retire()
    return silent


def _acknowledged(response: api_pb2.PublishResponse, policy: AckPolicy, partition: int) -> Ack | None:
    if policy == AckPolicy.NONE:
        return None
    if not response.HasField("ack"):
        raise UnknownOutcomeError(StatusCode.UNKNOWN, "the server took the message and sent no ack")
    return ack_of(response.ack, partition)


def _may_be_sent_again(error: RpcError, *, sent: bool, at_least_once: bool, numbered: bool) -> bool:
    if is_forgotten(error):
        return False
    if error.code is StatusCode.UNAVAILABLE or passes_soon(error):
        return at_least_once or numbered or not sent
    if numbered and (error.code is StatusCode.DEADLINE_EXCEEDED or is_unknown(error) or lacks_nats(error)):
        return True
    if not at_least_once or isinstance(error, UnknownOutcomeError):
        return at_least_once
    if is_too_large(error):
        return False
    # UNKNOWN is what servers say when NATS is lost or a partition cannot store now; a wrong offset is the
    # exception.
    return error.code is StatusCode.DEADLINE_EXCEEDED or (
        error.code is StatusCode.UNKNOWN and error.reason != Reason.INCORRECT_OFFSET
    )


def _publish_error(error: RpcError, *, sent: bool) -> RpcError:
    """What the end of a publish means for its caller."""
    if isinstance(error, UnknownOutcomeError):
        return error
    if is_unknown(error) and error.code is not StatusCode.DEADLINE_EXCEEDED:
        return UnknownOutcomeError(error.code, error.message, may_have_run=True, reason=error.reason)
    if error.code is StatusCode.DEADLINE_EXCEEDED and sent:
        return AckTimeoutError(error.code, f"no ack came in time: {error.message}", may_have_run=True)
    if sent and (error.code in (StatusCode.UNAVAILABLE, StatusCode.CANCELLED) or lacks_nats(error)):
        return lost_ack(error)
    if error.code is StatusCode.FAILED_PRECONDITION:
        return PartitionReadonlyError(error.code, error.message, reason=error.reason)
    if error.reason == Reason.INCORRECT_OFFSET:
        return IncorrectOffsetError(error.code, error.message, reason=error.reason)
    if is_too_large(error):
        return MessageTooLargeError(error.code, error.message, reason=error.reason)
    if error.code is StatusCode.UNKNOWN:
        return PublishError(error.code, error.message, reason=error.reason)
    return error


def lost_ack(error: RpcError) -> UnknownOutcomeError:
    """The error of a message that was sent before this error ended its call."""
    text = f"the message was sent, but its ack was lost: {error.message}"
    return UnknownOutcomeError(error.code, text, may_have_run=True)


def passes_soon(error: RpcError) -> bool:
    """Whether a server has refused a message and stored nothing, for a cause that passes soon."""
    return error.reason == Reason.PUBLISH_AGAIN


def is_unknown(error: RpcError) -> bool:
    """Whether a server says that nobody knows whether a message was stored."""
    return error.reason in (Reason.OUTCOME_UNKNOWN, Reason.PRODUCER_FORGOTTEN)


def lacks_nats(error: RpcError) -> bool:
    """Whether a server has not taken a message because it has no connection to NATS."""
    return error.reason == Reason.NATS_UNAVAILABLE


def is_too_large(error: RpcError) -> bool:
    """Whether a server refuses a message for its size: as a request, for NATS, or for the replicas."""
    return error.reason == Reason.MESSAGE_TOO_LARGE


def refusal_of(ack: api_pb2.Ack) -> RpcError:
    """The error of a message that got this negative ack."""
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

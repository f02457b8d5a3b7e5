"""The exceptions of the client: one class for each case that a caller may want to handle separately.

Every exception is a `LiftbridgeError`, and those with a gRPC status are `RpcError`s. A status without a class
of its own is raised as a plain `RpcError`. `UnknownOutcomeError` is reserved for published messages that may
or may not be stored.

The client creates its own errors with `RpcError.of` and `RpcError.reworded`, so each has an explicit reason.
The original Liftbridge server sends none, so for its answers the constructor derives one from the text.

Each error message ends with a suggested next step. If that step is the same for all errors of a class, it is
in the class attribute `advice`.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, TypeVar

from liftbridge.protocol.error_texts import reason_in_text
from liftbridge.protocol.reasons import Reason

if TYPE_CHECKING:
    from liftbridge.proto import api_pb2

__all__ = [
    "AckTimeoutError",
    "AlreadyMemberError",
    "ClientClosedError",
    "ConflictError",
    "ConsumerFencedError",
    "ConsumerReplacedError",
    "CursorsDisabledError",
    "DeadlineExceededError",
    "IncorrectOffsetError",
    "InvalidArgumentError",
    "JobLostError",
    "LiftbridgeError",
    "DeletionsMissedError",
    "LogTruncatedError",
    "MessageTooLargeError",
    "NotFoundError",
    "PartitionPausedError",
    "PartitionReadonlyError",
    "PermissionDeniedError",
    "PublishError",
    "Reason",
    "ResourceExhaustedError",
    "ResponseTooLargeError",
    "RpcError",
    "StatusCode",
    "StreamDeletedError",
    "StreamExistsError",
    "TlsError",
    "UnauthenticatedError",
    "UnavailableError",
    "UnreachableServerError",
    "UnknownOutcomeError",
    "UnsupportedError",
]


class StatusCode(enum.IntEnum):
    """The status codes of gRPC."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class LiftbridgeError(Exception):
    """The base class of all client errors. They can be pickled and copied."""

    def __reduce__(self) -> tuple[Any, ...]:
        # By default the class would be called with `args`, which subclasses with other parameters reject.
        return _uninitialized, (type(self),), {"args": self.args, **vars(self)}


def _uninitialized(kind: type[LiftbridgeError]) -> LiftbridgeError:
    return kind.__new__(kind)


class ClientClosedError(LiftbridgeError):
    """A client, publisher or subscription was used after its `async with` block ended."""


_E = TypeVar("_E", bound="RpcError")


class RpcError(LiftbridgeError):
    """A call that ended with a gRPC status other than OK.

    Attributes:
        code: The gRPC status code.
        message: The error text from the server.
        reason: The machine-readable cause: a `Reason`, a reason that a newer server has introduced, or the
            name of `code` if there is nothing more specific.
        may_have_run: Whether the server may have executed the call despite the error.
        damaged_offsets: With DATA_LOSS, the first and the last unreadable offset, if they are known.
    """

    advice: str = ""
    """A suggested next step, which is appended to the error message."""

    def __init__(
        self, code: StatusCode, message: str, *, may_have_run: bool = False, reason: str = ""
    ) -> None:
        super().__init__(message or code.name)
        self.code = code
        self.message = message
        self.reason = str(reason) or reason_in_text(code.name, message)
        self.may_have_run = may_have_run
        self.cut_off = False
        """Whether an earlier attempt of the same call was interrupted and may have been executed."""
        self.damaged_offsets: tuple[int, int] | None = None

    @classmethod
    def of(cls: type[_E], reason: Reason, message: str, *, may_have_run: bool = False) -> _E:
        """Create an error with the usual status code of `reason`."""
        return cls(StatusCode[reason.code], message, may_have_run=may_have_run, reason=reason)

    def reworded(self, kind: type[_E], message: str = "", *, may_have_run: bool = False) -> _E:
        """Return an error of class `kind` with the same code and reason, and by default the same message."""
        return kind(self.code, message or self.message, may_have_run=may_have_run, reason=self.reason)

    def __str__(self) -> str:
        text = f"{self.message} ({self.code.name})" if self.message else self.code.name
        return f"{text}; {self.advice}" if self.advice else text


class UnavailableError(RpcError):
    """No server could be reached, the connection broke, or the server is stopping."""

    advice = "check the address, and that a server runs there; then try again"


class TlsError(UnavailableError):
    """TLS failed, for example because a certificate is untrusted or missing. It is not retried."""

    advice = "check the files given to tls_context, and whether the server uses TLS on this port"


class UnreachableServerError(UnavailableError):
    """A server of the cluster cannot be reached at its advertised address."""

    advice = ""


class TokenRefusedError(UnavailableError):
    """A server rejected an outdated token. The call did not run, and is retried with a fresh token."""

    advice = ""


class DeadlineExceededError(RpcError, TimeoutError):
    """The call exceeded its timeout. The server may still have executed it."""

    advice = "try again, or allow more time: Options.timeout, or the argument timeout"


class InvalidArgumentError(RpcError):
    """The server rejected the request as invalid. The message says why."""


class NotFoundError(RpcError):
    """The stream, partition, group or member does not exist."""

    advice = "check the name: `await client.metadata()` lists the existing streams"


class CursorsDisabledError(NotFoundError):
    """The cluster stores no cursors. Consumer groups need them for their positions."""

    advice = ""  # the message names the setting


class StreamExistsError(RpcError):
    """A stream of that name exists. Names are unique in a cluster, subjects are not."""

    advice = "use that stream, or choose another name"


class StreamDeletedError(NotFoundError):
    """The stream was deleted while it was being read."""

    advice = "if it is created again, subscribe again"


class PartitionPausedError(RpcError):
    """The partition is paused. A publish resumes it, and so does `subscribe(..., resume=True)`."""

    advice = "publish to it, or pass resume=True"


class PartitionReadonlyError(RpcError):
    """The partition is read-only: a publish was rejected, or a subscription reached its end."""

    advice = "`await client.set_readonly(stream, readonly=False)` makes it writable, unless it is a mirror"


class PermissionDeniedError(RpcError):
    """The client may not make the call. The message names the grant that it lacks."""

    advice = "ask an administrator of the cluster"


class ResourceExhaustedError(RpcError):
    """A limit of the server was reached. The message names the limit."""

    advice = "wait and try again, or raise that limit of the server"


class ResponseTooLargeError(ResourceExhaustedError):
    """The server sent a message that is larger than `Options.max_message_bytes`."""

    advice = "raise Options.max_message_bytes"


class UnauthenticatedError(RpcError):
    """The client did not present a valid token or certificate."""

    advice = "connect with a valid token or certificate"


class UnsupportedError(RpcError):
    """This server does not implement the call."""

    advice = "update the server, or avoid this call"


class AlreadyMemberError(RpcError):
    """The group already has a member with this id."""

    advice = "choose another consumer_id, or wait until the group removes the old member"


class ConsumerFencedError(RpcError):
    """Another consumer joined the group with the same `consumer_id` and took over the partitions."""

    advice = "end this program, or give each member a consumer_id of its own"


class PublishError(RpcError):
    """The published message was not stored. The error message says why."""


class IncorrectOffsetError(PublishError):
    """The partition's next offset is not `expected_offset`, so the message was not stored."""

    advice = "somebody else has published: read the newest message and decide again"


class ConflictError(PublishError):
    """The newest message of the key is not the one in `after`, so nothing was appended."""

    advice = "read the key's history, and decide again"
    actual_offset: int | None = None
    """The offset of the key's newest message, or None if the key has no messages."""


class MessageTooLargeError(PublishError, ResourceExhaustedError):
    """The message is larger than the server or NATS accepts; nothing was stored."""

    advice = (
        "split it, or raise limits.request.max.bytes and clustering.replication.max.bytes of the server, "
        "and max_payload of NATS"
    )


class UnknownOutcomeError(RpcError):
    """The message was sent, but no ack arrived, so it may or may not be stored.

    If a duplicate is preferable to a loss, publish the message again or pass `at_least_once=True`.
    """

    advice = "read the end of the stream before publishing it again, or publish with at_least_once=True"


class AckTimeoutError(UnknownOutcomeError, TimeoutError):
    """No ack arrived in time. The message may already be stored, or may be stored later."""


class DeletionsMissedError(RpcError):
    """A subscription fell so far behind that compaction has removed deletions which it has not delivered.

    Discard the values that were read, and subscribe again from "earliest" or "latest_per_key".
    """


class LogTruncatedError(LiftbridgeError):
    """A subscription found that the partition no longer contains offsets that it had already delivered.

    The stream was recreated, or its log has lost messages, as in an unclean election or a recovery.

    Attributes:
        expected: The offset that should have come next.
        found: The offset that came instead.
    """

    def __init__(self, stream: str, partition: int, expected: int, found: int) -> None:
        super().__init__(
            f"partition {partition} of stream {stream!r} continues at offset {found} instead of {expected}: "
            "the stream was recreated, or its log has lost messages; subscribe again from where you want "
            "to read"
        )
        self.expected = expected
        self.found = found


class ConsumerReplacedError(LiftbridgeError):
    """Another member of the consumer group reads this partition now."""


class JobLostError(LiftbridgeError):
    """The worker no longer holds the job, because its lease expired or the queue was purged."""


_CLASSES: dict[StatusCode, type[RpcError]] = {
    StatusCode.INVALID_ARGUMENT: InvalidArgumentError,
    StatusCode.DEADLINE_EXCEEDED: DeadlineExceededError,
    StatusCode.NOT_FOUND: NotFoundError,
    StatusCode.ALREADY_EXISTS: StreamExistsError,
    StatusCode.PERMISSION_DENIED: PermissionDeniedError,
    StatusCode.RESOURCE_EXHAUSTED: ResourceExhaustedError,
    StatusCode.UNIMPLEMENTED: UnsupportedError,
    StatusCode.UNAVAILABLE: UnavailableError,
    StatusCode.UNAUTHENTICATED: UnauthenticatedError,
}


def from_status(code: StatusCode, message: str, *, may_have_run: bool = True, reason: str = "") -> RpcError:
    """Return the exception for the gRPC status that ended a call. `reason` is empty if none was sent."""
    return _CLASSES.get(code, RpcError)(code, message, may_have_run=may_have_run, reason=reason)


@contextmanager
def several_subjects(request: api_pb2.CreateStreamRequest) -> Iterator[None]:
    """Raise UnsupportedError if the original server rejects a creation, because it supports one subject."""
    try:
        yield
    except InvalidArgumentError as error:
        if request.moreSubjects and request.moreSubjects[0] and error.reason == Reason.SUBJECT_MISSING:
            text = "this server knows only streams with one subject"
            raise UnsupportedError.of(Reason.UNIMPLEMENTED, text) from error
        raise

"""The exceptions of the client: one class for each case that a caller may want to handle separately.

Every exception is a `LiftbridgeError`. Those with a gRPC status are `RpcError`s. A status without its own
class becomes a plain `RpcError`, so no answer is lost. `UnknownOutcomeError` means that a published message
may be stored or not. It is raised for nothing else.

The text of an exception ends with the next step. `advice` of the class has it if the cause does not decide
it.
"""

from __future__ import annotations

import enum
from typing import ClassVar

from liftbridge.protocol.reasons import LED_ELSEWHERE as LED_ELSEWHERE
from liftbridge.protocol.reasons import Reason, reason_in_text

__all__ = [
    "AckTimeoutError",
    "AlreadyMemberError",
    "ClientClosedError",
    "ConsumerFencedError",
    "ConsumerReplacedError",
    "CursorsDisabledError",
    "DeadlineExceededError",
    "IncorrectOffsetError",
    "InvalidArgumentError",
    "JobLostError",
    "LiftbridgeError",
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
    """The base of all errors of the client."""


class ClientClosedError(LiftbridgeError):
    """The client, publisher or subscription is used after its `async with` block has ended."""


class RpcError(LiftbridgeError):
    """A call ended with a status other than OK.

    `code` is the gRPC status, `message` the server's words. `reason` is for programs: it equals a `Reason`,
    the name of a code if there is no more specific one, or a reason that a newer server has introduced.
    `may_have_run` tells whether the server can have carried out the call all the same: False only if it
    certainly has not.
    """

    advice: ClassVar[str] = ""
    """What to do next, for the text of the exception."""

    def __init__(
        self, code: StatusCode, message: str, *, may_have_run: bool = False, reason: str = ""
    ) -> None:
        super().__init__(message or code.name)
        self.code = code
        self.message = message
        self.reason = str(reason) or reason_in_text(code.name, message)
        self.may_have_run = may_have_run
        self.cut_off = False
        """An earlier attempt of the same call was cut off, and may have been carried out."""

    def __str__(self) -> str:
        text = f"{self.message} ({self.code.name})" if self.message else self.code.name
        return f"{text}; {self.advice}" if self.advice else text


class UnavailableError(RpcError):
    """No server could be reached, the connection broke, or the server is stopping."""

    advice = "check the address, and that a server runs there; then try again"


class TlsError(UnavailableError):
    """TLS with the server failed: a certificate is not trusted, or the server wants one. Not tried again."""

    advice = "check the files given to tls_context, and whether the server uses TLS on this port"


class UnreachableServerError(UnavailableError):
    """A server of the cluster cannot be reached at the address that it tells clients."""

    advice = ""


class TokenRefusedError(UnavailableError):
    """A server has refused a token that may have been renewed since. The call has not run, and is repeated
    with the new one."""

    advice = ""


class DeadlineExceededError(RpcError, TimeoutError):
    """The call took longer than its time-out. The server may have carried it out."""

    advice = "try again, or allow more time: Options.timeout, or the argument timeout"


class InvalidArgumentError(RpcError):
    """The server refuses the request as such; the text says what is wrong with it."""


class NotFoundError(RpcError):
    """There is no such stream, partition, group or member."""

    advice = "check the name: `await client.metadata()` has what exists"


class CursorsDisabledError(NotFoundError):
    """The cluster stores no cursors. Consumer groups need them for their positions."""


class StreamExistsError(RpcError):
    """A stream of that name exists. Names are unique in a cluster, subjects are not."""

    advice = "use that stream, or choose another name"


class StreamDeletedError(NotFoundError):
    """The stream was deleted while it was read."""

    advice = "if it is created again, subscribe again"


class PartitionPausedError(RpcError):
    """The partition is paused. A publish resumes it, and so does `subscribe(..., resume=True)`."""


class PartitionReadonlyError(RpcError):
    """The partition is read-only: a publish is refused, a subscription has read it to its end."""

    advice = "`await client.set_readonly(stream, readonly=False)` makes it writable, unless it is a mirror"


class PermissionDeniedError(RpcError):
    """This client is not allowed to do that."""

    advice = "ask whoever runs the server for a rule in its policy"


class ResourceExhaustedError(RpcError):
    """A limit of the server was reached; the text says which."""

    advice = "wait and try again, or raise that limit of the server"


class ResponseTooLargeError(ResourceExhaustedError):
    """The server sends a message that is longer than `Options.max_message_bytes`."""

    advice = "raise Options.max_message_bytes"


class UnauthenticatedError(RpcError):
    """The server does not know who this client is."""

    advice = "connect with a valid token or certificate"


class UnsupportedError(RpcError):
    """This server does not implement the call."""

    advice = "update the server, or do without the call"


class AlreadyMemberError(RpcError):
    """The group has a member of this id already, or one of the streams does not exist."""

    advice = (
        "choose another consumer_id, or wait until the group removes the old member; create missing streams"
    )


class ConsumerFencedError(RpcError):
    """Another run of this member has joined the group with the same consumer_id, and has its partitions."""

    advice = "end this program, or give each member a consumer_id of its own"


class PublishError(RpcError):
    """The message was not stored; the text says why."""


class IncorrectOffsetError(PublishError):
    """The partition's next offset is not the expected one (optimistic concurrency control); nothing was
    stored."""

    advice = "somebody else has published: read the newest message and decide again"


class MessageTooLargeError(PublishError, ResourceExhaustedError):
    """The message is larger than the server or NATS accepts; nothing was stored."""

    advice = (
        "split it, or raise limits.request.max.bytes and clustering.replication.max.bytes of the server, "
        "and max_payload of NATS"
    )


class UnknownOutcomeError(RpcError):
    """The message was sent, and nobody knows whether it is stored: no ack came before the connection broke.

    A caller for whom a duplicate is better than a loss publishes again, or asks for that with
    `at_least_once=True`.
    """

    advice = "read the end of the stream before publishing it again, or publish with at_least_once=True"


class AckTimeoutError(UnknownOutcomeError, TimeoutError):
    """No ack came in time. The message may be stored now or later."""


class LogTruncatedError(LiftbridgeError):
    """A subscription found the partition shorter than what it had already delivered.

    The stream was deleted and created anew, or its log lost messages that had not been synced. `expected` is
    the offset that was due, `found` the one that came.
    """

    def __init__(self, stream: str, partition: int, expected: int, found: int) -> None:
        super().__init__(
            f"partition {partition} of stream {stream!r} goes on at offset {found} where {expected} is due: "
            "the stream was created anew, or its log has lost messages; subscribe again from where you want "
            "to read"
        )
        self.expected = expected
        self.found = found


class ConsumerReplacedError(LiftbridgeError):
    """Another member of the consumer group reads this partition now."""


class JobLostError(LiftbridgeError):
    """The worker does not hold the job any more: its lease has ended, or the queue was purged."""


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
    """Make the exception for a status that a call ended with."""
    return _CLASSES.get(code, RpcError)(code, message, may_have_run=may_have_run, reason=reason)

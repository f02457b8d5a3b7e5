"""The machine-readable reasons of errors.

A gRPC status code is too coarse to act on: FAILED_PRECONDITION may mean that another server leads the
partition or that it is paused. Every failed call therefore has a reason in the trailer `liftbridge-reason`,
and every negative ack has one in its field `reasonCode`. Whoever raises an error names its reason, and the
reason travels with the error between servers. The text is only for people.

Each reason has an `ErrorClass`. That table decides which errors the server retries or ends a call for, and
which ones the Python client retries.

Invariants:
- A reason is never renamed or given another meaning.
- A cause that can pass by itself never has a permanent reason, because clients give their message up.

docs/generate.py makes the tables in docs/reference/errors.md from the comments and docstrings of `Reason`.
"""

from __future__ import annotations

import enum

TRAILER = "liftbridge-reason"
DAMAGED_OFFSETS_TRAILER = "liftbridge-damaged-offsets"
"""The first and the last unreadable offset of a DATA_LOSS error, such as `10-19`, if they are known. With
OFFSETS_REUSED, the offsets whose messages are lost."""
NEWEST_OFFSET_TRAILER = "liftbridge-newest-offset"
"""With KEY_CONFLICT, the offset of the key's newest message, or -1 if the key has none."""


class ErrorClass(enum.Enum):
    """What a client does after an error."""

    PERMANENT = "permanent"  # the same request fails until somebody changes something
    WAIT = "wait"  # retry with backoff
    RECONNECT = "reconnect"  # retry on a new call, which may reach another server or carry a new token


_PERMANENT = ErrorClass.PERMANENT
_WAIT = ErrorClass.WAIT
_RECONNECT = ErrorClass.RECONNECT


class Reason(str, enum.Enum):
    """The reason why a call or message was rejected. [Errors](../errors.md) lists the members.

    Members equal their names, which are sent as strings. Each gRPC status code is a member too, for the
    errors that have no more specific reason.
    """

    _code: str
    _error_class: ErrorClass

    # Status codes
    CANCELLED = "CANCELLED", _RECONNECT
    """The caller or a proxy has cancelled the call."""
    UNKNOWN = "UNKNOWN", _WAIT
    """A failure without a code of its own, such as a full disk. The message has the cause."""
    INVALID_ARGUMENT = "INVALID_ARGUMENT", _PERMANENT
    """Correct the request."""
    DEADLINE_EXCEEDED = "DEADLINE_EXCEEDED", _RECONNECT
    """No answer came in time."""
    NOT_FOUND = "NOT_FOUND", _PERMANENT
    """Something that the request names does not exist."""
    ALREADY_EXISTS = "ALREADY_EXISTS", _PERMANENT
    """The name is taken."""
    PERMISSION_DENIED = "PERMISSION_DENIED", _PERMANENT
    """Neither a grant nor the policy file allows the request."""
    RESOURCE_EXHAUSTED = "RESOURCE_EXHAUSTED", _WAIT
    """A [limit](limits.md) is reached. The message names it."""
    FAILED_PRECONDITION = "FAILED_PRECONDITION", _PERMANENT
    """The present state does not allow the request. The message says what to change."""
    ABORTED = "ABORTED", _PERMANENT
    """A concurrent change, such as a recreated stream, has ended the call. Start over."""
    OUT_OF_RANGE = "OUT_OF_RANGE", _PERMANENT
    """The position cannot be read."""
    UNIMPLEMENTED = "UNIMPLEMENTED", _PERMANENT
    """The server is too old for the request."""
    INTERNAL = "INTERNAL", _WAIT
    """The server has failed, or the partition is offline."""
    UNAVAILABLE = "UNAVAILABLE", _RECONNECT
    """This server cannot answer now, but another one may."""
    DATA_LOSS = "DATA_LOSS", _PERMANENT
    """No replica has the messages."""
    UNAUTHENTICATED = "UNAUTHENTICATED", _RECONNECT
    """The token is wrong or has expired. Reconnect with a valid one."""

    # Any call
    STREAM_NOT_FOUND = "STREAM_NOT_FOUND", _PERMANENT, "NOT_FOUND"
    """The stream does not exist. Create it."""
    STREAM_DELETED = "STREAM_DELETED", _PERMANENT, "NOT_FOUND"
    """The stream was deleted during the call. Stop, or start over once it exists."""
    PARTITION_NOT_FOUND = "PARTITION_NOT_FOUND", _PERMANENT, "NOT_FOUND"
    """The partition does not exist. Check `FetchMetadata`."""
    QUEUE_NOT_FOUND = "QUEUE_NOT_FOUND", _PERMANENT, "NOT_FOUND"
    """The queue does not exist or was deleted. Start a worker, which creates it."""
    SERVER_NOT_FOUND = "SERVER_NOT_FOUND", _PERMANENT, "NOT_FOUND"
    """No server has this id. Check `FetchMetadata`."""
    NOT_LEADER = "NOT_LEADER", _WAIT, "FAILED_PRECONDITION"
    """The call did not reach a partition leader. Retry with backoff."""
    NO_CONTROLLER = "NO_CONTROLLER", _WAIT, "INTERNAL"
    """The cluster is electing a controller or has no majority. Retry with backoff."""
    PARTITION_PAUSED = "PARTITION_PAUSED", _PERMANENT, "FAILED_PRECONDITION"
    """The partition is paused. Publish, or subscribe with `resume`."""
    SUBJECT_MISSING = "SUBJECT_MISSING", _PERMANENT, "INVALID_ARGUMENT"
    """`CreateStream` has no subject. Correct the request."""
    NOT_KEYED = "NOT_KEYED", _PERMANENT, "INVALID_ARGUMENT"
    """The call needs a [keyed stream](../guides/keyed-streams.md). Create one, or edit this stream."""
    NOTHING_TO_CHANGE = "NOTHING_TO_CHANGE", _PERMANENT, "INVALID_ARGUMENT"
    """`EditStream` contains no change. Correct the request."""
    READ_QUOTA_EXCEEDED = "READ_QUOTA_EXCEEDED", _WAIT, "RESOURCE_EXHAUSTED"
    """`FetchKey` has waited for the client's [quota](limits.md#quotas) as long as it could. Call again."""

    # Consumer groups
    GROUP_NOT_FOUND = "GROUP_NOT_FOUND", _PERMANENT, "NOT_FOUND"
    """The consumer group does not exist. Join it, which creates it."""
    NOT_A_MEMBER = "NOT_A_MEMBER", _PERMANENT, "FAILED_PRECONDITION"
    """The consumer has expired, has left, or has never joined. Join the group."""
    WRONG_GROUP_EPOCH = "WRONG_GROUP_EPOCH", _WAIT, "FAILED_PRECONDITION"
    """The group has changed. Get its epoch from `FetchMetadata`, and fetch the assignments again."""
    NOT_COORDINATOR = "NOT_COORDINATOR", _WAIT, "FAILED_PRECONDITION"
    """Another server coordinates the group. Find it with `FetchMetadata`."""
    ALREADY_MEMBER = "ALREADY_MEMBER", _PERMANENT, "FAILED_PRECONDITION"
    """The group has a member with this id. Leave first, or choose another id."""
    MEMBER_REPLACED = "MEMBER_REPLACED", _PERMANENT, "ABORTED"
    """Another process has joined with the same consumer id. Stop this one."""
    CURSORS_DISABLED = "CURSORS_DISABLED", _PERMANENT, "INTERNAL"
    """The cluster stores no cursors. Set `cursors.stream.partitions`."""

    # The end of a subscription
    STOP_REACHED = "STOP_REACHED", _PERMANENT, "RESOURCE_EXHAUSTED"
    """All messages up to the stop position were delivered. This is the normal end."""
    END_OF_READONLY = "END_OF_READONLY", _PERMANENT, "RESOURCE_EXHAUSTED"
    """All messages of a read-only partition were delivered."""
    EMPTY_RANGE = "EMPTY_RANGE", _PERMANENT, "INVALID_ARGUMENT"
    """The stop position is before the start position or the first message."""
    DELETIONS_MISSED = "DELETIONS_MISSED", _PERMANENT, "OUT_OF_RANGE"
    """Compaction has removed deletions that the subscriber has not read. Discard its values, and reload."""
    OFFSETS_REUSED = "OFFSETS_REUSED", _PERMANENT, "OUT_OF_RANGE"
    """Messages that the subscriber has read were lost, and others get their offsets. Reload, or continue at
    the first offset in the trailer `liftbridge-damaged-offsets`."""

    # Publishing
    PUBLISH_AGAIN = "PUBLISH_AGAIN", _WAIT, "UNKNOWN"
    """Not stored, for a temporary cause such as a leader change or a quota. Retry with backoff."""
    READONLY = "READONLY", _PERMANENT, "FAILED_PRECONDITION"
    """Not stored, because the partition is read-only or a mirror. Make it writable."""
    INCORRECT_OFFSET = "INCORRECT_OFFSET", _PERMANENT, "UNKNOWN"
    """Not stored, because the next offset is not `expectedOffset`. Read the newest message, decide again."""
    KEY_CONFLICT = "KEY_CONFLICT", _PERMANENT, "ABORTED"
    """Not stored, because the key's newest message is not the one in `after`. Read the key, decide again."""
    MESSAGE_TOO_LARGE = "MESSAGE_TOO_LARGE", _PERMANENT, "RESOURCE_EXHAUSTED"
    """Not stored, because the message exceeds a [limit](limits.md). Split it, or raise the limit."""
    EARLIER_MESSAGES_MISSING = "EARLIER_MESSAGES_MISSING", _WAIT, "UNKNOWN"
    """Not stored, because an earlier numbered message of this producer has not arrived. Resend from the
    first unacknowledged one."""
    OUTCOME_UNKNOWN = "OUTCOME_UNKNOWN", _WAIT, "UNKNOWN"
    """Perhaps stored: the message was forwarded and no ack will come, or a follower may still recover it.
    Retry with the same [message id](../guides/publish.md#message-ids)."""
    NATS_UNAVAILABLE = "NATS_UNAVAILABLE", _RECONNECT, "UNKNOWN"
    """Perhaps stored: the server is not connected to NATS. Retry with the same message id, preferably at
    another server."""
    PRODUCER_FORGOTTEN = "PRODUCER_FORGOTTEN", _PERMANENT, "UNKNOWN"
    """Perhaps stored: the leader no longer knows this producer's numbers. Resend only if a duplicate is
    acceptable."""

    # Raised by the Python client
    CONNECT_FAILED = "CONNECT_FAILED", _RECONNECT, "UNAVAILABLE"
    """No connection could be opened. Start the server, or correct its address."""
    HOST_NOT_FOUND = "HOST_NOT_FOUND", _RECONNECT, "UNAVAILABLE"
    """The host name does not resolve. Correct it."""
    WRONG_PORT = "WRONG_PORT", _RECONNECT, "UNAVAILABLE"
    """Another protocol, such as NATS or HTTP/1, answers on this port. Correct the port."""
    TLS_REQUIRED = "TLS_REQUIRED", _RECONNECT, "UNAVAILABLE"
    """The server uses TLS, and the client does not. Connect with TLS."""
    TLS_NOT_OFFERED = "TLS_NOT_OFFERED", _RECONNECT, "UNAVAILABLE"
    """The client uses TLS, and the server does not. Connect without TLS."""
    NO_LEADER = "NO_LEADER", _WAIT, "UNAVAILABLE"
    """The partition has no leader. Start the servers that have its replicas."""
    TOO_MANY_CALLS = "TOO_MANY_CALLS", _WAIT, "DEADLINE_EXCEEDED"
    """The connection stayed at its limit of concurrent calls. Make fewer calls, or raise the limit."""

    def __new__(cls, name: str, error_class: ErrorClass, code: str = "") -> Reason:
        member = str.__new__(cls, name)
        member._value_ = name
        member._code = code or name
        member._error_class = error_class
        return member

    @property
    def code(self) -> Reason:
        """The member that names the usual status code of this reason."""
        return Reason[self._code]

    def __str__(self) -> str:
        return self.name


ERROR_CLASSES = {reason.name: reason._error_class for reason in Reason} | {
    # The codes of `PublishAsyncError` that are not status codes of gRPC.
    "BAD_REQUEST": _PERMANENT,
    "ENCRYPTION_FAILED": _PERMANENT,
}


def classify(reason: str, code: str) -> ErrorClass:
    """Return the class of an error. The name of its `code` decides for a reason of a later version."""
    return ERROR_CLASSES.get(reason) or ERROR_CLASSES.get(code, _PERMANENT)


def is_temporary(reason: str, code: str) -> bool:
    """Return whether a request may succeed if it is repeated unchanged, with the same token."""
    return reason != Reason.UNAUTHENTICATED and classify(reason, code) is not _PERMANENT

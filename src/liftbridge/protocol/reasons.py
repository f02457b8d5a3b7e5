"""The machine-readable reasons of errors.

A gRPC status code is too coarse to act on: FAILED_PRECONDITION may mean that another server leads the
partition or that it is paused. Every failed call therefore has a reason in the trailer `liftbridge-reason`,
and every negative ack has one in its field `reasonCode`. Whoever raises an error names its reason, and the
reason travels with the error between servers. The text is only for people.

Invariant: a reason is never renamed or given another meaning.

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


class Reason(str, enum.Enum):
    """The reason why a call or message was rejected. [Errors](../errors.md) lists the members.

    Members equal their names, which are sent as strings. Each gRPC status code is a member too, for the
    errors that have no more specific reason.
    """

    _code: str

    CANCELLED = "CANCELLED"
    UNKNOWN = "UNKNOWN"
    INVALID_ARGUMENT = "INVALID_ARGUMENT"
    DEADLINE_EXCEEDED = "DEADLINE_EXCEEDED"
    NOT_FOUND = "NOT_FOUND"
    ALREADY_EXISTS = "ALREADY_EXISTS"
    PERMISSION_DENIED = "PERMISSION_DENIED"
    RESOURCE_EXHAUSTED = "RESOURCE_EXHAUSTED"
    FAILED_PRECONDITION = "FAILED_PRECONDITION"
    ABORTED = "ABORTED"
    OUT_OF_RANGE = "OUT_OF_RANGE"
    UNIMPLEMENTED = "UNIMPLEMENTED"
    INTERNAL = "INTERNAL"
    UNAVAILABLE = "UNAVAILABLE"
    DATA_LOSS = "DATA_LOSS"
    UNAUTHENTICATED = "UNAUTHENTICATED"

    # Any call
    STREAM_NOT_FOUND = "STREAM_NOT_FOUND", NOT_FOUND
    """The stream does not exist. Create it."""
    STREAM_DELETED = "STREAM_DELETED", NOT_FOUND
    """The stream was deleted during the call. Stop, or start over once it exists."""
    PARTITION_NOT_FOUND = "PARTITION_NOT_FOUND", NOT_FOUND
    """The partition does not exist. Check `FetchMetadata`."""
    QUEUE_NOT_FOUND = "QUEUE_NOT_FOUND", NOT_FOUND
    """The queue does not exist or was deleted. Start a worker, which creates it."""
    SERVER_NOT_FOUND = "SERVER_NOT_FOUND", NOT_FOUND
    """No server has this id. Check `FetchMetadata`."""
    NOT_LEADER = "NOT_LEADER", FAILED_PRECONDITION
    """The call did not reach a partition leader. Retry with backoff."""
    NO_CONTROLLER = "NO_CONTROLLER", INTERNAL
    """The cluster is electing a controller or has no majority. Retry with backoff."""
    PARTITION_PAUSED = "PARTITION_PAUSED", FAILED_PRECONDITION
    """The partition is paused. Publish, or subscribe with `resume`."""
    SUBJECT_MISSING = "SUBJECT_MISSING", INVALID_ARGUMENT
    """`CreateStream` has no subject. Correct the request."""
    NOT_KEYED = "NOT_KEYED", INVALID_ARGUMENT
    """The call needs a [keyed stream](../guides/keyed-streams.md). Create one, or edit this stream."""
    NOTHING_TO_CHANGE = "NOTHING_TO_CHANGE", INVALID_ARGUMENT
    """`EditStream` contains no change. Correct the request."""
    READ_QUOTA_EXCEEDED = "READ_QUOTA_EXCEEDED", RESOURCE_EXHAUSTED
    """`FetchKey` has waited for the client's [quota](limits.md#quotas) as long as it could. Call again."""

    # Consumer groups
    GROUP_NOT_FOUND = "GROUP_NOT_FOUND", NOT_FOUND
    """The consumer group does not exist. Join it, which creates it."""
    NOT_A_MEMBER = "NOT_A_MEMBER", FAILED_PRECONDITION
    """The consumer has expired, has left, or has never joined. Join the group."""
    WRONG_GROUP_EPOCH = "WRONG_GROUP_EPOCH", FAILED_PRECONDITION
    """The group has changed. Get its epoch from `FetchMetadata`, and fetch the assignments again."""
    NOT_COORDINATOR = "NOT_COORDINATOR", FAILED_PRECONDITION
    """Another server coordinates the group. Find it with `FetchMetadata`."""
    ALREADY_MEMBER = "ALREADY_MEMBER", FAILED_PRECONDITION
    """The group has a member with this id. Leave first, or choose another id."""
    MEMBER_REPLACED = "MEMBER_REPLACED", ABORTED
    """Another process has joined with the same consumer id. Stop this one."""
    CURSORS_DISABLED = "CURSORS_DISABLED", INTERNAL
    """The cluster stores no cursors. Set `cursors.stream.partitions`."""

    # The end of a subscription
    STOP_REACHED = "STOP_REACHED", RESOURCE_EXHAUSTED
    """All messages up to the stop position were delivered. This is the normal end."""
    END_OF_READONLY = "END_OF_READONLY", RESOURCE_EXHAUSTED
    """All messages of a read-only partition were delivered."""
    EMPTY_RANGE = "EMPTY_RANGE", INVALID_ARGUMENT
    """The stop position is before the start position or the first message."""
    DELETIONS_MISSED = "DELETIONS_MISSED", OUT_OF_RANGE
    """Compaction has removed deletions that the subscriber has not read. Discard its values, and reload."""
    OFFSETS_REUSED = "OFFSETS_REUSED", OUT_OF_RANGE
    """Messages that the subscriber has read were lost, and others get their offsets. Reload, or continue at
    the first offset in the trailer `liftbridge-damaged-offsets`."""

    # Publishing
    PUBLISH_AGAIN = "PUBLISH_AGAIN", UNKNOWN
    """Not stored, for a temporary cause such as a leader change or a quota. Retry with backoff."""
    READONLY = "READONLY", FAILED_PRECONDITION
    """Not stored, because the partition is read-only or a mirror. Make it writable."""
    INCORRECT_OFFSET = "INCORRECT_OFFSET", UNKNOWN
    """Not stored, because the next offset is not `expectedOffset`. Read the newest message, decide again."""
    KEY_CONFLICT = "KEY_CONFLICT", ABORTED
    """Not stored, because the key's newest message is not the one in `after`. Read the key, decide again."""
    MESSAGE_TOO_LARGE = "MESSAGE_TOO_LARGE", RESOURCE_EXHAUSTED
    """Not stored, because the message exceeds a [limit](limits.md). Split it, or raise the limit."""
    EARLIER_MESSAGES_MISSING = "EARLIER_MESSAGES_MISSING", UNKNOWN
    """Not stored, because an earlier numbered message of this producer has not arrived. Resend from the
    first unacknowledged one."""
    OUTCOME_UNKNOWN = "OUTCOME_UNKNOWN", UNKNOWN
    """Perhaps stored: the message was forwarded, and no ack will come. Retry with the same
    [message id](../guides/publish.md#message-ids)."""
    NATS_UNAVAILABLE = "NATS_UNAVAILABLE", UNKNOWN
    """Perhaps stored: the server is not connected to NATS. Retry with the same message id, preferably at
    another server."""
    PRODUCER_FORGOTTEN = "PRODUCER_FORGOTTEN", UNKNOWN
    """Perhaps stored: the leader no longer knows this producer's numbers. Resend only if a duplicate is
    acceptable."""

    # Raised by the Python client
    CONNECT_FAILED = "CONNECT_FAILED", UNAVAILABLE
    """No connection could be opened. Start the server, or correct its address."""
    HOST_NOT_FOUND = "HOST_NOT_FOUND", UNAVAILABLE
    """The host name does not resolve. Correct it."""
    WRONG_PORT = "WRONG_PORT", UNAVAILABLE
    """Another protocol, such as NATS or HTTP/1, answers on this port. Correct the port."""
    TLS_REQUIRED = "TLS_REQUIRED", UNAVAILABLE
    """The server uses TLS, and the client does not. Connect with TLS."""
    TLS_NOT_OFFERED = "TLS_NOT_OFFERED", UNAVAILABLE
    """The client uses TLS, and the server does not. Connect without TLS."""
    NO_LEADER = "NO_LEADER", UNAVAILABLE
    """The partition has no leader. Start the servers that have its replicas."""
    TOO_MANY_CALLS = "TOO_MANY_CALLS", DEADLINE_EXCEEDED
    """The connection stayed at its limit of concurrent calls. Make fewer calls, or raise the limit."""

    def __new__(cls, name: str, code: str = "") -> Reason:
        member = str.__new__(cls, name)
        member._value_ = name
        member._code = code or name
        return member

    @property
    def code(self) -> Reason:
        """The member that names the usual status code of this reason."""
        return Reason(self._code)

    def __str__(self) -> str:
        return self.name

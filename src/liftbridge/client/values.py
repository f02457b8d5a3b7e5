"""The immutable data types that the client takes and returns: messages, acks, metadata and positions.

`Message` and `Ack` are named tuples because a replay creates hundreds of thousands of them per second, and no
other immutable type is as fast. Timestamps are nanoseconds since the Unix epoch, as in the gRPC API.
"""

from __future__ import annotations

import enum
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timezone
from functools import cache
from typing import Any, Literal, NamedTuple

from liftbridge.proto import api_pb2
from liftbridge.protocol.keys import partition_of_key

_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
# For detecting a `Timestamp` given in the wrong unit. Each value is the Unix time of the year 2001 in that
# unit. A timestamp from one to four times that value (the years 2001 to 2096) probably uses that unit,
# because as nanoseconds it would fall in early 1970.
_OTHER_UNITS = {"seconds": 10**9, "milliseconds": 10**12, "microseconds": 10**15}

logger = logging.getLogger("liftbridge.client")


class AckPolicy(enum.IntEnum):
    """The point at which the server acknowledges a published message."""

    LEADER = 0
    """When the partition leader has stored the message."""
    ALL = 1
    """When the message is committed, which means that all in-sync replicas have it."""
    NONE = 2
    """Never. The publisher does not learn whether the message was stored."""


@dataclass(frozen=True)
class Timestamp:
    """A point in time with nanosecond precision, for when a `datetime` is not precise enough."""

    nanoseconds: int
    """Nanoseconds since the Unix epoch."""


StartPosition = Literal["new", "earliest", "latest", "latest_per_key"] | int | datetime | Timestamp
"""Where a subscription starts: at the next published message ("new"), the oldest message ("earliest"), the
newest message ("latest"), an offset, or the first message at or after a time. In a keyed stream,
"latest_per_key" delivers the newest message of each key that is not deleted, and then every change."""

StopPosition = Literal["latest"] | int | datetime | Timestamp | None
"""Where a subscription stops, inclusive: at the currently newest message ("latest"), an offset, the last
message at or before a time, or never (None)."""


class Message(NamedTuple):
    """A message read from a stream."""

    offset: int
    """The position of the message in its partition."""
    key: bytes
    """The key, or empty if there is none. The API does not distinguish a missing key from an empty one."""
    value: bytes
    timestamp: int
    """When the partition leader received the message, in nanoseconds since the epoch."""
    stream: str
    partition: int
    subject: str
    """The NATS subject on which the message arrived."""
    reply_subject: str
    headers: dict[str, bytes]
    """The publisher's headers, plus `subject` and `reply`, which the server adds."""

    @property
    def continued(self) -> bool:
        """Whether the next message of the partition belongs to the same `Client.append`."""
        return isinstance(self, ContinuedMessage)


class ContinuedMessage(Message):
    """A message whose append continues. One more field would break programs that unpack a `Message`."""

    __slots__ = ()


class KeyHistory(list[Message]):
    """The list of messages that `Client.history` returns."""

    truncated: bool | None = None
    """Whether the beginning of the requested history was removed, as by retention, compaction or a purge.

    It is None if that is unknown: a key that has lost all its messages leaves no trace, and a reverse read
    may end before it gets there.
    """


@dataclass(frozen=True, slots=True)
class Gap:
    """A range of messages that were removed before they were read."""

    stream: str
    partition: int
    first: int
    """The first missing offset."""
    next: int
    """The offset at which reading continues."""

    @property
    def count(self) -> int:
        """The number of missing offsets."""
        return self.next - self.first


OnGap = Callable[[Gap], None]
"""A callback for messages that were removed before they were read."""


@dataclass(frozen=True, slots=True)
class Progress:
    """The next messages of a partition, and the read position after them."""

    partition: int
    messages: list[Message]
    """The messages, or an empty list if a filter excluded all of them."""
    offset: int
    """The last offset that was returned or filtered out. Store this one as a cursor."""
    timestamp: int
    """The timestamp of the message at `offset`, or 0 if unknown."""
    skipped: int = 0
    """The number of offsets that a filter excluded since the previous `Progress`."""


class Ack(NamedTuple):
    """The server's confirmation that a message is stored."""

    stream: str
    partition: int
    offset: int
    """The offset at which the message is stored."""
    subject: str
    """The NATS subject on which the message was published."""
    correlation_id: str
    reception_timestamp: int
    """When the leader received the message. This is also the stored message's timestamp."""
    commit_timestamp: int
    """When the ack was sent."""
    duplicate: bool = False
    """Whether a message with the same `Nats-Msg-Id` was already stored. `offset` then refers to that one."""


class Outgoing(NamedTuple):
    """A message to publish, for `Publisher.send_batch`."""

    value: bytes
    key: bytes | None = b""
    headers: Mapping[str, bytes] = {}  # the shared default is never modified
    partition: int | None = None
    """The target partition, or None to let the key or the partitioner choose."""


class Event(NamedTuple):
    """A value with its own headers, for `Client.append`."""

    value: bytes
    headers: Mapping[str, bytes] = {}  # the shared default is never modified


class AnyOffset(enum.Enum):
    """The type of `ANY_OFFSET`."""

    ANY_OFFSET = enum.auto()

    def __repr__(self) -> str:
        return self.name


ANY_OFFSET = AnyOffset.ANY_OFFSET
"""The value of `after` with which `Client.append` has no condition."""


def ack_policy_of(given: AckPolicy) -> AckPolicy:
    """Convert a policy or its number to an `AckPolicy`. Raises ValueError."""
    if isinstance(given, AckPolicy):
        return given
    try:
        return AckPolicy(int(given))
    except (TypeError, ValueError):
        known = ", ".join(f"AckPolicy.{each.name}" for each in AckPolicy)
        raise ValueError(f"ack_policy must be one of {known}, not {given!r}") from None


def wrong_type(
    error: TypeError, value: object, key: object, headers: Mapping[str, object] | None
) -> TypeError:
    """Replace protobuf's TypeError with one that names the part of the message that is not bytes."""
    parts = {"value": value, "key": b"" if key is None else key}
    parts |= {f"header {name!r}": content for name, content in (headers or {}).items()}
    for name, content in parts.items():
        if not isinstance(content, bytes):
            kind = type(content).__name__
            return TypeError(
                f"the {name} of a message must be bytes, not {kind}: encode it, as text.encode() does"
            )
    return error


def names_of(names: Sequence[str]) -> Sequence[str]:
    """Return a list of names, but raise TypeError for a string, which would be read as single letters."""
    if isinstance(names, str):
        raise TypeError(f"expected a list of names: write [{names!r}], not {names!r}")
    return names


@dataclass(frozen=True, slots=True)
class Broker:
    """A server of the cluster."""

    id: str
    host: str
    port: int
    partition_count: int
    """The number of unpaused partitions that have a replica on this server."""
    leader_count: int
    """The number of unpaused partitions that this server leads."""

    @property
    def address(self) -> str:
        """The address that clients connect to, as host:port."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class EventTimestamps:
    """When a partition event, such as a pause, first and last occurred since the server started.

    Both times are 0 if it never occurred.
    """

    first: int
    latest: int


@dataclass(frozen=True, slots=True)
class PartitionInfo:
    """The metadata of a partition, as known to the responding server."""

    id: int
    leader: str
    """The id of the leading server, or empty if there is none."""
    replicas: tuple[str, ...]
    isr: tuple[str, ...]
    high_watermark: int
    """Offset of the last committed message, -1 if there is none."""
    newest_offset: int
    """Offset of the last message, committed or not, -1 if there is none."""
    paused: bool
    readonly: bool
    received: EventTimestamps
    """When messages were received. Only the leader knows this."""
    paused_changes: EventTimestamps
    readonly_changes: EventTimestamps


@dataclass(frozen=True, slots=True)
class MirrorInfo:
    """The source that a mirror stream copies."""

    source: str
    """The name of the source cluster in the servers' configuration."""
    stream: str
    """The name of the stream in the source cluster."""


@dataclass(frozen=True, slots=True)
class StreamInfo:
    """The metadata of a stream, with its partitions by id."""

    name: str
    subject: str
    creation_timestamp: int
    partitions: Mapping[int, PartitionInfo]
    more_subjects: tuple[str, ...] = ()
    """The subjects that the stream records besides `subject`."""
    mirror: MirrorInfo | None = field(default=None, kw_only=True)
    """The source of a mirror, or None for an ordinary stream. A mirror is read-only but still grows."""
    ignores_expected_offset: bool = field(default=False, kw_only=True)
    """Whether the stream lacks optimistic concurrency control. The original server does not report it."""
    keyed: bool = field(default=False, kw_only=True)
    """Whether the stream keeps each key in the partition `partition_of_key`, and indexes it."""

    @property
    def subjects(self) -> tuple[str, ...]:
        """All NATS subjects that the stream records."""
        return (self.subject, *self.more_subjects)

    def partitions_with(self, keys: Collection[bytes]) -> list[int]:
        """Return the partitions that may have messages that pass a filter with these keys, or without any."""
        if not self.keyed or not keys or b"" in keys:
            return sorted(self.partitions)
        return sorted({partition_of_key(key, len(self.partitions)) for key in keys})


@dataclass(frozen=True, slots=True)
class GroupInfo:
    """The metadata of a consumer group."""

    id: str
    coordinator: str
    """The id of the server that coordinates the group."""
    epoch: int
    """A number that changes whenever the members, their streams or the coordinator change."""


@dataclass(frozen=True, slots=True)
class Metadata:
    """A server's view of the cluster. Requested streams and groups that do not exist are omitted."""

    brokers: Mapping[str, Broker]
    streams: Mapping[str, StreamInfo]
    groups: Mapping[str, GroupInfo] = field(default_factory=dict)
    producer_numbers: bool = False
    """Whether the cluster deduplicates resent messages by their sequence numbers."""


def message_of(raw: bytes) -> Message:
    """Decode a message. Raises google.protobuf.message.DecodeError."""
    return message_from(api_pb2.Message.FromString(raw))


def message_from(m: api_pb2.Message) -> Message:
    """Convert a protobuf message. This runs for each message, so it avoids the slower constructors."""
    encoded_headers = m.headers
    headers = {}
    for name in encoded_headers:
        headers[name] = encoded_headers[name]
    fields = m.offset, m.key, m.value, m.timestamp, m.stream, m.partition, m.subject, m.replySubject, headers
    return tuple.__new__(ContinuedMessage if m.continued else Message, fields)


def ack_of(ack: Any, partition: int) -> Ack:
    """Convert a protobuf ack, which does not contain the partition."""
    return Ack(
        ack.stream,
        partition,
        ack.offset,
        ack.msgSubject,
        ack.correlationId,
        ack.receptionTimestamp,
        ack.commitTimestamp,
        ack.duplicate,
    )


def partition_of(entry: Any) -> PartitionInfo:
    return PartitionInfo(
        id=entry.id,
        leader=entry.leader,
        replicas=tuple(entry.replicas),
        isr=tuple(entry.isr),
        high_watermark=entry.highWatermark,
        newest_offset=entry.newestOffset,
        paused=entry.paused,
        readonly=entry.readonly,
        received=_events(entry.messagesReceivedTimestamps),
        paused_changes=_events(entry.pauseTimestamps),
        readonly_changes=_events(entry.readonlyTimestamps),
    )


def metadata_of(response: Any) -> Metadata:
    return Metadata(
        brokers={
            b.id: Broker(b.id, b.host, b.port, b.partitionCount, b.leaderCount) for b in response.brokers
        },
        streams={
            entry.name: StreamInfo(
                name=entry.name,
                subject=entry.subject,
                more_subjects=tuple(entry.moreSubjects),
                creation_timestamp=entry.creationTimestamp,
                mirror=MirrorInfo(entry.mirrorSource, entry.mirrorStream) if entry.mirrorSource else None,
                ignores_expected_offset=entry.ignoresExpectedOffset,
                keyed=entry.keyed,
                partitions={number: partition_of(entry.partitions[number]) for number in entry.partitions},
            )
            for entry in response.streamMetadata
            if entry.error == api_pb2.StreamMetadata.OK
        },
        groups={
            entry.groupId: GroupInfo(entry.groupId, entry.coordinator, entry.epoch)
            for entry in response.groupMetadata
            if entry.error == api_pb2.ConsumerGroupMetadata.OK
        },
        producer_numbers=response.producerNumbers,
    )


def nanoseconds_of(time: datetime | Timestamp) -> int:
    """Convert a time to nanoseconds since the Unix epoch.

    Raises:
        ValueError: The datetime has no time zone, so it is ambiguous.
        TypeError: The time is a bare number, whose unit is unknown.
    """
    if isinstance(time, Timestamp):
        for unit, least in _OTHER_UNITS.items():
            if least <= time.nanoseconds < 4 * least:
                _warn_of_unit(unit)
        return time.nanoseconds
    if not isinstance(time, datetime):
        raise TypeError(
            f"a time must be a datetime with a time zone, or Timestamp(nanoseconds), not {time!r}"
        )
    if time.tzinfo is None:
        raise ValueError(f"{time!r} has no time zone: use datetime.now(timezone.utc) or .astimezone()")
    past = time - _EPOCH
    return (past.days * 86_400 + past.seconds) * 1_000_000_000 + past.microseconds * 1_000


@cache
def _warn_of_unit(unit: str) -> None:
    logger.warning(
        "a Timestamp counts nanoseconds, so one that looks like %s since the epoch means a time in 1970; "
        "pass a datetime, or nanoseconds as time.time_ns() returns them",
        unit,
    )


def _events(entry: Any) -> EventTimestamps:
    return EventTimestamps(entry.firstTimestamp, entry.latestTimestamp)

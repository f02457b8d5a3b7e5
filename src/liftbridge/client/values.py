"""The values that the client takes and returns: messages, acks, metadata, positions. Immutable and typed.

`Message` and `Ack` are named tuples, because a replay creates hundreds of thousands of them per second, and
no other immutable type is as fast. Timestamps are nanoseconds since the Unix epoch, as in the API.
"""

from __future__ import annotations

import enum
import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timezone
from functools import cache
from typing import Any, Literal, NamedTuple

from liftbridge.proto import api_pb2

_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
# The years 2001 to 2096 in other units. As nanoseconds, these numbers lie in the first weeks of 1970.
_OTHER_UNITS = {"seconds": 10**9, "milliseconds": 10**12, "microseconds": 10**15}

logger = logging.getLogger("liftbridge.client")


class AckPolicy(enum.IntEnum):
    """When a publish is acknowledged."""

    LEADER = 0
    """When the leader of the partition has stored the message."""
    ALL = 1
    """When it is committed: all in-sync replicas have it."""
    NONE = 2
    """Never: what goes wrong stays unknown."""


@dataclass(frozen=True)
class Timestamp:
    """A position in time, where a datetime (microseconds) is not exact enough."""

    nanoseconds: int
    """Since the Unix epoch."""


StartPosition = Literal["new", "earliest", "latest"] | int | datetime | Timestamp
"""Where a subscription begins: with what is published from now on, with the oldest message, with the newest,
at an offset, or at the first message that is not older than a time."""

StopPosition = Literal["latest"] | int | datetime | Timestamp | None
"""Where a subscription ends, inclusive: at what is the newest message now, at an offset, at the last message
that is not newer than a time; None for never."""


class Message(NamedTuple):
    """A message of a stream."""

    offset: int
    """Its place in the partition."""
    key: bytes
    """Empty if it has none: the API does not tell the two apart."""
    value: bytes
    timestamp: int
    """When the leader received it."""
    stream: str
    partition: int
    subject: str
    """The NATS subject it arrived on."""
    reply_subject: str
    headers: dict[str, bytes]
    """Those of the publisher, and `subject` and `reply`, which the server adds."""


@dataclass(frozen=True, slots=True)
class Gap:
    """Messages that were removed before they were read."""

    stream: str
    partition: int
    first: int
    """The offset that was due."""
    next: int
    """The offset where reading goes on."""

    @property
    def count(self) -> int:
        """How many offsets are missing."""
        return self.next - self.first


@dataclass(frozen=True, slots=True)
class Progress:
    """The next messages of a partition, and how far it has been read with them."""

    partition: int
    messages: list[Message]
    """Empty if a filter has left out all of them."""
    offset: int
    """The last offset that was returned or left out: the one to store as a cursor."""
    timestamp: int
    """The time of the partition at that offset, 0 if unknown."""
    skipped: int = 0
    """How many offsets a filter has left out since the progress before."""


class Ack(NamedTuple):
    """That a message is stored."""

    stream: str
    partition: int
    offset: int
    """The place the message got."""
    subject: str
    """The NATS subject it went through."""
    correlation_id: str
    reception_timestamp: int
    """Equals the stored message's timestamp."""
    commit_timestamp: int
    """When the ack was sent."""
    duplicate: bool = False
    """Whether a message with the same `Nats-Msg-Id` was there before. The offset is that of the first one."""


class Outgoing(NamedTuple):
    """A message to publish, for `Publisher.send_batch`."""

    value: bytes
    key: bytes = b""
    headers: Mapping[str, bytes] = {}  # nobody writes into it
    partition: int | None = None
    """None leaves it to the partitioner."""


def ack_policy_of(given: AckPolicy) -> AckPolicy:
    """Return the member for a policy or its number. Raises ValueError."""
    if isinstance(given, AckPolicy):
        return given
    try:
        return AckPolicy(int(given))
    except (TypeError, ValueError):
        known = ", ".join(f"AckPolicy.{each.name}" for each in AckPolicy)
        raise ValueError(f"ack_policy is one of {known}, not {given!r}") from None


def wrong_type(
    error: TypeError, value: object, key: object, headers: Mapping[str, object] | None
) -> TypeError:
    """The error for a message that protobuf refuses: it says which part is not bytes."""
    parts = {"value": value, "key": key}
    parts |= {f"header {name!r}": content for name, content in (headers or {}).items()}
    for name, content in parts.items():
        if not isinstance(content, bytes):
            kind = type(content).__name__
            return TypeError(
                f"the {name} of a message is bytes, not {kind}: encode it, as text.encode() does"
            )
    return error


def names_of(names: Sequence[str]) -> Sequence[str]:
    """Check a list of names. Raises TypeError for a text, which would count as a list of its letters."""
    if isinstance(names, str):
        raise TypeError(f"several names can stand here: write [{names!r}], not {names!r}")
    return names


@dataclass(frozen=True, slots=True)
class Broker:
    """A server of the cluster."""

    id: str
    host: str
    port: int
    partition_count: int
    """Partitions that are not paused and have a replica there."""
    leader_count: int
    """Of those, the ones it leads."""

    @property
    def address(self) -> str:
        """host:port, for connecting."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class EventTimestamps:
    """When something happened first and last since the server started; 0 for never."""

    first: int
    latest: int


@dataclass(frozen=True, slots=True)
class PartitionInfo:
    """A partition, as the server that answered knows it."""

    id: int
    leader: str
    """Server id; empty if there is none."""
    replicas: tuple[str, ...]
    isr: tuple[str, ...]
    high_watermark: int
    """Offset of the last committed message, -1 if there is none."""
    newest_offset: int
    """Offset of the last message, committed or not, -1 if there is none."""
    paused: bool
    readonly: bool
    received: EventTimestamps
    """Reception of messages; known to the leader only."""
    paused_changes: EventTimestamps
    readonly_changes: EventTimestamps


@dataclass(frozen=True, slots=True)
class MirrorInfo:
    """What a mirror copies."""

    source: str
    """The name of the other cluster in the configuration of the servers."""
    stream: str
    """The name of the stream there."""


@dataclass(frozen=True, slots=True)
class StreamInfo:
    """A stream and its partitions by id."""

    name: str
    subject: str
    creation_timestamp: int
    partitions: Mapping[int, PartitionInfo]
    more_subjects: tuple[str, ...] = ()
    """What it records besides `subject`."""
    mirror: MirrorInfo | None = field(default=None, kw_only=True)
    """None for an ordinary stream. The partitions of a mirror are read-only, but they grow."""

    @property
    def subjects(self) -> tuple[str, ...]:
        """All NATS subjects that it records."""
        return (self.subject, *self.more_subjects)


@dataclass(frozen=True, slots=True)
class GroupInfo:
    """A consumer group."""

    id: str
    coordinator: str
    """Server id."""
    epoch: int
    """Changes with every change of the members, their streams or the coordinator."""


@dataclass(frozen=True, slots=True)
class Metadata:
    """What a server knows of the cluster. Asked for by name, what does not exist is missing here."""

    brokers: Mapping[str, Broker]
    streams: Mapping[str, StreamInfo]
    groups: Mapping[str, GroupInfo] = field(default_factory=dict)
    producer_numbers: bool = False
    """Whether messages may be numbered (`numbering.py`)."""


def message_of(raw: bytes) -> Message:
    """Decode a message. Raises google.protobuf.message.DecodeError."""
    m = api_pb2.Message.FromString(raw)
    return Message(
        m.offset,
        m.key,
        m.value,
        m.timestamp,
        m.stream,
        m.partition,
        m.subject,
        m.replySubject,
        dict(m.headers),
    )


def ack_of(ack: Any, partition: int) -> Ack:
    """Translate an ack; the API's own does not name the partition."""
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
    """Nanoseconds since the Unix epoch.

    Raises:
        ValueError: a datetime without a time zone, which could be any time of a day.
        TypeError: it is a bare number, whose unit nobody knows.
    """
    if isinstance(time, Timestamp):
        for unit, least in _OTHER_UNITS.items():
            if least <= time.nanoseconds < 4 * least:
                _warn_of_unit(unit)
        return time.nanoseconds
    if not isinstance(time, datetime):
        raise TypeError(f"a time is a datetime with a time zone, or Timestamp(nanoseconds), not {time!r}")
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

"""What a server knows about where each consumer group starts in its streams, and the rules for a start.

A group's `start` applies to the partitions that a stream had when the group subscribed. Partitions that are
added later, and a stream that is recreated while the group subscribes to it, start at their oldest message.
Every server follows the subscriptions, so that a new coordinator decides as the old one would have.
`start_writer.py` stores the positions.

Invariants:
- A member is granted a partition only once its start is stored. The exception is what it may have from an
  earlier coordinator, as long as the positions cannot be read: it would take that partition as lost.
- Nothing is remembered about a stream without subscribers, because its positions can be deleted.

Tests: tests/virtual/test_virtual_coordinator.py.
"""

from __future__ import annotations

import math
import time
import uuid
from collections.abc import Mapping
from dataclasses import dataclass, field

from liftbridge.core.metadata.groups import ConsumerGroupRecord, GroupMemberRecord
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.proto import api_pb2


@dataclass(eq=False)
class StreamStart:
    """The start of one group in one stream.

    Attributes:
        stream_id: None while the stream is deleted.
        initial_count: the partitions from this number on start at their oldest message.
        subscribed_ns: when the group subscribed to the stream.
        requested: the `start` of the first heartbeat that had one.
        is_delayed: whether a member may have had an answer, after which the end of a log is too late a start.
        is_durable: whether the positions or the time of the subscription are known to be stored.
        stored: the partitions that are known to have a position.
        finished_count: for how many partitions nothing remains to be stored.
        inherited: the group when this server became its coordinator, until the positions have been read.
        first_attempt_at: when this server began to store what is missing, on Trio's clock.
    """

    stream_id: uuid.UUID | None
    initial_count: int
    subscribed_ns: int
    count: int = 0
    requested: api_pb2.GroupStart | None = None
    is_delayed: bool = False
    is_durable: bool = False
    stored: set[int] = field(default_factory=set)
    finished_count: int = 0
    inherited: ConsumerGroupRecord | None = None
    first_attempt_at: float = math.inf

    @property
    def is_pending(self) -> bool:
        return self.requested is not None and self.finished_count < self.count

    @property
    def missing(self) -> list[int]:
        return [partition for partition in range(self.count) if partition not in self.stored]

    def starts_at_oldest(self, partition: int) -> bool:
        is_earliest = self.requested is not None and self.requested.position == api_pb2.EARLIEST
        return is_earliest or partition >= self.initial_count

    def may_grant(self, member: GroupMemberRecord, stream: str, partition: int) -> bool:
        if partition in self.stored:
            return True
        if self.inherited is None or not self.inherited.owns(member.consumer_id, stream, partition):
            return False
        return self.inherited.members[member.consumer_id].joined == member.joined

    def inherit(self, group: ConsumerGroupRecord) -> None:
        """Note that members may have been granted partitions without this server's knowledge."""
        self.inherited = group
        self.is_delayed = True
        self.stored = set()
        self.finished_count = 0
        self.first_attempt_at = math.inf


def updated_starts(
    known: Mapping[str, StreamStart], group: ConsumerGroupRecord, streams: Mapping[str, StreamRecord]
) -> dict[str, StreamStart]:
    """Return the starts of a group by stream name, after a change of its members or streams."""
    first_joins: dict[str, int] = {}
    for member in group.members.values():  # in the order in which they joined
        for name in member.share:
            first_joins.setdefault(name, member.joined)
    starts = {}
    for name, joined in first_joins.items():
        stream = streams.get(name)
        stream_id, count = (None, 0) if stream is None else (stream.stream_id, len(stream.partitions))
        start = known.get(name)
        if start is None:
            is_recreated = stream is not None and stream.after_deletion > joined
            start = StreamStart(stream_id, 0 if is_recreated else count, time.time_ns())
        elif start.stream_id != stream_id:
            start = StreamStart(stream_id, 0, start.subscribed_ns, requested=start.requested)
        start.count = count
        starts[name] = start
    return starts

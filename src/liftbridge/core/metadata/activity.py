"""Turns an operation into events of the activity stream.

Events depend only on the operations and their indices. So every server publishes the same events, at any time
and after any restart, and a reader recognises a duplicate by its id. An event contains nothing from the
state, because the state may have changed since.

Ids ascend. An event's id is the index of its operation, unless the previous event has reached that number, as
happens in and after a batch of joins. It is then the next higher one.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from liftbridge.core.metadata.groups import MAX_MEMBERS
from liftbridge.core.metadata.operations import (
    CreateStreamOperation,
    DeleteStreamOperation,
    JoinGroupOperation,
    LeaveGroupOperation,
    Operation,
    PauseStreamOperation,
    ResumeStreamOperation,
    SetStreamReadonlyOperation,
    member_changes,
)
from liftbridge.core.metadata.stream_operations import EditStreamOperation, PurgeStreamOperation
from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import ActivityStreamEvent
from liftbridge.protocol.stream_settings import FIELDS


class ActivityPosition(NamedTuple):
    """How far the events have been published. A later position compares greater.

    Attributes:
        completed: the index up to which all operations have their events.
        partial: the number of published events of the next operation.
        last_id: no published event has a higher id. It is at least `completed`.
    """

    completed: int = 0
    partial: int = 0
    last_id: int = 0

    def after(self, index: int) -> ActivityPosition:
        """Return the position at which the operations up to `index` need no more events."""
        return ActivityPosition(index, 0, max(index, self.last_id))

    @property
    def is_plain(self) -> bool:
        """Whether one number describes it, as in releases before 0.8.0."""
        return self.last_id == self.completed

    def is_possible(self, applied_index: int) -> bool:
        """Whether the operations up to `applied_index` can have led to it."""
        max_id = 2 * MAX_MEMBERS * applied_index  # in one operation, all members can leave and as many join
        begun = self.completed + (self.partial > 0)
        return min(self) >= 0 and begun <= applied_index and begun <= self.last_id <= max_id

    def encode(self) -> bytes:
        return b"%d" % self.completed if self.is_plain else b"%d %d %d" % self

    @classmethod
    def decode(cls, data: bytes) -> ActivityPosition:
        """Decode the result of `encode`. Raises ValueError."""
        numbers = [int(word) for word in data.split()]
        completed, partial, last_id = (numbers[0], 0, numbers[0]) if len(numbers) == 1 else numbers
        return cls(completed, partial, last_id)


def unpublished_events(
    position: ActivityPosition, index: int, operation: Operation
) -> list[tuple[ActivityStreamEvent, ActivityPosition]]:
    """Return the events of an operation that come after `position`, each with the position after it."""
    if index > position.completed + 1:
        position = position.after(index - 1)
    parts = member_changes(operation) or (operation,)
    events = [event for part in parts if (event := event_of(index, part)) is not None]
    unpublished = []
    for event in events[position.partial :]:
        event.id = position.last_id + 1
        position = position._replace(partial=position.partial + 1, last_id=event.id)
        unpublished.append((event, position.after(index) if event is events[-1] else position))
    return unpublished


def event_of(index: int, operation: Operation) -> ActivityStreamEvent | None:
    """Return the event, with the id `index`, of an operation that is not a batch. None if it causes none."""
    match operation:
        case CreateStreamOperation(name=name, partitions=placements):
            created = api_pb2.CreateStreamOp(stream=name, partitions=range(len(placements)))
            return ActivityStreamEvent(id=index, op=api_pb2.CREATE_STREAM, createStreamOp=created)
        case DeleteStreamOperation(name=name):
            deleted = api_pb2.DeleteStreamOp(stream=name)
            return ActivityStreamEvent(id=index, op=api_pb2.DELETE_STREAM, deleteStreamOp=deleted)
        case PauseStreamOperation(name=name, partitions=partitions, resume_all=resume_all):
            paused = api_pb2.PauseStreamOp(stream=name, partitions=partitions, resumeAll=resume_all)
            return ActivityStreamEvent(id=index, op=api_pb2.PAUSE_STREAM, pauseStreamOp=paused)
        case ResumeStreamOperation(name=name, partitions=partitions):
            resumed = api_pb2.ResumeStreamOp(stream=name, partitions=partitions)
            return ActivityStreamEvent(id=index, op=api_pb2.RESUME_STREAM, resumeStreamOp=resumed)
        case SetStreamReadonlyOperation(name=name, partitions=partitions, readonly=readonly):
            changed = api_pb2.SetStreamReadonlyOp(stream=name, partitions=partitions, readonly=readonly)
            return ActivityStreamEvent(id=index, op=api_pb2.SET_STREAM_READONLY, setStreamReadonlyOp=changed)
        case PurgeStreamOperation(name=name, partitions=points):
            purged = api_pb2.PurgeStreamOp(
                stream=name,
                partitions=[point.partition for point in points],
                beforeOffsets=[point.before for point in points],
            )
            return ActivityStreamEvent(id=index, op=api_pb2.PURGE_STREAM, purgeStreamOp=purged)
        case EditStreamOperation():
            edited = api_pb2.EditStreamOp(
                stream=operation.name,
                changedSettings=_public_names(operation.settings.given()),
                resetSettings=_public_names(operation.reset),
                addedSubjects=operation.add_subjects,
                removedSubjects=operation.remove_subjects,
            )
            return ActivityStreamEvent(id=index, op=api_pb2.EDIT_STREAM, editStreamOp=edited)
        case JoinGroupOperation(group_id=group, consumer_id=consumer, streams=streams):
            joined = api_pb2.JoinConsumerGroupOp(groupId=group, consumerId=consumer, streams=streams)
            return ActivityStreamEvent(id=index, op=api_pb2.JOIN_CONSUMER_GROUP, joinConsumerGroupOp=joined)
        case LeaveGroupOperation(group_id=group, consumer_id=consumer, expired=expired):
            left = api_pb2.LeaveConsumerGroupOp(groupId=group, consumerId=consumer, expired=expired)
            return ActivityStreamEvent(id=index, op=api_pb2.LEAVE_CONSUMER_GROUP, leaveConsumerGroupOp=left)
    return None


def _public_names(fields: Iterable[str]) -> list[str]:
    return [FIELDS[field].name for field in fields if field in FIELDS]


def abridged(event: ActivityStreamEvent) -> ActivityStreamEvent:
    """Return the event without its lists, which can be too long for one message."""
    short = ActivityStreamEvent()
    short.CopyFrom(event)
    for field, detail in short.ListFields():
        if field.message_type is not None:
            for entry, value in detail.ListFields():
                if not isinstance(value, (str, int)):
                    detail.ClearField(entry.name)
    return short

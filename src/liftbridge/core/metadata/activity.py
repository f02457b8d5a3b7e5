"""Turns an operation into an event of the activity stream.

The event depends only on the operation and its index. So every server publishes the same event, at any time
and after any restart, and a reader recognises a duplicate by its id. The event contains nothing from the
state, because the state may have changed since.
"""

from __future__ import annotations

from liftbridge.core.metadata.operations import (
    CreateStreamOperation,
    DeleteStreamOperation,
    JoinGroupOperation,
    LeaveGroupOperation,
    Operation,
    PauseStreamOperation,
    ResumeStreamOperation,
    SetStreamReadonlyOperation,
)
from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import ActivityStreamEvent


def event_of(index: int, operation: Operation) -> ActivityStreamEvent | None:
    """Return the activity event for the operation at Raft index `index`, or None if it causes no event."""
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
        case JoinGroupOperation(group_id=group, consumer_id=consumer, streams=streams):
            joined = api_pb2.JoinConsumerGroupOp(groupId=group, consumerId=consumer, streams=streams)
            return ActivityStreamEvent(id=index, op=api_pb2.JOIN_CONSUMER_GROUP, joinConsumerGroupOp=joined)
        case LeaveGroupOperation(group_id=group, consumer_id=consumer, expired=expired):
            left = api_pb2.LeaveConsumerGroupOp(groupId=group, consumerId=consumer, expired=expired)
            return ActivityStreamEvent(id=index, op=api_pb2.LEAVE_CONSUMER_GROUP, leaveConsumerGroupOp=left)
    return None


def abridged(event: ActivityStreamEvent) -> ActivityStreamEvent:
    """Return the event without its lists of partitions and streams, which can be too long for one message."""
    short = ActivityStreamEvent()
    short.CopyFrom(event)
    for _, detail in short.ListFields():
        for name in ("partitions", "streams"):
            if name in getattr(getattr(detail, "DESCRIPTOR", None), "fields_by_name", ()):
                detail.ClearField(name)
    return short

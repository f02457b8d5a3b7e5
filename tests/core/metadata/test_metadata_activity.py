"""Events of the activity stream for each metadata operation."""

from __future__ import annotations

import uuid

import pytest
from metadata_cases import create

from liftbridge.admin.reading.activity import OPS
from liftbridge.core.metadata import activity
from liftbridge.core.metadata.operations import (
    ChangeMembersOperation,
    DeleteStreamOperation,
    JoinGroupOperation,
    LeaveGroupOperation,
    PauseStreamOperation,
    ReleasePartitionsOperation,
    ResumeStreamOperation,
    SetStreamReadonlyOperation,
)
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.stream_operations import (
    EditStreamOperation,
    PartitionPurgePoint,
    PurgeStreamOperation,
)
from liftbridge.proto import api_pb2
from liftbridge.protocol.stream_settings import StreamSettings

PLACE = ReplicaPlacement(("alpha",), "alpha")
ID = uuid.UUID(int=1)


@pytest.mark.parametrize(
    ("operation", "op", "detail", "expected"),
    [
        (
            create("orders", partitions=(PLACE, PLACE)),
            api_pb2.CREATE_STREAM,
            "createStreamOp",
            api_pb2.CreateStreamOp(stream="orders", partitions=[0, 1]),
        ),
        (
            DeleteStreamOperation("orders", uuid.UUID(int=1)),
            api_pb2.DELETE_STREAM,
            "deleteStreamOp",
            api_pb2.DeleteStreamOp(stream="orders"),
        ),
    ],
)
def test_each_operation_has_its_event(operation, op, detail, expected):
    event = activity.event_of(7, operation)
    assert (event.id, event.op) == (7, op)
    assert [field.name for field, _ in event.ListFields()] == [
        name for name in ("id", "op", detail) if name != "op" or op
    ]
    assert getattr(event, detail) == expected


EVENTS = [
    (
        activity.event_of(1, create("s", partitions=(PLACE, PLACE))),
        "createStreamOp",
        {"stream": "s", "partitions": [0, 1]},
    ),
    (activity.event_of(1, DeleteStreamOperation("s", ID)), "deleteStreamOp", {"stream": "s"}),
    (
        activity.event_of(1, PauseStreamOperation("s", ID, (2,), resume_all=True, time_ns=0)),
        "pauseStreamOp",
        {"stream": "s", "partitions": [2], "resumeAll": True},
    ),
    (
        activity.event_of(1, ResumeStreamOperation("s", ID, (2,), 0)),
        "resumeStreamOp",
        {"stream": "s", "partitions": [2]},
    ),
    (
        activity.event_of(1, SetStreamReadonlyOperation("s", ID, (2,), readonly=True, time_ns=0)),
        "setStreamReadonlyOp",
        {"stream": "s", "partitions": [2], "readonly": True},
    ),
    (
        activity.event_of(1, JoinGroupOperation("g", "c", ("s", "t"), "alpha")),
        "joinConsumerGroupOp",
        {"groupId": "g", "consumerId": "c", "streams": ["s", "t"]},
    ),
    (
        activity.event_of(1, LeaveGroupOperation("g", "c", 1, expired=True)),
        "leaveConsumerGroupOp",
        {"groupId": "g", "consumerId": "c", "expired": True},
    ),
    (
        activity.event_of(1, PurgeStreamOperation("s", ID, (PartitionPurgePoint(2, 40, 1),))),
        "purgeStreamOp",
        {"stream": "s", "partitions": [2], "beforeOffsets": [40]},
    ),
    (
        activity.event_of(
            1,
            EditStreamOperation(
                "s",
                ID,
                StreamSettings(compact_enabled=False),
                ("retention_max_age_ms",),
                add_subjects=("a.*",),
            ),
        ),
        "editStreamOp",
        {
            "stream": "s",
            "changedSettings": ["compact_enabled"],
            "resetSettings": ["retention_max_age"],
            "addedSubjects": ["a.*"],
        },
    ),
]


@pytest.mark.parametrize(
    ("number", "event", "detail", "fields"), [(n, *row) for n, row in zip(OPS, EVENTS, strict=True)]
)
def test_event_has_only_the_details_of_its_operation(number, event, detail, fields):
    expected = api_pb2.ActivityStreamEvent(id=1, op=number)
    for name, value in fields.items():
        target = getattr(expected, detail)
        if isinstance(value, list):
            getattr(target, name).extend(value)
        else:
            setattr(target, name, value)
    assert event == expected


@pytest.mark.parametrize(("event", "detail", "fields"), EVENTS)
def test_abridged_event_lacks_only_lists(event, detail, fields):
    before = event.SerializeToString()
    short = activity.abridged(event)
    assert event.SerializeToString() == before
    assert (short.id, short.op, short.HasField(detail)) == (event.id, event.op, True)
    for name, value in fields.items():
        kept = getattr(getattr(short, detail), name)
        assert list(kept) == [] if isinstance(value, list) else kept == value


def test_commands_know_each_kind_of_event():
    kinds = api_pb2.ActivityStreamOp.items()
    assert {number: name.lower().replace("_", "-") for name, number in kinds} == OPS


def test_events_of_a_batch_have_their_own_ids_wherever_publishing_resumes():
    def publish(position):
        published = []
        for index, operation in journal.items():
            if index > position.completed:
                published += activity.unpublished_events(position, index, operation)
                position = published[-1][1]
        return published

    joins = [JoinGroupOperation("g", name, ("s",), "alpha") for name in "ab"]
    changes = (*joins, LeaveGroupOperation("g", "c", 1), ReleasePartitionsOperation("g", "d", ()))
    journal = {2: create("s"), 3: ChangeMembersOperation("g", changes), 4: create("t"), 9: create("u")}
    published = publish(activity.ActivityPosition())
    assert [event.id for event, _ in published] == [2, 3, 4, 5, 6, 9]
    assert published[-1][1].encode() == b"9", "older releases read this form"
    for count, (_, position) in enumerate(published, 1):
        assert position.is_possible(9)
        assert publish(activity.ActivityPosition.decode(position.encode())) == published[count:]

"""Events: the activity stream in sentences, merged with what the console has seen itself."""

import pytest
from calls import create, until

from liftbridge.client import Message
from liftbridge.console.events import event_of
from liftbridge.proto import api_pb2


def stored(**event):
    value = api_pb2.ActivityStreamEvent(id=1, **event).SerializeToString()
    return Message(3, b"", value, 5_000_000, "__activity", 0, "s", "", {})


@pytest.mark.parametrize(
    ("event", "text"),
    [
        (
            {"op": 0, "createStreamOp": api_pb2.CreateStreamOp(stream="a", partitions=[0, 1])},
            "Stream a was created with 2 partitions",
        ),
        ({"op": 1, "deleteStreamOp": api_pb2.DeleteStreamOp(stream="a")}, "Stream a was deleted"),
        ({"op": 2, "pauseStreamOp": api_pb2.PauseStreamOp(stream="a")}, "Stream a was paused"),
        (
            {"op": 3, "resumeStreamOp": api_pb2.ResumeStreamOp(stream="a", partitions=[1])},
            "Partition 1 of a was resumed",
        ),
        (
            {
                "op": 4,
                "setStreamReadonlyOp": api_pb2.SetStreamReadonlyOp(
                    stream="a", partitions=[1, 2], readonly=True
                ),
            },
            "Partitions 1, 2 of a were made read-only",
        ),
        (
            {
                "op": 5,
                "joinConsumerGroupOp": api_pb2.JoinConsumerGroupOp(
                    groupId="g", consumerId="c", streams=["a"]
                ),
            },
            "c joined group g to read a",
        ),
        (
            {
                "op": 6,
                "leaveConsumerGroupOp": api_pb2.LeaveConsumerGroupOp(
                    groupId="g", consumerId="c", expired=True
                ),
            },
            "c was removed from group g because its session expired",
        ),
        ({"op": 99}, "op-99"),
    ],
)
def test_sentences(event, text):
    assert event_of(stored(**event))["text"] == text


def test_what_is_no_event():
    assert event_of(stored(op=1)._replace(value=b"\xff")) is None


def test_events_of_streams_and_servers_by_time(console, stubs):
    for number in range(3):
        create(stubs, f"event-{number}")
    # The server writes events after it has responded, and in order.
    until(lambda: console.get("events", search="event-2")["events"])
    first = console.get("events", kind="streams", search="event-", count=2)
    assert [each["stream"] for each in first["events"]] == ["event-2", "event-1"]
    second = console.get("events", kind="streams", search="event-", count=2, before=first["before"])
    assert [each["stream"] for each in second["events"]] == ["event-0"]
    assert second["before"] is None
    assert console.get("events", kind="servers", search="event-")["events"] == []
    of_all_kinds = console.get("events", search="event-", before=first["before"])
    assert of_all_kinds["events"] == second["events"]
    assert console.get("events", kind="streams", before=0)["events"] == []


def test_streams_of_the_server_are_told_only_on_demand(console):
    wanted = until(lambda: console.get("events", search="created __cursors")["events"])
    assert [each["stream"] for each in wanted] == ["__cursors"]
    everything = console.get("events", count=200)["events"]
    assert not any("__" in str(each["stream"]) for each in everything)

"""`liftbridge cursor`, `group` and `events`."""

import json
import signal

import pytest
from calls import NatsClient, RequestQueue, create, fresh, publish_many, until
from cli_support import cli, line_of, on_terminal, started
from harness import Server

import liftbridge.client as lc
from liftbridge.admin.groups import describe_groups, list_groups
from liftbridge.proto import api_pb2


def join(stubs, group, consumer, *streams):
    request = api_pb2.JoinConsumerGroupRequest(groupId=group, consumerId=consumer, streams=streams)
    return stubs.JoinConsumerGroup(request, timeout=30)


def leave(stubs, group, consumer):
    request = api_pb2.LeaveConsumerGroupRequest(groupId=group, consumerId=consumer)
    stubs.LeaveConsumerGroup(request, timeout=30)


@pytest.mark.one_address
def test_cursor_commands_set_and_get_offsets(shared, stubs):
    name = create(stubs)
    assert "liftbridge cursor set" in cli(shared, "cursor", "get", "c", name, status=3).err
    assert "is at offset 7" in cli(shared, "cursor", "set", "c", name, "7").out
    assert cli(shared, "cursor", "get", "c", name).out == "7\n"
    assert cli(shared, "cursor", "set", "c", name, "9", "-p", "4", "--json").documents == [
        {"cursor": "c", "stream": name, "partition": 4, "offset": 9}
    ]
    assert cli(shared, "cursor", "get", "c", name, "--partition", "4", "--json").documents[0]["offset"] == 9
    request = api_pb2.FetchCursorRequest(stream=name, cursorId="c", partition=4)
    assert stubs.FetchCursor(request, timeout=30).offset == 9
    assert "not an integer" in cli(shared, "cursor", "set", "c", name, "x", status=2).err


def test_group_describe_shows_the_batch_that_a_member_holds(shared, stubs):
    name, group, requests = create(stubs), fresh("group"), RequestQueue()
    publish_many(stubs, name, [b"x"] * 5)
    settings = {"groupId": group, "streams": [name], "maxUncommitted": 5, "timeoutMs": 600_000}
    requests.put(api_pb2.ConsumeRequest(open=settings))
    responses = stubs.Consume(iter(requests), timeout=600)
    while not (response := next(responses)).records:
        requests.put(api_pb2.ConsumeRequest(commit=response.id))
    last = response.records[-1].offset
    (described,) = cli(shared, "group", "describe", group, "--json").documents
    assert described["partitions"][0]["held"] == [0, last]
    assert f"{last} for " in on_terminal(shared, "group", "describe", group)[1]
    requests.close()
    list(responses)


@pytest.mark.direct_only
def test_group_describe_shows_members_and_lag(shared, stubs):
    name, other = create(stubs, partitions=2), create(stubs)
    publish_many(stubs, name, [b"x"] * 10)
    publish_many(stubs, other, [b"x"] * 3)
    group = fresh("group")
    join(stubs, group, "one", name)
    join(stubs, group, "two", name, other)
    join(stubs, group, "three", other)
    leave(stubs, group, "three")
    cli(shared, "cursor", "set", f"__group:{group}", name, "6")
    (described,) = cli(shared, "group", "describe", group, "--json").documents
    assert described["members"] == [
        {"consumer": "one", "streams": [name]},
        {"consumer": "two", "streams": [name, other]},
    ]
    assert described["coordinator"] == shared.server_id
    assert described["epoch"] > 0
    parts = [
        (e["stream"], e["partition"], e["position"], e["end"], e["lag"]) for e in described["partitions"]
    ]
    assert parts == sorted([(name, 0, 6, 9, 3), (name, 1, None, -1, 0), (other, 0, None, 2, None)])
    assert described["lag"] == 3
    assert f"{group}\t{name}\t0\t6\t9\t3\n" in cli(shared, "group", "describe", group).out
    row = next(
        line for line in cli(shared, "group", "list").out.splitlines() if line.startswith(f"{group}\t")
    )
    assert row.split("\t")[1:3] == ["2", ",".join(sorted([name, other]))]
    status, shown = on_terminal(shared, "group", "describe", group)
    assert status == 0
    assert "lag          3" in shown
    leave(stubs, group, "one")
    leave(stubs, group, "two")
    # The position is left, and so is the lag.
    assert f"{group}\t0\t{name}\t-\t0\t3\n" in cli(shared, "group", "list").out
    (described,) = cli(shared, "group", "describe", group, "--json").documents
    assert (described["coordinator"], described["members"], described["lag"]) == ("", [], 3)
    assert "no members" in on_terminal(shared, "group", "describe", group)[1]
    cli(shared, "stream", "delete", name)
    assert group not in cli(shared, "group", "list").out
    assert group in cli(shared, "group", "describe", group, status=3).err


def test_group_skips_a_message_and_drops_a_stream_while_it_has_members(shared, stubs):
    name, dropped, group = create(stubs), create(stubs), fresh("group")
    publish_many(stubs, name, [b"x"] * 10)

    def skip(offset, *flags, partition=0, status=0):
        return cli(
            shared,
            "group",
            "skip",
            group,
            f"--partition={partition}",
            f"--offset={offset}",
            *flags,
            status=status,
        )

    assert "does not read any stream" in skip(7, status=3).err
    join(stubs, group, "one", name)
    for stream in (name, dropped):
        cli(shared, "cursor", "set", f"__group:{group}", stream, "2")
    assert "--stream" in skip(7, status=1).err
    assert "subscribes" in cli(shared, "group", "delete", group, "--stream", name, status=1).err
    cli(shared, "group", "delete", group, "--stream", dropped)
    assert "no positions" in cli(shared, "group", "delete", group, "--stream", dropped, status=3).err
    assert "does not read stream" in skip(7, "--stream", dropped, status=3).err
    assert "already passed" in skip(2, status=1).err
    assert "no offset 10 yet" in skip(10, status=1).err
    skip(7, partition=1, status=3)
    assert "restart it" in skip(7).err
    cli(shared, "stream", "purge", name, "--before", "5", "--yes")
    (described,) = cli(shared, "group", "describe", group, "--json").documents
    assert (described["lag"], described["lost"], described["partitions"][0]["skipped"]) == (4, 2, [7])
    assert None not in (described["lag_seconds"], described["commit_time"])
    shown = on_terminal(shared, "group", "describe", group)[1]
    assert all(text in shown for text in ("LAG AGE", "LAST COMMIT", "has lost 2 messages"))
    leave(stubs, group, "one")


@pytest.mark.one_address
def test_group_reset_moves_positions_unless_it_has_members(shared, stubs):
    name, group = create(stubs, partitions=2), fresh("group")
    publish_many(stubs, name, [b"x"] * 10)
    cli(shared, "cursor", "set", f"__group:{group}", name, "6")
    (shown,) = cli(shared, "group", "reset", group, "--to", "3", "--dry-run", "--json").documents
    changed = [
        {"stream": name, "partition": 0, "before": 6, "after": 2},
        {"stream": name, "partition": 1, "before": None, "after": -1},
    ]
    assert shown == {"group": group, "dry_run": True, "partitions": changed, "uncovered": []}
    assert "would continue" in on_terminal(shared, "group", "reset", group, "--to", "3", "--dry-run")[1]
    done = cli(shared, "group", "reset", group, "--to", "1h ago")
    assert done.out == f"{name}\t0\t6\t-1\n{name}\t1\t-\t-1\n"
    done = cli(shared, "group", "reset", group, "--to", "latest", "--stream", name, "-p", "1", "-p", "0")
    assert done.out == f"{name}\t0\t-1\t9\n{name}\t1\t-1\t-1\n"
    join(stubs, group, "one", name)
    assert "'one'" in cli(shared, "group", "reset", group, "--to", "earliest", status=1).err
    leave(stubs, group, "one")
    assert "is not a position" in cli(shared, "group", "reset", group, "--to", "x", status=2).err


async def test_groups_are_found_through_activity_stream_and_cursors(shared, stubs):
    """Servers of the first version have no request for groups."""
    name, group = create(stubs), fresh("group")
    publish_many(stubs, name, [b"x"] * 10)
    join(stubs, group, "one", name)
    join(stubs, group, "two", name)
    leave(stubs, group, "two")
    # Events are stored after their operations have returned.
    until(lambda: "leave-consumer-group" in cli(shared, "events", "--until-end", "--group", group).out)
    cli(shared, "cursor", "set", f"__group:{group}", name, "6")
    async with lc.connect(shared.address) as client:
        listed = (await list_groups(client)).groups[group]
        assert [member.id for member in listed.members] == ["one"]
        found = await describe_groups(client, [group, "nobody"])
        asked = (await client.cluster.groups([group])).groups[group]
    assert found.members_known
    assert found.groups[group].positions == asked.positions == (lc.ConsumerPosition(name, 0, 6, 9, 3),)
    assert found.groups[group].coordinator == asked.coordinator
    assert list(found.groups) == [group]


def test_missing_group_does_not_hide_the_others(shared, stubs):
    name, group = create(stubs), fresh("group")
    join(stubs, group, "one", name)
    done = cli(shared, "group", "describe", "nobody-here", group, "--json", status=3)
    assert [document["group"] for document in done.documents] == [group]
    assert "nobody-here" in done.err


def test_disabled_cursors_and_events_are_reported(tmp_path):
    with Server(tmp_path / "server", {"cursors.stream.partitions": 0}) as server:
        stubs = server.api()
        create(stubs, "s")
        join(stubs, "g", "one", "s")
        done = cli(server, "group", "list")
        assert done.out.startswith("g\t1\ts\t")
        assert "cursors.stream.partitions" in done.err
        (described,) = cli(server, "group", "describe", "g", "--json").documents
        assert described["members"] == [{"consumer": "one", "streams": ["s"]}]
        assert [each["position"] for each in described["partitions"]] == [None]
        assert "cursors.stream.partitions" in cli(server, "group", "reset", "g2", "--to", "1", status=1).err
        assert "activity.stream.enabled" in cli(server, "events", status=3).err
        assert "cursors.stream.partitions" in cli(server, "cursor", "get", "c", "s", status=3).err


def test_events_are_printed_in_order_with_their_details(shared, stubs):
    name, group = create(stubs, partitions=2), fresh("group")
    cli(shared, "stream", "pause", name, "-p", "1", "--resume-all")
    cli(shared, "stream", "resume", name)
    cli(shared, "stream", "readonly", name)
    join(stubs, group, "one", name)
    leave(stubs, group, "one")
    cli(shared, "stream", "delete", name)
    # The stream is fed behind the operations, so what is waited for is the last of them.
    with started(shared, "events", "--stream", name, "--json") as process:
        documents = []
        while not documents or documents[-1]["op"] != "delete-stream":
            documents.append(json.loads(line_of(process.stdout)))
        process.send_signal(signal.SIGINT)
        assert process.wait(30) == 0
    assert [(d["op"], d.get("partitions")) for d in documents] == [
        ("create-stream", [0, 1]),
        ("pause-stream", [1]),
        ("resume-stream", [1]),
        ("set-stream-readonly", [0, 1]),
        ("join-consumer-group", None),
        ("delete-stream", None),
    ]
    assert documents[1]["resume_all"] is True
    assert documents[4]["group_id"] == group
    ids = [document["id"] for document in documents]
    assert ids == sorted(set(ids))
    of_group = cli(shared, "events", "--until-end", "--group", group, "--json").documents
    assert [(d["op"], d["consumer_id"]) for d in of_group] == [
        ("join-consumer-group", "one"),
        ("leave-consumer-group", "one"),
    ]
    assert of_group[1]["expired"] is False
    text = cli(shared, "events", "--until-end", "--op", "pause-stream", "--stream", name).out
    assert text.endswith(f"\tpause-stream\tstream={name} partitions=1 resume_all=true\n")


def test_forged_event_does_not_hide_others(shared, stubs):
    """Anybody who can publish on the subject can use any id. Each event is printed once."""
    nats = NatsClient(shared.nats_url)
    create(stubs, before := fresh("before"))
    until(lambda: before in cli(shared, "events", "--until-end").out)
    newest = cli(shared, "events", "--until-end", "--json").documents[-1]["id"]
    forged = [
        api_pb2.ActivityStreamEvent(id=number, createStreamOp=api_pb2.CreateStreamOp(stream="forged"))
        for number in (newest + 1, 2**63 - 1)
    ]
    nats.publish("liftbridge-default.activity", *(event.SerializeToString() for event in forged * 2))
    nats.close()
    create(stubs, after := fresh("after"))
    until(lambda: after in cli(shared, "events", "--until-end").out)
    assert len(cli(shared, "events", "--until-end", "--stream", "forged", "--json").documents) == 2


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("--op", "explode"), "invalid choice"),
        (("--from", "x"), "is not a position"),
        (("--new-only", "--until-end"), "no message lies between"),
    ],
)
def test_invalid_command_line_exits_with_status_2(shared, arguments, text):
    assert text in cli(shared, "events", *arguments, status=2).err

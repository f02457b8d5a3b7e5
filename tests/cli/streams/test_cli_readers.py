"""`stream readers`, the readers in `stream info`, and `group delete`."""

from calls import create, fresh, publish_by_nats, publish_many, subscribe
from cli_support import cli, on_terminal


def test_readers_are_shown_to_people_and_programs(shared, stubs):
    name, group = create(stubs), fresh("group")
    assert "no groups, queues, cursors or subscriptions" in on_terminal(shared, "stream", "info", name)[1]
    publish_many(stubs, name, [b"x"] * 10)
    cli(shared, "group", "reset", group, "--stream", name, "--to", "7")
    cli(shared, "cursor", "set", "red\x1b[31m\tcursor", name, "1")
    call = subscribe(stubs, name)
    rows = [line.split("\t") for line in cli(shared, "stream", "readers", name).out.splitlines()]
    assert [[row[0], *row[2:5]] for row in rows] == [
        ["group", "0", "6", "3"],
        ["cursor", "0", "1", "8"],
        ["subscription", "0", "9", "0"],
    ]
    readers = cli(shared, "stream", "info", name, "--json").documents[0]["readers"]
    at = {"partition": 0, "position": 6, "end": 9, "lag": 3}
    assert readers["groups"] == [{"group": group, "members": [], "partitions": [at], "lag": 3}]
    assert (readers["cursors"][0]["lag"], readers["subscriptions"][0]["next"]) == (8, 10)
    shown = on_terminal(shared, "stream", "info", name)[1]
    assert all(text in shown for text in (group, "0 members", "127.0.0.1:", "grpc-python"))
    assert "\x1b[31m" not in shown
    assert group not in cli(shared, "stream", "info", name).out  # scripts read these lines
    call.cancel()
    assert cli(shared, "group", "delete", group).out == f"group {group} is deleted\n"
    assert "there is no group" in cli(shared, "group", "delete", group, status=3).err


def test_publishers_are_shown_beside_the_readers(shared, stubs):
    name = create(stubs)
    publish_many(stubs, name, [b"x"] * 3)
    publish_by_nats(shared.nats_url, name, b"x")
    for action in ("readers", "info"):
        shown = on_terminal(shared, "stream", action, name)[1]
        assert all(text in shown for text in ("PUBLISHER", "127.0.0.1:", "25% from NATS, 75% through gRPC"))
    assert cli(shared, "stream", "readers", name).out == ""  # scripts expect only readers
    done = cli(shared, "stream", "readers", name, "--publishers")
    (row,) = (line.split("\t") for line in done.out.splitlines())
    assert (row[0], row[2], row[5], "25% from NATS" in done.err) == ("-", shared.server_id, "3", True)
    (document,) = cli(shared, "stream", "readers", name, "--json").documents
    assert [each["messages"] for each in document["publishers"]] == [3]
    assert (round(document["sources"]["nats_share"], 2), document["publishers_incomplete"]) == (0.25, [])

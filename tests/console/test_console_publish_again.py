"""A stored message is published again, by the console and by the command that it shows."""

import shlex

from calls import TIMEOUT, create, fresh, publish, read_all
from harness import run_command

from liftbridge.client import sync
from liftbridge.proto import api_pb2


def own_headers(message):
    return {name: value for name, value in message.headers.items() if name not in ("subject", "reply")}


def test_message_is_stored_each_time_despite_its_id(shared, console, stubs):
    name = create(stubs, partitions=2)
    kept = {"trace": b"\xff", "nats-ttl": b"1h"}
    first = {"Nats-Msg-Id": b"7", "Liftbridge-Dead-Id": b"q"}
    publish(stubs, name, b"\0\xfe", key=b"\x80", headers=kept | first, partition=1)
    assert publish(stubs, name, b"", headers=first, partition=1).duplicate
    given = {"name": name, "partition": 1, "offset": 0}
    plan = console.post("preview/publish-again", **given)["plan"]
    assert (plan["left_out"], plan["ttl"]) == (sorted(first), "1h")
    assert [console.do("publish-again", **given)["offset"] for _ in range(2)] == [1, 2]
    command = console.post("preview/publish-again", no_ttl=True, **given)["command"]
    assert (
        "at offset 3, without Liftbridge-Dead-Id, Nats-"
        in run_command(*shlex.split(command)[1:], "--server", shared.address).out
    )
    stored = read_all(stubs, name, 1)
    assert {(each.key, each.value) for each in stored} == {(b"\x80", b"\0\xfe")}
    assert [own_headers(each) for each in stored[1:]] == [kept, kept, {"trace": b"\xff"}]
    vague = run_command("stream", "publish-again", name, "0", "--server", shared.address)
    assert "name one with --partition" in vague.err


def test_subject_stays_only_where_the_target_records_it(console, stubs):
    prefix = fresh("shop")
    name, other = create(stubs, subject=f"{prefix}.*"), create(stubs, partitions=3)
    stubs.PublishToSubject(api_pb2.PublishToSubjectRequest(subject=f"{prefix}.eu", key=b"k"), timeout=TIMEOUT)
    given = {"name": name, "partition": 0, "offset": 0}
    assert console.do("publish-again", **given)["partition"] == 0
    partition = console.do("publish-again", to=other, **given)["partition"]
    assert [each.key for each in read_all(stubs, other, partition)] == [b"k"]
    assert [each.subject for each in read_all(stubs, name)] == [f"{prefix}.eu"] * 2
    console.do("readonly-stream", name=name)
    assert "readonly" in console.do("publish-again", 409, **given)["error"]


def test_message_keeps_the_second_subject_of_its_stream(shared, console):
    name, second = fresh(), fresh("returns")
    with sync.connect(shared.address) as client:
        client.create_stream(name, [name, second], partitions=2)
        client.publish_to_subject(f"{second}.1", b"x")
        assert console.do("publish-again", name=name, partition=1, offset=0)["offset"] == 1
        assert client.latest(name).subject == f"{second}.1"


def test_message_that_is_gone_is_not_replaced_by_its_neighbour(console, stubs):
    name = create(stubs)
    for headers in ({}, {}, {"Nats-TTL": b"1ns"}, {}):
        publish(stubs, name, b"x", headers=headers)
    console.do("purge-stream", name=name, before="1")
    for offset in (0, 2, 4):
        found = console.do("publish-again", 404, name=name, partition=0, offset=offset)
        assert f"no message {offset}" in found["error"]
    assert [each.offset for each in read_all(stubs, name)] == [1, 3]

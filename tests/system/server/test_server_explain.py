"""The history of a message on a running server: the RPC, the clients and the command."""

from __future__ import annotations

import time

import pytest
from calls import create, nullable, publish, publish_many, until
from erasure_support import KEY, command
from harness import Server
from operating import Operator
from servers import described

import liftbridge.client as lc
from liftbridge.client import sync
from liftbridge.proto import api_pb2


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    config = {"cursors.stream.partitions": 1}
    with Server(tmp_path_factory.mktemp("server"), config, environment=KEY) as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture
def client(server):
    with sync.connect(server.address) as connected:
        yield connected


def rows(done):
    return [(line[:14].strip(), line[14:]) for line in done.out.splitlines()[1:]]


async def test_history_has_sizes_times_and_readers(server, api):
    name = create(api, partitions=3, compression="zstd", encryption=nullable(True))
    publish(api, name, b"first", partition=2)
    before = time.time_ns()
    publish(api, name, b"v" * 5000, key=b"ann", headers={"paid": b"yes"}, partition=2)
    after = time.time_ns()
    publish(api, name, b"last", partition=2)
    Operator(server).ResetGroup(group="billing", stream=name, latest=True)
    async with lc.connect(server.address) as client:
        for cursor, offset in (("at", 1), ("before", 0)):
            await client.set_cursor(cursor, name, 2, offset)
        await client.set_cursor("elsewhere", name, 0, 0)
        found = await client.cluster.explain(name, 1, partition=2)
    message, (copy,) = found.message, found.replicas
    assert (found.state, found.committed, found.source, found.incomplete) == ("stored", True, copy.broker, ())
    assert (message.subject, message.key_bytes, message.value_bytes) == (f"{name}.2", 3, 5000)
    assert (message.headers, message.header_bytes, message.batch_messages) == (1, 7, 1)
    assert (message.compression, message.encrypted) == ("zstd", True) and message.leader_epoch > 0
    assert message.batch_stored_bytes < 500 < 5000 < message.batch_bytes
    assert before <= message.timestamp <= copy.synced_time <= found.committed_time <= after
    assert (copy.state, copy.leader, copy.in_sync, copy.synced) == ("stored", True, True, True)
    assert found.groups == (lc.MessageReader("billing", 2, True),)
    assert found.cursors == (lc.MessageReader("at", 1, True), lc.MessageReader("before", 0, False))


def test_command_prints_text_and_json(server, api, client):
    name = create(api)
    publish(api, name, b"private", key=b"k")
    client.set_cursor("audit\x1b[2J", name, 0, 0)
    done = command(server, "explain", name, 0)
    assert done.out.startswith(f"offset 0 in partition 0 of {name}\n")
    shown = dict(rows(done))
    assert list(shown) == [
        "subject",
        "sizes",
        "batch",
        "leader epoch",
        "stored",
        "committed",
        "replica",
        "cursor",
    ]
    assert shown["sizes"] == "key 1, value 7 bytes; 0 headers of 0 bytes"
    assert "(leader): has it in 00000000000000000000.log, synced 20" in shown["replica"]
    assert shown["cursor"].endswith(": has passed it, at offset 0")
    assert "\x1b" not in done.out and "private" not in done.out
    (document,) = command(server, "explain", name, 0, "--partition", 0, "--json").documents
    assert (document["state"], document["message"]["value_bytes"]) == ("stored", 7)
    assert document["replicas"][0]["synced_time"] <= document["committed_time"]


def test_message_that_is_not_synced_says_so(server, api):
    name = create(api, syncPolicy="never")
    publish(api, name, b"x")
    assert dict(rows(command(server, "explain", name, 0)))["replica"].endswith("not synced yet")


def test_missing_message_has_its_reason(server, api, client):
    name = create(api)
    publish_many(api, name, [b"x"] * 3, ackPolicy=api_pb2.ALL)
    publish(api, name, b"x", headers={"Nats-TTL": b"1s"})
    client.cluster.purge_stream(name, before_offset=1)
    client.cluster.delete_message(name, 1)
    until(lambda: client.cluster.explain(name, 3).state == "expired")
    found = [client.cluster.explain(name, offset) for offset in range(4)]
    assert [(each.state, each.message is None, each.replicas[0].state) for each in found] == [
        ("purged", True, "stored"),
        ("erased", True, "absent"),
        ("stored", False, "stored"),
        ("expired", True, "stored"),
    ]
    assert "still has its bytes" in command(server, "explain", name, 0).out


def test_retention_and_compaction_are_told_apart(api, client):
    small = {"segmentMaxBytes": nullable(1), "cleanerInterval": nullable(100)}
    retained = create(api, retentionMaxMessages=nullable(1), **small)
    compacted = create(api, compactEnabled=nullable(True), **small)
    for name, state in ((retained, "removed"), (compacted, "empty")):
        for _ in range(4):
            publish(api, name, b"x", key=b"k")
        until(lambda name=name, state=state: client.cluster.explain(name, 0).state == state)


def test_paused_partition_is_resumed_only_on_request_and_has_lost_the_times(server, api, client):
    name = create(api)
    publish(api, name, b"x")
    client.pause_stream(name)
    assert "paused; --resume opens it" in command(server, "explain", name, 0).out
    assert described(api, name).paused
    shown = dict(rows(command(server, "explain", name, 0, "--resume")))
    assert shown["committed"] == "yes; the time is no longer known"
    assert shown["replica"].endswith("synced; the time is no longer known")


def test_wrong_requests_say_what_to_do(server, api):
    name = create(api, partitions=2)
    assert "name the partition" in command(server, "explain", name, 0, status=1).err
    assert "next message gets offset 0" in command(server, "explain", name, 7, "-p", 1, status=3).err
    command(server, "explain", name, 0, "-p", 2, status=3)
    command(server, "explain", "none", 0, status=3)

"""Erasing messages on a running server: the RPC, the clients and the command."""

from __future__ import annotations

import json

import grpc
import pytest
import trio
from calls import create, fresh, nullable, publish, publish_many, read_all, refused, subscribe, take, until
from erasure_support import KEY, RUN_COMMANDS, command, files_with, secret
from harness import Server, run_python
from operating import Operator
from servers import described

import liftbridge.client as lc
from liftbridge.client import sync
from liftbridge.proto import api_pb2

INVALID = grpc.StatusCode.INVALID_ARGUMENT
NOT_FOUND = grpc.StatusCode.NOT_FOUND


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


def filled(api, count=5, **fields):
    name, values = create(api, **fields), [secret() * 3 for _ in range(count)]
    publish_many(api, name, values, ackPolicy=api_pb2.ALL)
    return name, values


def offsets(api, name):
    return [message.offset for message in read_all(api, name)]


@pytest.mark.quick
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"compression": "zstd"},
        {"compression": "lz4", "encryption": nullable(True)},
        {"syncPolicy": "never"},
    ],
    ids=["plain", "compressed", "encrypted", "unsynced"],
)
def test_erased_message_is_in_no_file(server, api, client, settings):
    name, values = filled(api, **settings)
    key, header, value = secret(), secret(), secret()
    publish(api, name, value * 5, key=key, headers={"who": header})
    publish(api, name, b"after")
    assert all(files_with(server, each) for each in (values[1], key, header, value))
    done = client.cluster.delete_message(name, [5, 1])
    assert (done.complete, done.offsets, done.empty, len(done.erased_on)) == (True, (1, 5), (), 1)
    assert not any(files_with(server, each) for each in (values[1], key, header, value))
    assert [each.value for each in read_all(api, name)] == [values[0], *values[2:], b"after"]
    assert publish(api, name, b"next").offset == 7
    assert client.cluster.delete_message(name, 1).empty == (1,)
    server.wait_log(f"erased: a client without a name, stream '{name}', partition 0, offsets 1 5, peer")


async def test_expired_and_purged_messages_leave_the_files_too(server):
    async with lc.connect(server.address) as client:
        name, purged, expired = fresh(), secret(), secret()
        await client.create_stream(name, name)
        await client.publish(name, purged)
        await client.publish(name, expired, headers={"Nats-TTL": b"1s"})
        await client.publish(name, b"stays")
        while await client.latest(name, headers={"Nats-TTL": b"1s"}):
            await trio.sleep(0.1)
        await client.cluster.purge_stream(name, before_offset=1)
        assert files_with(server, purged) and files_with(server, expired)
        assert (await client.cluster.delete_message(name, range(2))).empty == ()
        assert not files_with(server, purged) and not files_with(server, expired)


def test_subscribers_that_share_reads_do_not_get_it(api, client):
    name, _ = filled(api)
    calls = [subscribe(api, name, startPosition=api_pb2.EARLIEST) for _ in range(2)]
    assert all(len(take(call, 5)) == 5 for call in calls)
    client.cluster.delete_message(name, 2)
    calls.append(subscribe(api, name, startPosition=api_pb2.EARLIEST))
    assert [each.offset for each in take(calls[-1], 4)] == [0, 1, 3, 4]
    publish(api, name, b"next")
    for call in calls:
        assert take(call, 1)[0].offset == 5
        call.cancel()


def test_readers_cope_with_an_erased_first_and_last_message(server, api, client, tmp_path):
    name, values = filled(api)
    client.cluster.delete_message(name, [0, 4])
    assert client.latest(name).value == values[3]
    call = subscribe(api, name, startPosition=api_pb2.LATEST)
    assert take(call, 1)[0].offset == 3
    call.cancel()
    for words, expected in [
        (("--from", "earliest", "--to", "latest"), "1 2 3"),
        (("--from", "latest", "--reverse"), "3 2 1"),
        (("--from", "4", "--to", "4"), ""),
    ]:
        done = command(server, "subscribe", name, *words, "--format", "%o ")
        assert (done.out.strip(), "removed" in done.err) == (expected, False)
    copy, restored, backup = fresh(), fresh(), tmp_path / "backup"
    command(server, "stream", "copy", name, copy)
    command(server, "backup", name, "-o", backup)
    command(server, "restore", backup, "--as", restored, "--subject", restored)
    for each in (copy, restored):
        assert offsets(api, each) == [1, 2, 3]
        assert publish(api, each, b"next").offset == 5
    sources = [("--server", server.address), ("--source", str(backup)), ("--source", str(server.data_dir))]
    tables = [["table", name, *source, "--to", f"{number}.csv"] for number, source in enumerate(sources)]
    done = run_python("-c", RUN_COMMANDS, json.dumps(tables), folder=tmp_path, seconds=90)
    assert done.status == 0, done.err
    for *_, file in tables:
        rows = (tmp_path / file).read_text().splitlines()[1:]
        assert [row.split(",")[1] for row in rows] == ["1", "2", "3"]


def test_lag_of_a_group_does_not_count_erased_messages(server, api, client):
    (name, _), group = filled(api), fresh()

    def lag():
        return Operator(server).DescribeGroups(groups=[group]).groups[0].positions[0].lag

    Operator(server).ResetGroup(group=group, stream=name, earliest=True)
    client.cluster.delete_message(name, [1, 4])
    assert lag() == 3
    done = command(server, "subscribe", name, "--group", group, "--count", 3, "--format", "%o ")
    assert done.out == "0 2 3 "
    assert lag() == 0


def test_paused_and_readonly_partitions_are_erased(server, api, client):
    name, values = filled(api)
    client.set_readonly(name)
    for offset in (1, 2):
        client.pause_stream(name)
        assert client.cluster.delete_message(name, offset).complete
        assert not files_with(server, values[offset])
    assert described(api, name).paused, "its log stays open after the first erasure"
    client.set_readonly(name, readonly=False)
    assert publish(api, name, b"resumes").offset == 5
    assert offsets(api, name) == [0, 3, 4, 5]


def test_wrong_requests_erase_nothing(server, api):
    (name, _), operator = filled(api, partitions=2), Operator(server)
    for code, text, fields in [
        (INVALID, "name the partition", {"offsets": [1]}),
        (INVALID, "between 1 and 1000", {"partition": 0}),
        (INVALID, "between 1 and 1000", {"partition": 0, "offsets": range(1001)}),
        (INVALID, "-1 is not the offset", {"partition": 0, "offsets": [-1]}),
        (NOT_FOUND, "the last one has offset 4", {"partition": 0, "offsets": [1, 5]}),
        (NOT_FOUND, "it has none", {"partition": 1, "offsets": [0]}),
        (NOT_FOUND, "artition", {"partition": -1, "offsets": [0]}),
        (NOT_FOUND, "deleted meanwhile", {"partition": 0, "offsets": [0], "stream_id": "another"}),
        (INVALID, "the server's own", {"stream": "__cursors", "offsets": [0]}),
    ]:
        with refused(code, text):
            operator.DeleteMessages(**{"stream": name, **fields})
    assert offsets(api, name) == list(range(5))


def test_command_tells_what_it_has_erased(server, api):
    name, _ = filled(api)
    (broker,) = described(api, name).replicas
    done = command(server, "stream", "delete-message", name, 3)
    assert done.out == f"partition 0 of stream {name}: offset 3 erased on {broker}\n"
    (document,) = command(server, "stream", "delete-message", name, 3, 1, "-p", 0, "--json").documents
    assert any("not reached: backup files" in note for note in document.pop("notes"))
    assert document == {
        "stream": name,
        "partition": 0,
        "offsets": [1, 3],
        "dead_letters": [],
        "older_dead_letters": [],
        "empty": [3],
        "erased_on": [broker],
        "pending": [],
        "recorded": True,
        "complete": True,
    }
    refusal = command(server, "stream", "delete-message", name, 9, status=3).err
    assert "no committed message at offset 9" in refusal
    assert "stream list" not in refusal


@pytest.mark.parametrize("keyed", [False, True])
def test_command_erases_a_key_in_every_partition(server, api, client, keyed):
    name, key = create(api, partitions=3, keyed=nullable(keyed), encryption=nullable(True)), secret()
    for number in range(3):
        for each, ttl in (key, b"never"), (key + b"2", b"never"), (key, b"1ns"):
            client.publish(
                name,
                b"value of " + each + b".",
                key=each,
                partition=None if keyed else number,
                headers={"Nats-TTL": ttl},
            )
    assert files_with(server, key + b".")
    assert "the key is erased on" in command(server, "stream", "erase-key", name, key.decode()).out
    assert not files_with(server, key + b".")
    with client.subscribe(name, all_partitions=True, start="earliest", stop="latest") as messages:
        assert [each.key for each in messages] == [key + b"2"] * 3
    (document,) = command(server, "stream", "erase-key", name, key.decode(), "--json").documents
    assert (document["complete"], len(document["partitions"])) == (True, 1 if keyed else 3)
    assert "no replica" in command(server, "stream", "erase-key", name, "unknown").out
    assert "the key is empty" in command(server, "stream", "erase-key", name, "", status=2).err


@pytest.mark.slow
def test_message_is_hidden_while_its_file_cannot_be_written_and_erased_after_a_kill(tmp_path):
    with Server(tmp_path) as server:
        api = server.api()
        name, values = filled(api)
        (segment,) = server.data_dir.glob("streams/*/0/*.log")
        obstacle = segment.with_name(segment.name + ".cleaned")
        obstacle.mkdir()
        done = command(server, "stream", "delete-message", name, 2, status=10)
        assert "Is a directory" in done.err and not done.out
        assert files_with(server, values[2]) and offsets(api, name) == [0, 1, 3, 4]
        assert [each.cause for each in Operator(server).Status().brokers[0].problems] == ["not_erased"]
        server.kill()
        obstacle.rmdir()
        server.start()
        until(lambda: not files_with(server, values[2]))
        assert offsets(server.api(), name) == [0, 1, 3, 4]

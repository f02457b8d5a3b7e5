"""Keyed streams on a running server, through the stubs that other languages use and through plain NATS."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import grpc
import nats
import nats.js.errors
import pytest
from calls import (
    TIMEOUT,
    NatsClient,
    create,
    drain,
    fresh,
    nullable,
    publish,
    read_all,
    refused,
    subscribe,
    take,
    until,
)
from harness import Server

import liftbridge.client as lc
from liftbridge.client import sync
from liftbridge.proto import api_pb2
from liftbridge.protocol.keys import MAX_EVENTS, MAX_KEY_BYTES, partition_of_key

pytestmark = pytest.mark.quick

INVALID = grpc.StatusCode.INVALID_ARGUMENT
ON = nullable(True)
TABLE = {"compactEnabled": ON, "compactTombstones": ON}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("server"), {"streams.retention.max.age": "7d"}) as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture
def client(server):
    with sync.connect(server.address) as connected:
        yield connected


def append(api, stream, key, *values, **fields):
    events = [each if isinstance(each, api_pb2.Event) else api_pb2.Event(value=each) for each in values]
    request = api_pb2.AppendRequest(stream=stream, key=key, events=events, **fields)
    return api.Append(request, timeout=TIMEOUT).ack


def conflict(api, stream, key, after, **fields):
    """Return the actual offset with which an append is refused."""
    with pytest.raises(grpc.RpcError) as raised:
        append(api, stream, key, b"stale", after=after, **fields)
    trailers = dict(raised.value.trailing_metadata())
    assert (raised.value.code(), trailers["liftbridge-reason"]) == (grpc.StatusCode.ABORTED, "KEY_CONFLICT")
    return int(trailers["liftbridge-newest-offset"])


def fetch(api, stream, key, **fields):
    return api.FetchKey(api_pb2.FetchKeyRequest(stream=stream, key=key, **fields), timeout=TIMEOUT)


def values(api, stream, key, **fields):
    return [each.value for each in reversed(fetch(api, stream, key, **fields).messages)]


def key_in(partition, partitions):
    return next(key for n in range(999) if partition_of_key(key := b"k%d" % n, partitions) == partition)


def with_nats(server, action):
    async def run():
        connection = await nats.connect(server.nats_url)
        try:
            return await action(connection)
        finally:
            await connection.close()

    return asyncio.run(run())


def test_appends_are_conditional_on_their_own_key(api):
    name = create(api, keyed=ON)
    assert append(api, name, b"a", b"1", b"2", after=-1).offset == 1
    assert append(api, name, b"b", b"x", after=-1).offset == 2
    assert [conflict(api, name, b"a", after) for after in (-1, 0, 2, 99)] == [1] * 4
    assert conflict(api, name, b"c", 0) == -1
    ack = append(api, name, b"a", api_pb2.Event(value=b"3", headers={"type": b"paid"}), after=1)
    assert (ack.offset, ack.ackPolicy) == (3, api_pb2.ALL)
    found = fetch(api, name, b"a").messages
    assert [(each.offset, each.continued) for each in found] == [(3, False), (1, False), (0, True)]
    assert found[0].headers["type"] == b"paid"
    assert values(api, name, b"a", newestOnly=True) == [b"3"]
    assert values(api, name, b"c") == []


def test_one_of_many_concurrent_writers_wins(api):
    name = create(api, keyed=ON, syncPolicy="always")

    def attempt(after):
        try:
            return append(api, name, b"k", b"first", b"second", after=after).offset
        except grpc.RpcError as error:
            assert error.code() is grpc.StatusCode.ABORTED
            return None

    with ThreadPoolExecutor(12) as pool:
        for after in range(-1, 19, 2):
            assert [each for each in pool.map(attempt, [after] * 12) if each] == [after + 2]


def test_a_retry_gets_the_original_result(api):
    name = create(api, keyed=ON)
    for _ in range(2):
        assert append(api, name, b"k", b"1", b"2", after=-1, producer=7, number=0).offset == 1
    for _ in range(2):
        assert conflict(api, name, b"k", -1, producer=7, number=1) == 1
    last = api_pb2.Event(value=b"4", headers={"Nats-Msg-Id": b"id"})
    acks = [append(api, name, b"k", b"3", last, after=1) for _ in range(2)]
    assert [(each.offset, each.duplicate) for each in acks] == [(3, False), (3, True)]


def test_a_publish_is_still_a_duplicate_after_its_stream_has_become_keyed(api, client):
    name, headers = create(api), {"Nats-Msg-Id": b"1"}
    client.publish(name, b"x", key=b"a", headers=headers)
    client.cluster.edit_stream(name, keyed=True)
    assert client.publish(name, b"x", key=b"a", headers=headers).duplicate
    assert not client.append(name, b"b", [b"x"], headers=headers).duplicate


@pytest.mark.parametrize("plain", [False, True])
def test_a_message_that_names_its_stream_gets_the_subject_of_its_key(client, plain):
    name, first, second = fresh(), fresh(), fresh()
    subjects = [f"{first}.>", f"{second}.*.level"]
    client.create_stream(name, subjects, partitions=3, key_from_subject=2, nats_plain=plain)
    expected = {f"{first}.é".encode(): f"{first}.é", f"{second}.7".encode(): f"{second}.7.level"}
    for end in b"x.1", b".a b", b"..a", b".a.", b".\xff":  # no subject of the stream has such a key
        expected[first.encode() + end] = subjects[0]
    for key, subject in expected.items():
        client.append(name, key, [b"1", b"2"])
        client.publish(name, b"3", key=key)
        with client.publisher(name) as publisher:
            publisher.send(b"4", key=key)
        assert [each.subject for each in client.history(name, key)] == [subject] * 4
    assert client.latest(name, subject=f"{second}.7.*").value == b"4"
    client.publish_to_subject(f"{first}.a", b"5", key=f"{first}.b".encode())
    assert client.latest(name, subject=f"{first}.a").value == b"5"


def test_input_beyond_the_limits_stores_nothing(api):
    name = create(api, keyed=ON)
    bad_ttl = api_pb2.Event(value=b"x", headers={"Nats-TTL": b"soon"})
    for text, key, events, fields in [
        ("at most 1024", b"k" * (MAX_KEY_BYTES + 1), [b"x"], {}),
        ("needs a key", b"", [b"x"], {}),
        ("1 to 1000 messages", b"k", [], {}),
        ("1 to 1000 messages", b"k", [b"x"] * (MAX_EVENTS + 1), {}),
        ("needs an ack", b"k", [b"x"], {"ackPolicy": api_pb2.NONE}),
        ("or -1 for none", b"k", [b"x"], {"after": -2}),
        ("Nats-TTL", b"k", [b"x", bad_ttl, b"x"], {}),
        ("is larger than", b"k" * MAX_KEY_BYTES, [b"x"] * MAX_EVENTS, {}),
    ]:
        with refused(INVALID, text):
            append(api, name, key, *events, **fields)
    assert append(api, name, b"k", *[b"x"] * MAX_EVENTS).offset == MAX_EVENTS - 1
    ordinary = create(api)
    with refused(INVALID, "not keyed"):
        append(api, ordinary, b"k", b"x")
    with refused(INVALID, "not keyed"):
        fetch(api, ordinary, b"k")


def test_a_long_history_comes_in_pages(api):
    name = create(api, keyed=ON, segmentMaxBytes=nullable(1 << 20))
    for _ in range(30):
        append(api, name, b"k", *[b"x" * 1000] * 100)
        append(api, name, b"other", b"y")
    offsets, pages, before = [], 0, 0
    while before or not pages:
        page = fetch(api, name, b"k", before=before)
        offsets, pages, before = offsets + [each.offset for each in page.messages], pages + 1, page.before
    assert offsets[::-1] == [offset for offset in range(3030) if offset % 101 != 100]
    assert pages == 4  # with their other fields, the messages have a little more than 3 MiB


def test_a_key_stays_in_its_partition_however_it_arrives(api, client):
    name, key = create(api, keyed=ON, partitions=3), key_in(2, 3)
    publish(api, name, b"unnamed", key=key)
    publish(api, name, b"named", key=key, partition=2)
    publish(api, name, b"no key", partition=1)
    for fields in ({"partition": 1}, {"producer": 5}):
        with refused(INVALID, "keeps this key in partition 2"):
            publish(api, name, b"misplaced", key=key, **fields)
    acks = [
        api.PublishToSubject(
            api_pb2.PublishToSubjectRequest(subject=subject, key=key, value=b"by subject"), timeout=TIMEOUT
        ).ack
        for subject in (name, f"{name}.2")
    ]
    assert ["another partition" in each.reason for each in acks] == [True, False]
    assert values(api, name, key) == [b"unnamed", b"named", b"by subject"]
    assert [len(read_all(api, name, each)) for each in range(3)] == [0, 1, 3]
    with pytest.raises(lc.LiftbridgeError, match="would move its keys"):
        client.cluster.add_partitions(name, 4)


def test_settings_that_would_break_keys_are_refused(api, client):
    for text, subject, fields in [
        ("load-balance group", "a", {"keyed": ON, "group": "g"}),
        ("every message would have the key", "a.*", {"keyFromSubject": {"value": 1}}),
        ("at most 128", "a.*", {"keyFromSubject": {"value": 2}, "partitions": 129}),
    ]:
        with refused(INVALID, text):
            create(api, subject=subject, **fields)
    name = create(api, keyed=ON)
    with pytest.raises(lc.LiftbridgeError, match="cannot stop being keyed"):
        client.cluster.edit_stream(name, keyed=False)
    assert not client.cluster.edit_stream(name, compression="lz4").retention_max_age


@pytest.mark.parametrize("plain", [False, True])
def test_plain_nats_messages_get_their_key_from_the_subject(server, api, plain):
    root = fresh()
    name = create(
        api,
        subject=f"{root}.>",
        partitions=4,
        keyFromSubject={"value": 2},
        natsPlain=nullable(plain),
        **TABLE,
    )

    async def send(connection):
        seen = await connection.subscribe(f"{root}.>")
        for number in range(40):
            await connection.publish(f"{root}.{number % 10}.level", b"%d" % number)
        await connection.publish(f"{root}.9", b"")
        await connection.flush()
        # Without acks, only a read shows that the append cannot overtake these messages.
        await asyncio.to_thread(until, lambda: len(values(api, name, f"{root}.1".encode())) == 4)
        await asyncio.to_thread(append, api, name, f"{root}.1".encode(), b"a", b"b")
        return [(await seen.next_msg(TIMEOUT)).data for _ in range(43 if plain else 42)]

    seen = with_nats(server, send)
    assert seen[:40] == [b"%d" % number for number in range(40)]
    assert not plain or seen[41:] == [b"a", b"b"]
    request = api_pb2.PublishToSubjectRequest(subject=f"{root}.2", value=b"c", ackPolicy=api_pb2.ALL)
    assert api.PublishToSubject(request, timeout=TIMEOUT).ack.ackError == api_pb2.Ack.OK
    stored = {each: read_all(api, name, each) for each in range(4)}
    assert all(partition_of_key(each.key, 4) == number for number in stored for each in stored[number])
    assert sum(map(len, stored.values())) == 44
    assert values(api, name, f"{root}.1".encode()) == [b"1", b"11", b"21", b"31", b"a", b"b"]
    assert values(api, name, f"{root}.9".encode(), newestOnly=True) == []
    with refused(INVALID, "needs a key"):
        publish(api, name, b"x")


def test_jetstream_publishers_can_expect_the_last_sequence_of_a_subject(server, api):
    root = fresh()
    create(api, subject=f"{root}.>", partitions=2, keyFromSubject={"value": 2}, natsAcks=ON)

    async def send(connection):
        async def expecting(sequence, subject=f"{root}.7"):
            headers = {"Nats-Expected-Last-Subject-Sequence": str(sequence)}
            try:
                return (await connection.jetstream().publish(subject, b"x", headers=headers)).seq
            except nats.js.errors.APIError as error:
                return error.description

        return [*[await expecting(each) for each in (0, 0, 1, 1, "x")], await expecting(2, f"{root}.7.more")]

    wrong = "wrong last sequence: "
    unsupported = "the stream does not support the header Nats-Expected-Last-Subject-Sequence"
    assert with_nats(server, send) == [1, wrong + "1", 2, wrong + "2", wrong + "2", unsupported]


def test_another_stream_on_the_subject_stores_every_message_of_an_append(server, api):
    name = create(api, keyed=ON)
    with NatsClient(server.nats_url) as subscriber:
        copies = subscriber.subscribe(name)
        append(api, name, b"k", b"0")
        copies.get(timeout=TIMEOUT)  # or else the other stream could get this copy too
    other = create(api, subject=name)
    append(api, name, b"k", b"1", b"2", after=0)
    until(lambda: len(read_all(api, other)) == 2)
    assert [(each.value, each.continued) for each in read_all(api, other)] == [(b"1", False), (b"2", False)]


def current(api, name, **fields):
    call = subscribe(
        api, name, startPosition=api_pb2.LATEST_PER_KEY, stopPosition=api_pb2.STOP_LATEST, **fields
    )
    found, code = drain(call)
    assert (code, found[-1].caughtUp) == (grpc.StatusCode.RESOURCE_EXHAUSTED, True)
    return [(each.key, each.value) for each in found if each.key]


def test_latest_per_key_has_the_current_values_and_then_the_changes(api):
    name = create(api, keyed=ON, **TABLE)
    assert current(api, name) == []
    for key, value in [(b"a", b"1"), (b"b", b"2"), (b"c", b"3"), (b"a", b"4"), (b"b", b"")]:
        publish(api, name, value, key=key, headers={"odd": b"1"} if value in (b"1", b"3") else {})
    assert current(api, name) == [(b"c", b"3"), (b"a", b"4")]
    assert current(api, name, keys=[b"a", b"b", b"z"]) == [(b"a", b"4")]
    assert current(api, name, headerNames=["odd"]) == [(b"c", b"3")]
    assert current(api, name, startOffset=3) == [(b"a", b"4"), (b"b", b"")]
    call = subscribe(api, name, startPosition=api_pb2.LATEST_PER_KEY)
    assert take(call, 4)[-1] == api_pb2.Message(offset=5, caughtUp=True)
    publish(api, name, b"5", key=b"c")
    assert take(call, 1)[0].value == b"5"
    call.cancel()


@pytest.mark.long
def test_a_reader_has_every_key_when_it_catches_up_despite_writes_and_compaction(api, client):
    small = {"segmentMaxBytes": nullable(100_000), "cleanerInterval": nullable(1)}
    name, keys = create(api, keyed=ON, **TABLE, **small), {b"%d" % number for number in range(1000)}

    def write_all():
        # In small batches, because each call of the synchronous client waits for another thread.
        messages = [lc.Outgoing(b"x" * 200, key=key) for key in keys]
        with client.publisher(name) as publisher:
            for start in range(0, len(messages), 20):
                publisher.send_batch(messages[start : start + 20])

    write_all()
    rounds = reads_with_changes = 0
    with ThreadPoolExecutor(1) as pool:
        while rounds < 15 or reads_with_changes < 10:
            rounds += 1
            writer = pool.submit(write_all)
            while True:
                found = current(api, name)
                reads_with_changes += len(found) > len(keys)
                assert {key for key, _ in found} == keys
                if writer.done():
                    break
            writer.result()


def test_no_removal_lets_a_stale_writer_succeed(api, client):
    name = create(api, keyed=ON, **TABLE)
    append(api, name, b"purged", b"0", b"1")
    append(api, name, b"whole", b"2", b"3", b"4")
    assert client.cluster.purge_stream(name, before_offset=4)[0].first_offset == 2
    assert conflict(api, name, b"purged", 1) == -1
    assert values(api, name, b"whole") == [b"2", b"3", b"4"]

    with pytest.raises(lc.LiftbridgeError, match="older one at offset 2 would take its place"):
        client.cluster.delete_message(name, [3, 4])
    client.cluster.delete_message(name, [3])
    assert (values(api, name, b"whole"), conflict(api, name, b"whole", 2)) == ([b"2", b"4"], 4)
    client.cluster.delete_message(name, [2, 4])
    assert (values(api, name, b"whole"), conflict(api, name, b"whole", 4)) == ([], -1)

    assert append(api, name, b"deleted", b"5", b"").offset == 6
    assert conflict(api, name, b"deleted", 5) == 6
    assert append(api, name, b"deleted", b"7", after=-1).offset == 7


def test_an_existing_stream_becomes_keyed_if_its_messages_allow_it(api, client):
    name, key = create(api, partitions=2, segmentMaxBytes=nullable(300)), key_in(1, 2)
    publish(api, name, b"misplaced", key=key)
    for number in range(9):
        publish(api, name, b"%d" % number, key=key, partition=1)
    with pytest.raises(lc.LiftbridgeError, match="partition 0, the key of the message at offset 0"):
        client.cluster.edit_stream(name, keyed=True)
    client.cluster.purge_stream(name, everything=True, partitions=[0])
    assert client.cluster.edit_stream(name, keyed=True).keyed
    with pytest.raises(lc.ConflictError):
        client.append(name, key, [b"stale"], after=None)
    client.append(name, key, [b"9"], after=8)
    assert values(api, name, key) == [b"%d" % number for number in range(10)]


def test_conditions_hold_after_a_restart_without_the_index_files(tmp_path):
    with Server(tmp_path) as server:
        name = create(server.api(), keyed=ON, segmentMaxBytes=nullable(300))
        for number in range(20):
            append(server.api(), name, b"%d" % (number % 7), b"x" * 100)
        until(lambda: len(list(server.data_dir.rglob("*.keys"))) > 10)
        server.kill()
        for path in list(server.data_dir.rglob("*.keys"))[::2]:
            path.unlink()
        server.start()
        assert [conflict(server.api(), name, b"%d" % key, -1) for key in range(7)] == [*range(14, 20), 13]

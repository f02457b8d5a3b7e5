"""Keyed streams through the client: appends, the history of a key, routing and the latest message per key."""

from __future__ import annotations

import pickle
from concurrent.futures import ThreadPoolExecutor

import anyio
import grpc
import pytest
from calls import TIMEOUT, fresh
from client_support import both_backends, on_asyncio, on_trio, run, take
from relay import Relay

import liftbridge.client as lc
from liftbridge.client import sync
from liftbridge.proto import api_pb2

pytestmark = pytest.mark.quick

KEYS = [b"key %d" % number for number in range(20)]
TOMBSTONES = {"compact_enabled": True, "compact_tombstones": True}


@pytest.fixture(scope="module")
def server(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("server"), {"cursors.stream.partitions": 1}) as running:
        yield running


@pytest.fixture(scope="module")
def client(server):
    with sync.connect(server.address) as connected:
        yield connected


def keyed(client, partitions=4, **settings):
    client.create_stream(name := fresh(), partitions=partitions, keyed=True, **settings)
    return name


def fill(client, name, keys=KEYS, rounds=3, size=0):
    """Write each key several times, and return the current values."""
    with client.publisher(name, ack_policy=lc.AckPolicy.ALL) as publisher:
        for number in range(rounds):
            value = b"%d" % number + b"." * size
            publisher.send_batch(lc.Outgoing(value, key, {"round": b"%d" % number}) for key in keys)
    return dict.fromkeys(keys, value)


@pytest.mark.one_address
def test_append_is_conditional_and_history_has_it_in_order(client):
    name = keyed(client)
    paid = lc.Event(b"paid", {"by": b"card"})
    ack = client.append(name, b"order", [b"placed", paid], after=None, headers={"by": b"web", "shop": b"1"})
    assert (ack.partition, ack.offset) == (lc.partition_of_key(b"order", 4), 1)
    for key, after, actual in (b"order", None, 1), (b"order", 0, 1), (b"other", 1, None):
        with pytest.raises(lc.ConflictError) as caught:
            client.append(name, key, [b"refused"], after=after)
        assert pickle.loads(pickle.dumps(caught.value)).actual_offset == actual
    assert client.append(name, b"order", [b"shipped"], after=1).offset == 2
    assert client.append(name, b"order", iter([b"rated"])).offset == 3

    events = client.history(name, b"order")
    assert [(each.value, each.continued) for each in events] == [
        (b"placed", True),
        (b"paid", False),
        (b"shipped", False),
        (b"rated", False),
    ]
    assert [(each.headers["by"], each.headers["shop"]) for each in events[:2]] == [
        (b"web", b"1"),
        (b"card", b"1"),
    ]
    assert pickle.loads(pickle.dumps(events[0])).continued
    with client.subscribe(name, ack.partition, start="earliest", stop="latest") as messages:
        assert [(each, each.continued) for each in messages] == [(each, each.continued) for each in events]
    assert client.latest(name, key=b"order") == events[-1]
    assert (client.history(name, b"other"), client.latest(name, key=b"other")) == ([], None)


@pytest.mark.parametrize(
    ("changes", "kind", "text"),
    [
        ({"key": b""}, ValueError, "0 bytes"),
        ({"key": bytes(1025)}, ValueError, "1,025 bytes"),
        ({"key": "text"}, TypeError, "key of a message must be bytes"),
        ({"values": []}, ValueError, "at least one"),
        ({"values": [b""] * 1001}, ValueError, "at most 1,000"),
        ({"values": b"one"}, TypeError, "must be a list"),
        ({"values": [None]}, TypeError, "value of a message must be bytes"),
        ({"values": [lc.Event(b"", {"h": "text"})]}, TypeError, "header 'h'"),
        ({"values": [bytes(600_000)] * 2}, lc.MessageTooLargeError, "split"),
        ({"after": -1}, ValueError, "after must be"),
        ({"ack_policy": lc.AckPolicy.NONE}, ValueError, "needs an ack"),
    ],
)
def test_invalid_append_stores_nothing(client, changes, kind, text):
    name = keyed(client, 1)
    with pytest.raises(kind, match=text):
        client.append(name, **{"key": b"k", "values": [b"v"]} | changes)
    assert client.append(name, b"k", [b"v"] * 1000).offset == 999
    assert client.append(name, bytes(1024), [b"v"]).offset == 1000


def test_message_id_identifies_an_append(client):
    name, headers = keyed(client), {"Nats-Msg-Id": b"once"}
    acks = [client.append(name, b"k", [b"a", b"b"], after=None, headers=headers) for _ in range(2)]
    assert [(ack.offset, ack.duplicate) for ack in acks] == [(1, False), (1, True)]


def test_history_follows_pages(client):
    name, values = keyed(client), [bytes([number]) * 300_000 for number in range(12)]
    for value in values:
        client.append(name, b"k", [value])
    assert [each.value for each in client.history(name, b"k")] == values


def test_ordinary_stream_refuses_until_it_is_keyed(client):
    client.create_stream(name := fresh())
    client.publish(name, b"old", key=b"k")
    for call in (
        lambda: client.append(name, b"k", [b"v"]),
        lambda: client.history(name, b"k"),
        lambda: client.subscribe(name, start="latest_per_key").__enter__(),
    ):
        with pytest.raises(lc.InvalidArgumentError) as caught:
            call()
        assert caught.value.reason == lc.Reason.NOT_KEYED
    with pytest.raises(lc.StreamExistsError, match="not keyed"):
        client.create_stream(name, keyed=True, exist_ok=True)
    assert client.cluster.edit_stream(name, keyed=True).keyed
    assert client.append(name, b"k", [b"new"], after=0).offset == 1


def test_reads_of_a_key_resume_its_partition_only_on_request(client):
    name = keyed(client)
    client.append(name, b"k", [b"v"])
    for read in client.history, lambda *_, **more: [client.latest(name, key=b"k", **more)]:
        client.pause_stream(name)
        with pytest.raises(lc.PartitionPausedError):
            read(name, b"k")
        assert [each.value for each in read(name, b"k", resume=True)] == [b"v"]


def test_filters_by_key_need_only_the_partitions_of_the_keys(client):
    name, own = keyed(client), lc.partition_of_key(KEYS[0], 4)
    fill(client, name)
    client.pause_stream(name, [number for number in range(4) if number != own])
    assert client.latest(name, key=KEYS[0], headers={"round": b"1"}).value == b"1"
    with client.subscribe(
        name, all_partitions=True, start="earliest", stop="latest", keys=KEYS[:1]
    ) as messages:
        assert [each.value for each in messages] == [b"0", b"1", b"2"]


@pytest.mark.one_address
def test_key_chooses_the_partition(client):
    name, expected = keyed(client), [lc.partition_of_key(key, 4) for key in KEYS]
    for partitioner in None, lc.RoundRobin():
        assert [
            client.publish(name, b"v", key=key, partitioner=partitioner).partition for key in KEYS
        ] == expected
        with client.publisher(name, partitioner=partitioner) as publisher:
            assert [publisher.send(b"v", key=key).result().partition for key in KEYS] == expected
    assert client.publish(name, b"no key", partition=3).partition == 3
    for wrong in {0, 1, 2, 3} - {expected[0]}:
        with pytest.raises(lc.RpcError, match="partition"):
            client.publish(name, b"refused", key=KEYS[0], partition=wrong)
    assert len(client.history(name, KEYS[0])) == 4


@pytest.mark.parametrize(
    "before", [{"partitions": 4}, {"partitions": 7, "keyed": True}], ids=["ordinary", "keyed"]
)
def test_calls_follow_a_stream_that_another_client_has_recreated(server, client, before):
    key = next(key for key in KEYS if lc.partition_of_key(key, 4) not in (0, lc.partition_of_key(key, 7)))

    def pipelined(name):
        with client.publisher(name) as publisher:
            return publisher.send(b"v", key=key).result()

    with sync.connect(server.address) as other:
        for send in (
            lambda name: client.publish(name, b"v", key=key),
            lambda name: client.append(name, key, [b"v"]),
            pipelined,
        ):
            other.create_stream(name := fresh(), **before)
            client.stream(name)
            other.delete_stream(name)
            other.create_stream(name, partitions=4, keyed=True)
            assert send(name).partition == lc.partition_of_key(key, 4)
        other.delete_stream(name)
        other.create_stream(name)
        other.publish(name, b"ordinary", key=key)
        assert client.latest(name, key=key).value == b"ordinary"


@on_asyncio
def test_append_whose_ack_is_lost_returns_the_original_result(server, client, backend):
    name = keyed(client)

    async def scenario(relay):
        async def cut_when_stored():
            async with lc.connect(server.address) as other:
                while not await other.history(name, b"k"):
                    await anyio.sleep(0.01)
            relay.cut()

        async with lc.connect(relay.address) as relayed, anyio.create_task_group() as tasks:
            await relayed.stream(name)
            relay.lose_answers()
            tasks.start_soon(cut_when_stored)
            assert (await relayed.append(name, b"k", [b"a", b"b"], after=None)).offset == 1

    with Relay(server.address) as relay:
        run(backend, scenario, relay)
    assert len(client.history(name, b"k")) == 2


@both_backends
@pytest.mark.parametrize("only", [None, KEYS[:7]], ids=["all", "filtered"])
@pytest.mark.parametrize("partitions", [1, 4])
def test_reader_has_all_current_values_when_it_has_caught_up(server, client, backend, partitions, only):
    name = keyed(client, partitions, **TOMBSTONES)
    current = {key: value for key, value in fill(client, name).items() if key in (only or KEYS)}
    client.publish(name, b"", key=KEYS[0])
    del current[KEYS[0]]

    async def scenario():
        seen, reports, caught_up = [], [], anyio.Event()

        def report():
            reports.append(list(seen))
            caught_up.set()

        async def change():
            await caught_up.wait()
            await reader.publish(name, b"changed", key=KEYS[1])

        async with lc.connect(server.address) as reader, anyio.create_task_group() as tasks:
            tasks.start_soon(change)
            async with reader.subscribe(
                name, all_partitions=partitions > 1, start="latest_per_key", keys=only, on_caught_up=report
            ) as messages:
                async for message in messages:
                    if message.value == b"changed":
                        break
                    seen.append((message.key, message.value))
        assert [sorted(each) for each in reports] == [sorted(current.items())]
        assert messages.missing == 0

    run(backend, scenario)


@pytest.mark.parametrize("partitions", [1, 4])
def test_stop_latest_ends_at_the_report(client, partitions):
    name, reports = keyed(client, partitions), []

    def read(**more):
        with client.subscribe(
            name,
            all_partitions=partitions > 1,
            start="latest_per_key",
            stop="latest",
            on_caught_up=lambda: reports.append(1),
            **more,
        ) as messages:
            return sorted((each.key, each.value) for each in messages)

    assert read() == []
    current = fill(client, name)
    assert read() == read(headers={"round": b"2"}) == sorted(current.items())
    assert read(headers={"round": b"1"}) == []
    assert len(reports) == 4


@on_trio
def test_latest_per_key_resumes_before_and_after_it_has_caught_up(server, client, backend):
    name, keys = keyed(client, 1, **TOMBSTONES), [b"%d" % number for number in range(300)]
    current = fill(client, name, keys, rounds=2, size=10_000)

    async def scenario(relay):
        reports, options = [], lc.Options(stream_window=65_536)
        async with (
            lc.connect(relay.address, options=options) as reader,
            lc.connect(server.address) as writer,
            reader.subscribe(
                name, start="latest_per_key", on_caught_up=lambda: reports.append(1)
            ) as messages,
        ):
            seen = await take(messages, 1)
            relay.cut()
            await writer.publish(name, b"", key=seen[0].key)  # the reader has to learn of this deletion
            await writer.publish(name, b"superseded", key=keys[-1])
            await writer.publish(name, b"changed", key=keys[-1])
            while seen[-1].value != b"changed":
                seen += await messages.batch()
            assert b"superseded" not in [each.value for each in seen]
            assert {each.key: each.value for each in seen} == current | {
                seen[0].key: b"",
                keys[-1]: b"changed",
            }
            assert len(seen) == len(keys) + 1

            await writer.publish(name, b"live", key=keys[1])
            assert [each.value for each in await take(messages, 1)] == [b"live"]
            relay.cut()
            await writer.append(name, keys[1], [b"a", b"b"])
            assert [each.value for each in await take(messages, 2)] == [b"a", b"b"]
            assert (reports, messages.faults, messages.missing) == ([1], 2, 0)

    with Relay(server.address) as relay:
        run(backend, scenario, relay)


@pytest.mark.parametrize("more", [{"reverse": True}, {"read_replica": True}, {"stop": 5}])
def test_latest_per_key_refuses_what_it_cannot_do(client, more):
    with pytest.raises(ValueError, match="latest_per_key"):
        client.subscribe("any", start="latest_per_key", **more)


def test_group_refuses_latest_per_key(client):
    with (
        pytest.raises(ValueError, match="latest_per_key"),
        client.consumer("g", streams=[keyed(client)], start="latest_per_key"),
    ):
        pass


@pytest.mark.parametrize("settings", [{}, TOMBSTONES], ids=["plain", "tombstones"])
@pytest.mark.one_address
def test_table_has_the_values_of_when_it_was_made(client, settings):
    pyarrow = pytest.importorskip("pyarrow")
    name = keyed(client, **settings)
    current = fill(client, name) | {KEYS[0]: b""}
    client.publish(name, b"", key=KEYS[0])
    tables = [client.table(name, start="latest_per_key", keys=keys) for keys in (None, KEYS[1:2])]
    client.publish(name, b"later", key=KEYS[1])
    rows = [sorted((row["key"], row["value"]) for row in pyarrow.table(each).to_pylist()) for each in tables]
    assert rows == [sorted(item for item in current.items() if item[1] or not settings), [(KEYS[1], b"2")]]


@pytest.fixture
def original(server):
    """A client of a proxy that drops `keyed` and `durability`, as the original Liftbridge server does."""

    def without_keyed(method, raw):
        if not method.endswith("/CreateStream"):
            return raw
        request = api_pb2.CreateStreamRequest.FromString(raw)
        request.ClearField("keyed")
        request.ClearField("keyFromSubject")
        request.ClearField("durability")
        return request.SerializeToString()

    class Proxy(grpc.GenericRpcHandler):
        def service(self, details):
            def forward(raw, context):
                try:
                    answer = channel.unary_unary(details.method)(without_keyed(details.method, raw), TIMEOUT)
                except grpc.RpcError as error:
                    context.set_trailing_metadata(error.trailing_metadata())
                    context.abort(error.code(), error.details())
                return b"" if details.method.endswith("/CreateStream") else answer  # without `replicated`

            return grpc.unary_unary_rpc_method_handler(forward)

    with grpc.insecure_channel(server.address) as channel, ThreadPoolExecutor(2) as threads:
        proxy = grpc.server(threads, [Proxy()])
        port = proxy.add_insecure_port("127.0.0.1:0")
        proxy.start()
        with sync.connect(f"127.0.0.1:{port}") as connected:
            yield connected
        proxy.stop(None).wait()


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"durability": "replicated"}, "durability"),
        ({"keyed": True}, "keyed streams"),
        ({"key_from_subject": 1}, "keyed streams"),
    ],
)
def test_server_that_ignores_a_setting_is_noticed(original, settings, text):
    name = fresh()
    with pytest.raises(lc.UnsupportedError, match=text):
        original.create_stream(name, **settings)
    assert original.create_stream(name)  # the stream without the setting was deleted

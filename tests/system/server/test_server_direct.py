"""The direct path: a leader stores messages of its own clients first, and NATS gets copies afterwards."""

import os
import signal

import grpc
import pytest
from calls import (
    TIMEOUT,
    NatsClient,
    RequestQueue,
    create,
    fresh,
    nullable,
    publish,
    publish_many,
    read,
    read_all,
    refused,
    take,
    until,
)
from chaos.proxy import Proxies
from harness import Nats, Server, freeze, run_command
from rounds import soak
from secured import Files

from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import Message, PublishRequest, PublishToSubjectRequest


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    # The poller spins for publishers on the direct path, and for their syncs.
    with Server(tmp_path_factory.mktemp("direct"), {"busy.polling": True}, real_syncs=True) as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture(scope="module")
def api(server):
    return server.api()


@pytest.fixture(scope="module")
def nats(server):
    with NatsClient(server.nats_url) as client:
        yield client


def seen(arrived, count):
    """The next messages of a NATS subscription."""
    return [Message.FromString(arrived.get(timeout=TIMEOUT).data[8:]) for _ in range(count)]


def values_of(messages):
    return [message.value for message in messages]


def numbered(count, first=0):
    return [b"%05d" % number for number in range(first, first + count)]


def publish_directly(api, arrived, stream, **fields):
    """Publish the first numbered message, of which NATS must get a copy. Returns the next number."""
    publish(api, stream, numbered(1)[0], **fields)
    assert seen(arrived, 1)[0].copyOf
    return 1


def goes_through_nats(api, arrived, stream):
    for value in numbered(20):
        publish(api, stream, value)
    return not any(message.copyOf for message in seen(arrived, 20))


def test_messages_are_stored_once_and_reach_nats_in_order(api, nats):
    stream = create(api)
    arrived = nats.subscribe(stream)
    values = numbered(50)
    assert [publish(api, stream, value, key=b"k", headers={"h": b"v"}).offset for value in values] == [
        *range(50)
    ]
    messages = seen(arrived, 50)
    assert values_of(messages) == values
    assert {(each.key, each.headers["h"], each.subject) for each in messages} == {(b"k", b"v", stream)}
    assert all(each.copyOf for each in messages)
    nats.publish(stream, b"behind the copies")
    stored = read(api, stream, 51)
    assert values_of(stored) == [*values, b"behind the copies"]
    assert {(each.key, each.subject, each.copyOf) for each in stored[:50]} == {(b"k", stream, b"")}


@pytest.mark.parametrize("suffix", ["", ".*", ".>"])
def test_stream_with_a_wildcard_has_a_direct_path(api, nats, suffix):
    base = fresh()
    stream = create(api, subject=base + suffix)
    count = publish_directly(api, nats.subscribe(base + suffix), stream)
    assert values_of(read_all(api, stream)) == numbered(count)


@pytest.mark.quick
@pytest.mark.soak
def test_call_with_many_partitions_keeps_the_order_of_each(api, nats):
    stream = create(api, partitions=3)
    arrived = nats.subscribe(f"{stream}.2")
    requests = RequestQueue()
    answers = api.PublishAsync(iter(requests), timeout=TIMEOUT)
    values = []

    def send(count):
        for number, value in enumerate(numbered(count, len(values))):
            values.append(value)
            requests.send(stream=stream, partition=number % 3, value=value + bytes(1000))
        assert not any(answer.HasField("asyncError") for answer in take(answers, count))

    for _ in range(soak(2, 10)):
        send(900)
    requests.close()
    assert list(answers) == []
    for partition in range(3):
        assert [each.value[:5] for each in read_all(api, stream, partition)] == values[partition::3]
    assert [each.value[:5] for each in seen(arrived, len(values) // 3)] == values[2::3]


def test_direct_message_does_not_overtake_one_that_goes_through_nats(api, nats):
    stream = create(api)
    count = publish_directly(api, nats.subscribe(stream), stream)
    expected = []
    for number in range(0, 300, 12):
        by_subject, large, small = numbered(3, number)
        large += bytes(100 * number)  # NATS has not shown yet that it takes this size
        api.PublishToSubject(PublishToSubjectRequest(subject=stream, value=by_subject))
        api.Publish(PublishRequest(stream=stream, value=large))
        publish(api, stream, small)
        expected += [by_subject, large, small]
    assert values_of(read_all(api, stream))[count:] == expected


def test_load_balance_group_is_left_to_nats(api, nats):
    stream = create(api, group="workers")
    assert goes_through_nats(api, nats.subscribe(stream), stream)


@pytest.mark.parametrize(
    ("own", "other", "partitions"),
    [("a", "a", 1), ("*", "*", 1), ("a.2", "a", 3)],
)
def test_streams_with_identical_subjects_store_each_others_messages_in_order(api, own, other, partitions):
    base = fresh()
    first = create(api, subject=f"{base}.{own}"), 0
    second = create(api, subject=f"{base}.{other}", partitions=partitions), partitions - 1
    values = numbered(30)
    requests = [
        PublishRequest(stream=stream, partition=partition, value=value)
        for value, (stream, partition) in zip(values, [first, first, second] * 10, strict=True)
    ]
    answers = list(api.PublishAsync(iter(requests), timeout=TIMEOUT))
    assert sorted(answer.ack.stream for answer in answers) == sorted(request.stream for request in requests)
    for stream, partition in first, second:
        stored = values_of(read(api, stream, 30, partition))
        for source, _ in first, second:
            published = [request.value for request in requests if request.stream == source]
            assert [value for value in stored if value in published] == published


def test_direct_messages_are_checked_like_others(api, nats):
    stream = create(api, optimisticConcurrencyControl=nullable(True))
    count = publish_directly(api, nats.subscribe(stream), stream, expectedOffset=-1)
    with refused(grpc.StatusCode.UNKNOWN, "incorrect expected offset"):
        publish(api, stream, expectedOffset=count + 1)
    with refused(grpc.StatusCode.INVALID_ARGUMENT, "Nats-TTL"):
        publish(api, stream, expectedOffset=-1, headers={"Nats-TTL": b"soon"})
    with_id = {"expectedOffset": -1, "headers": {"Nats-Msg-Id": b"1"}}
    acks = [publish(api, stream, **with_id) for _ in range(2)]
    assert [(ack.offset, ack.duplicate) for ack in acks] == [(count, False), (count, True)]
    api.SetStreamReadonly(api_pb2.SetStreamReadonlyRequest(name=stream, readonly=True), timeout=TIMEOUT)
    with refused(grpc.StatusCode.FAILED_PRECONDITION, "readonly"):
        publish(api, stream, expectedOffset=-1)


def test_paused_partition_resumes_and_gets_its_direct_path_again(api, nats):
    stream = create(api)
    arrived = nats.subscribe(stream)
    before = publish_directly(api, arrived, stream)
    api.PauseStream(api_pb2.PauseStreamRequest(name=stream), timeout=TIMEOUT)
    after = publish_directly(api, arrived, stream)
    assert values_of(read_all(api, stream)) == numbered(before) + numbered(after)


def test_clients_with_tls_and_authorization_take_the_direct_path(tmp_path):
    files = Files(tmp_path / "files")
    files.write_policy(*(f"p, ann, s, {action}" for action in ("CreateStream", "RecordSubject", "Publish")))
    with Server(tmp_path / "server", files.config()) as server, NatsClient(server.nats_url) as nats:
        api = server.api(files.credentials("ann"))
        publish_directly(api, nats.subscribe("s"), create(api, "s"))
        with refused(grpc.StatusCode.PERMISSION_DENIED):
            publish(server.api(files.credentials("bob")), "s")


@pytest.mark.parametrize(
    ("lost", "is_plain"), [("copies", False), ("confirmations", False), ("confirmations", True)]
)
def test_copies_are_sent_again_after_a_lost_connection_and_streams_store_them_once(tmp_path, lost, is_plain):
    """The stream of the same name in another cluster stands for all that this server knows nothing of."""
    with Nats(tmp_path / "nats") as shared, Proxies(dict) as proxies, NatsClient(shared.url) as nats:
        port = proxies.listen("nats", lambda: ("127.0.0.1", shared.port), "server")
        config = {"nats.servers": [f"nats://127.0.0.1:{port}"], "http.listen": "127.0.0.1:0"}
        elsewhere = {"nats.servers": [shared.url], "clustering.namespace": "other"}
        with (
            Server(tmp_path / "server", config, embedded=False) as server,
            Server(tmp_path / "other", elsewhere, embedded=False) as other,
        ):
            api, arrived = server.api(), nats.subscribe("s")

            def receive():
                data = arrived.get(timeout=TIMEOUT).data
                return data if is_plain else Message.FromString(data[8:]).value

            create(other.api(), "s")
            publish(api, create(api, "s", natsPlain=nullable(is_plain)), b"00000")
            assert receive() == b"00000"
            until(lambda: not server.metric("copies_unconfirmed"))
            proxies.swallow(*(("server", "nats") if lost == "copies" else ("nats", "server")))
            assert len(publish_many(api, "s", numbered(10, 1))) == 10
            if lost == "confirmations":
                assert receive() == b"00001"
            proxies.reset("server", "nats")
            proxies.heal_all()
            server.wait_nats(times=2)  # the connection that receives may return after the one that copies
            until(lambda: not server.metric("copies_unconfirmed"))
            nats.publish("s", b"end")
            assert values_of(read(other.api(), "s", 12)) == [*numbered(11), b"end"]
            assert values_of(read(api, "s", 12)) == [*numbered(11), b"end"]


def test_messages_are_stored_while_nats_stands_still_and_are_copied_once_afterwards(tmp_path):
    with Nats(tmp_path / "nats") as shared, NatsClient(shared.url) as nats:
        with Server(tmp_path / "server", {"nats.servers": [shared.url]}, embedded=False) as server:
            api, arrived = server.api(), nats.subscribe("s")
            count = publish_directly(api, arrived, create(api, "s"))
            freeze(shared.process.pid)
            for value in numbered(100, count):
                publish(api, "s", value)
            os.kill(shared.process.pid, signal.SIGCONT)
            assert values_of(seen(arrived, 100)) == numbered(100, count)


def status_of(server):
    return run_command("cluster", "status", "--server", server.address).out


def test_copies_that_nats_refuses_stay_owed(tmp_path):
    users = "no_auth_user: u\nauthorization {{ users = [{{user: u, password: p, permissions: {{ {} }} }}] }}"
    with (
        Nats(tmp_path / "nats", users.format('publish: { deny: "s" }')) as shared,
        NatsClient(shared.url) as nats,
    ):
        with Server(tmp_path / "server", {"nats.servers": [shared.url]}, embedded=False) as server:
            api, arrived = server.api(), nats.subscribe("s")
            assert len(publish_many(api, create(api, "s"), numbered(10))) == 10
            until(lambda: "does not permit this server to publish copies to 's'" in status_of(server))
            shared.reload(users.format(""))
            assert values_of(seen(arrived, 10)) == numbered(10)
            until(lambda: "does not permit" not in status_of(server))


def test_copy_above_a_lowered_max_payload_is_reported_and_later_ones_follow(tmp_path):
    with Nats(tmp_path / "nats") as shared, NatsClient(shared.url) as nats:
        with Server(tmp_path / "server", {"nats.servers": [shared.url]}, embedded=False) as server:
            api, arrived = server.api(), nats.subscribe("s")
            create(api, "s")
            shared.reload("max_payload: 1000")
            assert len(publish_many(api, "s", [bytes(2000), b"small"])) == 2
            assert values_of(seen(arrived, 1)) == [b"small"]
            until(lambda: "s/0 from offset 0 to 0: NATS cannot carry" in status_of(server))

"""The direct path: a leader stores messages of its own clients first, and NATS gets copies afterwards."""

import os
import signal
import time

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
from harness import Nats, Server, freeze
from nats_connections import reload
from rounds import soak
from secured import Files

from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import Message, PublishRequest, PublishToSubjectRequest

PACE = 0.01  # between publishes that wait for the direct path to close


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
def test_streams_with_identical_subjects_store_a_calls_messages_in_its_order(api, own, other, partitions):
    base = fresh()
    first = create(api, subject=f"{base}.{own}"), 0
    second = create(api, subject=f"{base}.{other}", partitions=partitions), partitions - 1
    values = numbered(30)
    requests = [
        PublishRequest(stream=stream, partition=partition, value=value)
        for value, (stream, partition) in zip(values, [first, first, second] * 10, strict=True)
    ]
    answers = list(api.PublishAsync(iter(requests), timeout=TIMEOUT))
    assert [answer.ack.stream for answer in answers] == [request.stream for request in requests]
    for stream, partition in first, second:
        assert values_of(read(api, stream, 30, partition)) == values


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


@pytest.mark.slow
def test_stopping_server_says_how_many_copies_nats_has_not_confirmed(tmp_path):
    with Nats(tmp_path / "nats") as shared:
        with Server(tmp_path / "server", {"nats.servers": [shared.url]}, embedded=False) as server:
            api = server.api()
            create(api, "s")

            def is_stored_while_nats_is_frozen():
                with NatsClient(shared.url) as nats:
                    publish_directly(api, nats.subscribe("s"), "s")
                freeze(shared.process.pid)
                call = api.Publish.future(PublishRequest(stream="s", value=b"00000"), timeout=TIMEOUT)
                try:
                    call.result(5)
                except grpc.FutureTimeoutError:  # after an idle second, a message waits for its copy
                    os.kill(shared.process.pid, signal.SIGCONT)
                    call.result()
                    return False
                return True

            until(is_stored_while_nats_is_frozen)
            assert server.stop() == 0
        server.wait_log("subscribers on NATS may miss the last")


@pytest.mark.parametrize("lost", ["copies", "confirmations"])
def test_copies_are_sent_again_after_a_lost_connection_and_streams_store_them_once(tmp_path, lost):
    """The stream of the same name in another cluster stands for all that this server knows nothing of."""
    with Nats(tmp_path / "nats") as shared, Proxies(dict) as proxies, NatsClient(shared.url) as nats:
        port = proxies.listen("nats", lambda: ("127.0.0.1", shared.port), "server")
        config = {"nats.servers": [f"nats://127.0.0.1:{port}"]}
        elsewhere = {"nats.servers": [shared.url], "clustering.namespace": "other"}
        with (
            Server(tmp_path / "server", config, embedded=False) as server,
            Server(tmp_path / "other", elsewhere, embedded=False) as other,
        ):
            api, arrived = server.api(), nats.subscribe("s")
            create(other.api(), "s")
            count = publish_directly(api, arrived, create(api, "s"))
            proxies.swallow(*(("server", "nats") if lost == "copies" else ("nats", "server")))
            assert len(publish_many(api, "s", numbered(10, count))) == 10
            if lost == "confirmations":
                assert values_of(seen(arrived, 10)) == numbered(10, count)
            proxies.reset("server", "nats")
            proxies.heal_all()
            while seen(arrived, 1)[0].value != numbered(10, count)[-1]:
                pass
            nats.publish("s", b"end")
            assert values_of(read(other.api(), "s", count + 11)) == [*numbered(count + 10), b"end"]
            assert [value for value in values_of(read_all(api, "s")) if value != b"end"] == numbered(
                count + 10
            )


def test_messages_wait_for_nats_again_when_it_stands_still(tmp_path):
    with Nats(tmp_path / "nats") as shared, NatsClient(shared.url) as nats:
        with Server(tmp_path / "server", {"nats.servers": [shared.url]}, embedded=False) as server:
            api, arrived = server.api(), nats.subscribe("s")
            count = publish_directly(api, arrived, create(api, "s"))
            freeze(shared.process.pid)
            sent = []
            with pytest.raises(grpc.FutureTimeoutError):
                for value in numbered(3000, count):
                    sent.append(value)
                    call = api.Publish.future(PublishRequest(stream="s", value=value), timeout=TIMEOUT)
                    call.result(0.5)
                    time.sleep(PACE)
            os.kill(shared.process.pid, signal.SIGCONT)

            assert call.result().ack.offset == count + len(sent) - 1
            assert values_of(seen(arrived, len(sent))) == sent
            assert values_of(read(api, "s", count + len(sent)))[count:] == sent


def test_subject_that_nats_refuses_later_closes_the_direct_path(tmp_path):
    users = "no_auth_user: u\nauthorization {{ users = [{{user: u, password: p, permissions: {{ {} }} }}] }}"
    with Nats(tmp_path / "nats", users.format("")) as shared, NatsClient(shared.url) as nats:
        with Server(tmp_path / "server", {"nats.servers": [shared.url]}, embedded=False) as server:
            api = server.api()
            publish_directly(api, nats.subscribe("s"), create(api, "s"))
            reload(shared, users.format('publish: { deny: "s" }'))
            with refused(grpc.StatusCode.UNKNOWN, "does not permit"):
                for value in numbered(3000):
                    publish(api, "s", value)
                    time.sleep(PACE)
            stored = len(read_all(api, "s"))
            with refused(grpc.StatusCode.UNKNOWN, "does not permit"):
                publish(api, "s", b"later")
            assert len(read_all(api, "s")) == stored

"""Batches in a cluster with a released server and one with a low request limit, also behind proxies."""

import grpc
import pytest
import released
from batch_calls import BY_KEY, numbers, publish_batch, results
from calls import TIMEOUT, create, read_all
from harness import Api
from ports import free_port
from proxies import HAPROXY, NGINX, documented, fix_ports, running
from servers import NO_FAILOVER, Servers

import liftbridge.client as lc
from liftbridge.client.sync import connect
from liftbridge.proto import api_pb2
from liftbridge.protocol.keys import partition_of_key

CURRENT, RELEASED, STRICT = "s0", "s1", "s2"
each_server = pytest.mark.parametrize(
    "name", [CURRENT, RELEASED, STRICT], ids=["current", "released", "strict"]
)
each_proxy = pytest.mark.parametrize("heading", [HAPROXY, NGINX])


@pytest.fixture(name="port", scope="module")
def _port():
    return free_port()


@pytest.fixture(name="servers", scope="module")
def _servers(tmp_path_factory, port):
    config = {**NO_FAILOVER, "external.addresses": f"*=127.0.0.1:{port}"}
    servers = Servers(tmp_path_factory.mktemp("batches"), 3, config)
    fix_ports(servers.all)
    servers.named(STRICT).config["limits.request.max.bytes"] = 20_000
    for server in servers.all:
        server.environment = released.environment()
    with servers:
        for name in (STRICT, CURRENT):
            servers.named(name).stop()
            servers.named(name).environment = {}
            servers.named(name).start()
        servers.wait_members(3)
        yield servers


def stored(servers, stream, partition):
    return [message.value for message in read_all(servers.any_api(), stream, partition)]


def check_batch_by_key(servers, api):
    stream, keys = create(servers.any_api(), partitions=3, replicationFactor=3), numbers(60)
    assert len({servers.leader_of(stream, number) for number in range(3)}) > 1
    messages = [{"key": key, "value": key, "headers": {"Nats-Msg-Id": key}} for key in keys]
    logs = [[key for key in keys if partition_of_key(key, 3) == number] for number in range(3)]
    for duplicates in ([], list(range(len(keys)))):
        response = publish_batch(api, stream, messages, partition=BY_KEY, ackPolicy="ALL")
        assert results(response) == [logs[partition_of_key(key, 3)].index(key) for key in keys]
        assert response.duplicates == duplicates
    assert [stored(servers, stream, number) for number in range(3)] == logs


def check_publisher(servers, address):
    stream = create(servers.any_api(), partitions=3)
    values = [each.ljust(1000) for each in numbers(3000)]
    with connect(address) as client, client.publisher(stream, max_in_flight=1500) as publisher:
        futures = publisher.send_batch(lc.Outgoing(each, partition=int(each) % 3) for each in values)
        publisher.flush()
        assert [future.result().offset for future in futures] == [int(each) // 3 for each in values]
    assert [stored(servers, stream, number) for number in range(3)] == [values[n::3] for n in range(3)]


def test_batch_reaches_leaders_on_other_servers(servers):
    check_batch_by_key(servers, servers.named(CURRENT).api())


@each_proxy
def test_batch_passes_a_proxy(servers, port, tmp_path, heading):
    with (
        running(documented(heading)[0], port, [servers.named(CURRENT)], tmp_path) as address,
        grpc.insecure_channel(address) as channel,
    ):
        check_batch_by_key(servers, Api(channel))


@each_server
def test_publisher_works_with_every_server(servers, name, caplog):
    check_publisher(servers, servers.named(name).address)
    assert not caplog.messages


@pytest.mark.sample
@each_proxy
@each_server
def test_publisher_works_with_every_server_behind_a_proxy(servers, port, tmp_path, heading, name, caplog):
    with running(documented(heading)[0], port, [servers.named(name)], tmp_path) as address:
        check_publisher(servers, address)
    assert not caplog.messages


@pytest.mark.parametrize("status", [403, 404])
def test_publisher_works_behind_a_proxy_that_admits_only_older_methods(servers, port, tmp_path, status):
    rule = f"location /proto.API/PublishBatches {{ return {status}; }} location / {{"
    with running(documented(NGINX)[0].replace("location / {", rule), port, servers.all, tmp_path) as address:
        check_publisher(servers, address)


def test_refusal_stays_definite_after_a_fallback(servers, port, tmp_path):
    stream = create(api := servers.any_api())
    api.SetStreamReadonly(api_pb2.SetStreamReadonlyRequest(name=stream, readonly=True), timeout=TIMEOUT)
    rule = "location /proto.API/PublishBatches { return 404; } location / {"
    with (
        running(documented(NGINX)[0].replace("location / {", rule), port, servers.all, tmp_path) as address,
        connect(address) as client,
        client.publisher(stream) as publisher,
    ):
        for future in publisher.send_batch(numbers(3)):
            with pytest.raises(lc.PartitionReadonlyError):
                future.result()

"""Forwarded calls have the rights, the name and the address of their client."""

from __future__ import annotations

import json
import signal

import grpc
import pytest
from calls import TIMEOUT, create, drain, publish, refused
from queue_calls import Worker
from secured import Files
from servers import NO_FAILOVER, Servers, metadata, until

from liftbridge.proto import api_pb2, cluster_pb2

Code = grpc.StatusCode
ACTIONS = "CreateStream", "RecordSubject", "Publish", "Subscribe", "SetCursor", "DescribeReaders"


class SecuredServers(Servers):
    """Two servers with mutual TLS and tokens. `admin` and `reader` have rights."""

    def __init__(self, directory, settings):
        self._admins = {}
        self.files = files = Files(directory / "files")
        self.names = "one", "two"
        self.token = files.add_token("reader")
        self.allow(*(f"p, reader, {name}, Subscribe" for name in self.names))
        config = files.config(
            tls_client_authz_tokens=str(files.tokens),
            clustering_tls_ca=str(files.directory / "ca.pem"),
            cursors_stream_partitions=1,
        )
        super().__init__(directory, 2, config | settings)

    def allow(self, *rules):
        admin = (f"p, admin, {name}, {action}" for name in self.names for action in ACTIONS)
        self.files.write_policy(
            "p, admin, *, FetchMetadata", "p, admin, g, JoinConsumerGroup", *admin, *rules
        )

    def _api(self, server):
        if server.process not in self._admins:
            self._admins[server.process] = self.files.api(server, "admin")
        return self._admins[server.process]

    def wait_members(self, count):
        for api in map(self._api, self.all):
            until(lambda api=api: len(metadata(api).brokers) == count, alive=self.alive)

    def stream_led_by(self, server):
        """Streams are spread evenly, so each server leads one of them."""
        for name in self.names:
            if metadata(self.any_api(), name).streamMetadata[0].error:
                publish(self.any_api(), create(self.any_api(), name), b"x")
        return next(name for name in self.names if self.leader_of(name) is server)


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with SecuredServers(tmp_path_factory.mktemp("secured"), NO_FAILOVER) as made:
        yield made


def subscribe(api, name, metadata=()):
    request = api_pb2.SubscribeRequest(stream=name, startPosition="EARLIEST")
    call = api.Subscribe(request, metadata=metadata, timeout=TIMEOUT)
    assert [next(call).value for _ in range(2)] == [b"", b"x"]
    return call


def readers(servers, name):
    method = servers.any_api().channel.unary_unary("/liftbridge.cluster.Cluster/DescribeReaders")
    raw = method(cluster_pb2.DescribeReadersRequest(stream=name).SerializeToString(), timeout=TIMEOUT)
    return cluster_pb2.DescribeReadersResponse.FromString(raw).subscriptions


def test_leader_knows_the_client_by_its_certificate_or_token(servers):
    name, entry = servers.stream_led_by(servers[1]), servers[0]
    by_token = [("authorization", f"Bearer {servers.token}")]
    calls = [
        subscribe(servers.files.api(entry, "admin"), name),
        subscribe(servers.files.api(entry, "somebody"), name, by_token),
    ]
    found = readers(servers, name)
    assert sorted((each.broker, each.client) for each in found) == [("s1", "admin"), ("s1", "reader")]
    assert found[0].address != found[1].address, "they share the connection between the servers"
    for call in calls:
        call.cancel()
    with Worker(servers.files.api(entry, "admin"), name) as worker:
        worker.settle(done=worker.offsets(1))


def test_every_server_gives_the_same_refusal(servers):
    name, refusals = servers.stream_led_by(servers[1]), set()
    for server in servers.all:
        api = servers.files.api(server, "somebody")
        for attempt in (subscribe, Worker):
            with pytest.raises(grpc.RpcError) as denied:
                attempt(api, name)
            refusals.add((denied.value.code(), denied.value.details()))
    text = f"The client is not authorized to call Subscribe on resource '{name}'"
    lacking = f"consume {name}", f"work {name} --group g"
    texts = {f"{text}; it lacks `liftbridge grant somebody {grant}`" for grant in lacking}
    assert refusals == {(Code.PERMISSION_DENIED, each) for each in texts}


@pytest.mark.parametrize("key", ["", "0" * 64])
def test_client_cannot_state_another_identity(servers, key):
    name = servers.stream_led_by(servers[1])
    claim = [("liftbridge-forwarded", f"{key}:{json.dumps(['ipv4:127.0.0.1:1', 'admin', ''])}")]
    with refused(Code.PERMISSION_DENIED):
        subscribe(servers.files.api(servers[1], "somebody"), name, claim)


def test_new_policy_ends_a_forwarded_subscription(servers):
    name = servers.stream_led_by(servers[1])
    readers = [f"p, reader, {each}, Subscribe" for each in servers.names]
    guest = servers.files.api(servers[0], "guest")

    def allow_now(*rules):
        servers.allow(*rules)
        for server in servers.all:
            server.process.send_signal(signal.SIGHUP)

    allow_now(*readers, f"p, guest, {name}, Subscribe")
    call = until(lambda: subscribe(guest, name))
    allow_now(*readers)
    assert drain(call)[1] is Code.PERMISSION_DENIED

"""Who publishes to a stream, and how much of it comes from NATS, in a cluster of three servers."""

from __future__ import annotations

import pytest
from calls import TIMEOUT, create, fresh, publish, publish_by_nats, publish_many, read
from servers import Servers

from liftbridge.client import sync
from liftbridge.proto import api_pb2


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("publishers"), 3) as servers:
        yield servers


@pytest.fixture(scope="module")
def client(three):
    with sync.connect(three[0].address) as connected:
        yield connected


def agent(server, name):
    return server.api(**{"grpc.primary_user_agent": name})


def test_every_kind_of_publish_is_counted_on_every_server(three, client):
    name = create(three.any_api(), replicationFactor=2)  # so the servers lead, follow, and have no replica
    expected = {}
    for server in three.all:
        publish(agent(server, "unary"), name)
        publish_many(agent(server, "async"), name, [b"x"] * 2)
        batch = api_pb2.PublishBatchRequest(stream=name, messages=[api_pb2.BatchMessage(value=b"x")] * 3)
        list(agent(server, "batches").PublishBatches(iter([batch]), timeout=TIMEOUT))
        api = agent(server, "subject")
        for _ in range(4):
            api.PublishToSubject(api_pb2.PublishToSubjectRequest(subject=name, value=b"x"), timeout=TIMEOUT)
        for count, kind in enumerate(("unary", "async", "batches", "subject"), 1):
            expected[server.server_id, kind] = count
    assert client.cluster.readers(name).sources.nats_share == 0
    for _ in range(10):
        publish_by_nats(three.nats.url, name, b"x")
    for server in three.all:
        with sync.connect(server.address) as asking:
            found = asking.cluster.readers(name)
        assert {(each.broker, each.agent.split()[0]): each.messages for each in found.publishers} == expected
        assert all(each.address.startswith("127.0.0.1:") for each in found.publishers)
        rates = [each.messages_per_second for each in found.publishers]
        assert rates == sorted(rates, reverse=True) and rates[-1] > 0
        assert found.sources.nats_share == pytest.approx(10 / 40)
        assert not found.publishers_incomplete


@pytest.mark.parametrize("is_plain", [False, True])
def test_copies_for_nats_do_not_come_from_nats(three, client, is_plain):
    name, recorder = fresh(), fresh()
    client.create_stream(name, name, nats_plain=is_plain, replication_factor=3)
    client.create_stream(recorder, name)
    publish_many(three[1].api(), name, [b"x"] * 5)
    read(three.leader_of(recorder).api(), recorder, 5)
    own, other = client.cluster.readers(name), client.cluster.readers(recorder)
    assert (own.sources.nats, own.sources.other_streams, own.sources.grpc > 0) == (0, 0, True)
    assert (other.sources.nats, other.sources.grpc, other.sources.other_streams > 0) == (0, 0, True)
    assert ([each.messages for each in own.publishers], other.publishers) == ([5], ())


def test_recreated_stream_has_no_publishers_of_its_predecessor(three, client):
    name = create(three.any_api())
    publish(three[2].api(), name)
    client.delete_stream(name)
    create(three[2].api(), name)
    found = client.cluster.readers(name)
    assert (found.publishers, found.sources.nats_share) == ((), None)


def test_every_server_reports_its_disk(client):
    disks = [broker.disk for broker in client.cluster.status().brokers]
    assert [0 < disk.free_bytes <= disk.total_bytes for disk in disks] == [True] * 3


def test_share_is_unknown_without_the_leader(three):
    """This test comes last, because it stops a server."""
    name = create(three.any_api())
    leader = three.leader_of(name)
    leader.kill()
    with sync.connect(next(three.running()).address) as client:
        found = client.cluster.readers(name)
        assert found.sources is None
        assert found.publishers_incomplete[-1].startswith(f"the publishers on {leader.server_id}")
        assert client.cluster.status().broker(leader.server_id).disk is None

"""Edits and purges apply to absent replicas, new replicas and new leaders."""

from __future__ import annotations

import pytest
from calls import create, nullable, publish, publish_many
from operating import Operator
from servers import NO_FAILOVER, Servers, described, until, values

from liftbridge.proto import api_pb2, cluster_pb2


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with Servers(
        tmp_path_factory.mktemp("three"), 3, NO_FAILOVER | {"streams.cleaner.interval": "1s"}
    ) as servers:
        yield servers


@pytest.fixture
def three(shared):
    """The shared cluster, in which the servers that other tests have killed run again."""
    for server in shared.all:
        if server.process is None:
            server.start()
    shared.wait_members(3)
    return shared


def in_sync(api, name, count):
    until(lambda: len(described(api, name).isr) == count)


def first_offset(operator, name):
    (found,) = operator.DescribeStreams(streams=[name]).streams
    return found.first[0]


def test_returning_replica_applies_purges_and_edits(three):
    """It becomes the leader and delivers no purged message."""
    api = three[0].api()
    name = create(api, replicationFactor=3, segmentMaxBytes=nullable(1))
    publish_many(api, name, [b"%d" % number for number in range(20)], ackPolicy=api_pb2.ALL)
    away = next(server for server in three.all[1:] if server is not three.leader_of(name))
    three.crash(away)
    in_sync(api, name, 2)
    operator = Operator(three[0])
    (purged,) = operator.PurgeStream(stream=name, before_offset=15).partitions
    assert (purged.first, purged.removed) == (15, 15)
    operator.EditStream(stream=name, settings=cluster_pb2.StreamSettings(min_isr=2))
    away.start()
    in_sync(api, name, 3)
    operator.ElectLeaders(stream=name, leader=away.server_id)
    assert three.leader_of(name) is away
    assert values(away.api(), name, 5) == [b"%d" % number for number in range(15, 20)]
    assert first_offset(operator, name) == 15
    (found,) = operator.DescribeStreams(streams=[name]).streams
    assert found.settings.min_isr == 2
    directory = f"streams/{found.stream_id}/0/*.log"
    for server in three.all:
        until(lambda server=server: len(list(server.data_dir.glob(directory))) <= 6)


def test_new_replica_gets_only_messages_after_a_purge(three):
    api, operator = three[0].api(), Operator(three[0])
    name = create(api, replicationFactor=1)
    publish_many(api, name, [b"%d" % number for number in range(20)], ackPolicy=api_pb2.ALL)
    operator.PurgeStream(stream=name, everything=True)
    assert publish(api, name, b"new").offset == 20
    operator.ReassignPartitions(stream=name, replication_factor=3)
    operator.wait_still()
    in_sync(api, name, 3)
    for server in three.all:
        operator.ElectLeaders(stream=name, leader=server.server_id)
        assert three.leader_of(name) is server
        assert values(server.api(), name, 1) == [b"new"]


def test_lowered_min_isr_commits_waiting_messages(three):
    """The message waits for a second replica until one is enough."""
    name = create(three[0].api(), replicationFactor=2, minIsr=api_pb2.NullableInt32(value=2))
    leader = three.leader_of(name)
    api = leader.api()
    (other,) = set(described(api, name).replicas) - {leader.server_id}
    three.crash(three.named(other))
    in_sync(api, name, 1)
    request = api_pb2.PublishRequest(stream=name, value=b"waits", ackPolicy=api_pb2.ALL)
    pending = api.Publish.future(request, timeout=30)
    operator = Operator(leader)
    operator.EditStream(stream=name, settings=cluster_pb2.StreamSettings(min_isr=1))
    assert pending.result().ack.offset == 0
    assert values(api, name, 1) == [b"waits"]

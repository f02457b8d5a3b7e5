"""Leaders of replicated partitions store messages directly, and no later leader stores their copies."""

from __future__ import annotations

import itertools

import pytest
from calls import TIMEOUT, NatsClient, create, publish
from servers import NO_FAILOVER, Servers, until, values

from liftbridge.proto import api_pb2


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("three"), 3, NO_FAILOVER) as servers:
        yield servers


@pytest.fixture
def three(shared):
    """The shared cluster, in which the servers that other tests have stopped run again."""
    for server in shared.all:
        if server.process is None:
            server.start()
    shared.wait_members(3)
    return shared


def test_next_leader_drops_the_copies_of_the_last_one(three):
    name = create(three.any_api(), replicationFactor=3)
    leader = three.leader_of(name)
    api, numbers, sent = leader.api(), itertools.count(), []
    with NatsClient(three.nats.url) as nats:
        arrived = nats.subscribe(name)

        def publish_for_copy():
            sent.append(b"%d" % next(numbers))
            publish(api, name, sent[-1], ackPolicy=api_pb2.ALL)
            data = arrived.get(timeout=TIMEOUT).data
            return data if api_pb2.Message.FromString(data[8:]).copyOf else None

        copy = until(publish_for_copy)
        assert leader.stop() == 0
        successor = three.leader_of(name)
        publish(successor.api(), name, b"new leader", ackPolicy=api_pb2.ALL)
        # The successor also knows the copy by its producer number, so a second one has nothing but the mark.
        mark = api_pb2.Message.FromString(copy[8:]).copyOf
        unnumbered = copy[: copy.index(mark)] + mark[:20].ljust(len(mark), b"\0")
        nats.publish(name, copy, unnumbered + api_pb2.Message(value=b"copy").SerializeToString(), b"end")
    assert values(successor.api(), name, len(sent) + 2) == [*sent, b"new leader", b"end"]


def test_server_that_does_not_lead_forwards_messages_and_the_leader_copies_them(three):
    name = create(three.any_api(), replicationFactor=3)
    leader = three.leader_of(name)
    api = next(server for server in three.all if server is not leader).api()
    with NatsClient(three.nats.url) as nats:
        arrived = nats.subscribe(name)
        for offset in range(20):
            assert publish(api, name, b"v", ackPolicy=api_pb2.ALL).offset == offset
            assert api_pb2.Message.FromString(arrived.get(timeout=TIMEOUT).data[8:]).copyOf


def test_stream_without_copies_takes_messages_through_every_server_and_leader(three):
    name = create(three.any_api(), replicationFactor=3, natsCopies=api_pb2.NullableBool(value=False))
    leader = three.leader_of(name)
    with NatsClient(three.nats.url) as nats:
        arrived = nats.subscribe(name)
        for server in three.all * 2:
            publish(server.api(), name, b"v", ackPolicy=api_pb2.ALL)
        assert leader.stop() == 0
        successor = three.leader_of(name)
        publish(successor.api(), name, b"v", ackPolicy=api_pb2.ALL)
        nats.publish(name, b"end")
        assert arrived.get(timeout=TIMEOUT).data == b"end"
    assert values(successor.api(), name, 8) == [b"v"] * 7 + [b"end"]

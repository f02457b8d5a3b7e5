"""Erased messages leave every replica, and none brings them back."""

from __future__ import annotations

import uuid
from itertools import takewhile

import grpc
import pytest
from calls import create, publish, refused, subscribe
from erasure_support import files_with, secret
from in_sync_reads import wait_readable
from operating import Operator
from servers import NO_FAILOVER, Servers, described, until

from liftbridge.client import AckPolicy, sync
from liftbridge.proto import api_pb2


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("three"), 3, NO_FAILOVER) as servers:
        yield servers
        assert not any("Traceback" in server.log for server in servers.all)


def filled(three, replicas=3):
    api, values = three.any_api(), [secret() for _ in range(5)]
    name = create(api, replicationFactor=replicas)
    with (
        sync.connect(three[0].address) as client,
        client.publisher(name, ack_policy=AckPolicy.ALL) as publisher,
    ):
        publisher.send_batch(values[:-1])
    publish(api, name, values[-1], ackPolicy=api_pb2.ALL)  # a batch of its own
    return name, values


def roles(three, name):
    """The leader, and another server."""
    leader = three.leader_of(name)
    return leader, next(server for server in three.all if server is not leader)


def in_sync(three, name, count):
    until(lambda: len(described(three.any_api(), name).isr) == count)


def erase(server, name, *offsets):
    """Erase, and wait for the replicas that are at work."""
    while True:
        done = Operator(server).DeleteMessages(stream=name, offsets=offsets)
        if not any(each.working for each in done.pending):
            return done


def read_from(three, server, name):
    """The offsets that a server delivers. It need not lead: the controller moves leaderships back."""
    in_sync(three, name, 3)
    api = server.api()
    wait_readable(server, name)
    publish(api, name, b"last", ackPolicy=api_pb2.ALL)
    call = subscribe(api, name, startPosition=api_pb2.EARLIEST, readISRReplica=True)
    try:
        return [each.offset for each in takewhile(lambda each: each.value != b"last", call)]
    finally:
        call.cancel()


def test_paused_replicas_erase_and_stay_paused(three):
    name, values = filled(three)
    three.any_api().PauseStream(api_pb2.PauseStreamRequest(name=name))
    assert sorted(erase(roles(three, name)[1], name, 1).erased_on) == ["s0", "s1", "s2"]
    assert not any(files_with(server, values[1]) for server in three.all)
    assert all(files_with(server, values[2]) for server in three.all)
    assert described(three.any_api(), name).paused


def test_erasure_in_an_earlier_stream_of_the_same_name_is_refused(three):
    name, values = filled(three, replicas=1)
    with refused(grpc.StatusCode.NOT_FOUND, "was deleted meanwhile"):
        Operator(three[0]).DeleteMessages(stream=name, stream_id=str(uuid.uuid4()), offsets=[1])
    assert files_with(three.leader_of(name), values[1])


def test_new_replicas_get_behind_an_erased_last_message(three):
    name, values = filled(three, replicas=1)
    leader, other = roles(three, name)
    erase(other, name, 0, 4)
    Operator(leader).ReassignPartitions(stream=name, replication_factor=3)
    Operator(leader).wait_still()
    assert read_from(three, other, name) == [1, 2, 3]
    assert not any(files_with(server, values[each]) for server in three.all for each in (0, 4))

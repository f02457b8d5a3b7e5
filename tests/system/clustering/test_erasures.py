"""Erased messages leave every replica, and none brings them back."""

from __future__ import annotations

import shutil
import uuid
from itertools import takewhile

import grpc
import pytest
from calls import create, publish, refused, subscribe
from erasure_support import files_with, secret
from in_sync_reads import wait_readable
from operating import Operator
from repair_helpers import spoil
from servers import NO_FAILOVER, Servers, described, until

from liftbridge.client import AckPolicy, sync
from liftbridge.proto import api_pb2


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("three"), 3, NO_FAILOVER) as servers:
        yield servers
        assert not any("Traceback" in server.log for server in servers.all)


def filled(three, count=5, replicas=3):
    api, values = three.any_api(), [secret() for _ in range(count)]
    name = create(api, replicationFactor=replicas)
    with (
        sync.connect(three[0].address) as client,
        client.publisher(name, ack_policy=AckPolicy.ALL) as publisher,
    ):
        publisher.send_batch(values[:-1])
    publish(api, name, values[-1], ackPolicy=api_pb2.ALL)  # a batch of its own
    return name, values


def roles(three, name):
    """The leader, and another server whose death needs no election of a controller."""
    leader = three.leader_of(name)
    needed = leader.server_id, Operator(leader).Status().controller
    return leader, next(server for server in three.all if server.server_id not in needed)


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


def directory_of(server, name):
    (found,) = Operator(server).DescribeStreams(streams=[name]).streams
    return server.data_dir / "streams" / found.stream_id / "0"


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


def test_replica_that_was_down_erases_when_it_returns_and_repairs_itself(three):
    (name, values), (damaged, others) = filled(three), filled(three)
    leaders = three.leader_of(name), three.leader_of(damaged)
    away = next(server for server in three.all if server not in leaders)
    three.crash(away)
    in_sync(three, name, 2)
    late = secret()
    publish(leaders[0].api(), name, late, ackPolicy=api_pb2.ALL)
    done = erase(leaders[0], name, 1, 5)
    assert [(each.broker, each.reason) for each in done.pending] == [(away.server_id, "it does not answer")]
    erase(leaders[0], damaged, 1)
    (segment,) = files_with(away, others[1])
    spoil(segment, segment.read_bytes().index(others[1]) - 3)
    assert files_with(away, values[1])
    away.start()
    until(lambda: not any(files_with(away, each) for each in (values[1], others[1])))
    assert read_from(three, away, name) == read_from(three, away, damaged) == [0, 2, 3, 4]
    assert not files_with(away, late) and not erase(away, name, 1, 5).pending


def test_old_copy_is_replaced_after_the_metadata_has_forgotten_its_erasures(three, tmp_path):
    name, values = filled(three, 2150)
    leader, other = roles(three, name)
    directory = directory_of(other, name)
    shutil.copytree(directory, tmp_path / "copy")
    for first in range(0, 2100, 700):  # more than the metadata can remember
        assert not erase(leader, name, *range(first, first + 700)).pending
    three.crash(other)
    shutil.rmtree(directory)
    shutil.copytree(tmp_path / "copy", directory)
    other.start()
    until(lambda: "its log is deleted, and copied again" in other.log, 30)
    assert read_from(three, other, name) == list(range(2100, 2150))
    assert not files_with(other, values[0]) and not erase(leader, name, 0, 2099).pending

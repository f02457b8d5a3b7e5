"""Readers get every message that at least one replica has undamaged."""

from __future__ import annotations

import random
from functools import partial
from pathlib import Path

import grpc
import pytest
from calls import TIMEOUT, create, publish_many
from harness import Server, run_command
from in_sync_reads import wait_readable
from operating import Operator
from reuse import reused
from servers import NO_FAILOVER, SLOW_FAILOVER, Servers, described, messages, until, values

from liftbridge.log.inspect import LogInspector
from liftbridge.log.inspection_results import InspectedBatch
from liftbridge.proto import api_pb2

STREAM = "orders"
CONFIG = {**NO_FAILOVER, "streams.segment.max.bytes": "8KB", "clustering.min.insync.replicas": 2}
COUNT = 240
CHUNK = 20
VALUES = [b"%d %s" % (number, b"x" * 60) for number in range(COUNT)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("cluster"), 3, CONFIG) as servers:
        yield servers


@pytest.fixture
def servers(cluster):
    yield from reused(cluster)


def directory_of(server: Server) -> Path:
    """The directory of the stream: the one with the most data.

    Only segments count, because a running server renames the temporary files of their indexes.
    """
    found = (server.data_dir / "streams").glob("*/0")
    return max(found, key=lambda path: sum(file.stat().st_size for file in path.glob("*.log")))


def batches(server: Server) -> list[InspectedBatch]:
    """The batches with messages on a server's disk."""
    items = LogInspector(directory_of(server), live=True).items()
    return [item for item in items if isinstance(item, InspectedBatch) and not item.header.control]


def flip(batch: InspectedBatch) -> None:
    """Flip a bit in the body of a batch."""
    with batch.path.open("r+b") as file:
        file.seek(batch.position + 100)
        byte = file.read(1)
        file.seek(batch.position + 100)
        file.write(bytes([byte[0] ^ 1]))


def check_readers(servers: Servers) -> None:
    """Every server serves every message."""
    leader = servers.leader_of(STREAM)
    assert values(leader.api(), STREAM, COUNT) == VALUES
    for server in servers.all:
        wait_readable(server, STREAM)
        assert values(server.api(), STREAM, COUNT, readISRReplica=True) == VALUES


def fill(servers: Servers) -> None:
    create(servers.any_api(), STREAM, replicationFactor=3)
    for first in range(0, COUNT, CHUNK):
        publish_many(servers.any_api(), STREAM, VALUES[first : first + CHUNK], ackPolicy=api_pb2.ALL)


def test_unreadable_log_is_copied_from_another_replica(servers):
    fill(servers)
    leader = servers.leader_of(STREAM)
    follower = next(server for server in servers.all if server is not leader)
    assert follower.stop() == 0
    file = batches(follower)[0].path
    file.rename(file.with_name("00000000000000000007.log"))
    follower.start()
    follower.wait_log("is deleted, and copied again")
    servers.wait_in_sync(STREAM, 3)
    until(lambda: not Operator(servers[0]).Status().troubled)
    check_readers(servers)


def test_log_check_compares_replicas(servers):
    fill(servers)
    leader = servers.leader_of(STREAM)
    follower = next(server for server in servers.all if server is not leader)
    assert follower.stop() == 0
    arguments = ("log", "verify", str(directory_of(follower)), "--against", leader.address)
    checked = run_command(*arguments)
    assert (checked.status, f"{COUNT} messages are the same as in orders/0" in checked.out) == (0, True)
    batch = batches(follower)[3]
    flip(batch)
    publish_many(leader.api(), STREAM, VALUES[:10], ackPolicy=api_pb2.ALL)
    checked = run_command(*arguments, "--json")
    assert checked.status == 1
    (comparison,) = (each for each in checked.documents if each["type"] == "comparison")
    lost = [batch.header.base_offset, batch.header.next_offset - 1]
    assert (comparison["damaged"], comparison["missing"]) == ([lost], [[COUNT, COUNT + 9]])
    assert (comparison["different"], comparison["lost"]) == ([], [])
    assert comparison["equal"] == COUNT - (lost[1] - lost[0] + 1)


def test_only_messages_damaged_on_all_replicas_are_lost(servers):
    fill(servers)
    lost = set()
    for server in servers.all:
        batch = next(batch for batch in batches(server) if batch.header.next_offset > COUNT // 2)
        lost |= set(range(batch.header.base_offset, batch.header.next_offset))
        flip(batch)
    assert 1 <= len(lost) <= CHUNK
    api, offset, found = servers.leader_of(STREAM).api(), 0, []
    while offset < COUNT:
        request = api_pb2.SubscribeRequest(
            stream=STREAM,
            startPosition=api_pb2.OFFSET,
            startOffset=offset,
            stopPosition=api_pb2.STOP_LATEST,
        )
        call = api.Subscribe(request, timeout=TIMEOUT)
        with pytest.raises(grpc.RpcError) as ended:
            next(call)
            while True:
                found.append(next(call).offset)
        offset = found[-1] + 1
        if ended.value.code() == grpc.StatusCode.DATA_LOSS:
            assert offset == min(lost)
            for server in servers:  # two of them forward the call
                with pytest.raises(grpc.RpcError) as damaged:
                    list(server.api().Subscribe(request, timeout=TIMEOUT))
                assert (
                    "liftbridge-damaged-offsets",
                    f"{offset}-{max(lost)}",
                ) in damaged.value.trailing_metadata()
            offset = max(lost) + 1
    assert found == [offset for offset in range(COUNT) if offset not in lost]
    operator = Operator(servers[0])
    text = f"no replica has the offsets {min(lost)} to {max(lost)} undamaged"
    until(
        lambda: any(
            text in problem.reason for each in operator.Status().troubled for problem in each.problems
        )
    )
    done = run_command("cluster", "status", "--server", servers[0].address)
    assert "1 partition has damaged messages" in done.out


def test_damaged_replicas_deliver_every_message(servers):
    chance = random.Random(1)
    fill(servers)
    leader = servers.leader_of(STREAM)
    follower = next(server for server in servers.all if server is not leader)
    for server in (leader, follower):
        for batch in chance.sample(batches(server), 3):
            flip(batch)
    check_readers(servers)
    for server in servers.all:
        assert server.stop() == 0
    for server in (leader, follower):
        for batch in chance.sample(batches(server), 3):
            flip(batch)
    servers.start_together(*servers.all)
    check_readers(servers)
    servers.wait_in_sync(STREAM, 3)
    until(lambda: not Operator(servers[0]).Status().troubled)
    leader.wait_log("are repaired from s")
    follower.wait_log("are repaired from s")
    for server in servers.all:
        assert server.stop() == 0
        checked = run_command("log", "verify", str(server.data_dir))
        assert checked.status == 0, checked


def test_leader_without_segments_gets_what_an_outdated_follower_has(tmp_path):
    """Only the message that the follower has missed is given up, as the status advises."""
    with Servers(tmp_path, 3, SLOW_FAILOVER | {"clustering.min.insync.replicas": 1}) as servers:
        create(servers.any_api(), STREAM, replicationFactor=2)
        publish_many(servers.any_api(), STREAM, VALUES, ackPolicy=api_pb2.ALL)
        leader = servers.leader_of(STREAM)
        (follower,) = {*map(servers.named, described(leader.api(), STREAM).replicas)} - {leader}
        assert follower.stop() == 0
        publish_many(leader.api(), STREAM, [b"missed"], ackPolicy=api_pb2.ALL)
        assert leader.stop() == 0
        damaged = directory_of(leader)
        for file in damaged.glob("*.log"):
            file.unlink()
        leader.start()
        follower.start()  # a log with a damaged end leads only after all replicas have reported
        assert servers.leader_of(STREAM) is leader
        assert values(leader.api(), STREAM, COUNT) == VALUES
        advice = f"liftbridge log repair {damaged} --accept-loss"
        until(lambda: advice in run_command("cluster", "status", "--server", leader.address).out)

        assert leader.stop() == 0
        assert f"{COUNT} to {COUNT} are given up" in run_command(*advice.split()[1:]).out
        leader.start()
        servers.wait_in_sync(STREAM, 2)
        publish_many(servers.leader_of(STREAM).api(), STREAM, [b"new"], ackPolicy=api_pb2.ALL)
        for server in (leader, follower):
            *old, new = until(partial(messages, server.api(), STREAM, COUNT + 1, readISRReplica=True))
            assert ([each.value for each in old], new.offset, new.value) == (VALUES, COUNT + 1, b"new")

"""What several servers show: a test for each row that needs more than one.

Rows about the death of a server are in test_conformance_failover.py.
"""

import signal
import zlib
from collections import Counter

import pytest
from calls import refused
from conformance_calls import (
    INTERNAL,
    INVALID,
    TIMEOUT,
    Api,
    api_pb2,
    create,
    delivers_nothing,
    fetch_cursor,
    fill,
    first_answer,
    follow,
    metadata,
    partition_metadata,
    partitions,
    publish,
    set_cursor,
    streams,
    unacked,
    values,
)
from harness import Nats, Server, freeze
from operating import Operator
from servers import NO_FAILOVER, Servers, until

MEMBERS = ["s0", "s1", "s2"]


@pytest.fixture
def cluster(tmp_path):
    """Makes clusters of servers, by number and settings."""
    running = []

    def make(count=3, config=None):
        servers = Servers(tmp_path / f"cluster{len(running)}", count, config)
        running.append(servers)
        return servers.__enter__()

    yield make
    for servers in running:
        servers.__exit__()


def test_replica_placement_by_load(cluster):
    api = Api(cluster(3, NO_FAILOVER)[0])
    for _ in range(12):
        create(api, replicationFactor=2)
    placed = [stream.partitions[0] for stream in streams(api).values()]
    held = Counter(replica for partition in placed for replica in partition.replicas)
    led = Counter(partition.leader for partition in placed)
    assert held == dict.fromkeys(MEMBERS, 8)
    assert led == dict.fromkeys(MEMBERS, 4)


def test_peer_bootstrap(tmp_path):
    with Nats(tmp_path / "nats") as nats:
        config = {
            **NO_FAILOVER,
            "clustering.raft.bootstrap.seed": False,
            "clustering.raft.bootstrap.peers": MEMBERS,
            "nats.servers": [nats.url],
        }
        servers = [
            Server(tmp_path / name, {**config, "clustering.server.id": name}, embedded=False)
            for name in MEMBERS
        ]
        try:
            for server in servers:
                server.spawn()
            for server in servers:
                api = Api(server.wait_up())
                until(lambda api=api: sorted(broker.id for broker in metadata(api).brokers) == MEMBERS)
            create(Api(servers[2]), replicationFactor=3)
        finally:
            for server in servers:
                server.close()


def test_automatic_join(cluster):
    three = cluster(3, NO_FAILOVER)
    fourth = Server(
        three[0].directory.parent / "fourth",
        {**three[1].config, "clustering.server.id": "s3"},
        embedded=False,
    )
    three.all.append(fourth)
    fourth.start()
    for server in three.all:
        api = Api(server)
        until(lambda api=api: sorted(broker.id for broker in metadata(api).brokers) == [*MEMBERS, "s3"])


def test_two_seeds_detected(cluster):
    """A second seed finds the cluster, and joins it; a cluster of another namespace's is none of its own."""
    three = cluster(2, NO_FAILOVER)
    second = Server(
        three[0].directory.parent / "seed",
        {**three[0].config, "clustering.server.id": "s2"},
        embedded=False,
    )
    three.all.append(second)
    second.start()
    api = Api(second)
    until(lambda: sorted(broker.id for broker in metadata(api).brokers) == MEMBERS)


def test_limited_quorum(cluster):
    five = cluster(5, {**NO_FAILOVER, "clustering.raft.max.quorum.size": 3})
    for server in five.all[3:]:
        server.kill()
    create(Api(five[0]))


def test_forwarding(cluster):
    three = cluster(3, NO_FAILOVER)
    for server in three.all:
        name = create(Api(server))
        for other in three.all:
            until(lambda other=other, name=name: name in streams(Api(other)))
    with refused(INTERNAL):
        three[1].kill()
        three[2].kill()
        Api(three[0]).CreateStream(api_pb2.CreateStreamRequest(name="x", subject="x"), timeout=TIMEOUT)


# -- on one cluster: these come last, so that it does not run beside the others --


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    config = {**NO_FAILOVER, "cursors.stream.partitions": 6}
    with Servers(tmp_path_factory.mktemp("three"), 3, config) as servers:
        yield servers


def leader_and_followers(three, stream):
    leader = three.leader_of(stream)
    return leader, [server for server in three.all if server is not leader]


def test_replication_factor_of_several_servers(three):
    api = Api(three[1])
    (two,) = partitions(api, create(api, replicationFactor=2))
    assert len(two.replicas) == len(set(two.replicas)) == 2
    for factor in (0, -1):
        (everywhere,) = partitions(api, create(api, replicationFactor=factor))
        assert sorted(everywhere.replicas) == sorted(everywhere.isr) == MEMBERS
    with refused(INVALID):
        create(api, replicationFactor=4)


def test_read_from_a_replica_of_several_servers(three):
    name = create(Api(three[0]), replicationFactor=3)
    leader, followers = leader_and_followers(three, name)
    fill(Api(leader), name, 10, ackPolicy=api_pb2.ALL)
    for follower in followers:
        found = follow(Api(follower), name, 10, startPosition=api_pb2.EARLIEST, readISRReplica=True)
        assert values(found) == [b"%d" % number for number in range(10)]


def test_subscribe_at_any_server(three):
    name = create(Api(three[0]), replicationFactor=3)
    _, followers = leader_and_followers(three, name)
    for follower in followers:
        assert first_answer(Api(follower), name) == api_pb2.Message()


def test_cluster_metadata_of_several_servers(three):
    name = create(Api(three[0]), replicationFactor=3)
    three.leader_of(name)  # every server knows the stream after this
    for server in three.all:
        answer = metadata(Api(server))
        assert sorted(broker.id for broker in answer.brokers) == MEMBERS
        assert {broker.port for broker in answer.brokers} == {each.grpc_port for each in three.all}
        (partition,) = partitions(Api(server), name)
        assert sorted(partition.isr) == MEMBERS
        assert partition.leader in MEMBERS


def test_partition_metadata_of_several_servers(three):
    name = create(Api(three[0]), replicationFactor=3)
    leader, followers = leader_and_followers(three, name)
    publish(Api(leader), name, b"x", ackPolicy=api_pb2.ALL)
    assert partition_metadata(Api(leader), name).newestOffset == 0
    for follower in followers:
        assert partition_metadata(Api(follower), name).newestOffset == 0


def test_cursor_routing(three):
    api = Api(three[0])
    name = create(api)
    for number in range(6):
        place = zlib.crc32(f"c{number},{name},0".encode()) % 6
        before = partition_metadata(api, "__cursors", place).newestOffset
        set_cursor(Api(three[number % 3]), f"c{number}", number, name)
        assert partition_metadata(api, "__cursors", place).newestOffset > before
        for server in three.all:
            assert fetch_cursor(Api(server), f"c{number}", name) == number


def test_only_committed_messages_of_several_servers(three):
    name = create(Api(three[0]), replicationFactor=3)
    leader, followers = leader_and_followers(three, name)
    api = Api(leader)
    publish(api, name, b"0", ackPolicy=api_pb2.ALL)
    # The others keep their controller and their majority, so the leader keeps its lease.
    controller = Operator(leader).Status().controller
    follower = next(each for each in followers if each.server_id != controller)

    freeze(follower.pid)
    try:
        call = unacked(api, name, b"1", 1)
        assert partition_metadata(api, name).highWatermark == 0
        assert values(follow(api, name, 1)) == [b"0"]
        assert delivers_nothing(api, name, {"startPosition": api_pb2.OFFSET, "startOffset": 1})
    finally:
        follower.process.send_signal(signal.SIGCONT)

    assert call.result().ack.offset == 1
    assert values(follow(api, name, 2)) == [b"0", b"1"]

"""Clusters of releases that are too old for a rolling upgrade: they upgrade only when all servers stop."""

from __future__ import annotations

import json
import signal

import pytest
import released
from calls import TIMEOUT, create, publish, publish_by_nats, publish_many, read_all
from harness import Server
from operating import Operator
from ports import free_port
from queue_calls import Worker
from secured import Files
from servers import Servers, described, until, values

from liftbridge import __version__
from liftbridge.proto import api_pb2
from liftbridge.protocol.feature_levels import FeatureLevel

pytestmark = pytest.mark.timeout(900)  # the released versions may have to be built first

CONFIG = {"cursors.stream.partitions": 1, "clustering.secret": "secret" * 6}
VALUES = [b"value %d" % number for number in range(50)]
CURSOR = {"stream": "orders", "cursorId": "billing"}
NO_WAY_BACK = "there is no way back to a release before 0.7.0"


def release(version):
    return released.environment(released.RELEASES[version])


def cluster_of(tmp_path, version, count=3, config=CONFIG):
    servers = Servers(tmp_path, count, config)
    for server in servers.all:
        server.environment = release(version)
    return servers


def fill(servers):
    create(servers.any_api(), "orders", replicationFactor=3, minIsr={"value": 2})
    servers.wait_in_sync("orders", 3)
    servers.wait_in_sync("__cursors", len(servers.all))
    publish_many(servers.any_api(), "orders", VALUES, ackPolicy=api_pb2.ALL)
    leader = servers.leader_of("__cursors").api()
    until(lambda: leader.SetCursor(api_pb2.SetCursorRequest(**CURSOR, offset=7), timeout=TIMEOUT))


def assert_whole(servers):
    """Each running server has all messages and is in sync, and the cluster takes new messages."""
    running = list(servers.running())
    servers.leader_of("orders")
    servers.wait_in_sync("orders", len(running))
    for server in running:
        assert until(lambda s=server: values(s.api(), "orders", len(VALUES), readISRReplica=True)) == VALUES
    api = servers.leader_of("__cursors").api()
    assert until(lambda: api.FetchCursor(api_pb2.FetchCursorRequest(**CURSOR), timeout=TIMEOUT)).offset == 7
    ack = publish(servers.leader_of("orders").api(), "orders", b"new", ackPolicy=api_pb2.ALL)
    assert ack.offset >= len(VALUES)


def stop_together(*servers, number=signal.SIGTERM):
    for server in servers:
        server.process.send_signal(number)
    for server in servers:
        server.wait_end()


def start_together(servers, environment, *members):
    for server in members:
        server.environment = environment
    servers.start_together(*members)


def assert_refused(server):
    """This release exits on a stopped server, names both ways to upgrade, and changes no file."""
    before, first_line = released.stored_files(server), len(server.lines)
    server.environment = {}
    server.spawn()
    assert server.wait_end() == 1
    said = "".join(server.lines[first_line:])
    assert "to 0.8.0 first, and run `liftbridge cluster upgrade finish`" in said
    assert f"stop all servers, and then start {__version__}" in said
    assert "Nothing was changed" in said
    assert released.stored_files(server) == before


def newcomer(tmp_path, model, **config):
    """A server with an empty directory, and otherwise with the configuration of `model`."""
    return Server(tmp_path / "new", model.config | {"clustering.server.id": "new"} | config, embedded=False)


@pytest.mark.parametrize(
    ("version", "number"),
    [
        ("0.3.0", signal.SIGTERM),
        ("0.6.0", signal.SIGKILL),
        *(pytest.param(each, signal.SIGKILL, marks=pytest.mark.long) for each in ("0.1.0", "0.2.0", "0.4.0")),
        pytest.param("0.5.0", signal.SIGTERM, marks=pytest.mark.long),
    ],
)
def test_servers_that_are_stopped_together_come_back_whole(tmp_path, version, number):
    with cluster_of(tmp_path, version) as servers:
        fill(servers)
        stop_together(*servers.all, number=number)
        start_together(servers, {}, *servers.all)
        assert_whole(servers)
        for server in servers.all:
            assert server.log.index(NO_WAY_BACK) < server.log.rindex("serving clients")
            assert "manifest" not in server.log and "damage" not in server.log
        upgrade = Operator(servers[0]).Status().upgrade
        assert (upgrade.feature_level, upgrade.rollback_version) == (FeatureLevel.MINIMUM, "0.7.0")

        stop_together(*servers.all)
        released.assert_refuses(servers[0], version)
        start_together(servers, release("0.7.0"), *servers.all)  # it replays how the level was raised
        assert_whole(servers)


@pytest.mark.parametrize("version", ["0.3.0", "0.6.0", pytest.param("0.1.0", marks=pytest.mark.long)])
def test_rolling_restart_is_refused_and_the_cluster_keeps_running(tmp_path, version):
    with cluster_of(tmp_path, version) as servers:
        fill(servers)
        for server in servers.all:
            assert server.stop() == 0
            assert_refused(server)
            start_together(servers, release(version), server)
            assert_whole(servers)


@pytest.mark.parametrize(("version", "is_seed"), [("0.3.0", True), ("0.6.0", False)])
def test_empty_directory_does_not_join_an_old_cluster(tmp_path, version, is_seed):
    with cluster_of(tmp_path, version, 1) as servers:
        new = newcomer(tmp_path, servers[0], **{"clustering.raft.bootstrap.seed": is_seed})
        assert_refused(new)
        new.environment = release(version)
        with new:
            servers.wait_members(2)


@pytest.mark.parametrize("version", ["0.7.0", "0.8.0"])
def test_recent_release_counts_as_old_until_its_upgrade_is_finished(tmp_path, version):
    with cluster_of(tmp_path, "0.6.0", 2) as servers:
        stop_together(*servers.all)
        start_together(servers, release(version), *servers.all)
        new = newcomer(tmp_path, servers[1])
        assert_refused(new)
        assert servers[1].stop() == 0
        assert_refused(servers[1])
        start_together(servers, release(version), servers[1])

        Operator(servers[0]).FinishUpgrade()
        until(lambda: Operator(servers[1]).Status().upgrade.finished)
        assert servers[1].stop() == 0
        start_together(servers, {}, servers[1])
        with new:
            servers.wait_members(3)
        assert NO_WAY_BACK not in servers[1].log + new.log


def test_refusal_with_tls_and_embedded_nats(tmp_path):
    files = Files(tmp_path / "files")
    config = files.config(clustering_tls_ca=str(files.directory / "ca.pem"))
    files.write_policy("p, admin, *, FetchMetadata")
    ports = [free_port() for _ in range(3)]
    routes = json.dumps([f"nats://127.0.0.1:{port}" for port in ports])
    first, second, new = servers = [
        Server(
            tmp_path / str(number),
            config | {"clustering.server.id": f"s{number}", "clustering.raft.bootstrap.seed": number == 0},
            nats=f"cluster: {{name: old, host: 127.0.0.1, port: {port}, routes: {routes}}}",
            environment=release("0.6.0"),
        )
        for number, port in enumerate(ports)
    ]
    try:
        first.start()
        second.start()
        assert_refused(new)
        assert second.stop() == 0
        assert_refused(second)
        second.environment = release("0.6.0")
        second.start()
    finally:
        for server in servers:
            server.close()


@pytest.mark.parametrize("version", ["0.3.0", "0.6.0"])
def test_member_that_is_gone_blocks_nothing_and_can_return_only_upgraded(tmp_path, version):
    with cluster_of(tmp_path, version) as servers:
        fill(servers)
        gone = servers.leader_of("orders")
        others = [server for server in servers.all if server is not gone]
        stop_together(*servers.all, number=signal.SIGKILL)
        start_together(servers, {}, *others)
        assert_whole(servers)
        assert list(Operator(others[0]).Status().upgrade.outdated) == [gone.server_id]

        first_line = len(gone.lines)
        gone.spawn()
        assert gone.wait_end() != 0
        said = "".join(gone.lines[first_line:])
        assert "upgrade that broker" in said or "start the version that wrote it" in said
        assert "serving clients" not in said
        assert_whole(servers)

        start_together(servers, {}, gone)
        assert_whole(servers)
        assert Operator(gone).FinishUpgrade().upgrade.finished


@pytest.mark.parametrize("version", ["0.2.0", pytest.param("0.6.0", marks=pytest.mark.long)])
def test_paused_partition_waits_for_the_gone_member_that_alone_has_its_messages(tmp_path, version):
    """Release 0.2.0 does not replicate paused partitions, and has neither queues nor several subjects."""
    with cluster_of(tmp_path, version) as servers:
        create(servers.any_api(), "orders", replicationFactor=2)
        servers.wait_in_sync("orders", 2)
        gone = servers.leader_of("orders")
        (behind,) = (servers.named(n) for n in described(gone.api(), "orders").isr if n != gone.server_id)
        others = [server for server in servers.all if server is not gone]
        assert behind.stop() == 0
        servers.wait_in_sync("orders", 1)
        publish_many(gone.api(), "orders", VALUES, ackPolicy=api_pb2.ALL)
        gone.api().PauseStream(api_pb2.PauseStreamRequest(name="orders"), timeout=TIMEOUT)
        stop_together(*servers.running(), number=signal.SIGKILL)

        start_together(servers, {}, *others)
        assert described(behind.api(), "orders").leader == ""
        start_together(servers, {}, gone)
        servers.wait_in_sync("orders", 2)
        assert described(behind.api(), "orders").paused
        Operator(gone).EditStream(stream="orders", add_subjects=["more"])
        assert until(lambda: publish(gone.api(), "orders", b"new", ackPolicy=api_pb2.ALL)).offset == 50
        assert publish_by_nats(servers.nats.url, "more", b"last").offset == 51
        found = until(lambda: values(behind.api(), "orders", 52, readISRReplica=True))
        assert found == [*VALUES, b"new", b"last"]
        with until(lambda: Worker(servers.leader_of("orders").api(), "orders")) as worker:
            assert worker.offsets(1) == [0]


def test_member_that_was_removed_while_it_was_gone_is_told_so(tmp_path):
    with cluster_of(tmp_path, "0.6.0", config={}) as servers:
        *others, gone = servers.all
        stop_together(*servers.all, number=signal.SIGKILL)
        start_together(servers, {}, *others)
        Operator(others[0]).RemoveBroker(broker=gone.server_id)
        until(lambda: not Operator(others[0]).Status().upgrade.outdated)
        until(lambda: "Raft members changed: Remove" in others[0].log + others[1].log)
        gone.environment = {}
        gone.spawn()
        assert gone.wait_end() == 11
        assert "was removed from" in gone.log


@pytest.mark.parametrize("version", ["0.3.0", "0.6.0"])
def test_old_server_that_starts_after_the_check_ends_the_upgrade(tmp_path, version):
    with cluster_of(tmp_path, version) as servers:
        fill(servers)
        stop_together(*servers.all)
        early, *late = servers.all
        early.environment = {}
        early.spawn()
        early.wait_log("feature level 8 is not in effect yet")
        servers.start_together(*late)
        assert early.wait_end() == 1
        assert "That release can still start on this data directory" in early.log
        start_together(servers, release(version), early)
        assert_whole(servers)


def test_old_server_that_cannot_be_reached_is_recognized_by_its_own_link(tmp_path):
    with cluster_of(tmp_path, "0.6.0", 2, config={}) as servers:
        old, new = servers.all
        stop_together(old, new)
        closed = free_port()
        old.config |= {"host": "127.0.0.1", "port": closed, "clustering.port": closed}
        old.grpc_port = free_port()  # the metadata has the previous one
        old.environment = release("0.8.0")  # earlier releases also advertise their listening port
        old.spawn()
        new.environment = {}
        new.spawn()
        assert new.wait_end() == 1
        assert f"an earlier release runs on {old.server_id}" in new.log
        assert "That release can still start on this data directory" in new.log


@pytest.mark.parametrize("version", ["0.3.0", "0.6.0"])
def test_single_server_raises_the_level_before_it_serves(tmp_path, version):
    with Server(tmp_path, environment=release(version)) as server:
        publish_many(server.api(), create(server.api(), "orders"), VALUES, ackPolicy=api_pb2.ALL)
        server.kill()
        server.environment = {}
        server.start()
        assert server.log.index(NO_WAY_BACK) < server.log.rindex("serving clients")
        assert [each.value for each in read_all(server.api(), "orders")] == VALUES
        assert Operator(server).Status().upgrade.feature_level == FeatureLevel.MINIMUM
        server.kill()
        released.assert_refuses(server, version)
        server.environment = {}
        server.start()
        assert server.log.count(NO_WAY_BACK) == 1

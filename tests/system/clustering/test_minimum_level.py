"""Clusters that are too old for a rolling upgrade: they upgrade only when all servers stop.

The directories are frozen ones. Where an old server has to run, it is release 0.9.0 on the directory of an
earlier release, whose upgrade is then unfinished.
"""

from __future__ import annotations

import signal
from contextlib import contextmanager

import frozen
import pytest
import released
from calls import TIMEOUT, create, publish, publish_many, read_all
from erasure_support import KEY
from frozen import FrozenCluster, FrozenServer
from harness import Server
from operating import Operator
from ports import free_port
from secured import Files
from servers import described, messages, stop_together, until, values

from liftbridge import __version__
from liftbridge.proto import api_pb2
from liftbridge.protocol.feature_levels import FeatureLevel

pytestmark = pytest.mark.timeout(900)  # the released version may have to be built first

STREAM = "lz4"  # it has three replicas
NO_WAY_BACK = "there is no way back to a release before 0.9.0"


def previous():
    return released.environment() | KEY


def start_together(servers, environment, *members):
    for server in members:
        server.environment = environment
    servers.start_together(*members)


@contextmanager
def old_cluster(tmp_path, config=None):
    """Run three servers of 0.9.0 at the feature level of 0.8.0."""
    with FrozenCluster(tmp_path, "0.8.0", config=config) as servers:
        start_together(servers, previous(), *servers.all)
        yield servers


def assert_whole(servers):
    """Each running server has all messages and is in sync, and the cluster takes new messages."""
    running = list(servers.running())
    (expected,) = servers.expected["streams"][STREAM]
    servers.leader_of(STREAM)
    servers.wait_in_sync(STREAM, len(running))
    for server in running:
        found = until(lambda s=server: messages(s.api(), STREAM, len(expected), readISRReplica=True))
        assert frozen.records(found) == expected
    assert until(lambda: frozen.cursor_contents(running[0].api())) == servers.expected["cursors"]
    ack = publish(servers.leader_of(STREAM).api(), STREAM, b"new", ackPolicy=api_pb2.ALL)
    assert ack.offset >= len(expected)


def assert_refused(server):
    """This release exits on a stopped server, names both ways to upgrade, and changes no file."""
    before, first_line = released.stored_files(server), len(server.lines)
    server.environment = KEY
    server.spawn()
    assert server.wait_end() == 1
    said = "".join(server.lines[first_line:])
    assert "to 0.9.0 first, and run `liftbridge cluster upgrade finish`" in said
    assert f"stop all servers, and then start {__version__}" in said
    assert "Nothing was changed" in said
    assert released.stored_files(server) == before


def newcomer(tmp_path, model):
    """A server with an empty directory, and otherwise with the configuration of `model`."""
    config = model.config | {"clustering.server.id": "new"}
    return Server(tmp_path / "new", config, embedded=False, environment=KEY)


@pytest.mark.sample("0.8.0")
@pytest.mark.parametrize("version", ["0.3.0", "0.8.0"])
def test_previous_release_replays_how_the_level_was_raised(tmp_path, version):
    with FrozenCluster(tmp_path, version, "crashed-cluster") as servers:
        servers.start_together(*servers.all)
        assert_whole(servers)
        for server in servers.all:
            assert server.log.index(NO_WAY_BACK) < server.log.rindex("serving clients")
        upgrade = Operator(servers[0]).Status().upgrade
        assert (upgrade.feature_level, upgrade.rollback_version) == (FeatureLevel.MINIMUM, "0.9.0")
        stop_together(*servers.all)
        start_together(servers, previous(), *servers.all)
        assert_whole(servers)


def test_previous_release_counts_as_old_until_its_upgrade_is_finished(tmp_path):
    with old_cluster(tmp_path) as servers:
        new = newcomer(tmp_path, servers[0])
        assert_refused(new)
        assert_refused(newcomer(tmp_path, servers[1]))  # unlike s0, it is not a seed
        assert servers[1].stop() == 0
        assert_refused(servers[1])
        start_together(servers, previous(), servers[1])
        assert_whole(servers)

        Operator(servers[0]).FinishUpgrade()
        until(lambda: Operator(servers[1]).Status().upgrade.finished)
        assert servers[1].stop() == 0
        start_together(servers, KEY, servers[1])
        with new:
            servers.wait_members(4)
        assert NO_WAY_BACK not in servers[1].log + new.log


def test_refusal_with_tls(tmp_path):
    files = Files(tmp_path / "files")
    files.write_policy("p, admin, *, FetchMetadata")
    config = files.config(clustering_tls_ca=str(files.directory / "ca.pem"))
    with old_cluster(tmp_path, config) as servers:
        assert_refused(newcomer(tmp_path, servers[1]))
        assert servers[1].stop() == 0
        assert_refused(servers[1])


@pytest.mark.sample("0.3.0")
@pytest.mark.parametrize("version", ["0.3.0", "0.8.0"])
def test_member_that_is_gone_blocks_nothing_and_can_return(tmp_path, version):
    with FrozenCluster(tmp_path, version, "crashed-cluster") as servers:
        gone, *others = servers.all
        servers.start_together(*others)
        assert_whole(servers)
        assert list(Operator(others[0]).Status().upgrade.outdated) == [gone.server_id]
        servers.start_together(gone)
        assert_whole(servers)
        assert Operator(gone).FinishUpgrade().upgrade.finished


def test_paused_partition_waits_for_the_gone_member_that_alone_has_its_messages(tmp_path):
    published = [b"value %d" % number for number in range(50)]
    with old_cluster(tmp_path) as servers:
        create(servers.any_api(), "orders", replicationFactor=2)
        servers.wait_in_sync("orders", 2)
        gone = servers.leader_of("orders")
        (behind,) = (servers.named(n) for n in described(gone.api(), "orders").isr if n != gone.server_id)
        others = [server for server in servers.all if server is not gone]
        assert behind.stop() == 0
        servers.wait_in_sync("orders", 1)
        publish_many(gone.api(), "orders", published, ackPolicy=api_pb2.ALL)
        gone.api().PauseStream(api_pb2.PauseStreamRequest(name="orders"), timeout=TIMEOUT)
        stop_together(*servers.running(), number=signal.SIGKILL)

        start_together(servers, KEY, *others)
        until(lambda: described(behind.api(), "orders").leader == "")
        start_together(servers, KEY, gone)
        servers.wait_in_sync("orders", 2)
        assert described(behind.api(), "orders").paused
        assert until(lambda: publish(gone.api(), "orders", b"new", ackPolicy=api_pb2.ALL)).offset == 50
        assert until(lambda: values(behind.api(), "orders", 51, readISRReplica=True)) == [*published, b"new"]


def test_member_that_was_removed_while_it_was_gone_is_told_so(tmp_path):
    with FrozenCluster(tmp_path, "0.4.0", "crashed-cluster") as servers:
        *others, gone = servers.all
        servers.start_together(*others)
        for stream in servers.expected["streams"]:  # two servers cannot keep their three replicas
            others[0].api().DeleteStream(api_pb2.DeleteStreamRequest(name=stream), timeout=TIMEOUT)
        Operator(others[0]).RemoveBroker(broker=gone.server_id)
        until(lambda: not Operator(others[0]).Status().upgrade.outdated)
        until(lambda: "Raft members changed: Remove" in others[0].log + others[1].log)
        gone.spawn()
        assert gone.wait_end() == 11
        assert "was removed from" in gone.log


def test_old_server_that_starts_after_the_check_ends_the_upgrade(tmp_path):
    with FrozenCluster(tmp_path, "0.8.0") as servers:
        early, *late = servers.all
        early.spawn()
        early.wait_log("feature level 10 is not in effect yet")
        start_together(servers, previous(), *late)
        assert early.wait_end() == 1
        assert "That release can still start on this data directory" in early.log
        start_together(servers, previous(), early)
        assert_whole(servers)


def test_old_server_that_cannot_be_reached_is_recognized_by_its_own_link(tmp_path):
    with FrozenCluster(tmp_path, "0.8.0") as servers:
        old, new, _ = servers.all
        closed = free_port()
        old.config |= {"host": "127.0.0.1", "port": closed, "clustering.port": closed}
        old.environment = previous()
        old.spawn()
        new.spawn()
        assert new.wait_end() == 1
        assert f"an earlier release runs on {old.server_id}" in new.log
        assert "That release can still start on this data directory" in new.log


@pytest.mark.sample("0.8.0")
@pytest.mark.parametrize("version", ["0.3.0", "0.8.0"])
def test_single_server_raises_the_level_before_it_serves(tmp_path, version):
    with FrozenServer(tmp_path, version) as server:
        assert server.log.index(NO_WAY_BACK) < server.log.rindex("serving clients")
        assert [frozen.records(read_all(server.api(), STREAM))] == server.expected["streams"][STREAM]
        assert Operator(server).Status().upgrade.feature_level == FeatureLevel.MINIMUM
        server.kill()
        server.start()
        assert server.log.count(NO_WAY_BACK) == 1

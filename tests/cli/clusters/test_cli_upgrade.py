"""The end of an upgrade: what finishes it, what holds it, and what the previous release does afterwards.

tests/system/clustering/test_rollback.py does that with three servers under load.
"""

from __future__ import annotations

import contextlib
from datetime import timedelta

import pytest
import released
from calls import TIMEOUT, fresh
from cli_support import cli
from harness import Server
from operating import Operator
from queue_calls import Worker
from rounds import soak
from servers import Servers, until

from liftbridge import __version__
from liftbridge.client import AckPolicy, RpcError, sync
from liftbridge.proto import api_pb2
from liftbridge.protocol.feature_levels import FeatureLevel

pytestmark = pytest.mark.timeout(900)  # the released versions may have to be built first


@contextlib.contextmanager
def started_with(tmp_path, version):
    """A server of a released version with a message in the stream `s`, and a client."""
    server = Server(tmp_path, {"cursors.stream.partitions": 1})
    server.environment = released.environment(released.RELEASES[version])
    with server, sync.connect(server.address) as client:
        client.create_stream("s")
        client.publish("s", b"before")
        yield server, client


def restart(server, version=None):
    """Restart with a released version, or with this one."""
    assert server.stop() == 0
    server.environment = released.environment(released.RELEASES[version]) if version else {}
    server.start()


def values(client, stream):
    with client.subscribe(stream, start="earliest", stop="latest") as messages:
        return [message.value for message in messages]


def awaits_finish(client):
    """Whether a feature of this release is refused because the upgrade is not finished."""
    try:
        client.create_stream(fresh(), durability="replicated")
    except RpcError as error:
        return "`liftbridge cluster upgrade finish` does that" in str(error)
    return False


def test_new_cluster_has_nothing_to_finish_and_keeps_old_releases_out(tmp_path):
    with Server(tmp_path) as server:
        assert f"runs version {__version__}; all features are on" in cli(server, "cluster", "status").out
        assert "is finished" in cli(server, "cluster", "upgrade", "finish").out
        assert "no upgrade to hold" in cli(server, "cluster", "upgrade", "hold", status=1).err
        server.stop()
        for version in released.LOWER_LEVEL:
            released.assert_refuses(server, version)


@pytest.mark.soak
@pytest.mark.parametrize("version", soak(["0.7.0"], released.ROLLING))
def test_ordinary_traffic_leaves_the_way_back_open(tmp_path, version):
    with started_with(tmp_path, version) as (server, client):
        restart(server)
        client.create_stream("new")
        # So many small writes make the segment allocate space ahead.
        sent = [b"%d" % number for number in range(300)]
        for value in sent:
            client.publish("new", value, headers={"Nats-Msg-Id": value}, ack_policy=AckPolicy.ALL)
        # A client may send numbers unasked, and so may another cluster on the same NATS subject.
        numbered = api_pb2.PublishRequest(stream="s", value=b"numbered", producer=7, ackPolicy=api_pb2.ALL)
        server.api().Publish(numbered, timeout=TIMEOUT)
        client.set_cursor("kept", "s", 0, 0)
        with client.consumer("group", streams=["s"], start="earliest") as consumer:
            next(consumer)
        status = cli(server, "cluster", "status").out
        assert f"rollback to version {version} is still possible" in status
        assert "The upgrade finishes at" in status and "requiring a majority" in status
        server.kill()
        server.environment = released.environment(released.RELEASES[version])
        server.start()
        assert (values(client, "s"), values(client, "new")) == ([b"before", b"numbered"], sent)
        assert client.fetch_cursor("kept", "s", 0) == 0


def test_request_for_a_new_feature_is_refused_until_the_upgrade_is_finished(tmp_path):
    with started_with(tmp_path, "0.7.0") as (server, client):
        restart(server)
        assert awaits_finish(client)
        cli(server, "stream", "copy", "s", "copy")
        assert "is held" in cli(server, "cluster", "upgrade", "hold").out
        server.config["clustering.upgrade.finish.delay"] = "100ms"
        restart(server)
        client.cluster.edit_stream("s", retention_max_age=timedelta(days=1))  # the old release knows that
        (document,) = cli(server, "cluster", "status", "--json").documents
        assert (document["upgrade"]["held"], document["upgrade"]["finish_time"]) == (True, None)
        del server.config["clustering.upgrade.finish.delay"]
        restart(server, "0.7.0")
        restart(server)
        assert client.cluster.status().upgrade.held
        client.cluster.finish_upgrade()
        assert not awaits_finish(client)
        assert client.cluster.status().upgrade.finished
        server.kill()
        released.assert_refuses(server, "0.7.0")


def test_upgrade_finishes_by_itself_and_an_open_publisher_begins_to_number(tmp_path):
    with started_with(tmp_path, "0.2.0") as (server, client), client.publisher("s") as publisher:
        publisher.send(b"x").result()
        server.config["clustering.upgrade.finish.delay"] = "100ms"
        restart(server)

        def is_numbered():
            with contextlib.suppress(RpcError):  # the first message may go to the old process
                publisher.send(b"x").result()
            (segment,) = [
                path for path in server.data_dir.glob("streams/*/0/*.log") if b"before" in path.read_bytes()
            ]
            return "producer=" in cli(None, "log", "dump", str(segment.parent)).out

        until(is_numbered)
        until(lambda: client.cluster.status().upgrade.finished)


def test_directory_of_0_3_keeps_out_the_releases_before_0_7(tmp_path):
    with started_with(tmp_path, "0.3.0") as (server, client):
        restart(server)
        server.kill()
        for version in released.RELEASES.keys() - released.ROLLING:
            released.assert_refuses(server, version)
        server.environment = released.environment(released.RELEASES["0.7.0"])
        server.start()
        assert values(client, "s") == [b"before"]


def test_work_queue_of_0_3_continues_after_a_rollback(tmp_path):
    with started_with(tmp_path, "0.3.0") as (server, client):
        for offset, version in enumerate((None, "0.7.0", None)):
            with Worker(server.api(), "s") as worker:
                assert worker.offsets(1) == [offset]
                worker.settle(done=[offset])
            client.publish("s", b"next")
            restart(server, version)
        assert client.cluster.status().upgrade.rollback_version == "0.7.0"


def test_copy_and_restore_of_a_queue_leave_the_way_back_open(tmp_path):
    backup = str(tmp_path / "s.backup")
    with started_with(tmp_path, "0.3.0") as (server, client):
        with Worker(server.api(), "s") as worker:
            worker.settle(done=worker.offsets(1))
        restart(server)
        cli(server, "backup", "s", "-o", backup)
        for command in (["restore", backup, "--as", "restored"], ["stream", "copy", "s", "copy"]):
            assert "left out" not in cli(server, *command).err
        restart(server, "0.7.0")
        assert values(client, "copy") == values(client, "restored") == [b"before"]


def test_hold_in_a_mixed_cluster_and_finish_without_a_server(tmp_path):
    servers = Servers(tmp_path, 3)
    for server in servers.all:
        server.environment = released.environment(released.RELEASES["0.7.0"])
    first, second, third = servers.all
    with servers, sync.connect(first.address) as client:
        restart(third)
        assert "s0 and s1 run an older version" in cli(third, "cluster", "upgrade", "hold").out
        assert f"0.7.0 on s0 and s1; {__version__} on s2" in cli(third, "cluster", "status", "--wait").out
        assert "older release" in cli(third, "cluster", "upgrade", "finish", status=1).err
        restart(first)
        # It copies the hold only once, when the last server is upgraded, and needs its link to s2 by then.
        operator = Operator(first)
        until(lambda: operator.Status().upgrade.held)
        restart(second)
        first.wait_log("all servers run")
        assert third.stop() == 0
        assert awaits_finish(client)
        until(lambda: client.cluster.status().broker("s2").state.value == "fenced")
        cli(first, "cluster", "upgrade", "finish")
        assert not awaits_finish(client)
        third.start()
        third.kill()
        released.assert_refuses(third, "0.7.0")


def test_only_an_operator_finishes_while_a_server_is_down(tmp_path):
    servers = Servers(tmp_path, 2)
    for server in servers.all:
        server.environment = released.environment(released.RELEASES["0.7.0"])
    first, second = servers.all
    with servers, sync.connect(first.address) as client:
        restart(second)
        assert second.stop() == 0
        for server in servers.all:
            server.config["clustering.upgrade.finish.delay"] = "100ms"
        restart(first)
        assert awaits_finish(client)
        assert client.cluster.status().upgrade.rollback_version == "0.7.0"
        second.start()
        until(lambda: client.cluster.status().upgrade.finished)


def test_features_of_0_7_work_during_the_upgrade_and_a_rollback_keeps_the_hold(tmp_path):
    backup = str(tmp_path / "s.backup")
    with started_with(tmp_path, "0.4.0") as (server, client):
        restart(server)
        said = cli(server, "cluster", "upgrade", "hold").out
        assert "; skipping a message for a group; the durability replicated" in said
        cli(server, "stream", "create", "orders", "--keyed")
        client.append("orders", b"key", [b"placed"])
        client.create_stream("plain", nats_plain=True)
        with Worker(server.api(), "s") as worker:
            worker.settle(done=worker.offsets(1))
        cli(server, "backup", "s", "-o", backup)
        assert "left out" not in cli(server, "restore", backup, "--as", "restored").err

        restart(server, "0.7.0")
        assert [each.value for each in client.history("orders", b"key")] == [b"placed"]
        cli(server, "restore", backup, "--as", "again")
        assert values(client, "s") == values(client, "restored") == values(client, "again") == [b"before"]
        restart(server)
        upgrade = client.cluster.status().upgrade
        assert (upgrade.held, upgrade.feature_level, upgrade.rollback_version) == (True, 8, "0.7.0")
        assert list(upgrade.disabled) == [
            "keeping the partitions of a broken Consume call for its timeout, committing without a slow or "
            "full server",
            "skipping a message for a group",
            "the durability replicated",
            "requiring a majority of the replicas in existing streams",
        ]

        cli(server, "cluster", "upgrade", "finish")
        until(lambda: not list(server.data_dir.glob("upgrade*")))
        server.kill()
        released.assert_refuses(server, "0.7.0")


@pytest.mark.parametrize(
    ("holder", "level"), [("0.4.0", 5), ("0.5.0", 6), ("0.6.0", 7), ("0.7.0", 8), ("0.8.0", 9)]
)
def test_hold_of_an_earlier_upgrade_also_holds_the_next(tmp_path, holder, level):
    """Each release keeps the hold in its own file."""
    with started_with(tmp_path, "0.3.0") as (server, client):
        restart(server, holder)
        client.cluster.hold_upgrade()
        restart(server)
        upgrade = client.cluster.status().upgrade
        assert (upgrade.held, upgrade.rollback_version) == (True, "0.7.0")
        if level > FeatureLevel.MINIMUM:
            # This is what that release leaves if it is killed while it finishes its upgrade.
            (server.data_dir / "format").write_text(f"{level}\n{holder}\n")
            restart(server)
            assert client.cluster.status().upgrade.rollback_version == holder


def test_server_of_the_last_release_does_not_make_the_upgrade_look_finished(tmp_path):
    servers = Servers(tmp_path, 2)
    old, _ = servers.all
    old.environment = released.environment(released.LATEST)
    with servers:
        assert "An upgrade is under way: s0" in cli(old, "cluster", "status", "--wait").out
        for server in servers.all:
            assert "older release" in cli(server, "cluster", "upgrade", "finish", status=1).err


def test_interrupted_finish_is_resumed(tmp_path):
    with started_with(tmp_path, "0.4.0") as (server, client):
        restart(server)
        client.cluster.hold_upgrade()
        (server.data_dir / "format").write_text(f"{FeatureLevel.CURRENT}\n{__version__}\n")
        restart(server)
        until(lambda: client.cluster.status().upgrade.finished)

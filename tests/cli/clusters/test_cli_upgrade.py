"""The end of an upgrade: what finishes it, what holds it, and what the previous release does afterwards.

tests/system/clustering/test_rollback.py does that with three servers under load.
"""

from __future__ import annotations

import contextlib
from datetime import timedelta

import pytest
import released
from calls import TIMEOUT
from cli_support import cli
from harness import Server
from operating import Operator
from queue_calls import Worker
from servers import Servers, until

from liftbridge import __version__
from liftbridge.client import AckPolicy, sync
from liftbridge.proto import api_pb2
from liftbridge.protocol.feature_levels import FeatureLevel

pytestmark = pytest.mark.timeout(900)  # the released version may have to be built first


@contextlib.contextmanager
def started_with_the_release(tmp_path):
    """A server of the previous release with a message in the stream `s`, and a client."""
    server = Server(tmp_path, {"cursors.stream.partitions": 1})
    server.environment = released.environment()
    with server, sync.connect(server.address) as client:
        client.create_stream("s")
        client.publish("s", b"before")
        yield server, client


def restart(server, *, is_rollback=False):
    """Restart with this version, or with the previous release."""
    assert server.stop() == 0
    server.environment = released.environment() if is_rollback else {}
    server.start()


def values(client, stream):
    with client.subscribe(stream, start="earliest", stop="latest") as messages:
        return [message.value for message in messages]


def test_new_cluster_has_nothing_to_finish_and_keeps_old_releases_out(tmp_path):
    with Server(tmp_path) as server:
        assert f"runs version {__version__}; all features are on" in cli(server, "cluster", "status").out
        assert "is finished" in cli(server, "cluster", "upgrade", "finish").out
        assert "no upgrade to hold" in cli(server, "cluster", "upgrade", "hold", status=1).err
        server.stop()
        released.assert_refuses(server)


def test_ordinary_traffic_leaves_the_way_back_open(tmp_path):
    with started_with_the_release(tmp_path) as (server, client):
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
        assert f"rollback to version {released.VERSION} is still possible" in status
        assert "The upgrade finishes at" in status and "requiring a majority" in status
        server.kill()
        server.environment = released.environment()
        server.start()
        assert (values(client, "s"), values(client, "new")) == ([b"before", b"numbered"], sent)
        assert client.fetch_cursor("kept", "s", 0) == 0


def test_hold_survives_restarts_and_a_rollback_until_the_upgrade_is_finished(tmp_path):
    with started_with_the_release(tmp_path) as (server, client):
        restart(server)
        cli(server, "stream", "copy", "s", "copy")
        said = cli(server, "cluster", "upgrade", "hold").out
        assert "is held" in said and "requiring a majority of the replicas in existing streams" in said
        server.config["clustering.upgrade.finish.delay"] = "100ms"
        restart(server)
        client.cluster.edit_stream("s", retention_max_age=timedelta(days=1))  # the old release knows that
        (document,) = cli(server, "cluster", "status", "--json").documents
        assert (document["upgrade"]["held"], document["upgrade"]["finish_time"]) == (True, None)
        del server.config["clustering.upgrade.finish.delay"]
        restart(server, is_rollback=True)
        restart(server)
        assert client.cluster.status().upgrade.held
        client.cluster.finish_upgrade()
        assert client.cluster.status().upgrade.finished
        until(lambda: not list(server.data_dir.glob("upgrade*")))
        server.kill()
        released.assert_refuses(server)


def test_upgrade_finishes_by_itself(tmp_path):
    with started_with_the_release(tmp_path) as (server, client):
        server.config["clustering.upgrade.finish.delay"] = "100ms"
        restart(server)
        until(lambda: client.cluster.status().upgrade.finished)


def test_work_queue_continues_after_a_rollback(tmp_path):
    with started_with_the_release(tmp_path) as (server, client):
        for offset, is_rollback in enumerate((False, True, False)):
            with Worker(server.api(), "s") as worker:
                assert worker.offsets(1) == [offset]
                worker.settle(done=[offset])
            client.publish("s", b"next")
            restart(server, is_rollback=is_rollback)
        assert client.cluster.status().upgrade.rollback_version == released.VERSION


def test_copy_and_restore_of_a_queue_leave_the_way_back_open(tmp_path):
    backup = str(tmp_path / "s.backup")
    with started_with_the_release(tmp_path) as (server, client):
        with Worker(server.api(), "s") as worker:
            worker.settle(done=worker.offsets(1))
        restart(server)
        cli(server, "backup", "s", "-o", backup)
        for command in (["restore", backup, "--as", "restored"], ["stream", "copy", "s", "copy"]):
            assert "left out" not in cli(server, *command).err
        restart(server, is_rollback=True)
        assert values(client, "copy") == values(client, "restored") == [b"before"]


def test_hold_in_a_mixed_cluster_and_finish_without_a_server(tmp_path):
    servers = Servers(tmp_path, 3)
    for server in servers.all:
        server.environment = released.environment()
    first, second, third = servers.all
    with servers, sync.connect(first.address) as client:
        restart(third)
        assert "s0 and s1 run an older version" in cli(third, "cluster", "upgrade", "hold").out
        assert (
            f"{released.VERSION} on s0 and s1; {__version__} on s2"
            in cli(third, "cluster", "status", "--wait").out
        )
        assert "older release" in cli(third, "cluster", "upgrade", "finish", status=1).err
        restart(first)
        # It copies the hold only once, when the last server is upgraded, and needs its link to s2 by then.
        operator = Operator(first)
        until(lambda: operator.Status().upgrade.held)
        restart(second)
        first.wait_log("all servers run")
        assert third.stop() == 0
        assert not client.cluster.status().upgrade.finished
        until(lambda: client.cluster.status().broker("s2").state.value == "fenced")
        cli(first, "cluster", "upgrade", "finish")
        assert client.cluster.status().upgrade.finished
        third.start()
        third.kill()
        released.assert_refuses(third)


def test_only_an_operator_finishes_while_a_server_is_down(tmp_path):
    servers = Servers(tmp_path, 2)
    for server in servers.all:
        server.environment = released.environment()
    first, second = servers.all
    with servers, sync.connect(first.address) as client:
        restart(second)
        assert second.stop() == 0
        for server in servers.all:
            server.config["clustering.upgrade.finish.delay"] = "100ms"
        restart(first)
        assert not client.cluster.status().upgrade.finished
        assert client.cluster.status().upgrade.rollback_version == released.VERSION
        second.start()
        until(lambda: client.cluster.status().upgrade.finished)


def test_server_of_the_last_release_does_not_make_the_upgrade_look_finished(tmp_path):
    servers = Servers(tmp_path, 2)
    old, _ = servers.all
    old.environment = released.environment()
    with servers:
        assert "An upgrade is under way: s0" in cli(old, "cluster", "status", "--wait").out
        for server in servers.all:
            assert "older release" in cli(server, "cluster", "upgrade", "finish", status=1).err


def test_interrupted_finish_is_resumed(tmp_path):
    with started_with_the_release(tmp_path) as (server, client):
        restart(server)
        client.cluster.hold_upgrade()
        (server.data_dir / "format").write_text(f"{FeatureLevel.CURRENT}\n{__version__}\n")
        restart(server)
        until(lambda: client.cluster.status().upgrade.finished)

"""A server opens the data directory that a killed server of each release has left."""

from __future__ import annotations

import os

import frozen
import pytest
import released
from calls import create, publish, read_all, until
from erasure_support import KEY, files_with
from frozen import FrozenServer
from frozen_checks import assert_contents, assert_features_continue
from harness import run_command
from operating import Operator
from queue_calls import Worker, call, wait_figures
from table_support import offsets

from liftbridge.client import sync
from liftbridge.proto import queue_pb2
from liftbridge.protocol.feature_levels import FeatureLevel, first_release_with
from liftbridge.tables import table

RARE = [3, 30, 59]  # the offsets of a key in the stream `searched`


def restart(server, environment):
    assert server.stop() == 0
    server.environment = environment | KEY
    return server.start().api()


def verify(server):
    done = run_command("log", "verify", str(server.data_dir), environment=os.environ | KEY)
    assert (done.status, "unknown" in done.out) == (0, False), done


def check_searches(server):
    with sync.connect(server.address) as client:
        with client.subscribe("searched", start="earliest", stop="latest", keys=[b"rare"]) as messages:
            assert [message.offset for message in messages] == RARE
        assert offsets(client.table("searched", keys=[b"rare"])) == RARE
        assert client.latest("searched", key=b"0").offset == 0
        assert client.latest("searched", key=b"none") is None
    assert list(server.data_dir.rglob("*.summary"))


@pytest.mark.parametrize("version", frozen.versions())
def test_directory_of_a_release_is_complete_before_and_after_the_upgrade_is_finished(tmp_path, version):
    with FrozenServer(tmp_path, version) as server:
        assert_contents(server, server.expected)
        activity = server.expected["activity"]
        assert frozen.records(read_all(server.api(), "__activity"))[: len(activity)] == activity
        check_searches(server)
        Operator(server).FinishUpgrade()
        restart(server, {})
        assert_contents(server, server.expected, is_paused=False)
        assert_features_continue(server, version)
        assert server.stop() == 0
    assert "damage" not in server.log
    verify(server)
    assert offsets(table("searched", source=server.data_dir, keys=[b"rare"])) == RARE


@pytest.mark.sample("0.1.0", "0.9.0")
@pytest.mark.timeout(900)  # the released version may have to be built first
@pytest.mark.parametrize("version", ["0.1.0", "0.3.0", "0.8.0", released.VERSION])
def test_previous_release_reads_a_directory_that_this_version_has_migrated(tmp_path, version):
    with FrozenServer(tmp_path, version) as server:
        check_searches(server)
        restart(server, released.environment())
        assert_contents(server, server.expected)
        check_searches(server)
        restart(server, {})
        assert_contents(server, server.expected, is_paused=False)
        assert_features_continue(server, version)


@pytest.mark.sample("0.4.0", "0.9.0")
@pytest.mark.parametrize("version", frozen.versions("0.4.0"))
def test_hold_of_an_earlier_upgrade_also_holds_the_next(tmp_path, version):
    """Each release keeps the hold in its own file."""
    with FrozenServer(tmp_path, version, "held-upgrade") as server:
        upgrade = Operator(server).Status().upgrade
        assert upgrade.held
        assert upgrade.rollback_version == first_release_with(upgrade.feature_level)
        assert FeatureLevel.MINIMUM <= upgrade.feature_level < FeatureLevel.CURRENT
        assert_contents(server, server.expected)
        Operator(server).FinishUpgrade()
        until(lambda: not list(server.data_dir.glob("upgrade*")))


def test_ids_of_messages_count_only_in_streams_that_are_newer_than_the_feature(tmp_path):
    with FrozenServer(tmp_path, "0.1.0") as server:
        api = server.api()
        for stream, duplicates in (("lz4", False), (create(api, "new"), True)):
            acks = [publish(api, stream, b"x", headers={"Nats-Msg-Id": b"1"}) for _ in range(2)]
            assert (acks[0].offset == acks[1].offset) is duplicates


def test_reason_of_a_failure_that_release_0_3_has_stored_is_erased_with_its_job(tmp_path):
    """Only that release has stored reasons in `__cursors`."""
    reason = b"ann-at-example"
    with FrozenServer(tmp_path, "0.3.0") as server:
        api, operator = server.api(), Operator(server)
        operator.FinishUpgrade()
        assert call(api, "RetryJob", stream="jobs", group="g", offset=1).before == queue_pb2.DEAD
        with Worker(api, "jobs") as worker:
            while (received := worker.offsets(1)) != [1]:
                worker.settle(done=received)
        assert [each for each in read_all(api, "__cursors") if reason in each.value]
        for stream, offset in ("jobs", 1), ("jobs.dead", 0):
            operator.DeleteMessages(stream=stream, offsets=[offset])
        until(lambda: not files_with(server, reason))
        wait_figures(restart(server, {}), "jobs", delayed=1, dead=0)

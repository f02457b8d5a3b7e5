"""The three servers of a stopped cluster of each release start together with this version."""

from __future__ import annotations

from datetime import timedelta
from functools import partial

import frozen
import pytest
from frozen import FrozenCluster, FrozenServer
from frozen_checks import CLEANED, assert_contents, assert_features_continue
from mirroring import content, wait_copied, write_sources
from operating import Operator
from queue_calls import Worker
from servers import described, messages, until

from liftbridge.client import AckPolicy, Move, sync
from liftbridge.protocol.feature_levels import FeatureLevel

pytestmark = pytest.mark.timeout(600)


def assert_each_replica_is_whole(servers):
    apis = {server.server_id: server.api() for server in servers.all}
    for stream, partitions in servers.expected["streams"].items():
        if stream in CLEANED:
            continue
        for number, expected in enumerate(partitions):
            replicas = described(servers.any_api(), stream, number).replicas
            servers.wait_in_sync(stream, len(replicas), number)
            for api in (apis[each] for each in replicas if expected):
                found = until(partial(messages, api, stream, len(expected), number, readISRReplica=True))
                assert frozen.records(found) == expected, (stream, number)


@pytest.mark.sample
@pytest.mark.parametrize("archive", ["cluster", "crashed-cluster"])
@pytest.mark.parametrize("version", frozen.versions())
def test_cluster_of_a_release_comes_back_whole(tmp_path, version, archive):
    with FrozenCluster(tmp_path, version, archive) as servers:
        servers.start_together(*servers.all)
        assert_contents(servers[0], servers.expected)
        assert_each_replica_is_whole(servers)
        assert (
            FeatureLevel.MINIMUM <= Operator(servers[0]).Status().upgrade.feature_level < FeatureLevel.CURRENT
        )
        assert Operator(servers[0]).FinishUpgrade().upgrade.finished
        assert_features_continue(servers[0], version)
        assert [line for server in servers.all for line in server.lines if "damage" in line] == []


@pytest.mark.sample("0.3.0", "0.9.0")
@pytest.mark.parametrize("version", frozen.versions("0.3.0"))
def test_mirror_keeps_its_settings_and_follows_its_source(tmp_path, version):
    with FrozenServer(tmp_path / "source", version) as source, sync.connect(source.address) as there:
        config = write_sources(tmp_path / "sources.yaml", eu={"servers": [source.address]})
        with FrozenCluster(tmp_path / "target", version, config=config) as servers:
            servers.start_together(*servers.all)
            wait_copied(servers[0], "mirror", 5)
            with sync.connect(servers[0].address) as client:
                before = client.cluster.streams(["mirror"])["mirror"].settings
                client.cluster.finish_upgrade()
                # A mirror of 0.3.0 follows only the settings that are equal when it first copies the state.
                until(lambda: client.cluster.contents(["mirror"])["mirror", 0].mirror_state_time)
                there.cluster.edit_stream("jobs", compression="lz4")
                there.publish("jobs", b"new")
                client.cluster.promote("mirror", catch_up=timedelta(minutes=1))
                after = client.cluster.streams(["mirror"])["mirror"].settings
                assert (after.retention_max_age, after.compression) == (before.retention_max_age, "lz4")
                assert content(servers[0].api(), "mirror") == content(source.api(), "jobs")
            with Worker(servers[0].api(), "mirror") as worker:
                assert worker.offsets(3) == [2, 3, 5]


@pytest.mark.parametrize("version", ["0.5.0", frozen.versions()[-1]])
def test_erased_message_is_not_stored_again_by_a_server_that_never_had_it(tmp_path, version):
    """Release 0.5.0 has left a hash of the id in the metadata which does not cover the key."""
    with FrozenCluster(tmp_path, version) as servers:
        servers.start_together(*servers.all)
        first = servers.leader_of("alone")
        successor = next(server for server in servers.all if server is not first)
        with sync.connect(first.address) as client:
            client.cluster.reassign([Move("alone", 0, [successor.server_id])])
            until(lambda: servers.leader_of("alone") is successor)
            headers = {"Nats-Msg-Id": b"1"}
            ack = client.publish("alone", b"erased", key=b"ann", headers=headers, ack_policy=AckPolicy.ALL)
            assert ack.duplicate
            assert [each.value for each in client.history("alone", b"ann")] == [b"newer"]

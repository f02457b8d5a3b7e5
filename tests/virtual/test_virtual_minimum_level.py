"""Stopped servers raise an old feature level before they serve, whatever happens meanwhile.

The journals are written here as an old release leaves them. tests/system/clustering/test_minimum_level.py
uses the real releases.
"""

from __future__ import annotations

import uuid

import pytest
import trio
from virtual_cluster.calls import all_values, send_until_acked, status
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import QUIET, log_of, restart, start, stop, wait_isr
from virtual_cluster.steps import STREAM
from virtual_cluster.world import world

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.datadir.format_version import read_format_version, store_format_version
from liftbridge.broker.datadir.identity import METADATA_DIRECTORY, DataDirectory
from liftbridge.broker.datadir.service import StorageService
from liftbridge.broker.metadata.journal import MetadataJournal
from liftbridge.core.metadata.broker_operations import RegisterBrokerOperation, UnfenceBrokerOperation
from liftbridge.core.metadata.model import DurabilitySettings, StreamSettings
from liftbridge.core.metadata.operations import CreateStreamOperation, FinishUpgradeOperation
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.raft import EntryKind, RaftLogEntry, RaftMembership, encode_members
from liftbridge.protocol.feature_levels import FeatureLevel

NAMES = "s1", "s2", "s3"
SESSION = 10.0
WAITING = "feature level 10 is not in effect yet"


def create_old_cluster(cluster, *, level=7, supported=7, format_version=7):
    """Leave three killed servers with a stream that s3 leads."""
    operations = [FinishUpgradeOperation(level)]
    for node, name in enumerate(NAMES, 1):
        operations.append(RegisterBrokerOperation(name, uuid.uuid4(), feature_level=supported, node_id=node))
        operations.append(UnfenceBrokerOperation(name, len(operations) + 1))
    synced = DurabilitySettings(min_isr=1, synced=True)
    placement = ReplicaPlacement(NAMES, "s3")
    operations.append(
        CreateStreamOperation(STREAM, STREAM, "", uuid.uuid4(), 0, StreamSettings(), (placement,), synced)
    )
    entries = [RaftLogEntry(1, 1, EntryKind.MEMBERS, encode_members(RaftMembership(frozenset({1, 2, 3}))))]
    entries += [RaftLogEntry(n, 1, EntryKind.COMMAND, each.encode()) for n, each in enumerate(operations, 2)]
    cluster_id = uuid.uuid4()
    cluster.names = NAMES
    cluster.configure(QUIET | {"busy.polling": False, "clustering.session.timeout": f"{SESSION:g}s"})
    for node, name in enumerate(NAMES, 1):
        data = DataDirectory.open(cluster.machine(name).disk.directory, name)
        MetadataJournal.create(data.path / METADATA_DIRECTORY, cluster_id, node, entries=entries).close()
        data.join_cluster(cluster_id)
        data.manifest.flush(1)
        store_format_version(data.path, format_version)
        data.close()


def level_on(cluster, name):
    with cluster.inside(name) as services:
        return services[ClusterService].controller.state.feature_level


async def assert_upgraded(cluster, *names):
    await send_until_acked(names[0], b"new", ackPolicy="ALL")
    await wait_isr(cluster, *names)
    assert set(await all_values(names[0])) == {b"new"}
    for name in names:
        assert (await status(name)).upgrade.feature_level == FeatureLevel.MINIMUM
        assert read_format_version(cluster.directories[name]) >= FeatureLevel.MINIMUM


@scenario
async def test_no_later_service_starts_without_a_majority(cluster):
    create_old_cluster(cluster)
    cluster.start("s1")
    await trio.sleep(3 * SESSION)
    with cluster.inside("s1") as services:
        assert StorageService not in services
    assert WAITING in cluster.readiness("s1").reasons[0]
    assert read_format_version(cluster.directories["s1"]) == 7
    began = world.now()
    await start(cluster, "s2", "s3")
    assert world.now() - began < SESSION, "nobody can have a lease if all brokers wait"
    await cluster.wait_serving("s1")
    await assert_upgraded(cluster, *NAMES)


@scenario
async def test_leases_of_a_silent_broker_expire_before_it_is_replaced(cluster):
    create_old_cluster(cluster)
    for name in NAMES:
        cluster.start(name)
    cluster.kill("s3")
    await trio.sleep(SESSION)
    assert level_on(cluster, "s1") == level_on(cluster, "s2") == 7
    await cluster.wait_serving("s1", "s2")
    await assert_upgraded(cluster, "s1", "s2")
    await start(cluster, "s3")
    await assert_upgraded(cluster, *NAMES)


@scenario
async def test_server_that_waits_for_a_majority_can_be_stopped(cluster):
    create_old_cluster(cluster)
    cluster.start("s1")
    await trio.sleep(SESSION)
    await stop(cluster, "s1")
    assert read_format_version(cluster.directories["s1"]) == 7
    await start(cluster, *NAMES)
    await assert_upgraded(cluster, *NAMES)


@pytest.mark.sample("9.0", "13.0")
@pytest.mark.parametrize("delay", [SESSION - 1, SESSION + 1, SESSION + 3, SESSION + 6])
@scenario
async def test_member_that_is_slow_to_start_joins_at_any_step(cluster, delay):
    create_old_cluster(cluster)
    cluster.start("s1")
    cluster.start("s2")
    await trio.sleep(delay)
    await start(cluster, "s3")
    await cluster.wait_serving(*NAMES)
    await assert_upgraded(cluster, *NAMES)


@scenario
async def test_server_that_is_cut_off_serves_only_after_it_has_learned_the_level(cluster):
    create_old_cluster(cluster)
    for name in NAMES:
        cluster.start(name)
    cluster.cut_off("s3", keep_nats=True)
    await cluster.wait_serving("s1", "s2")
    await send_until_acked("s1", b"new", ackPolicy="ALL")
    assert level_on(cluster, "s3") < FeatureLevel.MINIMUM and not cluster.is_serving("s3")
    cluster.network.heal()
    await cluster.wait_serving("s3")
    await assert_upgraded(cluster, *NAMES)


@scenario
async def test_interrupted_finish_of_an_earlier_upgrade_does_not_count_as_the_level(cluster):
    create_old_cluster(cluster, supported=10, format_version=10)
    await start(cluster, *NAMES)
    await assert_upgraded(cluster, *NAMES)


@pytest.mark.sample
@pytest.mark.parametrize("victims", ["all", "controller"])
@pytest.mark.parametrize("operations", range(1, 5))
@scenario
async def test_power_failure_between_the_steps(cluster, victims, operations):
    def controller_after_steps():
        for name in NAMES:
            with cluster.inside(name) as services:
                controller = getattr(services[ClusterService], "controller", None)
            if (
                controller
                and controller.is_leader
                and controller.consensus.core.log.last_index >= 10 + operations
            ):
                return name
        return None

    create_old_cluster(cluster)
    for name in NAMES:
        cluster.start(name)
    await trio.sleep(0.5)
    while not (leader := controller_after_steps()):
        await trio.sleep(0.001)
    killed = NAMES if victims == "all" else (leader,)
    cluster.kill(*killed, power_lost=True)
    await start(cluster, *killed)
    await cluster.wait_serving(*NAMES)
    await assert_upgraded(cluster, *NAMES)


@scenario
async def test_later_starts_open_their_logs_without_waiting_for_a_majority(cluster):
    create_old_cluster(cluster)
    await start(cluster, *NAMES)
    await restart(cluster, "s1")
    assert log_of("s1").count("no way back") == 1
    cluster.kill(*NAMES)
    cluster.start("s1")
    await trio.sleep(SESSION)
    with cluster.inside("s1") as services:
        assert StorageService in services

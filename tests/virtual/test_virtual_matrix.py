"""Faults against roles under load: alone, with a restart of the other servers, and in pairs.

`make search KIND=matrix` runs all combinations. A case is written FAULT@ROLE. The seed chooses how often
snapshots are taken and how long faults last.
"""

import itertools
import math

import pytest
import trio
from virtual_cluster import raw_rpc
from virtual_cluster.faults import (
    FAULTS,
    MIRROR_FAULTS,
    NATS_SERVER_FAULTS,
    copy_disks,
    end_with_late_network,
    let_time_pass,
)
from virtual_cluster.probes import GROUP
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import FREQUENT_SNAPSHOTS, STREAM, controller_of, leaderships, take_snapshot
from virtual_cluster.workload import Workload, server_settings
from virtual_cluster.world import world

# The controller and the coordinator of the group are also followers. The forwarder is a fourth server, which
# has no replica.
ROLES = ("leader", "controller", "follower", "leading-controller", "forwarder", "coordinator")
SETTLING_SECONDS = 12  # some faults take effect late, and silent subscriptions must end
# After one of two faults has ended, a server may have to start and catch up before the other is detected.
RECOVERY_LIMIT = 20


async def start(cluster, *cases, snapshots=None):
    """Form a cluster under load. Return the workload, and the fault and the server of each case."""
    faults, roles = zip(*(case.split("@") for case in cases), strict=True)
    snapshots = snapshots or {"clustering.raft.snapshot.threshold": world.choices.choice((1, 1, 5, 20, 8192))}
    if not NATS_SERVER_FAULTS.keys().isdisjoint(faults):
        cluster.nats_cluster.grow()
    await cluster.form(server_settings() | snapshots, size=4 if "forwarder" in roles else 3)
    workload = Workload(cluster)
    leader = await workload.prepare("controller" if "leading-controller" in roles else "other")
    async with cluster.client() as client:
        controller = await controller_of(client)
        follower, *rest = cluster.others(controller, leader)
        servers = {"controller": controller, "leader": leader, "leading-controller": leader}
        servers["follower"] = servers["coordinator"] = follower
        if "forwarder" in roles:
            servers["forwarder"] = rest[-1]
    if "coordinator" in roles:
        await choose_next_coordinator(cluster, follower)
    copy_disks(cluster)
    await workload.start(mirror=not MIRROR_FAULTS.keys().isdisjoint(faults))
    if "coordinator" in roles:
        (group,) = (await raw_rpc.call(leader, "FetchMetadata", groups=[GROUP])).groupMetadata
        assert group.coordinator == follower
    await trio.sleep(world.choices.random())
    return workload, [(FAULTS[fault], servers[role]) for fault, role in zip(faults, roles, strict=True)]


async def choose_next_coordinator(cluster, name):
    """A new group goes to the first server with the fewest groups, so give one to each earlier server."""
    for earlier in cluster.names[: cluster.names.index(name)]:
        await raw_rpc.call(name, "JoinConsumerGroup", groupId=earlier, consumerId="idle", streams=[STREAM])


@pytest.mark.sample("old-copy@coordinator")
@pytest.mark.parametrize("case", ["cut-outgoing@leader", "old-copy@coordinator", "syncs-fail@leader"])
@scenario
async def test_one_fault(cluster, case):
    workload, [(fault, server)] = await start(cluster, case)
    began = world.now()
    fault.begin(cluster, server)
    await trio.sleep(SETTLING_SECONDS)
    if fault.outage < math.inf:
        await workload.expect_progress(since=began, outage=fault.outage)
        await workload.expect_responses()
    assert not (fault.harmless and leaderships(since=began)), (
        f"leadership has moved: {leaderships(since=began)}"
    )
    assert not (fault.unready and cluster.readiness(server).ready), f"{server} is still ready"
    await end_with_late_network(fault, cluster, server)
    await workload.finish(single_fault=True)


@pytest.mark.parametrize("case", ["pause@leader"])
@scenario
async def test_others_restart(cluster, case):
    """No server has current metadata: one has missed changes, and the others start from older snapshots."""
    workload, [(fault, server)] = await start(cluster, case, snapshots=FREQUENT_SNAPSHOTS)
    others = cluster.others(server)
    async with cluster.client() as client:
        await take_snapshot(cluster, client, others[0])
    fault.begin(cluster, server)
    await trio.sleep(world.choices.uniform(0.5, 1) * SETTLING_SECONDS)
    cluster.kill(*others)
    fault.end(cluster, server)
    for name in world.choices.sample(others, len(others)):
        cluster.start(name)
        await let_time_pass()
    await workload.finish()


@pytest.mark.parametrize(
    ("first", "second", "ends_first"), [("pause@leader", "power-loss@controller", "first")]
)
@scenario
async def test_two_faults(cluster, first, second, ends_first):
    workload, faults = await start(cluster, first, second)
    for fault, server in faults:
        fault.begin(cluster, server)
        await let_time_pass()
    (early, early_server), (late, late_server) = faults if ends_first == "first" else reversed(faults)
    early.end(cluster, early_server)
    # A server that has lost data may have no vote or no usable log yet.
    if early.loses_data or late.outage == math.inf:
        await let_time_pass()
    else:
        await workload.expect_acks(since=world.now(), outage=RECOVERY_LIMIT + late.outage)
    late.end(cluster, late_server)
    await workload.finish()


def single_cases(roles):
    return [{"case": f"{fault}@{role}"} for fault in FAULTS for role in roles]


def pair_cases():
    """Return all pairs of faults on two servers, except those that lose the data of both."""
    same_server = [
        {"leading-controller", "leader"},
        {"leading-controller", "controller"},
        {"coordinator", "follower"},
    ]
    return [
        {"first": f"{one}@{role}", "second": f"{other}@{other_role}", "ends_first": order}
        for one, other in itertools.product(FAULTS, repeat=2)
        for role, other_role in itertools.permutations(ROLES, 2)
        for order in ("first", "second")
        if not (FAULTS[one].loses_data and FAULTS[other].loses_data) and {role, other_role} not in same_server
    ]

"""Faults against roles, alone and in pairs, under load. `make virtual-matrix` runs all combinations.

A case is written FAULT@ROLE. The seed chooses how often snapshots are taken and how long faults last.
"""

import itertools
from contextlib import suppress

import pytest
import trio
from virtual_cluster.faults import FAULTS
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM, controller_of, move, prepare, wait_healthy
from virtual_cluster.workload import Workload
from virtual_cluster.world import world

from liftbridge.client import LiftbridgeError

# The controller is also a follower. The forwarder is a fourth server, which has no replica.
ROLES = ("controller", "leader", "follower", "leading-controller", "forwarder")
# After one of two faults has ended, a server may have to start and catch up before the other is detected.
RECOVERY_LIMIT = 20


async def start(cluster, *cases):
    """Form a cluster under load. Return the workload, and the fault and the server of each case."""
    roles = [case.split("@")[1] for case in cases]
    threshold = world.choices.choice((5, 40, 8192))
    await cluster.form(
        {"clustering.raft.snapshot.threshold": threshold}, size=4 if "forwarder" in roles else 3
    )
    leader = await prepare(cluster, "controller" if "leading-controller" in roles else "other")
    async with cluster.client() as client:
        controller = await controller_of(client)
        follower, *rest = cluster.others(controller, leader)
        if "forwarder" in roles:
            await move(client, leader, *cluster.others(leader, rest[-1]))
    servers = {"controller": controller, "leader": leader, "leading-controller": leader, "follower": follower}
    if "forwarder" in roles:
        servers["forwarder"] = rest[-1]
    workload = Workload(cluster)
    workload.start()
    cluster.tasks.start_soon(keep_changing_metadata, cluster)
    await trio.sleep(world.choices.uniform(3, 4))
    return workload, [(FAULTS[case.split("@")[0]], servers[case.split("@")[1]]) for case in cases]


async def keep_changing_metadata(cluster):
    """Give the journals something to sync, and the servers a reason for snapshots."""
    async with cluster.client() as client:
        for limit in itertools.count(10**9):
            await trio.sleep(2)
            with suppress(LiftbridgeError):
                await client.cluster.edit_stream(STREAM, retention_max_bytes=limit)


async def let_time_pass():
    await trio.sleep(world.choices.choice((0.1, 2, 5, 12)) * world.choices.uniform(0.8, 1.2))


async def finish(cluster, workload):
    await wait_healthy(cluster)
    await workload.expect_progress(since=world.now(), outage=5)
    await workload.finish()


@pytest.mark.parametrize("case", ["cut-outgoing@leader", "log-syncs-hang@leading-controller"])
@scenario
async def test_one_fault(cluster, case):
    workload, [(fault, server)] = await start(cluster, case)
    fault.begin(cluster, server)
    await workload.expect_progress(since=world.now(), outage=fault.outage)
    await trio.sleep(12)  # some faults take effect late, and silent subscriptions must end
    await workload.expect_progress(since=world.now(), outage=fault.outage)
    fault.end(cluster, server)
    await finish(cluster, workload)


@pytest.mark.parametrize(("first", "second", "ends_first"), [("pause@leader", "kill@controller", "first")])
@scenario
async def test_two_faults(cluster, first, second, ends_first):
    workload, faults = await start(cluster, first, second)
    for fault, server in faults:
        fault.begin(cluster, server)
        await let_time_pass()
    (early, early_server), (late, late_server) = faults if ends_first == "first" else reversed(faults)
    early.end(cluster, early_server)
    # A server with a new disk has no vote yet, so there is still no majority.
    if early is FAULTS["lost-disk"]:
        await let_time_pass()
    else:
        await workload.expect_progress(since=world.now(), outage=RECOVERY_LIMIT + late.outage)
    late.end(cluster, late_server)
    await finish(cluster, workload)


def single_cases():
    return [{"case": f"{fault}@{role}"} for fault in FAULTS for role in ROLES]


def pair_cases():
    """Return all pairs of faults on two servers, except the loss of two disks, which may lose messages."""
    return [
        {"first": f"{one}@{role}", "second": f"{other}@{other_role}", "ends_first": order}
        for one, other in itertools.product(FAULTS, repeat=2)
        for role, other_role in itertools.permutations(ROLES, 2)
        for order in ("first", "second")
        if (one, other) != ("lost-disk", "lost-disk")
        and not ("leading-controller" in (role, other_role) and {role, other_role} & {"leader", "controller"})
    ]

"""A group gets its next coordinator long before the leases of its members end."""

import pytest
import trio
from virtual_cluster.calls import create
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, wait_isr
from virtual_cluster.steps import STREAM, until

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.core.metadata.operations import JoinGroupOperation


def metadata(cluster, name):
    with cluster.inside(name) as services:
        return services[ClusterService].controller


@pytest.mark.sample
@pytest.mark.parametrize("is_controller", [False, True])
@pytest.mark.parametrize(("how", "seconds"), [("stop", 1), ("kill", 6), ("pause", 6)])
@scenario
async def test_coordinator_is_replaced_promptly(cluster, how, seconds, is_controller):
    await form_quiet(cluster)
    await create("s1", partitions=3, replicationFactor=3)
    await wait_isr(cluster)
    old = next(name for name in cluster.names if metadata(cluster, name).is_leader == is_controller)
    witness = cluster.others(old)[0]
    controller = metadata(cluster, witness)
    with cluster.inside(witness):
        await controller.propose(JoinGroupOperation("g", "c", (STREAM,), old))
    started = trio.current_time()
    getattr(cluster, how)(old)
    await until(lambda: controller.state.groups["g"].coordinator != old)
    elapsed = trio.current_time() - started
    assert elapsed < seconds, elapsed

"""A slow, full or dead server delays only the work that depends on it.

`make search KIND=isolation` tries many cases.
"""

import pytest
import trio
from virtual_cluster.bystanders import Bystanders
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import controller_of
from virtual_cluster.world import world

RECOVERY_SECONDS = 10
# A call that ends for one of its streams delays the others until the client has opened a new one.
RECONNECT_SECONDS = 1.5
HEALTHY_SYNC = 0.004


def slow_disk(seconds):
    return lambda cluster, name: cluster.disks[name].slow_down(seconds)


def slow_links(seconds):
    return lambda cluster, name: cluster.network.delay(name, cluster.others(name), seconds)


FAULTS = {
    "full-disk": lambda cluster, name: cluster.disks[name].fill(),
    "syncs-0.15": slow_disk(0.15),
    "syncs-0.4": slow_disk(0.4),
    "syncs-2": slow_disk(2),
    "links-0.15": slow_links(0.15),
    "links-0.4": slow_links(0.4),
    "kill": lambda cluster, name: cluster.kill(name),
}


def repair(cluster, name):
    cluster.disks[name].repair()
    cluster.disks[name].slow_down(HEALTHY_SYNC)
    cluster.network.delay(name, cluster.others(name), 0)
    if not cluster.is_alive(name):
        cluster.start(name)


def draw_case(choices):
    return {"fault": choices.choice(list(FAULTS)), "role": choices.choice(("controller", "other"))}


@pytest.mark.sample("full-disk-other", "syncs-2-controller")
@pytest.mark.parametrize(
    ("fault", "role"),
    [
        ("full-disk", "other"),
        ("syncs-2", "controller"),
        ("syncs-0.4", "other"),
        ("links-0.4", "controller"),
        ("kill", "other"),
    ],
)
@scenario
async def test_bystanders(cluster, fault, role):
    bystanders = Bystanders(cluster)
    await cluster.form(bystanders.tokens.settings, size=world.choices.choice((3, 3, 4)))
    async with cluster.client() as client:
        controller = await controller_of(client)
    victim = controller if role == "controller" else world.choices.choice(cluster.others(controller))
    await bystanders.start(victim, grows=world.choices.random() < 0.3)
    for name in cluster.names:
        cluster.disks[name].slow_down(HEALTHY_SYNC)
    measured = world.now() + 1
    # An ack takes over twice as long if its batch waits for that of another producer (gathering.pxi). The
    # healthy period must be long enough to include such acks.
    await trio.sleep(world.choices.uniform(17, 19))
    began = world.now()
    healthy = {
        name: max(bystanders.latencies(name, name, measured, began)) for name in ("everywhere", "elsewhere")
    }

    FAULTS[fault](cluster, victim)
    await trio.sleep(RECOVERY_SECONDS + world.choices.choice((5, 10, 30)))
    bystanders.check_latency("everywhere", "everywhere", 2 * healthy["everywhere"], began + RECOVERY_SECONDS)
    bystanders.check_latency("elsewhere", "elsewhere", 2 * healthy["elsewhere"], began)
    bystanders.check_latency("shared", "elsewhere", RECONNECT_SECONDS, began)
    repair(cluster, victim)
    await bystanders.finish()

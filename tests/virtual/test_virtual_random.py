"""Random settings, and overlapping faults at delicate moments. `make search KIND=random` tries many seeds.

A run has two episodes. In each, a first fault hits a healthy cluster during an operation. More faults
follow while the cluster reacts, or just after it has recovered, and then all end in a random order. Half of
the runs have three NATS servers, which fail too.
"""

import trio
from chaos.progress import CLIENT_SECONDS
from virtual_cluster import faults, moments
from virtual_cluster.faults import FAULTS, let_time_pass
from virtual_cluster.moments import OTHER, Moments, sleep_briefly
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import SEED
from virtual_cluster.steps import STREAM, controller_of, leader_of, wait_line
from virtual_cluster.workload import Workload, server_settings
from virtual_cluster.world import world

SETTINGS = {
    "clustering.raft.snapshot.threshold": (1, 1, 3, 10, 30, 8192),
    "clustering.raft.cache.size": (1, 20, 512),
    "clustering.leader.rebalance.enabled": (True, False),
    "streams.sync.policy": ("always", "always", "always", "interval", "never"),
    "streams.segment.max.bytes": (600, 4000, 1 << 28),
    "streams.compression": ("none", "lz4", "zstd"),
    "streams.scrub.interval": ("5s", "24h"),
    "cursors.stream.partitions": (1, 1, 2),
    "clustering.secret": ("", "a secret of the whole cluster"),
    "activity.stream.enabled": (False, False, True),
}
# Most failures of a cluster involve a restart, so faults of processes are drawn more often.
FAMILIES = (
    (faults.PROCESS_FAULTS, 5),
    (faults.NETWORK_FAULTS, 3),
    (faults.DISK_FAULTS, 2),
    (faults.FILE_FAULTS, 1),
    (faults.DAMAGE_FAULTS, 2),
    (faults.OTHER_FAULTS, 1),
)
MIRROR_FAMILY = (faults.MIRROR_FAULTS, 4)
NATS_SERVER_FAMILY = (faults.NATS_SERVER_FAULTS, 7)
EPISODES = 2
MOMENTS = ("calm", "election", "transfer", "drain", "reassignment", "snapshot", "erasure", "administration")


class Episode:
    """The faults that are in effect together."""

    def __init__(self, cluster, workload, settings):
        self._cluster, self._workload = cluster, workload
        self._synced = settings["streams.sync.policy"] == "always"
        self._families = (*FAMILIES, MIRROR_FAMILY) if workload.has_mirror else FAMILIES
        if len(cluster.nats_cluster.names) > 1:
            self._families += (NATS_SERVER_FAMILY,)
        self._faulty = {}  # the fault of each server
        self._has_lost_data = False

    def _loses_data(self, name):
        return FAULTS[name].loses_data or (name.startswith("power-loss") and not self._synced)

    def strike(self, *servers):
        """Cause the same fault on these servers. At most one server of an episode loses data."""
        while True:
            (family,) = world.choices.choices(*zip(*self._families, strict=True))
            name = world.choices.choice(list(family))
            if not self._loses_data(name) or (len(servers) == 1 and not self._has_lost_data):
                break
        self._has_lost_data |= self._loses_data(name)
        world.log(f"fault {name} of {', '.join(servers)}")
        for server in servers:
            self._faulty[server] = FAULTS[name]
            FAULTS[name].begin(self._cluster, server)

    async def run(self, first_victim):
        self.strike(first_victim)
        for _ in range(world.choices.choice((0, 1, 1, 2))):
            await world.choices.choice((self._wait_for_new_roles, self._wait_for_recovery, let_time_pass))()
            if healthy := self._cluster.others(*self._faulty):
                victims = world.choices.choice((healthy, [world.choices.choice(healthy)]))
                self.strike(*victims)
        await let_time_pass()
        if not self._cluster.others(*self._faulty):
            # A seed with an empty disk that finds no other server is meant to create a cluster.
            self._cluster.configure({"clustering.raft.bootstrap.seed": False})
        for server in world.choices.sample(list(self._faulty), len(self._faulty)):
            fault = self._faulty.pop(server)
            if world.choices.random() < 0.5:
                await faults.end_with_late_network(fault, self._cluster, server)
            else:
                fault.end(self._cluster, server)
            if self._faulty:
                await world.choices.choice((sleep_briefly, let_time_pass))()

    async def _wait_for_new_roles(self):
        with trio.move_on_after(8):
            await wait_line(" leads at ", " follows ", " stopped leading ")
            await sleep_briefly(0.01)

    async def _wait_for_recovery(self):
        """Let the others replace the faulty servers, and ack a few messages that those lack."""
        with trio.move_on_after(CLIENT_SECONDS / 2):
            await trio.sleep(0.1)
            await self._workload.wait_for_ack()
            await trio.sleep(world.choices.uniform(0.2, 2))


@scenario
async def test_random_faults(cluster):
    settings = {key: world.choices.choice(values) for key, values in SETTINGS.items()}
    size, upgrading, mirror = (
        world.choices.choice((3, 3, 3, 3, 4, 5)),
        world.choices.random() < 0.2,
        world.choices.random() < 0.3,
    )
    if world.choices.random() < 0.5:
        cluster.nats_cluster.grow()
    world.log(f"{size} servers and {len(cluster.nats_cluster.names)} of NATS, with {settings}")
    if upgrading:
        moments.create_unfinished_upgrade(cluster.machine("s1").disk.directory, "s1")
        # Until the upgrade is finished, only this setting gives the internal streams a majority.
        settings["clustering.min.insync.replicas"] = 2
    elif world.choices.random() < 0.3:
        settings |= SEED
    await cluster.form(server_settings() | settings, size=size)
    workload = Workload(cluster)
    async with cluster.client() as client:
        await client.create_stream(OTHER)
        await workload.prepare(world.choices.choice(("controller", "other")))
        faults.copy_disks(cluster)
        await workload.start(mirror=mirror)
        operations = Moments(cluster, client)
        for number in range(EPISODES):
            roles = [await leader_of(client, STREAM)] * 2 + [await controller_of(client)]
            victim = world.choices.choice([*roles, world.choices.choice(cluster.names)])
            moment = "upgrade" if upgrading and not number else world.choices.choice(MOMENTS)
            victim = await getattr(operations, moment)() or victim
            await Episode(cluster, workload, settings).run(victim)
            await workload.expect_recovery()
        await operations.wait_finished()
        await workload.finish()

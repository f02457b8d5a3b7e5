"""The workload that runs whole clusters: brokers, producers, consumers and a work queue.

For a few seconds of virtual time, clients work while faults are injected. Then all faults heal. Within a time
limit, each partition must have a leader, all replicas in sync, and everything committed (J-21). Throughout,
`checks.py` checks J-01 to J-20 at every step. The profile `failover` has a single fault, the death of one of
three brokers, and limits the time without acks (J-22).

Deduplication and the direct path are no part of the cores, so the tests of the real server cover them.

Most timeouts are a fifth of the server's defaults, so a simulated second covers as much as five real ones.
"""

from __future__ import annotations

import uuid
from functools import partial
from random import Random

from liftbridge.core.metadata.model import DurabilitySettings, PartitionKey
from liftbridge.sim.cluster.checks import UndetectableLossError
from liftbridge.sim.cluster.clients import SimulatedConsumer, SimulatedProducer
from liftbridge.sim.cluster.cluster import SimulatedCluster
from liftbridge.sim.cluster.context import BrokerSettings
from liftbridge.sim.cluster.faults import PROFILES, ROTATION, ClusterFaultInjector
from liftbridge.sim.cluster.queue import SimulatedQueue
from liftbridge.sim.harness import RunStatistics, SimulationBase
from liftbridge.sim.scheduler import MILLISECOND, SECOND
from liftbridge.sim.world import InvariantViolation, SimulatedWorld

_JOBS_PER_TIMEOUT = 3000  # during recovery, the queue gets one `RECOVERY_TIMEOUT` per this many jobs
_SCENARIO_TIMEOUT = 3 * SECOND  # how long a running scenario may extend the fault phase
_FAILOVER_TIMEOUT = 2 * SECOND  # maximum time without acks when one of three brokers dies


class ClusterSimulation(SimulationBase):
    """One simulated run of a cluster with random settings."""

    KIND = "cluster"
    PROFILES = PROFILES
    ROTATION = ROTATION
    PROCESS = "broker"
    RECOVERY_TIMEOUT = 10 * SECOND
    POLL_INTERVAL = 20 * MILLISECOND
    SEED_OFFSET = 32
    LIVENESS_LABEL = "J-21: "

    def __init__(self, world: SimulatedWorld, profile: str) -> None:
        super().__init__(world, profile)
        random = world.random
        self.producers: list[SimulatedProducer] = []
        self.gap = 0  # microseconds without an ack during the failover
        self.hopeless = 0  # 1 if the run ended early because of an undetectable loss
        quiet = profile == "failover"
        plays = profile == "plots"  # the scripted scenarios, which need three replicas and a short `max_lag`
        brokers = 3 if quiet else random.choice((3, 5) if plays else (3, 3, 3, 4, 5, 5))
        factor = 3 if quiet or plays else random.choice((2, 3, 3, 3))
        datagrams = not quiet and random.random() < (0.5 if plays else 0.3)
        settings = BrokerSettings(
            window=random.choice((1, 2, 5) if datagrams else (1, 5, 20, 100)),
            batches=random.choice((1, 4, 16)),
            flush_every=random.choice((0, 60_000, 200_000)),
            datagrams=datagrams,
            knows_boot=random.random() < 0.7,
            reaction=random.choice((500, 3_000, 3_000, 60_000)) if not quiet else 3_000,
            max_lag=400_000 if quiet else random.choice((150_000,) if plays else (150_000, 400_000, 400_000)),
        )
        power = profile in ("power", "disks", "everything") or (plays and random.random() < 0.5)
        self.cluster = SimulatedCluster(world, settings, brokers=brokers, power=power)
        unclean = (power or plays) and random.random() < (0.2 if plays else 0.1)
        least = 2 if quiet else random.choice((1, 2, 2))
        if unclean and plays:
            least = 1  # with a higher minimum ISR, an isolated old leader could not commit at all
        elif least == 2 and not (quiet or plays) and Random(f"min isr {world.seed}").random() < 0.1:
            least = 3
        guarantees = DurabilitySettings(least, unclean, random.random() < 0.5)
        partitions = 1 if quiet else random.choice((1, 1, 2))
        world.log_event("settings", settings, guarantees)
        self.cluster.begin(guarantees, partitions, factor)
        self._clients(random, partitions, quiet=quiet, plays=plays)
        for broker in self.cluster.brokers.values():
            broker.host.clock.set_rate(random.uniform(0.95, 1.05))
        self.faults = ClusterFaultInjector(world, self.cluster, self.producers, profile)
        self.queue = SimulatedQueue(self.cluster, (uuid.UUID(int=1), 0), self.producers[0].number)

    def _clients(self, random: Random, partitions: int, *, quiet: bool, plays: bool) -> None:
        stream_id = uuid.UUID(int=1)
        name = 0
        for partition in range(partitions):
            where = (stream_id, partition)
            for number in range(random.choice((1, 2))):
                name += 1
                sequential = quiet or (plays and not number) or random.random() < 0.6
                producer = SimulatedProducer(
                    self.cluster,
                    name,
                    where,
                    depth=1 if sequential else random.choice((2, 8)),
                    pause=20_000 if quiet else random.choice((10, 20, 50)) * MILLISECOND,
                    policies=("all",) if sequential else ("all", "all", "leader", "leader", "none"),
                    checks_cursor=sequential and (plays or random.random() < 0.7),
                )
                self.producers.append(producer)
            for _ in range(random.choice((1, 2, 3))):
                name += 1
                pause = random.choice((30, 100)) * MILLISECOND
                SimulatedConsumer(self.cluster, name, where, pause=pause)
        policies = ("all", "all", "leader", "none")
        self.producers.append(
            SimulatedProducer(
                self.cluster, name + 1, (stream_id, 0), depth=2, pause=100 * MILLISECOND, policies=policies
            )
        )

    def execute(self) -> None:
        try:
            self._run_with_faults()
            self._recover()
        except UndetectableLossError as end:
            self.world.log_event("hopeless", end)
            self.hopeless = 1

    def statistics(self) -> RunStatistics:
        cluster = self.cluster
        cores = [broker.host.core for broker in cluster.brokers.values()]
        terms = max((core.term for core in cores if core is not None), default=0)
        counts = (
            ("reads", cluster.checks.reads),
            # Neither is simulated, but programs may read these counts in the output of `liftbridge sim`.
            ("copies recognised", 0),
            ("stored directly", 0),
            ("leaders", sum(len(history.leader_starts) for history in cluster.checks.histories.values())),
            ("unclean elections", cluster.checks.unclean),
            ("acked by a leader alone and lost", cluster.checks.lost),
            ("jobs confirmed", len(self.queue.confirmed)),
            ("dead letters", len(self.queue.letters)),
            ("hopeless", self.hopeless),
            ("ms without acks", self.gap // MILLISECOND),
        )
        return RunStatistics(cluster.operations + cluster.checks.reads, cluster.acks, terms, counts)

    def _run_with_faults(self) -> None:
        if self.profile == "failover":
            self._failover()
            return
        seconds = self.world.random.choice((0.8, 1.2, 1.6, 2.5) if self.profile != "plots" else (0.3, 1.0))
        scheduler = self.world.scheduler
        scheduler.run(int(seconds * SECOND))
        latest = scheduler.now + _SCENARIO_TIMEOUT
        while self.faults.busy and scheduler.now < latest:
            scheduler.run(scheduler.now + self.POLL_INTERVAL)

    def _failover(self) -> None:
        """Kill one of three brokers, usually the leader or the controller, and check that acks resume."""
        cluster = self.cluster
        scheduler = self.world.scheduler
        random = self.world.random
        scheduler.run(int(random.uniform(0.6, 1.0) * SECOND))
        if not cluster.acks:
            raise InvariantViolation("J-22: nothing is acked although nothing has gone wrong")
        where = (uuid.UUID(int=1), 0)
        victims = [
            *cluster.leaders(where),
            *(broker for broker in cluster.brokers.values() if broker.controller.control is not None),
        ]
        victim = (
            random.choice(victims) if random.random() < 0.8 else random.choice([*cluster.brokers.values()])
        )
        self.world.log_event("fault", "kill", victim)
        victim.host.kill()
        died = scheduler.now
        before = cluster.acks
        while cluster.acks < before + 3:
            if scheduler.now - died > _FAILOVER_TIMEOUT:
                raise InvariantViolation(
                    f"J-22: {_FAILOVER_TIMEOUT / SECOND:.0f} s after {victim} died nothing is acked"
                )
            scheduler.run(scheduler.now + self.POLL_INTERVAL)
        self.gap = cluster.last_ack - died

    def _recover(self) -> None:
        """Heal all faults, and check that the cluster recovers and has lost nothing."""
        cluster = self.cluster
        checks = self.cluster.checks
        cluster.publishing = False
        self.faults.heal()
        self.queue.faulty = False
        self.wait_until(self._at_rest, "come to rest with all replicas in sync and everything committed")
        # Copy the keys, since partitions may be created during the loop.
        for where in list(checks.partitions):
            if where[0].int == 1:
                self._publish(where)
        self.wait_until(self._at_rest, "come to rest after a message")
        for offset in range(_JOBS_PER_TIMEOUT, self.queue.end, _JOBS_PER_TIMEOUT):
            self.wait_until(
                partial(self.queue.has_read, offset), f"read the jobs of its queue up to {offset}"
            )
        self.wait_until(self.queue.is_finished, "finish the jobs of its queue")
        self.wait_until(self._at_rest, "come to rest after the jobs")
        self.queue.check()
        checks.agreed(list(cluster.brokers.values()))
        for where, partition in checks.partitions.items():
            checks.kept(where, [cluster.brokers[name] for name in partition.replicas])

    def _publish(self, where: PartitionKey) -> None:
        producer = next(each for each in self.producers if each.where == where)
        acked = producer.acked
        wait = 0

        def done() -> bool:
            nonlocal wait
            wait -= 1
            if wait < 0:
                wait = 25
                producer.publish("all")
            return producer.acked > acked

        self.wait_until(done, "ack a message")

    def repair(self, remaining: int) -> None:
        for broker in self.cluster.brokers.values():
            self.cluster.start(broker)
        if remaining < self.RECOVERY_TIMEOUT // 2:
            self.cluster.force()

    def _at_rest(self) -> bool:
        cluster = self.cluster
        brokers = cluster.brokers
        index = max(broker.machine.index for broker in brokers.values())
        for broker in brokers.values():
            core = broker.host.core
            if core is None or not broker.running or broker.machine.index != index or core.commit != index:
                return False
        for where, partition in cluster.checks.partitions.items():
            if not partition.leader or set(partition.isr) != set(partition.replicas) or partition.removing:
                return False
            ends = set()
            for name in partition.replicas:
                replica = brokers[name].replicas.get(where)
                if replica is None or replica.role is None or replica.role.epoch != partition.leader_epoch:
                    return False
                ends.add(replica.log.next_offset)
                ends.add(replica.role.high_watermark + 1)
            if len(ends) > 1 or ends != {len(cluster.checks.histories[where].exposed)}:
                return False
        return True

    def describe(self) -> str:
        found = []
        for broker in self.cluster.brokers.values():
            core = broker.host.core
            where = "down" if core is None else f"{core.role.value} in {core.term}"
            roles = [
                f"{type(replica.role).__name__} in {replica.epoch} to {replica.log.next_offset}, "
                f"{replica.role.high_watermark if replica.role else None} committed"
                for replica in broker.replicas.values()
            ]
            found.append(f"{broker.name} {where}, applied {broker.machine.index}, {roles}")
        found.extend(map(str, self.cluster.checks.partitions.values()))
        found.extend(f"{each.id} {each.state.name}" for each in self.cluster.checks.truth.brokers.values())
        return "; ".join(found)

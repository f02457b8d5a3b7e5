"""One simulated run of a Raft cluster.

For a while, clients propose commands and read while faults are injected. Then all faults heal and the clients
stop. Within a time limit there must be a leader whose whole log is committed and applied everywhere. Finally,
one more command and one more read must succeed. The safety properties are checked at every step.

Invariant: a run always returns a result. An exception in the code under test is reported like any other
failure.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable

from liftbridge.core.raft import RaftNodeOptions
from raft_simulator.cluster import RaftCluster
from raft_simulator.faults import PROFILES, RaftFaultInjector
from raft_simulator.host import TICK, RaftHost
from raft_simulator.machine import command
from raft_simulator.results import SimulationResult
from raft_simulator.scheduler import MILLISECOND, SECOND
from raft_simulator.world import InvariantViolation, SimulatedWorld

_FAULT_DURATION = 1500 * MILLISECOND
_RECOVERY_TIMEOUT = 400 * TICK
_POLL_INTERVAL = 10 * MILLISECOND


def run(seed: int, profile: str, *, trace: bool = False, digest: bool = False) -> SimulationResult:
    """Run one simulation. The same seed and profile reproduce the same run.

    With `trace`, the result has the last events even if the run passes. With `digest`, it has a checksum of
    all events, which takes time.
    """
    world = SimulatedWorld(seed * 64 + sorted(PROFILES).index(profile), digest=digest)
    simulation = RaftSimulation(world, profile)
    problem = ""
    try:
        simulation.execute()
    except InvariantViolation as violation:
        problem = str(violation)
    except Exception:
        # Report any other exception too. It is a bug in the code under test or in the simulator.
        problem = f"a node raised an exception:\n{traceback.format_exc()}"
    cluster = simulation.cluster
    return SimulationResult(
        seed,
        profile,
        problem,
        trace=tuple(world.trace()) if problem or trace else (),
        events=world.scheduler.handled,
        operations=cluster.operations,
        acked=cluster.acked,
        terms=max((host.core.term for host in cluster.hosts if host.core is not None), default=0),
        digest=world.digest if digest else "",
    )


class RaftSimulation:
    """A Raft cluster with random options, and its faults."""

    def __init__(self, world: SimulatedWorld, profile: str) -> None:
        self.world = world
        random = world.random
        changing = profile in ("members", "everything")
        # Profiles with membership changes use clusters of 1, 2 or 4 voters more often, because adding or
        # removing one voter there changes the size of the majority.
        few = (1, 2, 2, 4) if changing else (random.choice((1, 2, 4)),)
        voters = random.choice((3, 3, 3, 5, 5, 5, *few))
        tight = profile == "snapshots" or random.random() < 0.4
        election = random.choice((3, 4, 6))
        options = RaftNodeOptions(
            election_ticks=election,
            heartbeat_ticks=1,
            max_append_entries=random.choice((1, 2, 4, 64)),
            max_append_bytes=random.choice((10, 1 << 20)),
            max_in_flight=random.choice((1, 2, 4, 16)),
            chunk_bytes=random.choice((7, 20, 1 << 20)),
            retained_entries=random.choice((0, 1, 3)) if tight else random.choice((0, 10, 1000)),
            promotion_lag=random.choice((0, 1, 3, 20)),
        )
        self.cluster = RaftCluster(
            world,
            voters=voters,
            spare=random.choice((0, 1, 2)) if changing else 0,
            options=options,
            snapshot_every=random.choice((2, 4, 8)) if tight else random.choice((10, 50, 100_000)),
            clients=random.choice((1, 2, 3)),
            pause=random.choice((5, 40, 150)) * MILLISECOND,
            power=profile in ("power", "everything"),
        )
        for host in self.cluster.hosts:
            host.clock.set_rate(random.uniform(0.9, 1.1))
        self.faults = RaftFaultInjector(world, self.cluster, profile)
        self._acked: int | None = None
        self._ask_at = 0

    def execute(self) -> None:
        """Run with faults, heal them, and check the recovery. Raises InvariantViolation."""
        self.world.scheduler.run(_FAULT_DURATION)
        self.cluster.proposing = False
        self.faults.heal()
        self.wait_until(self._at_rest, "come to rest with one leader, everything committed and applied")
        self.wait_until(self._proposed, "ack a command")
        reads = self.cluster.checks.reads
        self.wait_until(lambda: self.cluster.checks.reads > reads, "answer a read")
        self.wait_until(self._at_rest, "come to rest after a command")
        for host in self._members():
            self.cluster.checks.kept(host)

    def wait_until(self, condition: Callable[[], bool], goal: str) -> None:
        """Advance the time until `condition` holds. A timeout is a violation, which names `goal`."""
        scheduler = self.world.scheduler
        deadline = scheduler.now + _RECOVERY_TIMEOUT
        while not condition():
            if scheduler.now >= deadline:
                raise InvariantViolation(
                    f"{_RECOVERY_TIMEOUT / SECOND:.0f} s after all faults healed "
                    f"the cluster does not {goal}: {self.describe()}"
                )
            self.cluster.repair_membership()  # as an operator would
            scheduler.run(scheduler.now + _POLL_INTERVAL)

    def _members(self) -> list[RaftHost]:
        hosts = [self.cluster.host_of(node) for node in sorted(self.cluster.members.all)]
        return [host for host in hosts if host is not None]

    def _at_rest(self) -> bool:
        leader = self.cluster.leader
        if leader is None or leader.core is None or self.cluster.wiped & leader.core.members.all:
            return False
        last = leader.core.log.last_index
        if leader.core.commit != last or not leader.core.leads_durably:
            return False
        return all(
            host.core is not None and host.core.log.last_index == last and host.machine.index == last
            for host in self._members()
        )

    def _proposed(self) -> bool:
        """Propose a final command, with retries. Return whether it has been acked."""
        if self._acked is not None:
            return True
        leader = self.cluster.leader
        if leader is not None:

            def on_answer(index: int | None) -> None:
                if index is not None and self._acked is None:
                    self._acked = index
                    self.cluster.checks.ack(9999, 1, index)

            now = self.world.scheduler.now
            if now >= self._ask_at and leader.propose(command(9999, 1), on_answer):
                self._ask_at = now + 300 * MILLISECOND
        return False

    def describe(self) -> str:
        return "; ".join(
            f"{host} is down"
            if (core := host.core) is None
            else f"{host} {core.role.value} in {core.term}, log {core.log.base_index}-{core.log.last_index} "
            f"of {core.log.last_term}, commit {core.commit}, applied {host.machine.index}, "
            f"voters {sorted(core.members.voters)} learners {sorted(core.members.learners)}"
            f"{', removed' if core.removed else ''}"
            for host in self.cluster.hosts
        )

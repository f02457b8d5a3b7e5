"""The faults of a simulated Raft cluster.

Purely random faults rarely hit the critical moments, so many faults choose their target: a leader is cut off
with one follower right after an append, a process dies right after sending a certain message, an election
starts during another one, or old messages arrive after a restart.

Each run enables a random subset of the faults of its profile, with random weights, because faults would mask
each other if all were always enabled. Faults are drawn in the order of their names, so renaming one changes
the run of every seed.

Invariant: every fault can be repaired. After `heal`, the cluster has to work again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from liftbridge.core.raft import AppendEntriesReply, RaftMessageBase, SnapshotReply, VoteReply, VoteRequest
from raft_simulator.cluster import RaftCluster
from raft_simulator.host import TICK, RaftHost
from raft_simulator.machine import command
from raft_simulator.scheduler import MILLISECOND
from raft_simulator.world import SimulatedWorld

_NETWORK = (
    "isolate_leader", "isolate_one", "isolate_half", "one_way", "bridge", "weather", "replay", "mend",
    "campaign", "rival_campaigns", "chop", "figure_8", "stop", "go_on", "slow_link", "skew", "transfer",
    "cut_appending_leader", "burst", "read", "hold", "blind_follower",
)  # fmt: skip
_CRASHES = (
    "kill_leader", "kill_one", "kill_in_turn", "kill_all", "start", "start_all", "kill_fused",
    "kill_after_send", "replay_at_start",
)  # fmt: skip
_POWER = (
    "power_leader", "power_one", "power_all", "power_fused", "power_after_send", "slow_disk", "power_in_turn",
    "fast_disk", "full_disk",
)  # fmt: skip
_MEMBERS = (
    "remove_one",
    "demote_one",
    "join",
    "tend",
    "add",
    "promote",
    "wipe",
    "remove_leader",
    "leave_alone",
    "hasty_changes",
)
_SNAPSHOTS = ("leave_behind", "leave_behind", "burst", "kill_after_snapshot")
_REPAIRS = ("start", "mend", "go_on", "fast_disk")  # these undo other faults, and are always enabled
PROFILES: Final[dict[str, tuple[str, ...]]] = {
    "network": _NETWORK,
    "crashes": (*_NETWORK, *_CRASHES),
    "power": (*_NETWORK, *_CRASHES, *_POWER),
    "members": (*_NETWORK, *_CRASHES, *_MEMBERS),
    "snapshots": (*_NETWORK, *_CRASHES, *_SNAPSHOTS),
    "everything": (*_NETWORK, *_CRASHES, *_POWER, *_MEMBERS, *_SNAPSHOTS, "bit_flip"),
}
"""The faults of each profile. `RaftFaultInjector._<name>` injects the fault `<name>`."""

# Messages that depend on stored state.
_PROMISES = (
    VoteReply,
    AppendEntriesReply,
    VoteRequest,
    SnapshotReply,
)


class RaftFaultInjector:
    """Injects random faults into a simulated Raft cluster at random intervals.

    Attributes:
        active: the names of the faults of this run, each repeated according to its weight.
    """

    def __init__(self, world: SimulatedWorld, cluster: RaftCluster, profile: str) -> None:
        self._world = world
        self._cluster = cluster
        self._random = random = world.random
        self._enabled = True
        self._last_client = 1000  # each command that a fault proposes has a client number of its own
        faults = PROFILES[profile]
        names = sorted(set(faults) - set(_REPAIRS))
        share = random.choice((0.25, 0.5, 0.9))
        chosen = [name for name in names if random.random() < share] or names
        self.active = [name for name in chosen for _ in range(random.choice((1, 1, 2, 4)))]
        repairs = [name for name in _REPAIRS if name in faults]
        count = max(2, len(self.active) // random.choice((2, 3, 5)))
        self.active += [random.choice(repairs) for _ in range(count if repairs else 0)]
        self._mean_interval = random.choice((15, 30, 60, 120)) * MILLISECOND
        if profile in ("members", "everything"):
            self.active += ["tend"] * random.choice((1, 3, 6))
        self._weather()
        for host in cluster.hosts:
            host.on_send = self._after_send
        # Pairs of the message type that triggers a crash, and whether that crash is a power loss.
        self._crash_triggers: list[tuple[type[RaftMessageBase], bool]] = []
        self._later(150 * MILLISECOND, self._inject_next)
        if random.random() < 0.7:  # in every profile, a disk may be restored from a backup
            self._later(self._random_below(500) * MILLISECOND, self._back_up)

    def heal(self) -> None:
        """Stop injecting faults, repair the network, disks and clocks, and start every host."""
        self._enabled = False
        world = self._world
        world.log_event("heal")
        self._mend()
        conditions = world.network.conditions
        conditions.loss = conditions.double = conditions.late = conditions.hold = 0.0
        conditions.delay_from = 200
        conditions.delay_to = 2_000
        for disk in world.disks:
            disk.full = False
            disk.speed.slow = 0.0
            disk.crash_after(-1)
        for clock in world.clocks:
            clock.set_rate(1.0)
        for host in self._cluster.hosts:
            host.resume()
            self._restart(host)

    def _inject_next(self) -> None:
        name = self._random.choice(self.active)
        self._world.log_event("fault", name)
        getattr(self, f"_{name}")()
        self._later(self._random_below(2 * self._mean_interval), self._inject_next)

    def _later(self, delay: int, action: Callable[..., None], *arguments: Any) -> None:
        """Call `action` in `delay` microseconds, unless `heal` has been called by then."""
        self._world.scheduler.after(delay, self._if_enabled, action, arguments)

    def _if_enabled(self, action: Callable[..., None], arguments: tuple[Any, ...]) -> None:
        if self._enabled:
            action(*arguments)

    def _random_below(self, most: int) -> int:
        return int(self._random.random() * most)

    # ---- hosts ----

    def _one(self) -> RaftHost | None:
        running = [host for host in self._cluster.hosts if host.core is not None]
        return self._random.choice(running) if running else None

    def _leader_or_one(self) -> RaftHost | None:
        return self._leader() if self._random.random() < 0.5 else self._one()

    def _host_numbers(self) -> list[int]:
        return [host.number for host in self._cluster.hosts]

    def _leader(self) -> RaftHost | None:
        return self._cluster.leader or self._one()

    def _restart(self, host: RaftHost) -> None:
        """Start a host that is down. If its disk is damaged, it rejoins as a new node."""
        if host.runs or host.node is None:
            return
        if not host.start():
            self._cluster.wiped.add(host.node)
            self._cluster.join(host)

    def _restart_later(self, host: RaftHost) -> None:
        self._later(int(self._random.random() ** 2 * 300 * MILLISECOND), self._restart, host)

    # ---- network ----

    def _weather(self) -> None:
        """Draw new delays and fault rates for the whole network."""
        random = self._random
        conditions = self._world.network.conditions
        conditions.loss = random.choice((0.0, 0.0, 0.02, 0.1, 0.3))
        conditions.double = random.choice((0.0, 0.0, 0.05, 0.3))
        conditions.late = random.choice((0.0, 0.05, 0.3))
        conditions.hold = random.choice((0.0, 0.0, 0.01, 0.1))
        conditions.hold_from, conditions.hold_to = random.choice(
            ((20_000, 200_000), (100_000, 1_000_000), (300_000, 2_000_000))
        )
        conditions.delay_to = random.choice((1_000, 3_000, 10_000, 30_000))

    def _hold(self) -> None:
        """For a short time, hold back most messages, so that they are outdated when they arrive."""
        conditions = self._world.network.conditions
        conditions.hold = 0.6
        self._later(self._random_below(60 * MILLISECOND), setattr, conditions, "hold", 0.02)

    def _isolate_leader(self) -> None:
        self._isolate(self._leader())

    def _isolate_one(self) -> None:
        self._isolate(self._one())

    def _isolate_half(self) -> None:
        numbers = range(len(self._world.disks))
        self._world.network.isolate(self._random.sample(numbers, len(numbers) // 2))

    def _one_way(self) -> None:
        numbers = self._host_numbers()
        source = self._random.choice(numbers)
        targets = self._random.sample(numbers, self._random.randint(1, len(numbers)))
        if self._random.random() < 0.5:
            self._world.network.cut([source], targets)
        else:
            self._world.network.cut(targets, [source])

    def _bridge(self) -> None:
        """Split the nodes into two halves, and leave one host connected to both."""
        numbers = self._host_numbers()
        self._random.shuffle(numbers)
        middle = 1 + len(numbers) // 2
        self._world.network.separate(numbers[1:middle], numbers[middle:])

    def _slow_link(self) -> None:
        numbers = self._host_numbers()
        source = self._random.choice(numbers)
        target = self._random.choice(numbers)
        self._world.network.slow(source, target, self._random_below(150 * MILLISECOND))

    def _replay(self) -> None:
        self._world.network.replay(self._random.choice((5, 30, 100)))

    def _reconnect(self, number: int) -> None:
        all_hosts = range(len(self._world.disks))
        self._world.network.mend([number], all_hosts)
        self._world.network.mend(all_hosts, [number])

    def _mend(self) -> None:
        self._world.network.heal()

    def _isolate(self, host: RaftHost | None) -> None:
        if host is not None:
            self._world.network.isolate([host.number])
            self._maybe_reconnect(host.number)

    def _maybe_reconnect(self, number: int) -> None:
        if self._random.random() < 0.6:
            self._later(self._random_below(500 * MILLISECOND), self._reconnect, number)

    def _blind_follower(self) -> None:
        """Drop the leader's messages to one follower, but not those in the other direction."""
        leader = self._leader()
        host = self._one()
        if leader is not None and host is not None:
            self._world.network.cut([leader.number], [host.number])

    # ---- elections ----

    def _campaign(self) -> None:
        host = self._one()
        if host is not None and host.core is not None and not host.stopped:
            host.core.campaign()
            host.work()

    def _rival_campaigns(self) -> None:
        """Let several hosts campaign at once, whether there is a leader or not."""
        hosts = list(self._cluster.hosts)
        self._random.shuffle(hosts)
        for host in hosts[: self._random.randint(2, 4)]:
            host.expire_election_timeout()

    def _transfer(self) -> None:
        leader = self._cluster.leader
        if leader is not None and leader.core is not None and not leader.stopped:
            leader.core.transfer(self._random.choice(sorted(leader.core.members.all)))
            leader.work()

    def _skew(self) -> None:
        host = self._one()
        if host is not None:
            host.clock.set_rate(self._random.choice((0.3, 0.7, 1.0, 1.5, 3.0)))
            self._random.random()  # unused, but keeps the runs of known seeds unchanged

    def _stop(self) -> None:
        host = self._one() if self._random.random() < 0.5 else self._leader()
        if host is not None:
            host.stop()
            self._later(self._random_below(600 * MILLISECOND), host.resume)

    # ---- proposals ----

    def _propose(self, host: RaftHost | None, count: int) -> None:
        for _ in range(count):
            self._last_client += 1
            if host is not None:
                host.propose(command(self._last_client, 1), _ignore)

    def _burst(self) -> None:
        self._propose(self._cluster.leader, self._random.choice((2, 5, 12)))

    def _read(self) -> None:
        self._cluster.read()

    def _cut_appending_leader(self) -> None:
        """Let a leader append entries that reach no other host."""
        leader = self._leader()
        if leader is not None:
            self._world.network.isolate([leader.number])
            self._propose(leader, self._random.randint(1, 4))
            self._later(self._random_below(100 * MILLISECOND), self._cluster.read)
            self._maybe_reconnect(leader.number)

    def _limit_followers(self, leader: RaftHost, count: int) -> None:
        """Disconnect the leader from all but `count` random hosts."""
        others = [host.number for host in self._cluster.hosts if host is not leader]
        self._random.shuffle(others)
        self._world.network.separate([leader.number], others[count:])

    def _chop(self) -> None:
        """Let the leader replicate entries to a few hosts only, then isolate it and force an election."""
        leader = self._cluster.leader
        if leader is None:
            return
        self._limit_followers(leader, self._random.choice((0, 1, 1, 2)))
        self._propose(leader, self._random.randint(1, 3))

        def then() -> None:
            self._world.network.heal()
            self._world.network.isolate([leader.number])
            self._rival_campaigns()
            self._maybe_reconnect(leader.number)

        self._later(int(self._random.random() * 60 * MILLISECOND), then)

    def _figure_8(self, rounds: int = 4) -> None:
        """Replay figure 8 of the Raft paper: successive leaders each reach a minority and disappear."""
        if not rounds:
            return
        leader = self._cluster.leader
        self._world.network.heal()
        if leader is not None:
            self._limit_followers(leader, self._random.choice((0, 1, 1)))
            self._propose(leader, self._random.choice((0, 1, 2)))

        def away() -> None:
            if leader is not None:
                self._world.network.heal()
                if self._random.random() < 0.5:
                    self._world.network.isolate([leader.number])
                else:
                    self._crash(leader, power="power_one" in self.active)
            others = [host for host in self._cluster.hosts if host.core is not None and host is not leader]
            if others:
                self._random.choice(others).expire_election_timeout()
            pause = int((0.5 + 4 * self._random.random()) * TICK)
            self._later(pause, self._figure_8, rounds - 1)

        self._later(int(self._random.random() * 40 * MILLISECOND), away)

    # ---- crashes ----

    def _crash(self, host: RaftHost | None, power: bool) -> None:
        """Kill a host or cut its power, and usually schedule its restart."""
        if host is not None:
            host.crash(power=power)
            if self._random.random() < 0.7:
                self._restart_later(host)

    def _crash_all(self, *, power: bool) -> None:
        for host in self._cluster.hosts:
            if host.runs:
                host.crash(power=power)
                self._restart_later(host)

    def _kill_leader(self) -> None:
        self._crash(self._leader(), power=False)

    def _kill_one(self) -> None:
        self._crash(self._one(), power=False)

    def _kill_all(self) -> None:
        self._crash_all(power=False)

    def _kill_in_turn(self) -> None:
        self._crash_in_turn(power=False)

    def _start(self) -> None:
        down = [each for each in self._cluster.hosts if not each.runs and each.node]
        if down:
            self._restart(self._random.choice(down))

    def _start_all(self) -> None:
        for host in self._cluster.hosts:
            self._restart(host)

    def _go_on(self) -> None:
        for host in self._cluster.hosts:
            host.resume()

    def _crash_in_turn(self, *, power: bool) -> None:
        """Crash a majority of the hosts, one after the other."""
        hosts = [host for host in self._cluster.hosts if host.runs]
        self._random.shuffle(hosts)
        at = 0
        for host in hosts[: len(hosts) // 2 + 1]:
            at += self._random_below(50 * MILLISECOND)
            self._later(at, self._crash, host, power)

    def _kill_fused(self) -> None:
        """Crash a process in the middle of one of its next writes."""
        host = self._leader_or_one()
        if host is not None:
            host.disk.crash_after(self._random.randint(0, 6))

    def _kill_after_send(self) -> None:
        """Kill the next process that sends a message of a random type, right after it has sent it."""
        self._crash_triggers.append((self._random.choice(_PROMISES), False))

    def _kill_after_snapshot(self) -> None:
        self._crash_triggers.append((SnapshotReply, self._cluster.checks.power))

    def _after_send(self, host: RaftHost, message: RaftMessageBase) -> None:
        for number, (kind, power) in enumerate(self._crash_triggers if self._enabled else ()):
            if isinstance(message, kind):
                del self._crash_triggers[number]
                # Crash right after the current event, so that this message is still sent.
                self._later(0, self._crash, host, power)
                return

    def _replay_at_start(self) -> None:
        """Restart a host and send it old messages again."""
        host = self._one()
        if host is None:
            return
        host.kill()
        self._restart(host)
        self._later(5 * MILLISECOND, self._world.network.replay, 60, host.number)

    # ---- power and disks ----

    def _power_leader(self) -> None:
        self._crash(self._leader(), power=True)

    def _power_one(self) -> None:
        self._crash(self._one(), power=True)

    def _power_all(self) -> None:
        self._crash_all(power=True)

    def _power_in_turn(self) -> None:
        self._crash_in_turn(power=True)

    def _power_fused(self) -> None:
        self._kill_fused()  # at the crash, the host decides whether it is also a power loss

    def _slow_disk(self) -> None:
        """Slow down the syncs of one host, so that a power loss destroys more writes."""
        host = self._one()
        if host is not None:
            speed = host.disk.speed
            speed.slow = self._random.choice((0.2, 1.0))
            speed.slow_to = self._random.choice((20_000, 100_000, 400_000))

    def _power_after_send(self) -> None:
        self._crash_triggers.append((self._random.choice(_PROMISES), True))

    def _fast_disk(self) -> None:
        for host in self._cluster.hosts:
            host.disk.speed.slow = 0.0
            host.disk.full = False

    def _full_disk(self) -> None:
        host = self._one()
        if host is not None and host.runs:
            host.disk.full = True
            self._later(200 * MILLISECOND, setattr, host.disk, "full", False)

    def _bit_flip(self) -> None:
        """Corrupt a synced journal record. The next start detects it, and the node has to be replaced."""
        host = self._one()
        if host is None or host.node is None or not self._cluster.may_lose(host.node):
            return
        if any(not other.runs for other in self._cluster.hosts if other.node is not None):
            return
        if host.damage():
            host.kill()
            self._restart_later(host)
            self._cluster.wiped.add(host.node)

    # ---- members ----

    def _join(self) -> None:
        free = [host for host in self._cluster.hosts if host.node is None]
        if free:
            self._cluster.join(free[0])

    def _tend(self) -> None:
        self._cluster.repair_membership()

    def _change(self, what: str) -> None:
        nodes = [host.node for host in self._cluster.hosts if host.node is not None]
        self._cluster.change(what, self._random.choice(nodes))

    def _add(self) -> None:
        self._change("add")

    def _promote(self) -> None:
        self._change("promote")

    def _demote_one(self) -> None:
        self._change("demote")

    def _remove_one(self) -> None:
        self._change("remove")

    def _remove_leader(self) -> None:
        leader = self._cluster.leader
        if leader is not None and leader.node is not None:
            self._cluster.change(self._random.choice(("remove", "demote")), leader.node)

    def _leave_alone(self, changes: int = 4) -> None:
        """Make a leader demote or remove itself, and restart it while only its own disk has that entry.

        The cluster is first reduced to two voters. The other voter then cannot win an election, because it
        needs the vote of the old leader, whose log is longer.
        """
        leader = self._cluster.leader
        if leader is None or leader.core is None or leader.node is None:
            return
        others = sorted(leader.core.members.voters - {leader.node})
        if len(others) > 1 and changes:
            self._cluster.change("demote", self._random.choice(others))
            self._later(30 * MILLISECOND, self._leave_alone, changes - 1)
            return
        self._world.network.isolate([leader.number])
        self._cluster.change(self._random.choice(("remove", "demote")), leader.node)

        def then() -> None:
            self._world.network.heal()
            leader.kill()
            self._restart(leader)

        self._later(int((0.2 + self._random.random()) * 20 * MILLISECOND), then)

    def _hasty_changes(self) -> None:
        """Trigger an election, and immediately request several membership changes."""
        host = self._one()
        if host is not None:
            host.expire_election_timeout()
        for _ in range(4):
            self._change(self._random.choice(("add", "promote", "demote", "remove")))

    def _wipe(self) -> None:
        host = self._one()
        if host is not None:
            self._cluster.wipe(host)

    # ---- snapshots and backups ----

    def _back_up(self) -> None:
        """Copy a disk, and replace the disk by that copy later."""
        host = self._leader_or_one()
        if host is None:
            self._later(20 * MILLISECOND, self._back_up)
            return
        self._cluster.back_up(host)
        self._later(int(self._random.random() * 600) * MILLISECOND, self._restore, host)

    def _restore(self, host: RaftHost) -> None:
        if not self._cluster.restore(host):
            self._later(20 * MILLISECOND, self._restore, host)

    def _leave_behind(self) -> None:
        """Isolate a follower until it needs a snapshot, then connect it again."""
        leader = self._cluster.leader
        host = self._one()
        if leader is None or host is None or host is leader:
            return
        self._world.network.isolate([host.number])
        self._propose(leader, min(3 * leader.snapshot_every, 30))
        self._later(int((0.2 + self._random.random()) * 150 * MILLISECOND), self._reconnect, host.number)


def _ignore(index: int | None) -> None:
    """Discard the result of a command that a fault has proposed."""

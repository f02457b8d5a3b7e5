"""A simulated Raft cluster with its clients, and an operator who changes its members.

Clients send numbered commands one after another. Without an answer, they try another node, as real clients
do. The checks compare the cluster with the answers that clients got. The operator replaces nodes whose disks
are lost, and adds and removes members, always through the leader.

Invariant: the operator never wipes a disk unless a majority of the voters keeps theirs. No consensus protocol
survives the loss of a majority.
"""

from __future__ import annotations

from dataclasses import dataclass

from liftbridge.core.metadata.revision import RANDOM_BITS, DataDirectoryRevision
from liftbridge.core.raft import NodeId, RaftMembership, RaftNodeOptions, RaftStateSnapshot, SnapshotMeta
from raft_simulator.checks import RaftInvariantChecker
from raft_simulator.disk import Files
from raft_simulator.host import RaftHost
from raft_simulator.machine import ChecksumStateMachine, command
from raft_simulator.scheduler import MILLISECOND
from raft_simulator.world import SimulatedWorld

_READ_INTERVAL = 40 * MILLISECOND  # on average
_REQUEST_TIMEOUT = 300 * MILLISECOND  # until a client tries another host


@dataclass
class _RaftClient:
    """A simulated client that proposes one command at a time.

    `number` identifies the current command and `tries` counts its attempts. `attempt` counts over all
    commands, so that late responses can be ignored.
    """

    name: int
    number: int = 0
    attempt: int = 0
    tries: int = 0


class RaftCluster:
    """The hosts, clients and operator of a simulated Raft cluster.

    Attributes:
        hosts: all machines, including spare ones that run no Raft node.
        operations: how many commands and reads clients have begun.
        acked: how many commands were acked.
        proposing: whether clients begin new commands.
        wiped: nodes whose disks are gone, until they are removed from the members.
        revisions: the latest data directory revision of each host, which reveals a restore from backup.
        copies: backups of the disks of hosts, with their nodes and revisions.
    """

    def __init__(
        self,
        world: SimulatedWorld,
        *,
        voters: int,
        spare: int,
        options: RaftNodeOptions,
        snapshot_every: int,
        clients: int,
        pause: int,
        power: bool,
    ) -> None:
        """Start `voters` members and `spare` idle hosts. Clients wait up to `pause` µs between commands."""
        self.world = world
        self.checks = RaftInvariantChecker(world, power=power)
        self.operations = 0
        self.acked = 0
        self.proposing = True
        self.wiped: set[NodeId] = set()
        self.revisions: dict[int, int] = {}
        self.copies: dict[int, tuple[NodeId, int, Files]] = {}
        self._pause = pause
        self._places: dict[NodeId, int] = {}
        self.hosts = [
            RaftHost(world, self.checks, options, snapshot_every, self._places.get)
            for _ in range(voters + spare)
        ]
        members = RaftMembership(frozenset((number + 1) * 100 + 1 for number in range(voters)))
        machine = ChecksumStateMachine()
        machine.index = machine.term = 1
        self.checks.bootstrap(1, 1, machine.chain)
        first = RaftStateSnapshot(SnapshotMeta(1, 1, members), machine.state())
        for host in self.hosts[:voters]:
            self._found(host, first)
        for name in range(1, clients + 1):
            client = _RaftClient(name)
            world.scheduler.after(self._random_below(pause), self._next, client)
        world.scheduler.after(_READ_INTERVAL, self._reading)

    def _found(self, host: RaftHost, snapshot: RaftStateSnapshot | None) -> None:
        host.found(snapshot)
        assert host.node is not None
        self._places[host.node] = host.number

    def _random_below(self, most: int) -> int:
        return int(self.world.random.random() * most)

    # ---- nodes ----

    @property
    def leader(self) -> RaftHost | None:
        """The running leader of the newest term, if there is one."""
        leaders = [host for host in self.hosts if host.core is not None and host.core.is_leader]
        return max(leaders, key=lambda host: host.core.term if host.core else 0, default=None)

    @property
    def members(self) -> RaftMembership:
        """The members according to the newest leader, or else to the node with the newest log."""
        cores = [host.core for host in self.hosts if host.core is not None]
        if not cores:
            return RaftMembership()
        return max(cores, key=lambda core: (core.is_leader, core.log.last_term, core.log.last_index)).members

    def host_of(self, node: NodeId) -> RaftHost | None:
        """Return the host of a node, unless its disk is gone."""
        number = self._places.get(node)
        if number is None or self.hosts[number].node != node:
            return None
        return self.hosts[number]

    # ---- clients ----

    def _next(self, client: _RaftClient) -> None:
        if self.proposing:
            self.operations += 1
            client.number += 1
            client.tries = 0
            self._try(client, client.number)
        else:
            self.world.scheduler.after(self._pause, self._next, client)

    def _try(self, client: _RaftClient, number: int) -> None:
        """Propose a command to a host that believes it is the leader, or else to any host."""
        client.attempt += 1
        client.tries += 1
        attempt = client.attempt

        def on_answer(index: int | None) -> None:
            if attempt != client.attempt:
                return
            client.attempt += 1
            if index is None:
                self.world.scheduler.after(
                    self._random_below(50 * MILLISECOND), self._retry, client, client.attempt
                )
                return
            self.checks.ack(client.name, number, index)
            self.acked += 1
            self.world.log_event("ack", f"{client.name}:{number}", index)
            self.world.scheduler.after(self._random_below(self._pause), self._next, client)

        random = self.world.random
        leaders = [host for host in self.hosts if host.core is not None and host.core.is_leader]
        host = random.choice(leaders or self.hosts)
        proposed = host.propose(command(client.name, number), on_answer)
        timeout = _REQUEST_TIMEOUT if proposed else self._random_below(40 * MILLISECOND)
        if attempt == client.attempt:
            self.world.scheduler.after(timeout, self._retry, client, attempt)

    def _retry(self, client: _RaftClient, attempt: int) -> None:
        if attempt != client.attempt:
            return
        if client.tries > 8 and self.world.random.random() < 0.3:
            client.attempt += 1  # given up; the command may have been applied or not
            self._next(client)
        else:
            self._try(client, client.number)

    def _reading(self) -> None:
        self.read()
        self.world.scheduler.after(self._random_below(2 * _READ_INTERVAL), self._reading)

    def read(self) -> None:
        """Read from every host that believes that it leads."""
        self.operations += 1
        for host in self.hosts:
            if host.core is not None and host.core.is_leader:
                host.read(self.checks.committed_to)

    # ---- operator ----

    def change(self, what: str, node: NodeId) -> None:
        """Ask every self-declared leader to `add`, `promote`, `demote` or `remove` a node."""
        if what in ("demote", "remove") and self.wiped and node not in self.wiped:
            # Wiped nodes must be removed first, since a majority may need every healthy node until then.
            return
        for host in self.hosts:
            core = host.core
            if core is None or host.stopped or not core.is_leader:
                continue
            if what == "add":
                result = core.add_learner(node)
            elif what == "promote":
                result = core.promote(node)
            elif what == "demote":
                result = core.demote(node)
            else:
                result = core.remove(node)
            self.world.log_event("members", host.number, what, node, result)
            host.work()

    def join(self, host: RaftHost) -> None:
        """Create a new node on an idle host. `repair_membership` later adds it to the members."""
        if host.runs:
            return
        self._found(host, None)

    def may_lose(self, node: NodeId) -> bool:
        """Return whether a node's disk may be wiped.

        A majority of the voters must keep their disks, in every membership that a running node uses.
        """
        gone = self.wiped | {node}
        for host in self.hosts:
            if host.core is not None:
                voters = host.core.members.voters
                if voters and len(voters - gone) < len(voters) // 2 + 1:
                    return False
        return True

    def wipe(self, host: RaftHost) -> bool:
        """Replace the disk of a host, which becomes a new node. Return False if that is not safe now."""
        node = host.node
        if (
            node is None
            or not self.may_lose(node)
            or any(other.core is None for other in self.hosts if other.node)
        ):
            return False
        self.world.log_event("wipe", host.number, node)
        host.kill()
        self.wiped.add(node)
        self._found(host, None)
        return True

    def back_up(self, host: RaftHost) -> None:
        """Back up a host's disk, then advance its data directory revision so that the backup is outdated."""
        if host.node is None or host.core is None:
            return
        revision = DataDirectoryRevision(self.revisions.get(host.number, 0))
        self.copies[host.number] = host.node, revision.own, host.disk.copy()
        revision.issue(revision.next_revision(self.world.random.getrandbits(RANDOM_BITS)))
        self.revisions[host.number] = revision.own

    def restore(self, host: RaftHost) -> bool:
        """Restart a host from its backup. Return False if that is not safe yet.

        A node that detects that its data is outdated rejoins as a new node.
        """
        node, stored, copy = self.copies[host.number]
        if node != host.node:
            return True
        if not self.may_lose(node) or any(other.core is None for other in self.hosts if other.node):
            return False
        self.world.log_event("restore", host.number, node)
        host.kill()
        host.disk.restore(copy)
        revision = DataDirectoryRevision(stored)
        revision.compare(self.revisions[host.number])
        if revision.newer:
            self.wiped.add(node)
            self._found(host, None)
        else:
            host.start()
        return True

    def repair_membership(self) -> None:
        """Repair the members by one step: remove nodes without a disk, add new nodes, or promote learners."""
        leader = self.leader
        if leader is None or leader.core is None:
            return
        members = leader.core.members
        self.wiped &= {
            node for host in self.hosts if host.core for node in host.core.members.all
        } | members.all
        for node in sorted(self.wiped & members.all):
            self.change("remove", node)
            return
        for host in self.hosts:
            if host.node is not None and host.core is not None and host.node not in members.all:
                if host.core.removed:
                    host.kill()  # it was removed; only a new node can join again
                    self._found(host, None)
                self.change("add", host.node)
                return
        for node in sorted(members.learners):
            self.change("promote", node)
            return

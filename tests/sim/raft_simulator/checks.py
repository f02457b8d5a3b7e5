"""The properties that are checked at each step of a simulated Raft cluster.

There are two kinds. The first are the properties of the Raft paper, over all nodes and restarts: one leader
per term, log matching, leader completeness, state machine safety, and no loss of an acked command. A bug
violates these only when several faults coincide. The second kind therefore checks each claim of a node
against its evidence: a vote or an ack against the sender's disk, a commit index against the disks of a
majority, and a leader's view of a follower against the follower's replies in that term. These checks catch a
bug at its first effect.

The checks can see all disks and all messages, which no real node can.

Invariant: the checks never change what a node does.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from liftbridge.core.raft import (
    AppendEntriesReply,
    AppendEntriesRequest,
    EntryKind,
    NodeId,
    RaftHardState,
    RaftLogEntry,
    RaftMembership,
    RaftMessageBase,
    RaftNodeRole,
    RaftReadyBatch,
    RaftStateMachine,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
    decode_members,
)
from raft_simulator.host import RaftHost
from raft_simulator.machine import ChecksumStateMachine
from raft_simulator.storage import RaftStorage
from raft_simulator.world import InvariantViolation, SimulatedWorld


class PreviousRaftNodeState(NamedTuple):
    """The state of a Raft node just before it handles a message."""

    term: int
    vote: NodeId | None
    commit: int
    last: tuple[int, int]
    progress: tuple[int, int, bool] | None
    leads: bool
    has_leader: bool
    """Whether the node has received a message from its leader within the election timeout."""


class RaftInvariantChecker:
    """Checks that the messages and disks of all Raft nodes in a run are consistent.

    Attributes:
        power: whether a crash during a write may also be a power loss.
        committed_to: the highest index that any node has committed.
        acked: the index of each acked command, by client and command number.
        reads: the number of answered reads.
    """

    def __init__(self, world: SimulatedWorld, *, power: bool) -> None:
        self.power = power
        self.committed_to = 0
        self.acked: dict[tuple[int, int], int] = {}
        self.reads = 0
        self._world = world
        self._entries: dict[tuple[int, int], tuple[EntryKind, bytes, int]] = {}
        self._committed: dict[int, int] = {}  # index -> term of the committed entry
        self._committed_in: dict[int, int] = {}  # index -> term of the leader that committed the entry
        self._chains: dict[int, int] = {}  # index -> checksum of the state machine after the entry
        self._leaders: dict[int, NodeId] = {}  # term -> its leader
        self._starts: dict[int, int] = {}  # term -> index of the leader's first entry
        self._led_since: dict[int, int] = {}  # term -> tick of the election or last membership change
        # Term -> voter -> the candidate in its synced vote.
        self._ballots: dict[int, dict[NodeId, NodeId]] = {}
        # Every (index, term) that a node ever stored.
        self._ever_stored: dict[NodeId, set[tuple[int, int]]] = {}
        self._storages: dict[NodeId, RaftStorage] = {}
        # (term, leader, follower) -> the highest sequence number in the follower's replies.
        self._answers: dict[tuple[int, NodeId, NodeId], int] = {}
        self._acked_index: dict[tuple[int, NodeId], int] = {}  # (term, follower) -> highest acked index
        # Node -> its (term, commit index, whether it leads) at the last check.
        self._seen: dict[NodeId, tuple[int, int, bool]] = {}
        self._promoted_at: dict[NodeId, int] = {}  # node -> tick at which the leader promoted it

    def fail(self, what: str) -> None:
        raise InvariantViolation(what)

    # ---- start ----

    def bootstrap(self, index: int, term: int, chain: int) -> None:
        """Record the entry and the state that all nodes start with."""
        self.committed_to = index
        self._committed[index] = term
        self._chains[index] = chain
        self._entries[index, term] = (EntryKind.EMPTY, b"", 0)

    # ---- processes ----

    def started(self, host: RaftHost) -> None:
        """Check that a restarted core has exactly the state that is on its disk."""
        core = host.core
        storage = host.storage
        assert core is not None and storage is not None and host.node is not None
        if (core.term, core.vote) != (storage.durable.hard.term, storage.durable.hard.vote):
            self.fail(f"{host} starts in term {core.term}, but its disk has {storage.durable.hard}")
        self._seen[host.node] = (core.term, core.log.base_index, False)
        self.idle(host, core)
        if core.commit > self.committed_to:
            if core.members.voters != {host.node}:
                self.fail(f"{host} starts with commit index {core.commit}, beyond {self.committed_to}")
            self._agree(core)
        self.check_core(host, core)

    def durable(self, node: NodeId, storage: RaftStorage, records: Sequence[Any]) -> None:
        """Record what a disk has synced, and check that the node votes only once per term."""
        image = storage.durable
        self._storages[node] = storage
        for hard in (*(each for each in records if isinstance(each, RaftHardState)), image.hard):
            if hard.vote is None:
                continue
            first = self._ballots.setdefault(hard.term, {}).setdefault(node, hard.vote)
            if first != hard.vote:
                self.fail(f"node {node} votes for {hard.vote} in term {hard.term}, after one for {first}")
        had = self._ever_stored.setdefault(node, set())
        had.update((each.index, each.term) for each in records if isinstance(each, RaftLogEntry))
        had.add((image.base_index, image.base_term))
        if not records:  # at startup, the disk may hold records whose sync was never reported
            had.update(enumerate(image.terms, image.base_index + 1))

    def ticked(self, host: RaftHost, core: RaftStateMachine) -> None:
        """Check after a tick that a leader without answers from a majority has stepped down."""
        if not core.is_leader:
            return
        voters = core.members.voters
        if host.node not in voters and core.commit >= core.log.members_index:
            self.fail(f"{host} leads in term {core.term}, although its removal is committed")
        since = self._led_since.get(core.term, host.last_tick)
        timeout = 2 * core.options.election_ticks
        active = 0
        for voter in voters:
            last = max(host.last_messages.get(voter, 0), since, self._promoted_at.get(voter, 0))
            active += voter == host.node or host.last_tick - last <= timeout
        if active < len(voters) // 2 + 1:
            self.fail(
                f"{host} still leads term {core.term} without replies from a majority for {timeout} ticks"
            )

    # ---- messages ----

    def before(
        self, host: RaftHost, core: RaftStateMachine, message: RaftMessageBase
    ) -> PreviousRaftNodeState:
        """Return the state that `stepped` compares with."""
        progress = None
        leadership = core.leadership
        if (
            leadership is not None
            and isinstance(message, AppendEntriesReply | SnapshotReply)
            and (message.term, message.to_incarnation) == (core.term, core.incarnation)
        ):
            key = (core.term, core.node_id, message.source)
            self._answers[key] = max(self._answers.get(key, 0), message.sequence)
        if leadership is not None and (follower := leadership.progress.get(message.source)) is not None:
            progress = (follower.match, follower.next, follower.active)
        last = (core.log.last_term, core.log.last_index)
        has_leader = core.leader is not None and host.last_tick - host.led < core.options.election_ticks
        return PreviousRaftNodeState(
            core.term, core.vote, core.commit, last, progress, core.is_leader, has_leader
        )

    def stepped(
        self, host: RaftHost, core: RaftStateMachine, message: RaftMessageBase, before: PreviousRaftNodeState
    ) -> None:
        """Check that the message justifies each state change that the node made in handling it."""
        if core.term < before.term:
            self.fail(f"{host} goes back from term {before.term} to {core.term}")
        if message.target != host.node:
            if core.term != before.term or core.commit != before.commit:
                self.fail(f"{host} obeys a message for node {message.target}")
            return
        if isinstance(message, VoteRequest):
            self._voted(host, core, message, before)
            return
        if isinstance(message, AppendEntriesRequest | SnapshotChunk) and message.term == core.term:
            host.led = host.last_tick
        if core.term < message.term:
            self.fail(f"{host} stays in term {core.term} after a message of term {message.term}")
        if (
            core.term > before.term
            and message.term != core.term
            and not isinstance(message, VoteReply | TimeoutNow)
        ):
            self.fail(f"{host} goes to term {core.term} for a message of term {message.term}")
        if isinstance(message, AppendEntriesReply | SnapshotReply):
            self._replied(host, core, message, before)
        elif core.commit > before.commit:
            self._followed(host, core, message)
        elif isinstance(message, AppendEntriesRequest) and message.term == core.term and core.is_leader:
            self.fail(f"{host} and node {message.source} lead in term {core.term}")

    def _voted(
        self, host: RaftHost, core: RaftStateMachine, request: VoteRequest, before: PreviousRaftNodeState
    ) -> None:
        voted = core.vote is not None and (core.term, core.vote) != (before.term, before.vote)
        if not voted or core.vote == host.node:
            return
        if request.pre or core.vote != request.source or core.term != request.term:
            self.fail(f"{host} votes for {core.vote} in term {core.term} at {request}")
        if before.has_leader and not request.forced:
            self.fail(f"{host} hears its leader and votes for node {request.source} in term {core.term}")
        if core.term == before.term and before.vote is not None:
            self.fail(f"{host} votes twice in term {core.term}, for {before.vote} and {core.vote}")
        if (request.last_term, request.last_index) < before.last:
            self.fail(f"{host} votes for an older log than its own {before.last}: {request}")

    def _replied(
        self,
        host: RaftHost,
        core: RaftStateMachine,
        reply: AppendEntriesReply | SnapshotReply,
        before: PreviousRaftNodeState,
    ) -> None:
        leadership = core.leadership
        progress = None if leadership is None else leadership.progress.get(reply.source)
        if progress is None or not before.leads:
            return
        if progress.next <= progress.match:
            self.fail(f"{host} resends entries that node {reply.source} already has: {progress}")
        foreign = reply.to_incarnation != core.incarnation or reply.term != core.term
        if foreign and before.progress != (progress.match, progress.next, progress.active):
            self.fail(f"{host} accepts a reply addressed to another incarnation or term: {reply}")
        if before.progress is not None and progress.match < before.progress[0]:
            self.fail(f"{host} has lowered the match index of node {reply.source}")
        said = self._acked_index.get((core.term, reply.source), 0)
        if progress.match > said:
            self.fail(
                f"{host} has for node {reply.source} the match index {progress.match} in term {core.term}, "
                f"but that node has only acked {said}"
            )

    def _followed(self, host: RaftHost, core: RaftStateMachine, message: RaftMessageBase) -> None:
        """Check that a follower commits only as far as the message proves that the logs match."""
        if isinstance(message, AppendEntriesRequest):
            proven = message.prev_index + len(message.entries)
        elif isinstance(message, SnapshotChunk):
            proven = message.meta.index
        else:
            proven = 0
        if core.commit > proven:
            self.fail(
                f"{host} commits {core.commit} on a message that only proves a match up to {proven}: "
                f"{message}"
            )

    def sent(self, host: RaftHost, message: RaftMessageBase) -> None:
        """Check that everything a message promises is on its sender's disk."""
        assert host.storage is not None
        disk = host.storage.durable
        if message.term > disk.hard.term:
            self.fail(f"{host} sends term {message.term}, but its disk has {disk.hard.term}: {message}")
        if isinstance(message, VoteReply):
            ballots = self._ballots.get(message.term, {})
            if message.granted and not message.pre and ballots.get(message.source) != message.target:
                self.fail(f"{host} grants a vote that is not on its disk: {message}, {disk.hard}")
        elif isinstance(message, AppendEntriesReply):
            if message.accepted:
                self._acks(host, message, message.match)
        elif isinstance(message, SnapshotReply):
            if message.installed:
                self._acks(host, message, message.index)
        elif isinstance(message, AppendEntriesRequest):
            self._leads(host, message)
            self._appends(host, message)
        elif isinstance(message, SnapshotChunk):
            self._leads(host, message)
            if self._committed.get(message.meta.index) != message.meta.term:
                self.fail(f"{host} sends a snapshot of uncommitted entries: {message.meta}")

    def _leads(self, host: RaftHost, message: RaftMessageBase) -> None:
        if self._leaders.get(message.term) != host.node:
            self.fail(
                f"{host} leads in term {message.term}, as node {self._leaders.get(message.term)} does: "
                f"{message}"
            )

    def _acks(self, host: RaftHost, message: AppendEntriesReply | SnapshotReply, index: int) -> None:
        """Check that acked entries are on the disk, and are those of the leader."""
        assert host.storage is not None and host.node is not None
        disk = host.storage.durable
        leader_term = self._leader_term_at(message.term, index)
        if disk.hard.term == message.term:
            if index > disk.last_index:
                self.fail(f"{host} acks {index}, its disk ends at {disk.last_index}: {message}")
            term = disk.term_at(index)
            if index and None not in (term, leader_term) and term != leader_term:
                self.fail(
                    f"{host} acks {index} with an entry of term {term}, the leader's is of {leader_term}"
                )
        elif index and leader_term is not None and (index, leader_term) not in self._ever_stored[host.node]:
            # A newer leader may have replaced the entry since, but the disk must have had it.
            self.fail(f"{host} acks {index}, which its disk never had: {message}")
        key = (message.term, host.node)
        self._acked_index[key] = max(self._acked_index.get(key, 0), index)

    def _leader_term_at(self, term: int, index: int) -> int | None:
        """Return the term of the entry at `index` in the log of the leader of `term`, if still known."""
        storage = self._storages.get(self._leaders.get(term, 0))
        return None if storage is None or storage.view.hard.term != term else storage.view.term_at(index)

    def _appends(self, host: RaftHost, message: AppendEntriesRequest) -> None:
        if message.commit > self.committed_to:
            self.fail(f"{host} announces commit index {message.commit}, beyond {self.committed_to}")
        before = message.prev_term
        for index, entry in enumerate(message.entries, message.prev_index + 1):
            if entry.index != index or entry.term < before:
                self.fail(f"{host} sends entries out of order: {message}")
            before = entry.term

    # ---- cores ----

    def on_ready(self, host: RaftHost, core: RaftStateMachine, ready: RaftReadyBatch) -> None:
        """Check log matching: entries with equal index and term have the same content and predecessor."""
        assert host.storage is not None
        view = host.storage.view
        entries = ready.entries
        if not entries:
            return
        first = entries[0]
        if first.index <= view.last_index and ready.snapshot is None:
            there = view.term_at(first.index)
            if there == first.term:
                self.fail(f"{host} truncates at {first.index}, where nothing conflicts")
            if there == self._committed.get(first.index):
                self.fail(f"{host} rewrites entry {first.index}, which is committed")
        before = core.log.term_at(first.index - 1)
        at, members = next(
            (known for known in reversed(view.members) if known[0] < first.index), (0, RaftMembership())
        )
        for entry in entries:
            known = self._entries.setdefault((entry.index, entry.term), (entry.kind, entry.data, before or 0))
            if known != (entry.kind, entry.data, before or 0) and before is not None:
                self.fail(
                    f"two entries {entry.index} of term {entry.term}: {known} and {entry} after term {before}"
                )
            before = entry.term
            if entry.kind is EntryKind.MEMBERS:
                new = decode_members(entry.data)
                if core.is_leader and entry.term == core.term:
                    self._changes(host, core, entry, at, members, new)
                at = entry.index
                members = new

    def _changes(
        self,
        host: RaftHost,
        core: RaftStateMachine,
        entry: RaftLogEntry,
        at: int,
        old: RaftMembership,
        new: RaftMembership,
    ) -> None:
        """Check that a leader changes one voter at a time, and only after the last change is committed."""
        commit = self._seen[host.node or 0][1]
        if at > commit:
            self.fail(f"{host} changes members at {entry.index}, and the change at {at} is not committed")
        if commit < self._starts.get(core.term, 0):
            self.fail(f"{host} changes members at {entry.index} before its term has committed anything")
        if len(old.voters ^ new.voters) > 1:
            self.fail(f"{host} changes more than one voter, {sorted(old.voters)} to {sorted(new.voters)}")
        for node in new.voters - old.voters:
            said = self._acked_index.get((core.term, node), 0)
            if said + core.options.promotion_lag < entry.index - 1:
                self.fail(f"{host} promotes node {node} at {entry.index}, which has only acked {said}")
            self._promoted_at[node] = host.last_tick
        # A membership change restarts the leader's check-quorum timeout.
        self._led_since[core.term] = host.last_tick

    def check_core(self, host: RaftHost, core: RaftStateMachine) -> None:
        """Check a core after anything that may have changed it."""
        node = core.node_id
        now = (core.term, core.commit, core.role is RaftNodeRole.LEADER)
        before = self._seen[node]
        if now == before:
            return
        self._seen[node] = now
        if now[2] and not (before[2] and before[0] == now[0]):
            self._elected(host, core)
        if core.commit != before[1]:
            if core.commit < before[1]:
                self.fail(f"{host} lowers its commit index from {before[1]} to {core.commit}")
            self._commits(host, core, before)

    def _elected(self, host: RaftHost, core: RaftStateMachine) -> None:
        term = core.term
        node = core.node_id
        first = self._leaders.setdefault(term, node)
        self._world.log_event("leader", host.number, node, term)
        if first != node:
            self.fail(f"two leaders in term {term}: {first} and {node}")
        if term in self._starts:
            self.fail(f"{host} leads twice in term {term}")
        voters = core.members.voters
        votes = sum(self._ballots.get(term, {}).get(voter) == node for voter in voters)
        if votes < len(voters) // 2 + 1:
            self.fail(f"{host} leads in term {term} with {votes} votes of {len(voters)} on disks")
        log = core.log
        committed = self.committed_to
        # Skip entries that were committed in this term or a later one.
        while self._committed_in.get(committed, 0) >= term:
            committed -= 1
        if log.base_index < committed and log.term_at(committed) != self._committed[committed]:
            self.fail(f"{host} leads in term {term} without entry {committed}, which is committed")
        newest = log.after(log.last_index - 1) if log.last_index > log.base_index else ()
        if not newest or newest[0].term != term or newest[0].kind is not EntryKind.EMPTY:
            self.fail(f"{host} leads in term {term} without appending an entry of that term")
        self._starts[term] = log.last_index
        self._led_since[term] = host.last_tick
        self._promoted_at.clear()

    def _commits(self, host: RaftHost, core: RaftStateMachine, seen: tuple[int, int, bool]) -> None:
        before = seen[1]
        log = core.log
        commit = core.commit
        term = log.term_at(commit)
        # A leader steps down as soon as it commits its own removal, so its previous role counts too.
        if (core.is_leader or seen == (core.term, before, True)) and commit > self.committed_to:
            if term != core.term:
                self.fail(f"{host} commits {commit} of term {term} in term {core.term} by counting")
            voters = core.members.voters
            having = sum((commit, term) in self._ever_stored.get(voter, ()) for voter in voters)
            if having < len(voters) // 2 + 1:
                self.fail(f"{host} commits {commit}, which {having} of {len(voters)} voters have on disk")
            self._agree(core)
        if commit > self.committed_to:
            self.fail(f"{host} commits {commit}, but leaders have only committed {self.committed_to}")
        for index in range(max(before, log.base_index) + 1, commit + 1):
            if log.term_at(index) != self._committed[index]:
                self.fail(
                    f"{host} commits {index} of term {log.term_at(index)}, "
                    f"but the committed entry has term {self._committed[index]}"
                )

    def _agree(self, core: RaftStateMachine) -> None:
        """Add the entries that a core has newly committed to the global committed log."""
        for index in range(self.committed_to + 1, core.commit + 1):
            term = core.log.term_at(index)
            assert term is not None
            self._committed[index] = term
            self._committed_in[index] = core.term
        self.committed_to = core.commit

    def idle(self, host: RaftHost, core: RaftStateMachine) -> None:
        """Check that an idle core has handed its whole log, membership and hard state to the storage."""
        assert host.storage is not None
        view = host.storage.view
        log = core.log
        if (log.last_index, log.last_term) != (view.last_index, view.last_term):
            self.fail(
                f"{host} has a log up to {log.last_index} of term {log.last_term}, "
                f"on its disk it ends with {view.last_index} of term {view.last_term}"
            )
        at = view.members[-1][0]
        # Core and storage both drop the entries that a snapshot covers, but not at the same time.
        moved = at != log.members_index and min(at, log.members_index) > max(view.base_index, log.base_index)
        if moved or view.members[-1][1] != log.members:
            self.fail(f"{host} uses {log.members} from {log.members_index}, but stores {view.members[-1]}")
        if (view.hard.term, view.hard.vote) != (core.term, core.vote):
            self.fail(f"{host} is in term {core.term} voting for {core.vote}, its disk gets {view.hard}")

    def applies(self, host: RaftHost, core: RaftStateMachine, entry: RaftLogEntry) -> None:
        """Check that the entry about to be applied is committed, next in order, and on the node's disk."""
        assert host.storage is not None
        if entry.index != host.machine.index + 1:
            self.fail(f"{host} applies {entry.index} after {host.machine.index}")
        if self._committed.get(entry.index) != entry.term:
            self.fail(f"{host} applies {entry}, committed is term {self._committed.get(entry.index)}")
        known = self._entries[entry.index, entry.term]
        if known[:2] != (entry.kind, entry.data):
            self.fail(f"{host} applies {entry}, others have {known}")
        disk = host.storage.durable
        if disk.base_index < entry.index and disk.term_at(entry.index) != entry.term:
            self.fail(f"{host} applies {entry.index}, which its disk does not have")

    def applied(self, host: RaftHost) -> None:
        """Check that the state machine has the same state as all others had at this entry."""
        machine = host.machine
        assert isinstance(machine, ChecksumStateMachine)
        if self._chains.setdefault(machine.index, machine.chain) != machine.chain:
            self.fail(f"{host} differs from the other state machines at index {machine.index}")

    # ---- clients ----

    def ack(self, client: int, number: int, index: int) -> None:
        """Record the ack of a client's command, and check that its entry is committed."""
        if index > self.committed_to:
            self.fail(f"command {client}:{number} was acked at {index}, committed is {self.committed_to}")
        self.acked.setdefault((client, number), index)

    def answered(self, host: RaftHost, core: RaftStateMachine, read: Any, index: int) -> None:
        """Check that a linearizable read sees all earlier commits, and that a majority has confirmed it."""
        if index < read.floor:
            self.fail(f"{host} serves a read at {index}, but {read.floor} was committed before the read")
        self.reads += 1
        voters = core.members.voters
        confirmed = sum(
            voter == host.node or self._answers.get((core.term, core.node_id, voter), 0) > read.sequence
            for voter in voters
        )
        if confirmed < len(voters) // 2 + 1:
            self.fail(f"{host} answers a read that {confirmed} of {len(voters)} voters have confirmed")

    def kept(self, host: RaftHost) -> None:
        """Check at the end of a run that a state machine contains every acked command."""
        assert isinstance(host.machine, ChecksumStateMachine)
        for (client, number), index in self.acked.items():
            if host.machine.numbers.get(client, 0) < number:
                self.fail(f"command {client}:{number}, acked at {index}, is missing from {host}")

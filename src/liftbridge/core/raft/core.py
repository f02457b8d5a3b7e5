"""The Raft state machine of one node: takes messages, ticks and proposals, and returns what to do.

It follows Raft (Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm", 2014, and
Ongaro's thesis), with the interface of etcd's implementation. The core does no I/O. The caller feeds `tick`,
`step` and `propose`, takes a `RaftReadyBatch` and carries it out, and reports with `persisted` what is on the
disk. It may take further `RaftReadyBatch` batches while a write is in progress, so a leader replicates
entries while it stores them.

The core has no clock and no randomness: time is counted in ticks, and `jitter` is an argument.

Invariants, each covered by a test:

- A message that depends on stored state waits for the disk: a vote, a new term, an acknowledged entry. A node
  counts its own vote and its own entries only when they are on its disk.
- A node votes once in a term, and never for a log that is older than its own.
- A leader never changes or removes entries of its own log. A follower removes entries only from the first one
  that differs from the leader's, and never a committed one.
- An entry is committed when a majority has it on disk and it has the leader's own term. Then all earlier
  entries are committed too.
- A follower adopts the commit index only as far as the message proves that both logs are equal.
- Applied entries are committed, and on the disk of this node.
- Members change one at a time, after an entry of the leader's own term was committed.

This module has the rules for all nodes, followers and candidates. `leader.py` has the rules for leaders.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from liftbridge.core.raft import quorum
from liftbridge.core.raft.entries import InMemoryRaftLog
from liftbridge.core.raft.invariant import InvariantError
from liftbridge.core.raft.leader import Change, RaftLeaderState
from liftbridge.core.raft.messages import (
    AppendEntriesReply,
    AppendEntriesRequest,
    EntryKind,
    NodeId,
    RaftHardState,
    RaftLogEntry,
    RaftMembership,
    RaftMessageBase,
    RaftStateSnapshot,
    RemovalNotice,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from liftbridge.core.raft.options import RaftNodeOptions
from liftbridge.core.raft.ready import (
    MembershipRefusal,
    PendingWrite,
    RaftNodeRole,
    RaftReadyBatch,
    StoredRaftState,
)
from liftbridge.core.raft.snapshot_receiver import SnapshotReceiver


class RaftStateMachine:
    """The Raft state machine of one node.

    Attributes:
        incarnation: a random number that identifies this run of the process.
        leader: the leader of the current term; None if unknown.
        snapshot_too_large: the size of a snapshot that the leader offers but that exceeds this node's limit,
            so that the node cannot catch up; 0 for none.
        log: the entries in memory; read only.
        sequence: the sequence number of the last message sent to a follower.
    """

    def __init__(
        self,
        node_id: NodeId,
        incarnation: int,
        stored: StoredRaftState,
        options: RaftNodeOptions,
        jitter: int,
        applied: int = 0,
    ) -> None:
        """Start as a follower with the stored state.

        `jitter` is a random number for the first election timeout. `applied` is the index of the newest entry
        that the state machine has applied, if that is beyond the snapshot.
        """
        assert node_id > 0
        self.node_id = node_id
        self.incarnation = incarnation
        self.options = options
        self.role = RaftNodeRole.FOLLOWER
        self.leader: NodeId | None = None
        self.snapshot_too_large = 0
        self._removed_at = -1
        snapshot = stored.snapshot
        self.log = InMemoryRaftLog(None if snapshot is None else snapshot.meta, stored.entries)
        self._snapshot = snapshot
        self._hard = stored.hard_state
        if self._hard.term < self.log.last_term:
            raise InvariantError(
                "the stored Raft term is lower than the term of the last log entry: "
                f"the disk has term {self._hard.term} and an entry of {self.log.last_term}"
            )
        # The state last handed to the caller for writing, and the state confirmed to be on disk.
        self._hard_handed = self._hard_persisted = self._hard
        self._entries_handed = self.log.last_index
        self._pending: list[PendingWrite] = []
        self._token = 0
        self._applied = max(self.log.base_index, applied)  # the last entry handed to the caller to apply
        self.log.commit = max(self.log.commit, applied, stored.committed)
        if self.log.members.voters == {node_id}:
            # A sole voter is a majority by itself, so every entry on its disk is committed.
            self.log.commit = self.log.last_index
        self._installing: RaftStateSnapshot | None = None
        self._install_handed = True
        self._incoming = SnapshotReceiver()
        self._messages: list[RaftMessageBase] = []
        self._after_write: list[RaftMessageBase] = []
        self._reads: list[tuple[object, int]] = []
        self._unanswered: list[object] = []
        self._elapsed = 0
        self._timeout = 0
        self._jitter = jitter
        self._ballot = 0
        self.sequence = 0
        self._granted: set[NodeId] = set()
        self._refused: set[NodeId] = set()
        self._lead: RaftLeaderState | None = None
        self._reset_timer()

    # -- state -----------------------------------------------------------------------------------------

    @property
    def term(self) -> int:
        return self._hard.term

    @property
    def vote(self) -> NodeId | None:
        """The node that this node has voted for in the current term."""
        return self._hard.vote

    @property
    def commit(self) -> int:
        """Index of the newest known committed entry."""
        return self.log.commit

    @property
    def members(self) -> RaftMembership:
        """The members, according to the newest entry that changes them."""
        return self.log.members

    @property
    def removed(self) -> bool:
        """Whether a leader has reported that this node was removed, and no newer entry adds it again."""
        return self._removed_at >= self.log.members_index

    @property
    def is_leader(self) -> bool:
        return self.role is RaftNodeRole.LEADER

    @property
    def leads_durably(self) -> bool:
        """Whether this node leads and has committed an entry of its term, and so knows all commits."""
        return self._lead is not None and self._lead.established

    @property
    def leadership(self) -> RaftLeaderState | None:
        """The state of the leader; read only."""
        return self._lead

    @property
    def snapshot(self) -> RaftStateSnapshot | None:
        """The newest snapshot that is available for sending to followers."""
        return self._snapshot

    # -- inputs ----------------------------------------------------------------------------------------

    def tick(self, jitter: int) -> None:
        """Advance the time by one tick. `jitter`: a random number for the next timeouts."""
        self._jitter = jitter
        self._elapsed += 1
        if self._lead is not None:
            self._lead.tick()
            if self._lead.lost:
                self._follow(self.term, None)
        elif self._elapsed >= self._timeout:
            self._reset_timer()
            self.leader = None  # a node refuses votes while it has a leader, so forget a silent one
            if self._may_campaign:
                self._campaign(pre=True)

    def campaign(self) -> None:
        """Start an election without waiting for the timeout. Used by single-voter clusters and by tests."""
        if self._lead is None and self._may_campaign:
            self._campaign(pre=True)

    def step(self, message: RaftMessageBase) -> None:
        """Handle a message from another node. Messages for other nodes are ignored."""
        if message.target != self.node_id or message.source == self.node_id:
            return
        if isinstance(message, VoteRequest):
            self._on_vote_request(message)
            return
        if message.term > self.term:
            self._follow(message.term, None)
        if isinstance(message, AppendEntriesRequest | SnapshotChunk):
            self._on_leader(message)
        elif isinstance(message, RemovalNotice):
            self._on_removed(message)
        elif message.term != self.term:
            return
        elif isinstance(message, VoteReply):
            self._on_vote_reply(message)
        elif isinstance(message, AppendEntriesReply | SnapshotReply):
            if self._lead is not None and message.to_incarnation == self.incarnation:
                self._lead.on_reply(message)
                self._step_down_if_removed()
        elif isinstance(message, TimeoutNow) and self._may_campaign and self._lead is None:
            self._reset_timer()
            self._campaign(pre=False, forced=True)

    def propose(self, data: Iterable[bytes]) -> int | None:
        """Append commands for the state machine.

        Returns the index of the first one, or None if this node does not lead or is transferring its
        leadership.
        """
        if self._lead is None or self._lead.successor is not None:
            return None
        first = self.log.last_index + 1
        self._lead.append((EntryKind.COMMAND, each) for each in data)
        return first

    def add_learner(self, node: NodeId) -> int | MembershipRefusal:
        """Add a learner. Returns the index of the entry, or the reason for a refusal."""
        if not 0 < node < 1 << 64:
            raise ValueError(f"{node} is not the id of a node: a number from 1 to 2**64 - 1")
        return self._change_members(lambda lead: lead.with_learner(node))

    def promote(self, node: NodeId) -> int | MembershipRefusal:
        """Make a learner a voter. Returns the index of the entry, or the reason for a refusal."""
        return self._change_members(lambda lead: lead.with_voter(node))

    def demote(self, node: NodeId) -> int | MembershipRefusal:
        """Make a voter a learner. Returns the index of the entry, or the reason for a refusal."""
        return self._change_members(lambda lead: lead.demoted(node))

    def remove(self, node: NodeId) -> int | MembershipRefusal:
        """Remove a member. Returns the index of the entry, or the reason for a refusal."""
        return self._change_members(lambda lead: lead.without(node))

    def transfer(self, node: NodeId) -> bool:
        """Start transferring the leadership to the voter `node`, and return whether that was possible.

        Proposals are refused until the voter leads, or an election timeout has passed.
        """
        return self._lead is not None and self._lead.transfer(node)

    def read_index(self, context: object) -> bool:
        """Request a linearizable read, whose index will appear in `RaftReadyBatch.reads`.

        Return whether the request was accepted. That requires a leader that has committed an entry of its
        term and has fewer than `RaftNodeOptions.max_reads` pending reads. If the node stops leading, the
        context appears in `RaftReadyBatch.unanswered` instead.
        """
        if self._lead is None or not self._lead.read(context):
            return False
        self._step_down_if_removed()
        return True

    def compact(self, snapshot: RaftStateSnapshot) -> None:
        """Drop the entries covered by a snapshot that the state machine has stored.

        A snapshot older than one installed by the leader in the meantime is ignored. Raises InvariantError if
        the snapshot does not follow an applied entry of the log.
        """
        index = snapshot.meta.index
        term = snapshot.meta.term
        if index < self.log.base_index:
            return
        if index > self._applied or self.log.term_at(index) != term:
            raise InvariantError(
                "cannot compact the Raft log with "
                f"a snapshot of entry {index} of term {term}, which is not an applied entry"
            )
        self._snapshot = snapshot
        self.log.forget(snapshot.meta.index - self.options.retained_entries)

    # -- outputs ---------------------------------------------------------------------------------------

    @property
    def has_ready(self) -> bool:
        """Whether `ready` has anything to return."""
        return bool(
            self._messages
            or self._after_write
            or self._reads
            or self._unanswered
            or self._hard != self._hard_handed
            or self._entries_handed < self.log.last_index
            or not self._install_handed
            or self._applied < self._applicable
        )

    def ready(self) -> RaftReadyBatch:
        """Return what has to be done now. Each token must be passed to `persisted`, in order."""
        self._token += 1
        hard = None if self._hard == self._hard_handed else self._hard
        snapshot = None if self._install_handed else self._installing
        entries = self.log.after(max(self._entries_handed, self.log.base_index))
        self._pending.append(PendingWrite(self._token, self._hard, self.log.last_index, snapshot))
        self._hard_handed = self._hard
        self._entries_handed = self.log.last_index
        self._install_handed = True
        committed: Sequence[RaftLogEntry] = ()
        if self._applied < self._applicable:
            committed = self.log.after(self._applied, self._applicable - self._applied)
            self._applied = self._applicable
        ready = RaftReadyBatch(
            token=self._token,
            messages=self._messages,
            snapshot=snapshot,
            hard_state=hard,
            entries=entries,
            later=self._after_write,
            committed=committed,
            reads=self._reads,
            unanswered=self._unanswered,
        )
        self._messages = []
        self._after_write = []
        self._reads = []
        self._unanswered = []
        return ready

    def persisted(self, token: int) -> None:
        """Record that everything that the `RaftReadyBatch` with this token asked to store is on disk.

        Raises InvariantError for a token out of order.
        """
        if not self._pending or self._pending[0].token != token:
            raise InvariantError(f"Ready {token} was reported as persisted out of order")
        pending = self._pending.pop(0)
        hard = pending.hard
        snapshot = pending.snapshot
        self._hard_persisted = hard
        if snapshot is not None and self._installing is snapshot:
            self._installing = None
            self._snapshot = snapshot
            self._applied = snapshot.meta.index
            self.log.persisted = max(self.log.persisted, snapshot.meta.index)
        if self._installing is None:
            self.log.persisted = max(self.log.persisted, pending.last)
        if self.role is RaftNodeRole.CANDIDATE and hard == self._hard:
            self._count_vote(self.node_id, granted=True)
        if self._lead is not None:
            self._lead.own_progress()
            self._step_down_if_removed()

    @property
    def _applicable(self) -> int:
        """The index up to which entries may be applied."""
        return self._applied if self._installing is not None else min(self.log.commit, self.log.persisted)

    # -- elections -------------------------------------------------------------------------------------

    @property
    def _may_campaign(self) -> bool:
        # A node may campaign until its own removal is committed. It may be the only node that has the removal
        # entry, in which case no other node could win an election.
        log = self.log
        votes = self.node_id in log.members.voters or self.node_id in log.members_before.voters
        return votes and not self.removed and self._installing is None

    def _campaign(self, *, pre: bool, forced: bool = False) -> None:
        """Request votes: in a pre-vote, or in a new term."""
        assert self._lead is None
        self._ballot += 1
        self._granted = set()
        self._refused = set()
        self.leader = None
        if pre:
            self.role = RaftNodeRole.PRE_CANDIDATE
        else:
            self.role = RaftNodeRole.CANDIDATE
            self._hard = RaftHardState(self.term + 1, self.node_id)
        for node in sorted(self.log.members.voters - {self.node_id}):
            self._after_write.append(
                VoteRequest(
                    *self.header(node),
                    pre=pre,
                    last_index=self.log.last_index,
                    last_term=self.log.last_term,
                    ballot=self._ballot,
                    forced=forced,
                )
            )
        if pre:
            self._count_vote(self.node_id, granted=True)  # a pre-vote need not be stored first

    def _on_vote_request(self, request: VoteRequest) -> None:
        # A node with a responsive leader does not help another node to replace it.
        if self._hears_leader and not request.forced:
            if self._lead is not None:
                self._lead.notify_if_removed(request.source)
            if request.term < self.term:
                self._refuse_vote(request)
            return
        if request.term > self.term:
            self._follow(request.term, None)
        newer = (request.last_term, request.last_index) >= (self.log.last_term, self.log.last_index)
        if request.pre:
            granted = newer and request.term == self.term
        else:
            granted = newer and request.term == self.term and self.vote in (None, request.source)
        if not granted:
            self._refuse_vote(request)
            return
        if not request.pre:
            self._hard = RaftHardState(self.term, request.source)
            self._reset_timer()
        self._after_write.append(self._vote_reply(request, granted=True))

    def _refuse_vote(self, request: VoteRequest) -> None:
        self._after_write.append(self._vote_reply(request, granted=False))

    def _vote_reply(self, request: VoteRequest, *, granted: bool) -> VoteReply:
        return VoteReply(
            *self.header(request.source),
            pre=request.pre,
            granted=granted,
            to_incarnation=request.incarnation,
            ballot=request.ballot,
        )

    @property
    def _hears_leader(self) -> bool:
        if self._lead is not None:
            return True
        return self.leader is not None and self._elapsed < self.options.election_ticks

    def _on_vote_reply(self, reply: VoteReply) -> None:
        if (reply.to_incarnation, reply.ballot) != (self.incarnation, self._ballot):
            return
        if self.role is (RaftNodeRole.PRE_CANDIDATE if reply.pre else RaftNodeRole.CANDIDATE):
            self._count_vote(reply.source, granted=reply.granted)

    def _count_vote(self, node: NodeId, *, granted: bool) -> None:
        (self._granted if granted else self._refused).add(node)
        voters = self.log.members.voters
        if quorum.decided(voters, self._granted):
            if self.role is RaftNodeRole.PRE_CANDIDATE:
                self._campaign(pre=False)
            elif self._hard_persisted == self._hard:
                self._become_leader()
        elif quorum.lost(voters, self._refused):
            self.role = RaftNodeRole.FOLLOWER

    def _become_leader(self) -> None:
        assert self.role is RaftNodeRole.CANDIDATE
        self.role = RaftNodeRole.LEADER
        self.leader = self.node_id
        self._lead = RaftLeaderState(self)
        self._lead.begin()
        self._step_down_if_removed()

    def _follow(self, term: int, leader: NodeId | None) -> None:
        """Become a follower. The term must not be older than the current one."""
        assert term >= self.term
        if term > self.term:
            self._hard = RaftHardState(term, None)
        if self._lead is not None:
            self._unanswered += self._lead.reads
            self._lead = None
            self._reset_timer()
        self.role = RaftNodeRole.FOLLOWER
        self.leader = leader

    def _step_down_if_removed(self) -> None:
        """Step down once this node's removal from the voters is committed."""
        outside = self.node_id not in self.log.members.voters
        if self._lead is not None and outside and self.log.commit >= self.log.members_index:
            self._lead.leave()
            self._follow(self.term, None)

    def _reset_timer(self) -> None:
        self._elapsed = 0
        self._timeout = self.options.election_ticks + self._jitter % self.options.election_ticks

    # -- followers -------------------------------------------------------------------------------------

    def _on_leader(self, message: AppendEntriesRequest | SnapshotChunk) -> None:
        """Handle a message that only the leader of a term sends."""
        if message.term < self.term:
            # The rejection carries the newer term, which makes the outdated leader step down.
            self._refuse_append(message)
            return
        if self._lead is not None:
            raise InvariantError(f"two leaders in term {self.term}: {self.node_id} and {message.source}")
        self._follow(message.term, message.source)
        self._reset_timer()
        if isinstance(message, AppendEntriesRequest):
            self._on_append(message)
        else:
            self._on_chunk(message)

    def _on_append(self, message: AppendEntriesRequest) -> None:
        log = self.log
        prev = message.prev_index
        entries = message.entries
        if prev < log.base_index:
            # Skip the entries that this node has compacted. They are committed, so they match the leader's.
            entries = entries[log.base_index - prev :]
        elif log.term_at(prev) != message.prev_term:
            self._refuse_append(message)
            return
        match = prev + len(message.entries)
        for at, entry in enumerate(entries):
            if log.term_at(entry.index) != entry.term:
                self._replace_from(entry.index, entries[at:])
                break
        log.commit = max(log.commit, min(message.commit, match))
        self._incoming.clear_up_to(log.commit)
        reply = self._append_reply(message, accepted=True, match=match)
        self._reply_when_stored(reply, match)

    def _replace_from(self, index: int, entries: Sequence[RaftLogEntry]) -> None:
        if index <= self.log.last_index:
            self.log.truncate(index)
            self._entries_handed = min(self._entries_handed, index - 1)
            for pending in self._pending:
                pending.last = min(pending.last, index - 1)
        self.log.append(entries)

    def _reply_when_stored(self, reply: AppendEntriesReply | SnapshotReply, match: int) -> None:
        stored = match <= self.log.persisted and self._hard == self._hard_persisted
        if stored and self._installing is None:
            self._messages.append(reply)
        else:
            self._after_write.append(reply)

    def _refuse_append(self, message: AppendEntriesRequest | SnapshotChunk) -> None:
        self._after_write.append(self._append_reply(message, accepted=False, match=0))

    def _append_reply(
        self, message: AppendEntriesRequest | SnapshotChunk, *, accepted: bool, match: int
    ) -> AppendEntriesReply:
        log = self.log
        prev = message.prev_index if isinstance(message, AppendEntriesRequest) else 0
        hint_index, hint_term = (0, 0) if accepted else log.hint_at(prev)
        return AppendEntriesReply(
            *self.header(message.source),
            to_incarnation=message.incarnation,
            sequence=message.sequence,
            accepted=accepted,
            match=match,
            prev_index=prev,
            hint_index=hint_index,
            hint_term=hint_term,
            last_index=log.last_index,
        )

    def _on_chunk(self, chunk: SnapshotChunk) -> None:
        meta = chunk.meta
        if meta.index <= self.log.commit:
            # This node has already committed everything that the snapshot covers, so it needs no transfer.
            self._reply_when_stored(self._chunk_reply(chunk, chunk.total, installed=True), meta.index)
            return
        if chunk.total > self.options.max_snapshot_bytes:
            self.snapshot_too_large = chunk.total
            return
        state = self._incoming.take(chunk)
        if state is None:
            self._after_write.append(self._chunk_reply(chunk, self._incoming.received, installed=False))
            return
        self.snapshot_too_large = 0
        self._install(RaftStateSnapshot(meta, state))
        self._after_write.append(self._chunk_reply(chunk, chunk.total, installed=True))

    def _install(self, snapshot: RaftStateSnapshot) -> None:
        self.log.restore(snapshot.meta)
        self._installing = snapshot
        self._install_handed = False
        # Entries after the snapshot need no rewrite: they are on disk or will be in a later `RaftReadyBatch`.
        self._entries_handed = max(min(self._entries_handed, self.log.last_index), snapshot.meta.index)

    def _chunk_reply(self, chunk: SnapshotChunk, received: int, *, installed: bool) -> SnapshotReply:
        return SnapshotReply(
            *self.header(chunk.source),
            to_incarnation=chunk.incarnation,
            sequence=chunk.sequence,
            index=chunk.meta.index,
            received=received,
            installed=installed,
        )

    def _on_removed(self, message: RemovalNotice) -> None:
        """Handle a leader's notice, from any term, that a committed entry has removed this node.

        A node that was never a member ignores the notice, because it is still waiting to be added.
        """
        log = self.log
        if self.node_id in log.members.all or self.node_id in log.members_before.all:
            self._removed_at = max(self._removed_at, message.index)

    # -- helpers ---------------------------------------------------------------------------------------

    def header(self, node: NodeId) -> tuple[NodeId, NodeId, int, int]:
        """Return the common fields of all messages to a node."""
        return (self.node_id, node, self.term, self.incarnation)

    def next_sequence(self) -> int:
        """Return the number of the next message to a follower."""
        self.sequence += 1
        return self.sequence

    def send(self, message: RaftMessageBase) -> None:
        """Send a message that does not have to wait for the disk."""
        if self._hard_persisted.term != self.term:
            raise InvariantError(f"a leader sends in term {self.term} before that term is on its disk")
        self._messages.append(message)

    def answer_read(self, context: object, index: int) -> None:
        """Tell the caller that the linearizable read `context` may proceed once `index` is applied."""
        self._reads.append((context, index))

    def _change_members(self, change: Change) -> int | MembershipRefusal:
        if self._lead is None:
            return MembershipRefusal.NOT_LEADER
        result = self._lead.change_members(change)
        self._step_down_if_removed()
        return result

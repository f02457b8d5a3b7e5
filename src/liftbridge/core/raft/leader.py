"""The state of a leader: how much of its log each node has, what is committed, and who becomes a member.

It exists while its node leads, and starts without any knowledge of the other logs. Entries may be sent before
they are on the leader's disk. Like a follower, the leader counts towards a majority only for the entries on
its disk.

A lost message is discovered through the reply to the next one, because each reply says where the
follower's log ends.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Protocol, TypeAlias

from liftbridge.core.raft import quorum
from liftbridge.core.raft.entries import InMemoryRaftLog
from liftbridge.core.raft.invariant import InvariantError
from liftbridge.core.raft.members_codec import encode_members
from liftbridge.core.raft.messages import (
    AppendEntriesReply,
    AppendEntriesRequest,
    EntryKind,
    NodeId,
    RaftLogEntry,
    RaftMembership,
    RaftMessageBase,
    RaftStateSnapshot,
    RemovalNotice,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
)
from liftbridge.core.raft.options import RaftNodeOptions
from liftbridge.core.raft.progress import RaftFollowerProgress, ReplicationMode
from liftbridge.core.raft.ready import MembershipRefusal


class RaftStateMachine(Protocol):
    """What the state of a leader needs of the class of this name in `core.py`."""

    node_id: NodeId
    options: RaftNodeOptions
    log: InMemoryRaftLog
    sequence: int

    @property
    def term(self) -> int: ...
    @property
    def snapshot(self) -> RaftStateSnapshot | None: ...
    def header(self, node: NodeId) -> tuple[NodeId, NodeId, int, int]: ...
    def next_sequence(self) -> int: ...
    def send(self, message: RaftMessageBase) -> None: ...
    def answer_read(self, context: object, index: int) -> None: ...


@dataclass(slots=True)
class _PendingRead:
    """A linearizable read that waits for a majority to answer a message sent after the read began."""

    context: object
    commit: int
    sequence: int
    answered: set[NodeId] = field(default_factory=set)


class RaftLeaderState:
    """The state that a Raft node has while it is the leader.

    Attributes:
        progress: the known state of each other member, and of recently removed ones.
        start: index of the first entry of its term.
        successor: the target of the current leadership transfer, or None.
        lost: whether a majority has not answered for too long.
    """

    def __init__(self, core: RaftStateMachine) -> None:
        self._core = core
        self._log = core.log
        self._options = core.options
        self.start = core.log.last_index + 1
        self.progress: dict[NodeId, RaftFollowerProgress] = {}
        self.successor: NodeId | None = None
        self.lost = False
        self._transfer_ticks = 0
        self._ticks = 0
        self._reads: list[_PendingRead] = []

    @property
    def established(self) -> bool:
        """Whether this leader has committed an entry of its own term."""
        return self._log.commit >= self.start

    def begin(self) -> None:
        """Announce the new leader with an empty entry, which also commits entries of earlier terms."""
        self.append([(EntryKind.EMPTY, b"")])

    def append(self, items: Iterable[tuple[EntryKind, bytes]]) -> None:
        """Append entries of the current term and send them."""
        self._log.append(
            [
                RaftLogEntry(index, self._core.term, kind, data)
                for index, (kind, data) in enumerate(items, self._log.last_index + 1)
            ]
        )
        self._track_members()
        self._send_all()

    def own_progress(self) -> None:
        """Advance the commit index, now that more entries are on the leader's own disk."""
        self._advance_commit()

    # -- time ------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the time: send heartbeats, and check whether a majority answers."""
        self._ticks += 1
        if self._ticks % self._options.heartbeat_ticks == 0:
            for node, progress in self.progress.items():
                self._heartbeat(node, progress)
        if self._ticks % self._options.election_ticks == 0:
            active = {node for node, progress in self.progress.items() if progress.active}
            self.lost = not quorum.decided(self._log.members.voters, active | {self._core.node_id})
            for progress in self.progress.values():
                progress.active = False
        if self.successor is not None:
            self._transfer_ticks += 1
            if self._transfer_ticks >= self._options.election_ticks:
                self.successor = None

    def _heartbeat(self, node: NodeId, progress: RaftFollowerProgress) -> None:
        if progress.mode is ReplicationMode.PROBE:
            if self._log.term_at(progress.next - 1) is None:
                self._send(node, progress)
            else:
                # Probe with an empty append, to avoid resending entries to a dead node at every heartbeat.
                self._send_append(node, progress, progress.next - 1, ())
            return
        self._send_commit(node, progress)
        if progress.mode is ReplicationMode.SNAPSHOT and progress.idle_heartbeats():
            # The chunks may only be slow. The reply to an empty one behind them shows whether any was lost.
            self._send_chunk(node, progress, 0)

    def _proven(self, progress: RaftFollowerProgress) -> int:
        """Return the follower's match index, or 0 if that entry has been compacted from the leader's log."""
        return progress.match if self._log.term_at(progress.match) is not None else 0

    # -- sending ---------------------------------------------------------------------------------------

    def _send_all(self) -> None:
        for node, progress in self.progress.items():
            self._send(node, progress)

    def _send(self, node: NodeId, progress: RaftFollowerProgress) -> None:
        """Send missing entries to a follower, as far as its mode and the limits allow."""
        log = self._log
        options = self._options
        if progress.mode is not ReplicationMode.SNAPSHOT and log.term_at(progress.next - 1) is None:
            assert self._core.snapshot is not None, (
                "entries were removed from the log although no snapshot covers them"
            )
            progress.send_snapshot(self._core.sequence + 1, self._core.snapshot)
        if progress.mode is ReplicationMode.SNAPSHOT:
            self._send_chunks(node, progress)
            return
        if progress.mode is ReplicationMode.PROBE:
            if not progress.waiting:
                progress.waiting = True
                entries = log.batch_after(
                    progress.next - 1, options.max_append_entries, options.max_append_bytes
                )
                self._send_append(node, progress, progress.next - 1, entries)
            return
        while progress.next <= log.last_index and self._has_room(progress):
            prev = progress.next - 1
            entries = log.batch_after(prev, options.max_append_entries, options.max_append_bytes)
            size = sum(len(entry.data) for entry in entries)
            progress.sent(self._send_append(node, progress, prev, entries), prev + len(entries), size)

    def _has_room(self, progress: RaftFollowerProgress) -> bool:
        few = len(progress.in_flight) < self._options.max_in_flight
        return few and progress.in_flight_bytes < self._options.max_in_flight_bytes

    def _send_commit(self, node: NodeId, progress: RaftFollowerProgress) -> None:
        """Send a heartbeat with the commit index, limited to entries that the follower is known to have."""
        self._send_append(node, progress, self._proven(progress), ())

    def _send_append(
        self, node: NodeId, progress: RaftFollowerProgress, prev: int, entries: tuple[RaftLogEntry, ...]
    ) -> int:
        prev_term = self._log.term_at(prev) if prev else 0
        assert prev_term is not None
        sequence = self._core.next_sequence()
        progress.commit_sent = min(self._log.commit, prev + len(entries))
        self._core.send(
            AppendEntriesRequest(
                *self._core.header(node),
                sequence=sequence,
                prev_index=prev,
                prev_term=prev_term,
                entries=entries,
                commit=self._log.commit,
            )
        )
        return sequence

    def _send_chunks(self, node: NodeId, progress: RaftFollowerProgress) -> None:
        """Send further chunks without waiting for replies, within the same limits as entries."""
        assert progress.snapshot is not None
        options = self._options
        total = len(progress.snapshot.state)
        while not progress.chunks or (
            progress.sent_offset < min(total, progress.offset + options.max_in_flight_bytes)
            and len(progress.chunks) < options.max_in_flight
        ):
            size = min(options.chunk_bytes, total - progress.sent_offset)
            progress.chunks.append((self._send_chunk(node, progress, size), progress.sent_offset + size))

    def _send_chunk(self, node: NodeId, progress: RaftFollowerProgress, size: int) -> int:
        assert progress.snapshot is not None
        state = progress.snapshot.state
        offset = progress.sent_offset
        sequence = self._core.next_sequence()
        self._core.send(
            SnapshotChunk(
                *self._core.header(node),
                sequence=sequence,
                meta=progress.snapshot.meta,
                offset=offset,
                total=len(state),
                checksum=progress.checksum,
                data=state[offset : offset + size],
            )
        )
        return sequence

    def broadcast_commit(self) -> None:
        """Send the commit index to followers without waiting for the next entries."""
        for node, progress in self.progress.items():
            known = min(self._log.commit, progress.match)
            if progress.mode is ReplicationMode.REPLICATE and progress.commit_sent < known:
                self._send_commit(node, progress)

    def leave(self) -> None:
        """Send the commit index before stepping down, and ask one up-to-date voter to campaign at once."""
        self.broadcast_commit()
        for node in sorted(self._log.members.voters & self.progress.keys()):
            if self.progress[node].match == self._log.last_index:
                self._core.send(TimeoutNow(*self._core.header(node)))
                return

    # -- answers ---------------------------------------------------------------------------------------

    def on_reply(self, reply: AppendEntriesReply | SnapshotReply) -> None:
        """Handle a follower's reply that is addressed to this incarnation and term."""
        progress = self.progress.get(reply.source)
        if progress is None:
            self.notify_if_removed(reply.source)
            return
        progress.active = progress.responsive = True
        progress.answered = self._ticks
        self._answer_reads(reply)
        if isinstance(reply, SnapshotReply):
            self._on_chunk_reply(progress, reply)
        elif reply.accepted:
            self._on_accepted(progress, reply)
        else:
            self._on_refused(progress, reply)
        self._send(reply.source, progress)
        self._maybe_transfer()

    def _on_accepted(self, progress: RaftFollowerProgress, reply: AppendEntriesReply) -> None:
        advanced = self._matched(progress, reply.source, reply.match)
        if reply.sequence >= progress.since:
            was_probing = progress.mode is ReplicationMode.PROBE
            if was_probing or progress.is_missing(reply.sequence, reply.last_index):
                progress.replicate(self._core.sequence + 1)
            elif progress.is_unanswered(reply.sequence):
                self._ask_again(reply.source, progress)
        if advanced:
            self._advance_commit()
            if not progress.in_flight and progress.commit_sent < min(self._log.commit, progress.match):
                self._send_commit(reply.source, progress)  # no later message would carry the commit index

    def _matched(self, progress: RaftFollowerProgress, node: NodeId, index: int) -> bool:
        if index > self._log.last_index:
            raise InvariantError(
                "a follower acknowledged an entry that the leader does not have: node "
                f"{node} has entry {index} of a log that ends at {self._log.last_index}"
            )
        advanced = progress.matched(index)
        if advanced:
            progress.known = self._core.sequence
        return advanced

    def _ask_again(self, node: NodeId, progress: RaftFollowerProgress) -> None:
        """Ask a follower to acknowledge entries again, because its reply was lost."""
        last = progress.in_flight[0][1]
        if self._log.term_at(last) is None:
            # The entry has been compacted. Restarting from the match index makes `_send` send a snapshot.
            progress.replicate(self._core.sequence + 1)
        else:
            self._send_append(node, progress, last, ())

    def _on_refused(self, progress: RaftFollowerProgress, reply: AppendEntriesReply) -> None:
        if reply.prev_index <= progress.match and reply.sequence > progress.known:
            # The follower rejects an entry that it had acked. Its journal must have been restored from a
            # backup.
            progress.lost(self._core.sequence + 1, self._probe_index(reply) + 1)
            return
        outdated = reply.sequence < progress.since or reply.prev_index <= progress.match
        if outdated or progress.mode is ReplicationMode.SNAPSHOT:
            return
        if progress.mode is ReplicationMode.PROBE and reply.prev_index != progress.next - 1:
            return
        progress.probe(self._core.sequence + 1, self._probe_index(reply) + 1)

    def _probe_index(self, reply: AppendEntriesReply) -> int:
        """Return the greatest index below the refused one at which the logs may match."""
        place = self._log.last_at_most(reply.hint_term, min(reply.last_index, reply.prev_index - 1))
        if self._log.term_at(place) != reply.hint_term:
            # The follower's entries of `hint_term` conflict with this log, so skip that whole term.
            place = min(place, max(reply.hint_index - 1, 0))
        # Stay below the refused index. If the result is before this log's start, a snapshot is sent.
        return min(place, reply.prev_index - 1, reply.last_index)

    def _on_chunk_reply(self, progress: RaftFollowerProgress, reply: SnapshotReply) -> None:
        progress.chunk_answered(reply.sequence, reply.received)
        if not reply.installed:
            return
        advanced = self._matched(progress, reply.source, reply.index)
        if progress.snapshot is not None and progress.snapshot.meta.index <= progress.match:
            progress.replicate(self._core.sequence + 1)
        if advanced:
            self._advance_commit()

    def _advance_commit(self) -> None:
        """Commit the entries that a majority has on disk, if the last one is of the current term."""
        match = {node: progress.match for node, progress in self.progress.items()}
        match[self._core.node_id] = self._log.persisted
        index = quorum.committed_index(self._log.members.voters, match)
        if index > self._log.commit and self._log.term_at(index) == self._core.term:
            self._log.commit = index
            self.broadcast_commit()
            self._forget_removed()

    # -- members ---------------------------------------------------------------------------------------

    def change_members(self, change: Change) -> int | MembershipRefusal:
        """Append an entry with changed members. Returns its index, or the reason for a refusal."""
        if not self.established:
            return MembershipRefusal.TOO_EARLY
        if self._log.members_index > self._log.commit:
            return MembershipRefusal.CHANGING
        changed = change(self)
        if isinstance(changed, MembershipRefusal):
            return changed
        assert quorum.overlap(self._log.members, changed)
        if changed.voters != self._log.members.voters and not quorum.decided(changed.voters, self._answering):
            return MembershipRefusal.TOO_FEW
        self.append([(EntryKind.MEMBERS, encode_members(changed))])
        return self._log.last_index

    @property
    def _answering(self) -> set[NodeId]:
        """The members that have answered within an election timeout, and this node."""
        since = self._ticks - self._options.election_ticks
        return {self._core.node_id} | {
            node
            for node, progress in self.progress.items()
            if progress.answered is not None and progress.answered >= since
        }

    def with_learner(self, node: NodeId) -> RaftMembership | MembershipRefusal:
        members = self._log.members
        if node in members.all:
            return MembershipRefusal.SAME
        return RaftMembership(members.voters, members.learners | {node})

    def with_voter(self, node: NodeId) -> RaftMembership | MembershipRefusal:
        """Return the membership with the learner `node` promoted to voter, or the reason for a refusal."""
        members = self._log.members
        if node in members.voters:
            return MembershipRefusal.SAME
        if node not in members.learners:
            return MembershipRefusal.UNKNOWN
        if self.progress[node].match + self._options.promotion_lag < self._log.last_index:
            return MembershipRefusal.BEHIND
        return RaftMembership(members.voters | {node}, members.learners - {node})

    def demoted(self, node: NodeId) -> RaftMembership | MembershipRefusal:
        """Return the membership with the voter `node` demoted to learner, or the reason for a refusal."""
        members = self._log.members
        if node not in members.voters:
            return MembershipRefusal.SAME
        if len(members.voters) == 1:
            return MembershipRefusal.LAST_VOTER
        return RaftMembership(members.voters - {node}, members.learners | {node})

    def without(self, node: NodeId) -> RaftMembership | MembershipRefusal:
        """Return the membership with `node` removed, or the reason for a refusal."""
        members = self._log.members
        if node not in members.all:
            return MembershipRefusal.SAME
        if members.voters == {node}:
            return MembershipRefusal.LAST_VOTER
        return RaftMembership(members.voters - {node}, members.learners - {node})

    def _track_members(self) -> None:
        for node in sorted(self._log.members.all - {self._core.node_id}):
            if node not in self.progress:
                self.progress[node] = RaftFollowerProgress(next=self._log.last_index)

    def _forget_removed(self) -> None:
        """Notify removed members after their removal is committed."""
        if self._log.members_index > self._log.commit:
            return
        for node in [node for node in self.progress if node not in self._log.members.all]:
            del self.progress[node]
            self.notify_if_removed(node)

    def notify_if_removed(self, node: NodeId) -> None:
        """Notify a node that its removal is committed, if it is, so that the node stops campaigning."""
        committed = self._log.members_index <= self._log.commit and self.established
        if committed and node not in self._log.members.all:
            self._core.send(RemovalNotice(*self._core.header(node), index=self._log.members_index))

    # -- transfer and reads ----------------------------------------------------------------------------

    def transfer(self, node: NodeId) -> bool:
        """Start transferring the leadership to the voter `node`, and return whether that was possible.

        The transfer completes when that voter's log is up to date.
        """
        if node == self._core.node_id or node not in self._log.members.voters or not self.established:
            return False
        self.successor = node
        self._transfer_ticks = 0
        self._maybe_transfer()
        return True

    def _maybe_transfer(self) -> None:
        node = self.successor
        if node is not None and node in self.progress and self.progress[node].match == self._log.last_index:
            self._core.send(TimeoutNow(*self._core.header(node)))

    def read(self, context: object) -> bool:
        """Start a linearizable read, which completes when a majority answers a heartbeat.

        Return False if the read cannot be accepted now.
        """
        if not self.established:
            return False
        if len(self._reads) >= self._options.max_reads:
            return False
        self._reads.append(_PendingRead(context, self._log.commit, self._core.sequence + 1))
        for node, progress in self.progress.items():
            self._send_commit(node, progress)
        self._finish_reads()
        return True

    @property
    def reads(self) -> list[object]:
        """The contexts of the waiting reads."""
        return [read.context for read in self._reads]

    def _answer_reads(self, reply: AppendEntriesReply | SnapshotReply) -> None:
        for read in self._reads:
            if reply.sequence >= read.sequence:
                read.answered.add(reply.source)
        if self._reads:
            self._finish_reads()

    def _finish_reads(self) -> None:
        waiting = []
        for read in self._reads:
            if quorum.decided(self._log.members.voters, read.answered | {self._core.node_id}):
                self._core.answer_read(read.context, read.commit)
            else:
                waiting.append(read)
        self._reads = waiting


Change: TypeAlias = Callable[[RaftLeaderState], "RaftMembership | MembershipRefusal"]

"""Rules of the protocols, each with a way to break it. Simulated runs must notice every broken rule.

`break_rule` replaces one function, or the messages and times that it gets, in the running process. So a rule
stays broken in the same way when the code of the product is written differently.

Some of these bring back failures of the original server (W-R..), which test_replication_scenarios.py lists.
"""

from __future__ import annotations

import functools
import itertools
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace

from liftbridge.core.metadata import comparison, elections, replicas
from liftbridge.core.metadata.broker_operations import ShutdownKind
from liftbridge.core.metadata.controller_decisions import ControllerDecisionMaker
from liftbridge.core.metadata.replica_operations import IsrChange
from liftbridge.core.queues import stored
from liftbridge.core.queues.core import QueueStateMachine
from liftbridge.core.queues.table import QueueStateTable
from liftbridge.core.raft import quorum
from liftbridge.core.raft.core import RaftStateMachine
from liftbridge.core.raft.entries import InMemoryRaftLog
from liftbridge.core.raft.leader import RaftLeaderState
from liftbridge.core.raft.messages import (
    AppendEntriesReply,
    AppendEntriesRequest,
    SnapshotReply,
    VoteReply,
    VoteRequest,
)
from liftbridge.core.raft.snapshot_receiver import SnapshotReceiver
from liftbridge.core.replication import leader
from liftbridge.core.replication.follower import FollowerStateMachine, sessions_of
from liftbridge.core.replication.isr import IsrTracker, LeaderLogState
from liftbridge.core.replication.leader import LeaderStateMachine
from liftbridge.native import _replication


@dataclass(frozen=True)
class Rule:
    """A rule: which simulation has to notice that it is broken, and what breaks it."""

    name: str
    kind: str
    what: str
    break_it: Callable[[], None]


RULES: dict[str, Rule] = {}


def rule(kind: str) -> Callable[[Callable[[], None]], Callable[[], None]]:
    """Register a function that breaks a rule. Its docstring says what is wrong then."""

    def register(function: Callable[[], None]) -> Callable[[], None]:
        name = function.__name__.replace("_", "-")
        RULES[name] = Rule(name, kind, function.__doc__.removesuffix("."), function)
        return function

    return register


consensus, cluster = rule("consensus"), rule("cluster")


def replace_function(original: Callable, replacement: Callable) -> None:
    """Replace a function in every module that has imported it."""
    for name, module in list(sys.modules.items()):
        if name.startswith("liftbridge."):
            for key in [key for key, value in vars(module).items() if value is original]:
                setattr(module, key, replacement)


def override(owner: type, original: Callable | property, replacement: Callable | property) -> None:
    """Replace a method or property. Naming the original makes a stale name fail instead of doing nothing."""
    setattr(owner, getattr(original, "fget", original).__name__, replacement)


def around(owner: type, name: str) -> Callable[[Callable], None]:
    """Replace a method. The replacement gets the original as its first argument."""
    original = getattr(owner, name)

    def install(replacement: Callable) -> None:
        @functools.wraps(original)
        def method(self, *arguments, **options):
            return replacement(original, self, *arguments, **options)

        setattr(owner, name, method)

    return install


# -- Raft --------------------------------------------------------------------------------------------------


def send_before_disk(kind: type) -> None:
    """Send messages of a kind before the disk has what they promise."""

    @around(RaftStateMachine, "ready")
    def ready(original, self):
        result = original(self)
        early = [message for message in result.later if isinstance(message, kind)]
        later = [message for message in result.later if not isinstance(message, kind)]
        return replace(result, messages=[*result.messages, *early], later=later)


@consensus
def vote_before_disk():
    """A vote leaves before the disk has it."""
    send_before_disk(VoteReply)


@consensus
def candidate_before_disk():
    """A candidate asks for votes before its disk has its own."""
    send_before_disk(VoteRequest)


@consensus
def entries_acked_before_disk():
    """Entries are acked before the disk has them."""
    send_before_disk(AppendEntriesReply)


@consensus
def snapshot_acked_before_disk():
    """A snapshot is acked before the disk has it."""
    send_before_disk(SnapshotReply)


@consensus
def vote_not_stored():
    """Only new terms are stored, not the votes in them."""
    stored = {}

    @around(RaftStateMachine, "ready")
    def ready(original, self):
        result = original(self)
        hard, before = result.hard_state, stored.get(self)
        if hard is not None:
            stored[self] = hard.term
        return replace(result, hard_state=None) if hard is not None and hard.term == before else result


@consensus
def two_votes_in_a_term():
    """A node forgets for whom it has voted."""
    override(RaftStateMachine, RaftStateMachine.vote, property(lambda self: None))


@consensus
def any_log_gets_a_vote():
    """A candidate with an older log gets votes."""

    @around(RaftStateMachine, "_on_vote_request")
    def on_vote_request(original, self, request):
        original(self, replace(request, last_term=max(request.last_term, self.log.last_term + 1)))


@consensus
def half_is_a_majority():
    """Half of the voters are enough to elect and to commit."""
    replace_function(quorum.majority, lambda voters: max(1, len(voters) // 2))


@consensus
def learners_vote():
    """Nodes without a vote count in elections."""
    replace_function(quorum.decided, lambda voters, agreeing: len(agreeing) >= quorum.majority(voters))


@consensus
def learners_commit():
    """Nodes without a vote count for commits."""
    original = quorum.committed_index
    replace_function(original, lambda voters, match: original(match.keys(), match))


@consensus
def leader_deposed_needlessly():
    """Nodes that hear from their leader help to replace it."""
    override(RaftStateMachine, RaftStateMachine._hears_leader, property(lambda self: self._lead is not None))


@consensus
def entries_follow_anything():
    """A follower appends entries without comparing the one before."""

    @around(RaftStateMachine, "_on_append")
    def on_append(original, self, message):
        term = self.log.term_at(message.prev_index)
        original(self, message if term is None else replace(message, prev_term=term))


@consensus
def whole_log_acked():
    """A follower acks its whole log, not the part that was compared."""

    @around(RaftStateMachine, "_append_reply")
    def append_reply(original, self, message, *, accepted, match):
        return original(
            self, message, accepted=accepted, match=max(match, self.log.persisted) if accepted else match
        )


@consensus
def unproven_entries_committed():
    """A follower commits entries that no message has compared."""

    @around(RaftStateMachine, "_on_append")
    def on_append(original, self, message):
        original(self, message)
        if isinstance(message, AppendEntriesRequest):
            self.log.commit = max(self.log.commit, min(message.commit, self.log.last_index))


@consensus
def old_term_committed_by_counting():
    """A majority commits an entry of an earlier term."""

    @around(RaftLeaderState, "_advance_commit")
    def advance_commit(original, self):
        match = {node: progress.match for node, progress in self.progress.items()}
        match[self._core.node_id] = self._log.persisted
        index = quorum.committed_index(self._log.members.voters, match)
        self._log.commit = max(self._log.commit, index)
        original(self)


@consensus
def applied_before_disk():
    """Entries are applied that the own disk lacks."""
    override(
        RaftStateMachine,
        RaftStateMachine._applicable,
        property(lambda self: self._applied if self._installing is not None else self.log.commit),
    )


@consensus
def members_change_early():
    """Members change before the leader has committed an entry of its term, or the previous change."""

    @around(RaftLeaderState, "change_members")
    def change_members(original, self, change):
        commit, self._log.commit = self._log.commit, self._log.last_index
        try:
            return original(self, change)
        finally:
            self._log.commit = commit


@consensus
def members_change_when_committed():
    """A change of members holds when it is committed, not when it is in the log."""
    override(
        InMemoryRaftLog,
        InMemoryRaftLog.members,
        property(lambda self: self.members_at(max(self.commit, self.base_index))),
    )


@consensus
def snapshot_assembled_from_anything():
    """Chunks of different snapshots form one, and nobody checks the checksum."""

    def take(self, chunk):
        self._data += chunk.data
        if len(self._data) < chunk.total:
            return None
        state = bytes(self._data)[: chunk.total]
        self.clear()
        return state

    override(SnapshotReceiver, SnapshotReceiver.take, take)


@consensus
def read_not_confirmed():
    """A leader answers reads without asking whether it still leads."""

    @around(RaftLeaderState, "read")
    def read(original, self, context):
        if self.established:
            self._core.answer_read(context, self._log.commit)
        return self.established


@consensus
def read_before_first_commit():
    """A leader answers reads before it knows all committed entries."""
    override(RaftLeaderState, RaftLeaderState.established, property(lambda self: True))


# -- Replication: the leader -------------------------------------------------------------------------------


def breakable_progress() -> type:
    """Make leaders use a subclass of the compiled `FollowerProgress`, whose methods can be replaced."""
    leader.FollowerProgress = type("FollowerProgress", (_replication.FollowerProgress,), {})
    return leader.FollowerProgress


@cluster
def commits_alone():
    """A leader commits messages that the other replicas lack."""
    progress = breakable_progress()
    override(progress, progress.position, lambda self, durable: 1 << 60)


@cluster
def commits_below_min_isr():
    """A leader commits with too few in-sync replicas (W-R18)."""
    override(LeaderStateMachine, LeaderStateMachine._count_isr, lambda self: None)


@cluster
def candidates_for_the_isr_ignored():
    """A replica that is about to join the ISR does not hold back commits (W-R09)."""

    @around(IsrTracker, "_update_members")
    def update_members(original, self):
        original(self)
        self.maximal = frozenset(self.committed)


@cluster
def written_counts_as_synced():
    """With sync `always`, messages count that the followers have only written."""
    progress = breakable_progress()
    override(progress, progress.position, lambda self, durable: self.next_offset)


@cluster
def own_disk_ignored():
    """With sync `always`, messages count that the leader has only written."""
    override(LeaderStateMachine, LeaderStateMachine._end, lambda self: self._log.next_offset)


@cluster
def logs_not_compared():
    """A follower's log counts as equal unless it is longer than the leader's (W-R01)."""

    @around(LeaderStateMachine, "_compare")
    def compare(original, self, fetch):
        return None if fetch.next_offset <= self._log.next_offset else original(self, fetch)


@cluster
def old_positions_count():
    """A position that a newer one has overtaken still counts."""
    progress = breakable_progress()
    override(progress, progress.outdated, lambda self, fetch: False)


@cluster
def lost_positions_count():
    """What a follower once had counts for ever (W-R04)."""

    @around(breakable_progress(), "record_fetch")
    def record_fetch(original, self, fetch, end, durable, now):
        before = self.next_offset, self.synced_offset
        original(self, fetch, end, durable, now)
        self.next_offset, self.synced_offset = (
            max(before[0], self.next_offset),
            max(before[1], self.synced_offset),
        )


@cluster
def everything_is_committed():
    """A new leader takes its whole log for committed."""

    @around(LeaderStateMachine, "__init__")
    def begin(original, self, *arguments, high_watermark, **options):
        original(self, *arguments, high_watermark=1 << 60, **options)


@cluster
def acks_without_lease():
    """A leader acks alone however long it has heard of nobody (W-R19)."""
    override(LeaderStateMachine, LeaderStateMachine.has_lease, lambda self, lease, now: True)


@cluster
def eligible_replicas_not_asked():
    """A leader continues although an eligible replica may lead instead."""
    override(IsrTracker, IsrTracker.successors, property(lambda self: self.maximal - {self._broker}))


@cluster
def commits_of_earlier_leaders_unknown():
    """A new leader answers before it knows what earlier ones have committed."""
    override(LeaderStateMachine, LeaderStateMachine.established, property(lambda self: True))


@cluster
def joins_the_isr_behind():
    """A replica joins the ISR that lacks committed messages (W-R09)."""
    leader.LeaderLogState = lambda high_watermark, epoch_start, durable: LeaderLogState(-1, 0, durable)


@cluster
def unanswered_proposal_ignored():
    """A leader forgets a change of the ISR whose answer was lost."""

    @around(IsrTracker, "resolve")
    def resolve(original, self, change, outcome, now):
        original(self, change, outcome, now)
        self._possible.clear()
        self._update_members()


# -- Replication: followers --------------------------------------------------------------------------------


@cluster
def truncates_to_the_high_watermark():
    """A follower truncates its log at its own high watermark (W-R02)."""

    @around(FollowerStateMachine, "_handle_divergence")
    def diverging(original, self, message):
        return original(self, replace(message, end_offset=self._high_watermark + 1))


@cluster
def shows_what_it_lacks():
    """A follower's high watermark is beyond the end of its log (W-R06)."""
    override(
        FollowerStateMachine,
        FollowerStateMachine.high_watermark,
        property(lambda self: self._leader_committed),
    )


@cluster
def sessions_numbered_anew():
    """The sessions of a run have the same numbers as those of the previous run."""
    replace_function(sessions_of, lambda broker_epoch: itertools.count(1))


# -- Messages that are sent again. These rules are broken in the simulated brokers and publishers. -----------


# -- Metadata and controller -------------------------------------------------------------------------------


@cluster
def eligible_for_ever():
    """A replica stays eligible when others commit without it."""
    original = elections.set_isr

    def set_isr(partition, members, guarantees):
        return original(partition, members, guarantees)._replace(
            elr=tuple({*partition.elr, *partition.isr} - {*members})
        )

    replace_function(original, set_isr)


@cluster
def same_leader_same_epoch():
    """A replica that leads again continues its old leader epoch (W-R03)."""
    original = elections.set_leader

    def set_leader(partition, leader, index, guarantees):
        after = original(partition, leader, index, guarantees)
        return after._replace(leader_epoch=partition.leader_epoch or index)

    replace_function(original, set_leader)


@cluster
def unclean_end_forgiven():
    """A replica that ended uncleanly is trusted with what it had (W-R04)."""
    replicas._LOSS = {**replicas._LOSS, ShutdownKind.UNCLEAN: elections.ReplicaDataLoss.NONE}


@cluster
def lost_disk_forgiven():
    """A replica that has lost its disk is trusted with what it had."""
    replicas._LOSS = dict.fromkeys(replicas._LOSS, elections.ReplicaDataLoss.NONE)


@cluster
def old_leader_changes_the_isr():
    """A change of the ISR is applied to another state than it was based on (W-R11)."""

    @around(replicas.PartitionChangeSet, "_refusal")
    def refusal(original, self, change, stream, partition):
        return None if isinstance(change, IsrChange) else original(self, change, stream, partition)


@cluster
def shortest_log_leads():
    """Of compared logs, the one that ends first leads."""
    original = comparison.most_complete_leader

    def least_complete(partition, positions, ranker):
        turned = {
            broker: replace(position, last_epoch=-position.last_epoch, next_offset=-position.next_offset)
            for broker, position in positions.items()
        }
        return original(partition, turned, ranker)

    replace_function(original, least_complete)


@cluster
def nobody_asked_for_the_rest():
    """If no replica has everything, the controller does not ask what each one has."""
    override(
        ControllerDecisionMaker,
        ControllerDecisionMaker._recovery_candidates,
        lambda self, stream, partition: (),
    )


@cluster
def fenced_within_the_lease():
    """A broker is fenced while it may still ack alone."""

    @around(ControllerDecisionMaker, "_session_deadline")
    def ends(original, self, session):
        return original(self, session) - 2 * self._session_timeout / 3


@cluster
def heartbeat_confirmed_beside_a_fence():
    """The controller confirms a heartbeat while it is fencing the same broker."""
    override(ControllerDecisionMaker, ControllerDecisionMaker._may_be_fenced, lambda self, record: False)


@cluster
def dead_brokers_keep_their_sessions():
    """The controller never declares a silent broker dead."""
    override(ControllerDecisionMaker, ControllerDecisionMaker._is_silent, lambda self, record, now: False)


@cluster
def new_leader_delivers_a_confirmed_job():
    """A new leader of a queue begins at its oldest open job, and forgets which later ones are done."""
    original = stored.decode

    def decode(*arguments):
        state = original(*arguments)
        oldest = min((state.next, *state.jobs.plain, *state.jobs.tracked))
        state.ahead |= state.jobs.plain | state.jobs.tracked.keys()
        state.next = oldest
        return state

    replace_function(original, decode)


@cluster
def done_confirmed_before_the_write():
    """The leader of a queue confirms results that are not stored yet."""

    @around(QueueStateMachine, "handle")
    def handle(original, self, call, request, now):
        original(self, call, request, now)
        call.confirmed = request.sequence


@cluster
def old_leader_confirms_jobs():
    """An earlier leader of a queue takes its refused writes for stored."""

    @around(QueueStateTable, "decide")
    def decide(original, self, request):
        answer, records = original(self, request)
        if request.kind == request.WRITE:
            answer.outcome = answer.OK
        return answer, records


@cluster
def dead_letter_stored_again():
    """A new leader of a queue does not look for the letters that the old one has stored."""

    @around(QueueStateMachine, "since")
    def since(original, self, offsets):
        return 1 << 62

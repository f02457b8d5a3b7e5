"""Rules of Raft, each with a way to break it. Simulated runs must notice every broken rule.

`break_it` replaces one function, or the messages and times that it gets, in the running process. So a rule
stays broken in the same way when the code of the product is written differently.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace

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


@dataclass(frozen=True)
class Rule:
    """A rule: what is wrong when it is broken, and what breaks it."""

    name: str
    what: str
    break_it: Callable[[], None]


RULES: dict[str, Rule] = {}


def rule(function: Callable[[], None]) -> Callable[[], None]:
    """Register a function that breaks a rule. Its docstring says what is wrong then."""
    name = function.__name__.replace("_", "-")
    RULES[name] = Rule(name, function.__doc__.removesuffix("."), function)
    return function


def replace_function(original: Callable, replacement: Callable) -> None:
    """Replace a function in every module that has imported it."""
    for name, module in list(sys.modules.items()):
        if name.startswith(("liftbridge.", "raft_simulator.")):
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


def send_before_disk(kind: type) -> None:
    """Send messages of a kind before the disk has what they promise."""

    @around(RaftStateMachine, "ready")
    def ready(original, self):
        result = original(self)
        early = [message for message in result.later if isinstance(message, kind)]
        later = [message for message in result.later if not isinstance(message, kind)]
        return replace(result, messages=[*result.messages, *early], later=later)


@rule
def vote_before_disk():
    """A vote leaves before the disk has it."""
    send_before_disk(VoteReply)


@rule
def candidate_before_disk():
    """A candidate asks for votes before its disk has its own."""
    send_before_disk(VoteRequest)


@rule
def entries_acked_before_disk():
    """Entries are acked before the disk has them."""
    send_before_disk(AppendEntriesReply)


@rule
def snapshot_acked_before_disk():
    """A snapshot is acked before the disk has it."""
    send_before_disk(SnapshotReply)


@rule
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


@rule
def two_votes_in_a_term():
    """A node forgets for whom it has voted."""
    override(RaftStateMachine, RaftStateMachine.vote, property(lambda self: None))


@rule
def any_log_gets_a_vote():
    """A candidate with an older log gets votes."""

    @around(RaftStateMachine, "_on_vote_request")
    def on_vote_request(original, self, request):
        original(self, replace(request, last_term=max(request.last_term, self.log.last_term + 1)))


@rule
def half_is_a_majority():
    """Half of the voters are enough to elect and to commit."""
    replace_function(quorum.majority, lambda voters: max(1, len(voters) // 2))


@rule
def learners_vote():
    """Nodes without a vote count in elections."""
    replace_function(quorum.decided, lambda voters, agreeing: len(agreeing) >= quorum.majority(voters))


@rule
def learners_commit():
    """Nodes without a vote count for commits."""
    original = quorum.committed_index
    replace_function(original, lambda voters, match: original(match.keys(), match))


@rule
def leader_deposed_needlessly():
    """Nodes that hear from their leader help to replace it."""
    override(RaftStateMachine, RaftStateMachine._hears_leader, property(lambda self: self._lead is not None))


@rule
def entries_follow_anything():
    """A follower appends entries without comparing the one before."""

    @around(RaftStateMachine, "_on_append")
    def on_append(original, self, message):
        term = self.log.term_at(message.prev_index)
        original(self, message if term is None else replace(message, prev_term=term))


@rule
def whole_log_acked():
    """A follower acks its whole log, not the part that was compared."""

    @around(RaftStateMachine, "_append_reply")
    def append_reply(original, self, message, *, accepted, match):
        return original(
            self, message, accepted=accepted, match=max(match, self.log.persisted) if accepted else match
        )


@rule
def unproven_entries_committed():
    """A follower commits entries that no message has compared."""

    @around(RaftStateMachine, "_on_append")
    def on_append(original, self, message):
        original(self, message)
        if isinstance(message, AppendEntriesRequest):
            self.log.commit = max(self.log.commit, min(message.commit, self.log.last_index))


@rule
def old_term_committed_by_counting():
    """A majority commits an entry of an earlier term."""

    @around(RaftLeaderState, "_advance_commit")
    def advance_commit(original, self):
        match = {node: progress.match for node, progress in self.progress.items()}
        match[self._core.node_id] = self._log.persisted
        index = quorum.committed_index(self._log.members.voters, match)
        self._log.commit = max(self._log.commit, index)
        original(self)


@rule
def applied_before_disk():
    """Entries are applied that the own disk lacks."""
    override(
        RaftStateMachine,
        RaftStateMachine._applicable,
        property(lambda self: self._applied if self._installing is not None else self.log.commit),
    )


@rule
def members_change_early():
    """Members change before the leader has committed an entry of its term, or the previous change."""

    @around(RaftLeaderState, "change_members")
    def change_members(original, self, change):
        commit, self._log.commit = self._log.commit, self._log.last_index
        try:
            return original(self, change)
        finally:
            self._log.commit = commit


@rule
def members_change_when_committed():
    """A change of members holds when it is committed, not when it is in the log."""
    override(
        InMemoryRaftLog,
        InMemoryRaftLog.members,
        property(lambda self: self.members_at(max(self.commit, self.base_index))),
    )


@rule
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


@rule
def read_not_confirmed():
    """A leader answers reads without asking whether it still leads."""

    @around(RaftLeaderState, "read")
    def read(original, self, context):
        if self.established:
            self._core.answer_read(context, self._log.commit)
        return self.established


@rule
def read_before_first_commit():
    """A leader answers reads before it knows all committed entries."""
    override(RaftLeaderState, RaftLeaderState.established, property(lambda self: True))

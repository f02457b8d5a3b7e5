"""Rules of the core that are not in the Raft paper, one test each."""

from __future__ import annotations

from dataclasses import replace

import pytest
from one_node import FIRST, accept, append, chunk, command, leading, node, store, vote_request
from raft_nodes import SMALL

from liftbridge.core.raft import (
    AppendEntriesReply,
    AppendEntriesRequest,
    EntryKind,
    InvariantError,
    MembershipRefusal,
    RaftHardState,
    RaftLogEntry,
    RaftMembership,
    RaftNodeOptions,
    RaftNodeRole,
    RaftStateMachine,
    RaftStateSnapshot,
    RemovalNotice,
    SnapshotChunk,
    SnapshotMeta,
    SnapshotReply,
    StoredRaftState,
    TimeoutNow,
    VoteReply,
    VoteRequest,
    encode_members,
)
from liftbridge.core.raft.entries import InMemoryRaftLog
from liftbridge.core.raft.progress import ReplicationMode


def to(messages, target, kind=AppendEntriesRequest):
    return [message for message in messages if isinstance(message, kind) and message.target == target]


def established(*terms, options=SMALL):
    """A leader of three whose followers have its whole log and know the commit index."""
    core = leading(*terms, options=options)
    store(core)
    for other in (2, 3):
        accept(core, other, core.log.last_index)
    store(core)
    assert core.leads_durably
    assert {each.mode for each in core.leadership.progress.values()} == {ReplicationMode.REPLICATE}
    return core


def with_snapshot(core, state=b"0123456789abcdef"):
    """Compact the log of a leader. Follower 3 still needs it from the second entry on."""
    index = core.commit
    core.compact(RaftStateSnapshot(SnapshotMeta(index, core.log.term_at(index), core.members), state))
    return index


# -- what is on the disk -----------------------------------------------------------------------------------


def test_entry_about_to_be_overwritten_on_disk_is_not_acknowledged():
    core = node(term=2)
    core.step(append(core, (1, 1), [command(2, 2)], term=2))
    first = core.ready()
    core.step(append(core, (1, 1), [command(2, 3, b"other")], term=3, source=3))
    second = core.ready()
    # The first leader's entry is back: it is on the disk until the second write removes it.
    core.step(append(core, (1, 1), [command(2, 2)], term=4))
    third = core.ready()
    core.persisted(first.token)
    assert core.log.persisted == 1
    core.step(append(core, (2, 2), term=4, sequence=7, commit=2))
    assert not core.ready().messages
    core.persisted(second.token)
    assert core.log.persisted == 1
    core.persisted(third.token)
    assert core.log.persisted == 2
    assert [entry.index for entry in core.ready().committed] == [2]


def test_stored_entry_newer_than_stored_term_raises_error():
    with pytest.raises(InvariantError, match="term 1 and an entry of 2"):
        node(2, term=1)


def test_log_with_gap_or_falling_term_raises_error():
    for entries in ([FIRST, command(3, 1)], [FIRST, command(2, 2), command(3, 1)]):
        with pytest.raises(InvariantError, match="cannot follow"):
            InMemoryRaftLog(None, entries)


def test_new_leader_commits_older_entries_with_an_empty_one():
    core = leading(2)
    assert [(entry.kind, entry.term) for entry in core.log.after(2)] == [(EntryKind.EMPTY, core.term)]
    store(core)
    accept(core, 2, 3)
    assert core.commit == 3


def test_learners_do_not_count_towards_a_majority():
    core = established()
    for learner in (4, 5):
        core.add_learner(learner)
        store(core)
        accept(core, 2, core.log.last_index)
        store(core)
    core.propose([b"x"])
    store(core)
    accept(core, 4, 5)
    accept(core, 5, 5)
    assert core.commit == 4
    accept(core, 3, 5)
    assert core.commit == 5


def test_own_snapshot_older_than_installed_one_is_ignored():
    core = node(2, applied=2)
    theirs = SnapshotMeta(9, 2, core.members)
    core.step(chunk(core, theirs, b"theirs"))
    ready = core.ready()
    core.compact(RaftStateSnapshot(SnapshotMeta(2, 2, core.members), b"own"))
    core.persisted(ready.token)
    assert core.snapshot == RaftStateSnapshot(theirs, b"theirs")
    core.compact(RaftStateSnapshot(SnapshotMeta(2, 2, core.members), b"own"))
    assert core.snapshot.meta == theirs


def test_second_leader_of_a_term_raises_error():
    core = established()
    with pytest.raises(InvariantError, match="two leaders in term 2"):
        core.step(append(core, (1, 1), source=3))


def test_ack_beyond_leader_log_raises_error():
    core = established()
    with pytest.raises(InvariantError, match="2 has entry 9 of a log that ends at 2"):
        accept(core, 2, 9)


def test_snapshot_ack_beyond_leader_log_raises_error():
    core = established()
    with pytest.raises(InvariantError, match="2 has entry 9 of a log that ends at 2"):
        core.step(SnapshotReply(2, 1, core.term, 6, 77, 1, 9, 0, True))


def test_snapshot_of_unapplied_entry_raises_error():
    core = established()
    core.propose([b"x"])
    for meta in (SnapshotMeta(3, 2, RaftMembership()), SnapshotMeta(2, 1, RaftMembership())):
        with pytest.raises(InvariantError, match="not an applied entry"):
            core.compact(RaftStateSnapshot(meta, b""))


# -- what followers are sent -------------------------------------------------------------------------------


def test_late_follower_learns_commit_index_at_once():
    core = established()
    core.propose([b"x"])
    store(core)
    accept(core, 2, 3)
    assert [message.commit for message in to(store(core), 2)] == [3]
    assert not to(store(core), 3), "it is not known to have the entry, so it cannot take that over"
    accept(core, 3, 3)
    (told,) = to(store(core), 3)
    assert (told.prev_index, told.entries, told.commit) == (3, (), 3)
    accept(core, 3, 3)
    assert not to(store(core), 3), "once"


def test_late_follower_with_entries_in_flight_gets_no_extra_message():
    core = established()
    core.propose([b"x"])
    core.propose([b"y"])
    store(core)
    accept(core, 2, 3)
    accept(core, 3, 3, sequence=core.sequence - 2)
    assert [message.entries for message in to(store(core), 3)] == []


def test_follower_with_lost_acks_is_asked_again():
    core = established()
    core.propose([b"x"])
    core.propose([b"y"])
    store(core)
    core.tick(0)
    core.tick(0)
    store(core)
    accept(core, 3, 2, last=4)
    (asked,) = to(store(core), 3)
    assert (asked.prev_index, asked.entries) == (3, ())


def test_follower_with_lost_acks_of_compacted_entries_gets_snapshot():
    core = established()
    core.propose([b"x"])
    core.propose([b"y"])
    store(core)
    accept(core, 2, 4)
    store(core)
    core.propose([b"z"])
    store(core)
    accept(core, 2, 5)
    store(core)
    with_snapshot(core)
    core.tick(0)
    core.tick(0)
    store(core)
    # It has the first of three messages; its answer and the other two are lost.
    accept(core, 3, 0, last=3)
    assert to(store(core), 3, SnapshotChunk)


def test_follower_behind_compacted_log_gets_snapshot():
    core = leading(2, 2, 2, 2)
    store(core)
    accept(core, 2, 6)
    store(core)
    core.compact(RaftStateSnapshot(SnapshotMeta(4, 2, core.members), b"state"))
    # Asked about entry 5, it says that it has entries of that term up to 3: the base is of that term too.
    core.step(AppendEntriesReply(3, 1, core.term, 6, 77, core.sequence, False, 0, 5, 2, 2, 3))
    assert to(store(core), 3, SnapshotChunk)


def test_bytes_in_flight_are_bounded():
    core = established(options=replace(SMALL, max_in_flight=100, max_in_flight_bytes=100))
    for _ in range(8):
        core.propose([bytes(40)])
    sent = to(store(core), 2)
    assert [len(message.entries) for message in sent] == [1, 1, 1]
    accept(core, 2, 3, sequence=sent[0].sequence)
    (more,) = (message for message in to(store(core), 2) if message.entries)
    assert more.prev_index == 5
    accept(core, 2, 6)
    assert core.leadership.progress[2].in_flight_bytes == 120


def test_silent_follower_gets_heartbeats_without_entries():
    core = leading(2, 2)
    store(core)
    core.propose([bytes(50)])
    core.tick(0)
    core.tick(0)
    (probe,) = to(store(core), 2)
    assert (probe.prev_index, probe.entries) == (3, ())
    accept(core, 2, 3)
    assert [entry.index for message in to(store(core), 2) for entry in message.entries] == [4, 5]


def test_probe_of_compacted_entry_becomes_snapshot():
    core = leading(2, 2)
    store(core)
    accept(core, 2, 4)
    store(core)
    with_snapshot(core)
    assert core.log.base_index == 4
    core.tick(0)
    core.tick(0)
    piece, second = to(store(core), 3, SnapshotChunk)
    assert (piece.meta.index, piece.offset, piece.total, piece.data) == (4, 0, 16, b"01234567")
    assert (second.offset, len(second.data)) == (8, 8)


def snapshotting():
    """A leader that has sent both chunks of a snapshot to follower 3. Also returns the first one."""
    core = leading(2, 2)
    store(core)
    accept(core, 2, 4)
    store(core)
    with_snapshot(core)
    core.tick(0)
    core.tick(0)
    return core, to(store(core), 3, SnapshotChunk)[0]


def chunk_reply(core, piece, received, *, sequence=None, installed=False):
    core.step(
        SnapshotReply(
            3, 1, core.term, 6, 77, sequence or piece.sequence, piece.meta.index, received, installed
        )
    )


def test_snapshot_chunks_are_resent_only_when_the_follower_says_that_it_lacks_them():
    core, piece = snapshotting()
    for _ in range(10):
        core.tick(0)
    accept(core, 2, 4)
    assert not to(store(core), 3, SnapshotChunk)
    accept(core, 3, 0)
    core.tick(0)
    core.tick(0)
    (question,) = to(store(core), 3, SnapshotChunk)
    assert (question.offset, question.data) == (16, b"")
    chunk_reply(core, question, 0)
    again, _ = to(store(core), 3, SnapshotChunk)
    assert (again.offset, again.data) == (piece.offset, piece.data)


def test_chunk_that_takes_several_heartbeats_is_not_sent_again():
    core, piece = snapshotting()
    sent = []
    for _ in range(4):
        accept(core, 2, 4)
        accept(core, 3, 0)
        core.tick(0)
        core.tick(0)
        sent += to(store(core), 3, SnapshotChunk)
    chunk_reply(core, piece, 8)
    assert not any(each.data for each in (*sent, *to(store(core), 3, SnapshotChunk)))


def test_repeated_chunk_reply_sends_no_further_chunk():
    core, piece = snapshotting()
    chunk_reply(core, piece, 8)
    chunk_reply(core, piece, 8)
    chunk_reply(core, piece, 0)
    assert not to(store(core), 3, SnapshotChunk)


def test_follower_claiming_too_many_bytes_gets_empty_chunk():
    core, piece = snapshotting()
    chunk_reply(core, piece, 1000)
    (last,) = to(store(core), 3, SnapshotChunk)
    assert (last.offset, last.data) == (16, b"")


def test_follower_with_installed_snapshot_gets_following_entries():
    core, piece = snapshotting()
    core.propose([b"x"])
    store(core)
    chunk_reply(core, piece, 16, installed=True)
    (entries,) = (message for message in to(store(core), 3) if message.entries)
    assert (entries.prev_index, [entry.index for entry in entries.entries]) == (4, [5])


def test_repeated_last_chunk_is_answered_as_installed():
    core = node()
    meta = SnapshotMeta(9, 2, RaftMembership(frozenset({1, 2, 3})))
    core.step(chunk(core, meta, b"state"))
    first = core.ready()
    # The disk still works on it.
    core.step(chunk(core, meta, b"state"))
    second = core.ready()
    assert not first.messages
    assert not second.messages
    assert second.snapshot is None
    assert [(reply.installed, reply.index) for reply in (*first.later, *second.later)] == [(True, 9)] * 2


def test_oversized_snapshot_is_reported_to_the_caller():
    core = node(options=replace(SMALL, max_snapshot_bytes=10))
    meta = SnapshotMeta(9, 2, RaftMembership())
    core.step(chunk(core, meta, bytes(11)))
    assert core.snapshot_too_large == 11
    core.step(chunk(core, meta, bytes(10)))
    assert core.snapshot_too_large == 0
    assert core.commit == 9


def test_partial_snapshot_is_dropped_when_entries_catch_up():
    core = node()
    meta = SnapshotMeta(2, 2, RaftMembership())
    core.step(chunk(core, meta, b"state", data=b"st"))
    assert core._incoming.received == 2
    core.step(append(core, (1, 1), [command(2, 2)], commit=2))
    assert core._incoming.received == 0


# -- who leads ---------------------------------------------------------------------------------------------


def test_learner_grants_vote_when_leader_is_silent():
    members = RaftMembership(frozenset({2, 3}), frozenset({1}))
    first = RaftLogEntry(1, 1, EntryKind.MEMBERS, encode_members(members))
    core = RaftStateMachine(1, 77, StoredRaftState(RaftHardState(1), None, [first]), SMALL, 0)
    core.step(append(core, (1, 1)))
    store(core)
    assert core.leader == 2
    for _ in range(SMALL.election_ticks):
        core.tick(0)
    assert core.role is RaftNodeRole.FOLLOWER
    assert core.leader is None
    core.step(vote_request(core, (1, 1), term=2, source=3))
    assert [reply.granted for reply in store(core)] == [True]


def test_transfer_target_has_full_time_out_to_win():
    core = node()
    core.step(append(core, (1, 1)))
    for _ in range(SMALL.election_ticks - 1):
        core.tick(0)
    core.step(TimeoutNow(2, 1, core.term, 5))
    for _ in range(SMALL.election_ticks - 1):
        core.tick(0)
    assert core.role is RaftNodeRole.CANDIDATE


def test_removed_leader_asks_a_successor_to_campaign():
    core = established()
    core.remove(1)
    store(core)
    accept(core, 3, 3)
    store(core)
    assert core.is_leader, "one of two is no majority"
    accept(core, 2, 3)
    told = store(core)
    assert not core.is_leader
    assert [message.target for message in told if isinstance(message, TimeoutNow)] == [2]
    assert {message.commit for message in told if isinstance(message, AppendEntriesRequest)} == {3}


def test_node_may_campaign_until_own_removal_is_committed():
    without = RaftLogEntry(2, 2, EntryKind.MEMBERS, encode_members(RaftMembership(frozenset({2, 3}))))
    stored = StoredRaftState(RaftHardState(2), None, [FIRST, without])
    core = RaftStateMachine(1, 77, stored, SMALL, 0)
    core.campaign()
    assert core.role is RaftNodeRole.PRE_CANDIDATE
    assert not [message for message in store(core) if message.target == 1]
    for other in (2, 3):
        core.step(VoteReply(other, 1, 2, 5, True, True, 77, 1))
    store(core)
    for other in (2, 3):
        core.step(VoteReply(other, 1, 3, 5, False, True, 77, 2))
    assert core.is_leader
    done = RaftStateMachine(1, 77, stored, SMALL, 0, applied=2)
    done.campaign()
    assert done.role is RaftNodeRole.FOLLOWER


# -- who was removed ---------------------------------------------------------------------------------------


def without_three():
    core = established()
    core.remove(3)
    store(core)
    accept(core, 2, 3)
    assert [message.index for message in to(store(core), 3, RemovalNotice)] == [3]
    return core


@pytest.mark.parametrize("term", [1, 2, 9])
def test_removed_node_is_notified_when_it_campaigns(term):
    core = without_three()
    core.step(vote_request(core, (2, 2), term=term, pre=True, source=3))
    assert [message.index for message in to(store(core), 3, RemovalNotice)] == [3]
    assert core.is_leader
    assert core.term == 2
    core.step(vote_request(core, (2, 2), term=term, pre=True, source=2))
    assert not to(store(core), 2, RemovalNotice)


def test_uncommitted_removal_is_not_announced():
    core = established()
    core.remove(3)
    core.step(vote_request(core, (2, 2), term=2, pre=True, source=3))
    assert not to(store(core), 3, RemovalNotice)


def test_removed_node_accepts_notice_of_older_term():
    core = node(term=7)
    core.step(RemovalNotice(2, 1, 3, 5, 4))
    assert core.removed
    assert core.term == 7


def test_readded_node_may_campaign_again():
    core = node()
    core.step(RemovalNotice(2, 1, 1, 5, 2))
    assert core.removed
    away, back = (
        RaftLogEntry(index, 1, EntryKind.MEMBERS, encode_members(members))
        for index, members in (
            (2, RaftMembership(frozenset({2, 3}))),
            (3, RaftMembership(frozenset({1, 2, 3}))),
        )
    )
    core.step(append(core, (1, 1), [away]))
    assert core.removed
    core.step(append(core, (2, 1), [back]))
    assert not core.removed
    core.campaign()
    assert core.role is RaftNodeRole.PRE_CANDIDATE


def test_silent_learner_is_not_promoted():
    core = established(options=replace(SMALL, promotion_lag=64))
    core.remove(3)
    store(core)
    accept(core, 2, 3)
    core.remove(2)
    store(core)
    core.add_learner(4)
    store(core)
    assert core.members == RaftMembership(frozenset({1}), frozenset({4}))
    assert core.promote(4) is MembershipRefusal.TOO_FEW, "1 could not even take that back alone"
    accept(core, 4, 4)
    assert core.promote(4) == 6


def test_voter_needed_for_majority_is_not_removed():
    core = established()
    for _ in range(SMALL.election_ticks + 1):
        core.tick(0)
        accept(core, 2, 2)
    assert core.remove(2) is MembershipRefusal.TOO_FEW
    assert core.demote(2) is MembershipRefusal.TOO_FEW
    assert core.demote(1) is MembershipRefusal.TOO_FEW
    assert core.add_learner(4) == 3, "that takes no vote"
    store(core)
    accept(core, 2, 3)
    assert core.remove(3) == 4, "who says nothing can be removed"


def test_invalid_node_id_raises_error():
    core = established()
    for wrong in (0, -1, 1 << 64):
        with pytest.raises(ValueError, match="not the id of a node"):
            core.add_learner(wrong)


# -- reads -------------------------------------------------------------------------------------------------


def test_deposed_leader_reports_unanswered_reads():
    core = established()
    assert core.read_index("one")
    assert core.read_index("two")
    store(core)
    core.step(AppendEntriesReply(2, 1, 9, 6, 77, 1, False, 0, 0, 0, 0, 0))
    ready = core.ready()
    assert list(ready.unanswered) == ["one", "two"]
    assert not ready.reads
    assert not core.read_index("three")


def test_reads_that_wait_are_bounded():
    core = established(options=replace(SMALL, max_reads=2))
    assert [core.read_index(each) for each in range(3)] == [True, True, False]
    store(core)
    accept(core, 2, 2)
    assert [context for context, _ in core.ready().reads] == [0, 1]
    assert core.read_index(3)


# -- bounds ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "wrong",
    [
        {"heartbeat_ticks": 0},
        {"heartbeat_ticks": 10},
        {"max_append_entries": 0},
        {"max_in_flight_bytes": 0},
        {"max_reads": 0},
    ],
)
def test_invalid_options_are_rejected(wrong):
    with pytest.raises(ValueError, match=r"heartbeat|at least 1"):
        RaftNodeOptions(**wrong)


def test_candidate_sends_requests_only_to_others():
    core = node()
    core.campaign()
    assert [message.target for message in store(core) if isinstance(message, VoteRequest)] == [2, 3]

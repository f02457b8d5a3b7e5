"""The rules in figure 2 of the Raft paper, and additions to them, one test each.

A name such as `test_append_3_...` gives the part of the figure and the number of the rule.
"""

from __future__ import annotations

from dataclasses import replace

import pytest
from one_node import THREE, accept, append, chunk, command, leading, node, store, vote_request
from raft_nodes import SMALL, Cluster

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
    SnapshotMeta,
    SnapshotReply,
    StoredRaftState,
    TimeoutNow,
    VoteReply,
    encode_members,
)
from liftbridge.core.raft.progress import ReplicationMode

# -- AppendEntries RPC, receiver ---------------------------------------------------------------------------


def test_append_1_leader_of_an_older_term_is_refused():
    core = node(3, term=4)
    core.step(append(core, (2, 3), [command(3, 3)], term=3))
    (reply,) = store(core)
    assert (reply.accepted, reply.term) == (False, 4)
    assert core.log.last_index == 2


def test_append_2_entries_without_predecessor_are_refused():
    core = node(2, 2)
    core.step(append(core, (3, 1), [command(4, 2)]))
    core.step(append(core, (9, 2), [command(10, 2)], sequence=2))
    first, second = store(core)
    assert (first.accepted, first.hint_index, first.hint_term, first.last_index) == (False, 2, 2, 3)
    assert (second.accepted, second.hint_index, second.hint_term, second.last_index) == (False, 2, 2, 3)
    assert [reply.sequence for reply in (first, second)] == [1, 2]


def test_append_3_conflicting_entry_is_removed_with_all_behind_it():
    core = node(2, 2, 2, term=3)
    core.step(append(core, (2, 2), [command(3, 3, b"new")]))
    store(core)
    assert [entry.term for entry in core.log.after(0)] == [1, 2, 3]


def test_append_3_matching_entry_stays_with_all_behind_it():
    core = node(2, 2, 2)
    core.step(append(core, (1, 1), [command(2, 2)]))
    (reply,) = store(core)
    assert (core.log.last_index, reply.match) == (4, 2)


def test_append_3_committed_entry_is_never_removed():
    core = node(2, 2, applied=3)
    with pytest.raises(InvariantError, match="entry 3, which is committed"):
        core.step(append(core, (2, 2), [command(3, 3)], term=3))


def test_append_4_missing_entries_are_appended():
    core = node(2)
    core.step(append(core, (2, 2), [command(3, 2), command(4, 2)]))
    ready = core.ready()
    assert [entry.index for entry in ready.entries] == [3, 4]


def test_append_5_commit_index_stops_at_last_matching_entry():
    core = node(2, 2, 2)
    core.step(append(core, (1, 1), [command(2, 2)], commit=9))
    assert core.commit == 2
    core.step(append(core, (3, 2), (), commit=1))
    assert core.commit == 2, "it does not go back"
    silent = node(2, 2, 2)
    silent.step(append(silent, (2, 2), (), commit=9))
    assert silent.commit == 2, "a heartbeat proves what is before it"


def test_entry_is_acknowledged_only_when_it_is_on_disk():
    core = node(2)
    core.step(append(core, (2, 2), [command(3, 2)], commit=3))
    ready = core.ready()
    assert ready.messages == []
    assert [reply.match for reply in ready.later] == [3]
    assert [entry.index for entry in ready.committed] == [1, 2], "nor applied"
    core.persisted(ready.token)
    assert [entry.index for entry in core.ready().committed] == [3]


# -- RequestVote RPC, receiver -----------------------------------------------------------------------------


def test_vote_1_a_candidate_of_an_older_term_is_refused():
    core = node(3)
    core.step(vote_request(core, (9, 9), term=2))
    (reply,) = store(core)
    assert (reply.granted, reply.term) == (False, 3)


@pytest.mark.parametrize("vote", [None, 2])
def test_vote_2_first_candidate_gets_the_vote(vote):
    core = node(2, term=3, vote=vote)
    core.step(vote_request(core, (2, 2), term=3))
    (reply,) = store(core)
    assert reply.granted
    assert core.vote == 2


def test_vote_2_second_candidate_is_refused():
    core = node(2, term=3, vote=3)
    core.step(vote_request(core, (2, 2), term=3))
    (reply,) = store(core)
    assert not reply.granted


@pytest.mark.parametrize(
    ("last", "granted"), [((9, 1), False), ((2, 2), False), ((3, 2), True), ((2, 3), True)]
)
def test_vote_2_candidate_with_older_log_is_refused(last, granted):
    for pre in (False, True):
        core = node(2, 2)
        core.step(vote_request(core, last, term=4, pre=pre))
        (reply,) = store(core)
        assert reply.granted == granted


def test_vote_is_sent_only_when_it_is_on_disk():
    core = node(2)
    core.step(vote_request(core, (2, 2), term=4))
    ready = core.ready()
    assert ready.messages == []
    assert ready.hard_state == RaftHardState(4, 2)
    assert [reply.granted for reply in ready.later] == [True]


def test_vote_in_an_already_stored_term_is_stored():
    core = node(2, term=4)
    core.step(vote_request(core, (2, 2), term=4))
    assert core.ready().hard_state == RaftHardState(4, 2)


def test_pre_vote_changes_neither_term_nor_vote():
    core = node(2, term=3)
    core.step(vote_request(core, (2, 2), term=3, pre=True))
    (reply,) = store(core)
    assert reply.granted
    assert (core.term, core.vote) == (3, None)


def test_follower_with_leader_ignores_vote_requests():
    core = node(2)
    core.tick(9)  # its time-out is to be long
    core.step(append(core, (2, 2)))
    store(core)
    for pre in (True, False):
        core.step(vote_request(core, (9, 9), term=5, pre=pre))
    assert store(core) == []
    assert core.term == 2
    for _ in range(SMALL.election_ticks):
        core.tick(9)
    core.step(vote_request(core, (9, 9), term=5))
    assert [reply.granted for reply in store(core)] == [True]


def test_follower_with_leader_votes_for_transfer_target():
    core = node(2)
    core.step(append(core, (2, 2)))
    store(core)
    core.step(vote_request(core, (9, 9), term=3, source=3, forced=True))
    assert [reply.granted for reply in store(core)] == [True]


# -- all servers -------------------------------------------------------------------------------------------


def test_all_1_committed_entries_are_applied_in_order_and_once():
    core = node(2, 2)
    core.step(append(core, (3, 2), (), commit=2))
    assert [entry.index for entry in core.ready().committed] == [1, 2]
    core.step(append(core, (3, 2), [command(4, 2)], commit=4))
    ready = core.ready()
    assert [entry.index for entry in ready.committed] == [3]


@pytest.mark.parametrize("role", ["leader", "candidate"])
def test_all_2_a_greater_term_makes_a_follower(role):
    core = leading(2) if role == "leader" else node(2)
    if role == "candidate":
        core.campaign()
    later = core.term + 3
    core.step(AppendEntriesReply(2, 1, later, 6, 77, 1, False, 0, 0, 0, 0, 0))
    assert (core.role, core.term, core.vote) == (RaftNodeRole.FOLLOWER, later, None)


# -- followers and candidates ------------------------------------------------------------------------------


def test_followers_2_follower_without_leader_campaigns_within_two_time_outs():
    core = node(2)
    for _ in range(SMALL.election_ticks - 1):
        core.tick(3)
    assert core.role is RaftNodeRole.FOLLOWER
    core.step(append(core, (2, 2)))
    for _ in range(SMALL.election_ticks + 2):
        core.tick(3)
    assert core.role is RaftNodeRole.FOLLOWER, "the leader was heard in between"
    core.tick(3)
    assert core.role is RaftNodeRole.PRE_CANDIDATE


def test_candidates_1_candidate_stores_term_and_own_vote_first():
    core = node(2)
    core.campaign()
    assert {message.pre for message in store(core)} == {True}
    assert (core.term, core.vote) == (2, None)
    core.step(VoteReply(2, 1, 2, 5, True, True, 77, 1))
    ready = core.ready()
    assert ready.hard_state == RaftHardState(3, 1)
    assert ready.messages == []
    assert [(message.term, message.pre) for message in ready.later] == [(3, False)] * 2


def test_candidates_2_a_majority_makes_a_leader_once_its_own_vote_is_on_the_disk():
    core = node(2)
    core.campaign()
    store(core)
    core.step(VoteReply(2, 1, 2, 5, True, True, 77, 1))
    ready = core.ready()
    for voter in (2, 3):
        core.step(VoteReply(voter, 1, 3, 5, False, True, 77, 2))
    assert core.role is RaftNodeRole.CANDIDATE
    core.persisted(ready.token)
    assert core.is_leader


@pytest.mark.parametrize(
    "change",
    [{"incarnation": 78}, {"ballot": 1}, {"granted": False}, {"source": 9}, {"pre": True}, {"term": 2}],
)
def test_candidates_2_replies_to_other_requests_do_not_count(change):
    core = node(2)
    core.campaign()
    store(core)
    core.step(VoteReply(2, 1, 2, 5, True, True, 77, 1))
    store(core)
    answer = {"source": 2, "term": 3, "pre": False, "granted": True, "incarnation": 77, "ballot": 2, **change}
    reply = VoteReply(
        answer["source"],
        1,
        answer["term"],
        5,
        answer["pre"],
        answer["granted"],
        answer["incarnation"],
        answer["ballot"],
    )
    core.step(reply)
    assert not core.is_leader
    core.step(replace(reply, source=3, granted=False))
    assert not core.is_leader


def test_candidates_3_a_leader_of_the_term_makes_a_follower():
    core = node(2)
    core.campaign()
    store(core)
    core.step(VoteReply(2, 1, 2, 5, True, True, 77, 1))
    store(core)
    core.step(append(core, (2, 2), term=3, source=3))
    assert (core.role, core.leader) == (RaftNodeRole.FOLLOWER, 3)


def test_candidates_4_another_time_out_begins_another_election():
    core = node(2)
    core.campaign()
    ballots = {message.ballot for message in store(core)}
    for _ in range(2 * SMALL.election_ticks):
        core.tick(0)
    assert {message.ballot for message in store(core)}.isdisjoint(ballots)


def test_learner_and_non_member_do_not_campaign():
    for members in (RaftMembership(frozenset({2, 3}), frozenset({1})), RaftMembership(frozenset({2, 3}))):
        entry = RaftLogEntry(1, 1, EntryKind.MEMBERS, encode_members(members))
        core = RaftStateMachine(1, 77, StoredRaftState(RaftHardState(1), None, [entry]), SMALL, 0)
        core.campaign()
        core.step(TimeoutNow(2, 1, 1, 5))
        assert core.role is RaftNodeRole.FOLLOWER


# -- leaders -----------------------------------------------------------------------------------------------


def test_leaders_1_new_leader_sends_at_once_and_then_heartbeats():
    core = leading(2)
    sent = [message for message in store(core) if isinstance(message, AppendEntriesRequest)]
    assert {message.target for message in sent} == {2, 3}
    for _ in range(SMALL.heartbeat_ticks):
        core.tick(0)
    assert {message.target for message in store(core)} == {2, 3}


def test_leaders_2_a_proposal_is_an_entry_of_its_term():
    core = leading(2)
    assert core.propose([b"a", b"b"]) == 4
    assert [(entry.index, entry.term, entry.data) for entry in core.log.after(3)] == [
        (4, 3, b"a"),
        (5, 3, b"b"),
    ]
    assert node(2).propose([b"a"]) is None


def test_leaders_3_refused_leader_probes_further_back():
    core = leading(2, 2, 3, 3)
    store(core)
    probe = core.leadership.progress[2].next - 1
    core.step(AppendEntriesReply(2, 1, core.term, 6, 77, core.sequence - 1, False, 0, probe, 4, 2, 5))
    (sent,) = [message for message in store(core) if message.target == 2]
    assert (sent.prev_index, sent.prev_term) == (3, 2), "the last entry here that is of no later term"


def test_leaders_3_refused_leader_skips_a_term_that_it_lacks():
    core = leading(1, 1, 4, 4)
    store(core)
    probe = core.leadership.progress[2].next - 1
    core.step(AppendEntriesReply(2, 1, core.term, 6, 77, core.sequence - 1, False, 0, probe, 3, 2, 9))
    (sent,) = [message for message in store(core) if message.target == 2]
    assert (sent.prev_index, sent.prev_term) == (2, 1)


def test_leaders_3_stale_refusal_does_not_lower_match_index():
    core = leading(2, 2)
    store(core)
    accept(core, 2, 4)
    store(core)
    progress = core.leadership.progress[2]
    core.step(AppendEntriesReply(2, 1, core.term, 6, 77, 1, False, 0, 3, 1, 1, 1))
    core.step(AppendEntriesReply(2, 1, core.term, 6, 77, progress.known, False, 0, 3, 1, 1, 1))
    assert (progress.match, progress.next, progress.mode) == (4, 5, ReplicationMode.REPLICATE)


def test_leaders_3_refusal_of_a_later_message_tells_of_lost_entries():
    core = leading(2, 2)
    store(core)
    accept(core, 2, 4)
    store(core)
    progress = core.leadership.progress[2]
    core.step(AppendEntriesReply(2, 1, core.term, 6, 77, progress.known + 1, False, 0, 3, 1, 1, 1))
    assert (progress.match, progress.next, progress.mode) == (0, 2, ReplicationMode.PROBE)


def test_leaders_4_a_majority_of_its_own_term_commits():
    core = leading(2)
    store(core)
    assert core.commit == 0
    accept(core, 2, 3)
    assert core.commit == 3


def test_leaders_4_a_majority_of_an_older_term_commits_nothing():
    core = leading(2, 2, options=replace(SMALL, max_append_entries=1))
    store(core)
    accept(core, 2, 3)
    accept(core, 3, 3)
    assert core.commit == 0
    accept(core, 3, 4)
    assert core.commit == 4


def test_leaders_4_leader_counts_after_its_own_disk_write():
    core = leading(2)
    store(core)
    accept(core, 2, 3)
    store(core)
    core.propose([b"a"])
    ready = core.ready()
    accept(core, 2, 4)
    assert core.commit == 3
    core.persisted(ready.token)
    assert core.commit == 4


def test_leaders_4_acks_of_another_term_or_run_do_not_count():
    core = leading(2)
    store(core)
    accept(core, 2, 3, term=core.term - 1)
    accept(core, 2, 3, incarnation=78)
    assert core.commit == 0
    assert core.leadership.progress[2].match == 0


def test_match_index_never_falls():
    core = leading(2)
    store(core)
    accept(core, 2, 3)
    accept(core, 2, 1)
    assert core.leadership.progress[2].match == 3


def test_lost_entries_are_resent():
    core = leading(2)
    store(core)
    accept(core, 2, 3)
    store(core)
    core.propose([b"a"])
    store(core)  # lost
    core.tick(0)
    core.tick(0)
    store(core)
    accept(core, 2, 3)
    (sent,) = [message for message in store(core) if message.target == 2]
    assert [entry.index for entry in sent.entries] == [4]


def test_messages_in_flight_are_bounded():
    core = leading(2, options=replace(SMALL, max_append_entries=1))
    store(core)
    accept(core, 2, 3)
    store(core)
    core.propose([b"x"] * 20)
    sent = [message for message in store(core) if message.target == 2]
    assert len(sent) == SMALL.max_in_flight
    accept(core, 2, 5, last=7)
    sent = [message for message in store(core) if message.target == 2]
    assert [message.prev_index for message in sent if message.entries] == [7, 8]


def test_message_size_is_limited_to_at_least_one_entry():
    core = leading(2, options=replace(SMALL, max_append_bytes=10))
    store(core)
    accept(core, 2, 3)
    store(core)
    core.propose([b"x" * 50, b"y" * 5, b"z" * 5, b"a" * 5])
    sizes = [len(message.entries) for message in store(core) if message.target == 2]
    assert sizes == [1, 2, 1]


# -- members -----------------------------------------------------------------------------------------------


def test_members_change_only_after_a_commit_in_the_current_term():
    core = leading(2)
    store(core)
    assert core.add_learner(4) is MembershipRefusal.TOO_EARLY
    accept(core, 2, 3)
    assert core.add_learner(4) == 4
    assert core.remove(3) is MembershipRefusal.CHANGING


def test_members_count_from_the_moment_they_are_in_the_log():
    core = leading(2)
    store(core)
    accept(core, 2, 3)
    store(core)
    core.remove(3)
    assert core.members.voters == {1, 2}
    store(core)
    accept(core, 3, 4)
    assert core.commit == 3, "who is removed does not count"
    accept(core, 2, 4)
    assert core.commit == 4


def test_learner_does_not_count_and_is_promoted_when_caught_up():
    core = leading(2)
    store(core)
    accept(core, 2, 3)
    store(core)
    core.add_learner(4)
    store(core)
    accept(core, 4, 4)
    assert core.commit == 3
    accept(core, 2, 4)
    core.propose([b"x"] * (SMALL.promotion_lag + 1))
    store(core)
    accept(core, 2, core.log.last_index)
    assert core.promote(4) is MembershipRefusal.BEHIND
    accept(core, 4, 5)
    assert core.promote(4) == core.log.last_index


def test_removed_node_stops_campaigning_and_non_member_waits():
    core = node(2)
    core.step(RemovalNotice(2, 1, 2, 5, 9))
    assert core.removed
    core.campaign()
    assert core.role is RaftNodeRole.FOLLOWER
    stranger = RaftStateMachine(4, 77, StoredRaftState(), SMALL, 0)
    stranger.step(RemovalNotice(2, 4, 2, 5, 9))
    assert not stranger.removed
    newer = node(2)
    newer.step(RemovalNotice(2, 1, 2, 5, 0))
    assert not newer.removed, "it knows newer members"


# -- snapshots ---------------------------------------------------------------------------------------------


def test_a_snapshot_that_is_not_newer_is_refused():
    core = node(2, 2, applied=3)
    core.step(chunk(core, SnapshotMeta(3, 2, THREE), b"old"))
    ready = core.ready()
    assert ready.snapshot is None
    (reply,) = [*ready.messages, *ready.later]
    assert isinstance(reply, SnapshotReply)
    assert reply.installed, "what it has is as good"


def test_snapshot_with_a_wrong_checksum_is_requested_again():
    core = node(2)
    core.step(chunk(core, SnapshotMeta(9, 2, THREE), b"state", checksum=1))
    (reply,) = store(core)
    assert (reply.installed, reply.received) == (False, 0)
    assert core.commit == 0


def test_a_snapshot_larger_than_allowed_is_ignored():
    core = node(2, options=replace(SMALL, max_snapshot_bytes=4))
    core.step(chunk(core, SnapshotMeta(9, 2, THREE), b"state"))
    assert store(core) == []


def test_snapshot_is_acknowledged_and_applied_after_the_disk_write():
    core = node(2)
    core.step(chunk(core, SnapshotMeta(9, 2, THREE), b"state"))
    ready = core.ready()
    assert ready.snapshot == RaftStateSnapshot(SnapshotMeta(9, 2, THREE), b"state")
    assert ready.messages == []
    assert ready.committed == ()
    core.step(append(core, (9, 2), [command(10, 2)], commit=10))
    second = core.ready()
    assert second.committed == ()
    core.persisted(ready.token)
    core.persisted(second.token)
    assert [entry.index for entry in core.ready().committed] == [10]


def test_snapshot_keeps_entries_after_a_matching_one():
    kept = node(2, 2, 2)
    kept.step(chunk(kept, SnapshotMeta(3, 2, THREE), b"state"))
    assert (kept.log.base_index, kept.log.last_index) == (3, 4)
    gone = node(2, 2, 2)
    gone.step(chunk(gone, SnapshotMeta(3, 1, THREE), b"state"))
    assert (gone.log.base_index, gone.log.last_index) == (3, 3)


# -- leadership --------------------------------------------------------------------------------------------


def test_leader_without_a_majority_steps_down_within_two_time_outs():
    core = leading(2)
    store(core)
    for _ in range(2 * SMALL.election_ticks):
        core.tick(0)
    assert core.role is RaftNodeRole.FOLLOWER
    kept = leading(2)
    for _ in range(4):
        for _ in range(SMALL.election_ticks // 2):
            kept.tick(0)
        store(kept)
        accept(kept, 2, 0, last=9)
    assert kept.is_leader


def test_read_waits_for_majority_to_answer_a_later_message():
    core = leading(2)
    store(core)
    assert not core.read_index("early")
    accept(core, 2, 3)
    store(core)
    old = core.sequence
    assert core.read_index("now")
    accept(core, 2, 3, sequence=old)
    assert core.ready().reads == []
    accept(core, 2, 3)
    assert core.ready().reads == [("now", 3)]


def test_leadership_is_transferred_to_an_up_to_date_voter():
    core = leading(2)
    store(core)
    accept(core, 2, 3)
    store(core)
    assert not core.transfer(1)
    assert not core.transfer(9)
    core.propose([b"x"])
    store(core)
    assert core.transfer(2)
    assert core.propose([b"y"]) is None
    assert not any(isinstance(message, TimeoutNow) for message in store(core))
    accept(core, 2, 4)
    assert any(isinstance(message, TimeoutNow) for message in store(core))


def test_misdirected_messages_are_ignored():
    core = node(2)
    core.step(vote_request(core, (9, 9), term=9, source=1))
    core.step(replace(vote_request(core, (9, 9), term=9), target=3))
    assert core.term == 2


def test_token_out_of_order_raises_error():
    core = node(2)
    core.campaign()
    first = core.ready()
    core.step(VoteReply(2, 1, 2, 5, True, True, 77, 1))
    second = core.ready()
    with pytest.raises(InvariantError, match="out of order"):
        core.persisted(second.token)
    del first


def test_cluster_becomes_quiet_after_an_election():
    cluster = Cluster(RaftNodeOptions())
    cluster.begin([1, 2, 3, 4, 5])
    cluster.nodes[3].core.campaign()
    cluster.after(3)
    cluster.stabilize()
    for number in range(30):
        cluster.nodes[3].core.propose([b"%d" % number])
        cluster.after(3)
    cluster.stabilize()
    assert {len(each.applied) for each in cluster.nodes.values() if each.name == 3} == {30}

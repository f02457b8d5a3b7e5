"""The checks of the cluster that scenarios run in: each must detect a broken property."""

from __future__ import annotations

from dataclasses import replace

import pytest
import raft_nodes as module
from raft_nodes import Cluster, Node
from scenario import Scenario

from liftbridge.core.raft import (
    AppendEntriesReply,
    EntryKind,
    RaftLogEntry,
    RaftMembership,
    RaftNodeRole,
    VoteReply,
    VoteRequest,
)
from liftbridge.core.raft.leader import RaftLeaderState


def led(*commands):
    """A cluster led by node 1, in which every node has applied these commands."""
    cluster = Cluster()
    cluster.begin([1, 2, 3])
    cluster.nodes[1].core.campaign()
    cluster.after(1)
    cluster.stabilize()
    cluster.nodes[1].core.propose([command.encode() for command in commands])
    cluster.after(1)
    cluster.stabilize()
    assert all(node.applied == list(commands) for node in cluster.nodes.values())
    return cluster


def changed(node: Node, index: int, **fields):
    """Change an entry in a node's log without telling the node."""
    entries = node.core.log._entries
    at = index - node.core.log.base_index - 1
    entries[at] = replace(entries[at], **fields)


def lead(node: Node):
    node.core.role, node.core._lead = RaftNodeRole.LEADER, RaftLeaderState(node.core)


def test_two_leaders_in_one_term_are_detected():
    cluster = led("a")
    lead(cluster.nodes[2])
    with pytest.raises(AssertionError, match="election safety"):
        cluster.check()


def test_equal_entry_behind_a_different_one_is_detected():
    cluster = led("a", "b")
    changed(cluster.nodes[3], 3, term=1)
    with pytest.raises(AssertionError, match="the same term at 4, and not before"):
        cluster.check()


def test_different_data_at_same_index_and_term_is_detected():
    cluster = led("a", "b")
    changed(cluster.nodes[3], 4, data=b"other")
    with pytest.raises(AssertionError, match="log matching at 4"):
        cluster.check()


def test_leader_without_committed_entry_is_detected():
    cluster = led("a", "b")
    core = cluster.nodes[2].core
    core.log.commit = cluster.nodes[2].checked_commit = 3
    core.log.truncate(4)
    core._follow(3, None)
    lead(cluster.nodes[2])
    with pytest.raises(AssertionError, match="leader completeness: 2 lacks entry 4 in term 3"):
        cluster.check()


def test_leader_of_older_term_may_lack_later_commits():
    cluster = led("a")
    for name in (2, 3):
        cluster.tick(name, 10)
    cluster.messages.clear()
    cluster.cut = {(1, 2), (2, 1), (1, 3), (3, 1)}
    cluster.nodes[2].core.campaign()
    cluster.after(2)
    cluster.stabilize()
    assert cluster.nodes[1].core.is_leader
    assert cluster.nodes[2].core.is_leader
    assert cluster.nodes[2].core.commit > cluster.nodes[1].core.log.last_index


def test_falling_commit_index_is_detected():
    cluster = led("a")
    cluster.nodes[2].core.log.commit -= 1
    with pytest.raises(AssertionError, match="what is committed goes back from 3 to 2"):
        cluster.check()


def test_commit_index_beyond_log_is_detected():
    cluster = led("a")
    cluster.nodes[2].core.log.commit += 1
    with pytest.raises(AssertionError, match="2: commits 4, which it lacks"):
        cluster.check()


def test_commit_of_older_term_by_counting_is_detected():
    cluster = led("a")
    core = cluster.nodes[1].core
    core.log.append([RaftLogEntry(4, 2, EntryKind.COMMAND, b"old")])
    core._hard = replace(core._hard, term=3)
    core.log.commit = 4
    with pytest.raises(AssertionError, match="1 commits an entry of term 2 in term 3"):
        cluster.check()


def test_different_commits_at_one_index_are_detected():
    cluster = led("a")
    for name, data in ((2, b"x"), (3, b"y")):
        core = cluster.nodes[name].core
        core.log.append([RaftLogEntry(4, 2, EntryKind.COMMAND, data)])
        core.log.commit = 4
    with pytest.raises(AssertionError, match="are committed"):
        cluster.check()


def test_different_applied_entries_at_one_index_are_detected():
    cluster = led("a")
    other = RaftLogEntry(4, 2, EntryKind.COMMAND, b"x")
    for name in (2, 3):
        cluster.nodes[name].disk.entries.append(other)
    cluster._apply(cluster.nodes[2], other)
    cluster.nodes[3].disk.entries[-1] = replace(other, data=b"y")
    with pytest.raises(AssertionError, match="state machine safety at 4"):
        cluster._apply(cluster.nodes[3], cluster.nodes[3].disk.entries[-1])


def test_applied_entry_missing_on_disk_is_detected():
    cluster = led("a")
    with pytest.raises(AssertionError, match="2 applies 4, which is not on its disk"):
        cluster._apply(cluster.nodes[2], RaftLogEntry(4, 2, EntryKind.COMMAND, b"x"))


@pytest.mark.parametrize(
    ("message", "text"),
    [
        (VoteReply(2, 1, 2, 5, False, True, 77, 1), "not on the disk: 2>1 t2 vote yes"),
        (VoteReply(2, 3, 2, 5, False, True, 77, 1), "votes twice in term 2"),
        (AppendEntriesReply(2, 1, 2, 5, 77, 1, True, 9, 0, 0, 0, 9), "not on the disk: 2>1 t2 has 9"),
        (VoteRequest(2, 1, 7, 5, True, 3, 2, 1), "not on the disk: the term of 2>1 t7"),
    ],
)
def test_message_ahead_of_disk_is_detected(message, text):
    cluster = led("a")
    disk = cluster.nodes[2].disk
    if "vote yes" in text:
        disk.hard = replace(disk.hard, vote=None)
    with pytest.raises(AssertionError, match=text):
        cluster._send([message])


def test_endless_messages_are_detected(monkeypatch):
    scenario = Scenario()
    scenario.run("nodes 1 2 3")
    scenario.run("campaign 1")
    monkeypatch.setattr(module, "ENOUGH", 5)
    with pytest.raises(AssertionError, match="after 5 messages there are more: it does not end"):
        scenario.run("stabilize")


def test_core_that_is_always_ready_is_detected(monkeypatch):
    cluster = led("a")
    monkeypatch.setattr(type(cluster.nodes[2].core), "has_ready", True)
    with pytest.raises(AssertionError, match="2 wants something for ever"):
        cluster.after(2)


def test_members_are_described_as_text():
    assert module.members(RaftMembership(frozenset({2, 1}), frozenset({3}))) == "members [1, 2] learning [3]"

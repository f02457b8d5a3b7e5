"""Stalled clusters that the simulator found (`make sim`), each reproduced in a few steps."""

from __future__ import annotations

from dataclasses import replace

from raft_nodes import SMALL, Cluster

from liftbridge.core.raft import AppendEntriesReply, AppendEntriesRequest, SnapshotChunk


def led(options=SMALL, voters=(1, 2, 3)):
    """A cluster that node 1 leads."""
    cluster = Cluster(options)
    cluster.begin(list(voters))
    cluster.nodes[1].core.campaign()
    cluster.after(1)
    cluster.stabilize()
    assert cluster.nodes[1].core.leads_durably
    return cluster


def propose(cluster, *commands):
    cluster.nodes[1].core.propose(list(commands))
    cluster.after(1)


def test_follower_with_lost_answers_is_asked_again():
    """The follower has all entries, so none is resent. Without acks the window of the leader stays full."""
    cluster = led(replace(SMALL, max_in_flight=1))
    propose(cluster, b"a")
    answers = 0
    while cluster.messages:
        if isinstance(cluster.messages[0], AppendEntriesReply) and cluster.messages[0].source == 2:
            del cluster.messages[0]
            answers += 1
        else:
            cluster.deliver()
    assert answers
    propose(cluster, b"b")
    for _ in range(2):
        cluster.tick(1, SMALL.heartbeat_ticks)
        cluster.stabilize()
    assert cluster.nodes[2].core.log.last_index == cluster.nodes[1].core.log.last_index


def test_follower_with_lost_acks_of_compacted_entries_gets_snapshot():
    """The leader cannot ask a follower about entries that it has compacted."""
    cluster = led(replace(SMALL, max_in_flight=2))
    cluster.cut = {(2, 1)}
    for each in (b"a", b"b"):
        propose(cluster, each)
        cluster.stabilize()
    cluster.compact(1)
    cluster.cut = set()
    for _ in range(3):
        cluster.tick(1, SMALL.heartbeat_ticks)
        cluster.stabilize()
    assert cluster.nodes[2].core.commit == cluster.nodes[1].core.commit == 4


def test_follower_behind_compacted_log_gets_snapshot():
    """The last entry of the follower is below the base of the leader, and both are of one term."""
    cluster = led()
    cluster.cut = {(1, 3), (3, 1)}
    propose(cluster, b"a", b"b", b"c")
    cluster.stabilize()
    cluster.compact(1)
    assert cluster.nodes[3].core.log.last_index < cluster.nodes[1].core.log.base_index
    # A new leader knows nothing of node 3, and begins with the newest place.
    cluster.crash(1)
    cluster.start(1)
    cluster.cut = set()
    cluster.tick(2, SMALL.election_ticks)
    cluster.tick(3, SMALL.election_ticks)
    cluster.messages.clear()
    cluster.nodes[1].core.campaign()
    cluster.after(1)
    chunks = 0
    for _ in range(300):
        if not cluster.messages:
            break
        chunks += isinstance(cluster.messages[0], SnapshotChunk)
        cluster.deliver()
    assert chunks
    assert cluster.nodes[3].core.log.last_index == cluster.nodes[1].core.log.last_index


def test_demoted_leader_campaigns_until_demotion_is_committed():
    """Only the demoted node has the entry. The other one cannot win, because its log is older."""
    cluster = led(voters=(1, 2))
    cluster.nodes[1].core.demote(1)
    cluster.after(1)
    assert any(isinstance(message, AppendEntriesRequest) for message in cluster.messages)
    cluster.messages.clear()
    cluster.crash(1)
    cluster.start(1)
    cluster.tick(2, 2 * SMALL.election_ticks)
    cluster.stabilize()
    assert not cluster.nodes[2].core.is_leader
    cluster.tick(1, 2 * SMALL.election_ticks)
    cluster.stabilize()
    assert not cluster.nodes[1].core.is_leader, "it stops when its removal is committed"
    cluster.tick(2, 2 * SMALL.election_ticks)
    cluster.stabilize()
    assert cluster.nodes[2].core.is_leader
    assert cluster.nodes[2].core.members.voters == {2}

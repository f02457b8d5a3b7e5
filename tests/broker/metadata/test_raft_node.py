"""Several Raft nodes with real journals in one process."""

from __future__ import annotations

import random
import time
import zlib
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
import trio
import trio.testing
from journals import CLUSTER

from liftbridge.broker.metadata import raft_node as consensus_module
from liftbridge.broker.metadata.journal import JournalError, MetadataJournal
from liftbridge.broker.metadata.journal_format import snapshot_path
from liftbridge.broker.metadata.raft_node import (
    MembershipChangeError,
    NotRaftLeaderError,
    RaftNode,
    RaftRole,
    TooManyWaitersError,
)
from liftbridge.core.raft import (
    AppendEntriesRequest,
    EntryKind,
    MembershipRefusal,
    RaftLogEntry,
    RaftMembership,
    RaftNodeOptions,
    RaftStateSnapshot,
    SnapshotChunk,
    SnapshotMeta,
    decode_message,
    encode_members,
    encode_message,
)

# Small, so that a node that was away for a little needs a snapshot, in pieces.
OPTIONS = RaftNodeOptions(retained_entries=0, chunk_bytes=64, promotion_lag=4)
TICK_SECONDS = 0.01

# The tests expect leaders to stay, and a write to a journal can outlast the election timeout.
pytestmark = pytest.mark.usefixtures("instant_threads")


class Words:
    """A state machine: the words that were proposed, in order."""

    def __init__(self) -> None:
        self.words: list[bytes] = []

    async def prepare(self, change: bytes | RaftStateSnapshot) -> None:
        pass

    def apply(self, index: int, data: bytes) -> object:
        self.words.append(data)
        return len(self.words)

    def snapshot(self) -> bytes:
        return b" ".join(self.words)

    def restore(self, snapshot: RaftStateSnapshot) -> None:
        self.words = snapshot.state.split()


class Nodes:
    """Nodes by id, and the network between them."""

    def __init__(self, directory: Path, nursery: trio.Nursery) -> None:
        self.directory = directory
        self.running: dict[int, RaftNode] = {}
        self.machines: dict[int, Words] = {}
        self.cut: set[int] = set()
        self.loss = 0.0
        self._chance = random.Random(7)
        self._nursery = nursery
        self._scopes: dict[int, trio.CancelScope] = {}
        self._ended: dict[int, trio.Event] = {}

    def create(self, name: int, voters: list[int] | None = None) -> None:
        """Create the journal of a node, either of an initial voter or of a node without a cluster."""
        entries = []
        if voters is not None:
            members = encode_members(RaftMembership(frozenset(voters)))
            entries = [RaftLogEntry(1, 1, EntryKind.MEMBERS, members)]
        MetadataJournal.create(self.directory / str(name), CLUSTER, name, entries=entries).close()

    async def start(self, name: int) -> RaftNode:
        journal, recovered = MetadataJournal.open(self.directory / str(name))
        journal.snapshot_entries = 8
        machine = self.machines[name] = Words()
        consensus = RaftNode(journal, recovered, machine, self._send, OPTIONS)
        await consensus.start()
        self.running[name] = consensus
        self._nursery.start_soon(self._run, name, consensus)
        return consensus

    async def stop(self, name: int) -> None:
        """Stop a node as a crash would: unstored data is lost."""
        self._scopes[name].cancel()
        await self._ended[name].wait()
        await self.running.pop(name).close()

    async def _run(self, name: int, consensus: RaftNode) -> None:
        self._ended[name] = trio.Event()
        with trio.CancelScope() as self._scopes[name]:
            await consensus.run(tick_seconds=TICK_SECONDS)
        self._ended[name].set()

    def _send(self, message) -> None:
        lost = message.source in self.cut or message.target in self.cut or self._chance.random() < self.loss
        if not lost and message.target in self.running:
            # In a turn of its own, as from a socket.
            self._nursery.start_soon(self._arrive, message.target, encode_message(message))

    async def _arrive(self, name: int, data: bytes) -> None:
        if name in self.running:
            self.running[name].deliver(decode_message(data))

    async def leader(self) -> RaftNode:
        """The leader among the connected nodes."""
        while True:
            for name, consensus in self.running.items():
                if consensus.core.leads_durably and name not in self.cut:
                    return consensus
            await trio.sleep(TICK_SECONDS)

    async def propose(self, word: bytes) -> object:
        """Propose until a node accepts. The entry may be duplicated when a leader is lost."""
        return await self.at_leader(lambda leader: leader.propose(word))

    async def at_leader(self, ask) -> object:
        """Ask leaders until one stays the leader long enough to answer."""
        while True:
            with suppress(NotRaftLeaderError):
                return await ask(await self.leader())
            await trio.sleep(TICK_SECONDS)

    async def agree(self) -> list[bytes]:
        """Wait until all that run have the same words; returns them."""
        while True:
            states = [self.machines[name].words for name in self.running]
            applied = {consensus.applied for consensus in self.running.values()}
            if len(applied) == 1 and all(words == states[0] for words in states):
                return states[0]
            await trio.sleep(TICK_SECONDS)


@asynccontextmanager
async def nodes_of(directory: Path, count: int = 3):
    with trio.fail_after(120):
        async with trio.open_nursery() as nursery:
            nodes = Nodes(directory, nursery)
            names = list(range(1, count + 1))
            for name in names:
                nodes.create(name, names)
                await nodes.start(name)
            yield nodes
            for name in list(nodes.running):
                await nodes.stop(name)
            nursery.cancel_scope.cancel()


def numbered(first: int, count: int) -> list[bytes]:
    return [b"%d" % number for number in range(first, first + count)]


async def test_nodes_apply_equal_entries_in_equal_order(tmp_path):
    async with nodes_of(tmp_path) as nodes:
        leader = await nodes.leader()
        results = []

        async def propose(word: bytes) -> None:
            results.append(await leader.propose(word))

        async with trio.open_nursery() as nursery:
            for word in numbered(0, 50):
                nursery.start_soon(propose, word)
        assert sorted(results) == list(range(1, 51)), "each is told what came of its own"
        words = await nodes.agree()
        assert sorted(words, key=int) == numbered(0, 50)
        follower = next(consensus for consensus in nodes.running.values() if consensus is not leader)
        with pytest.raises(NotRaftLeaderError):
            await follower.propose(b"x")


async def test_followers_learn_commit_index_before_the_leader_applies(tmp_path, monkeypatch):
    """So all nodes apply a slow entry at the same time."""
    commits, send = {}, Nodes._send

    def note_commit(self: Nodes, message) -> None:  # a link writes the message to its socket at once
        if isinstance(message, AppendEntriesRequest):
            commits[message.target] = message.commit
        send(self, message)

    monkeypatch.setattr(Nodes, "_send", note_commit)
    async with nodes_of(tmp_path) as nodes:
        leader = await nodes.leader()
        machine = next(nodes.machines[name] for name, each in nodes.running.items() if each is leader)
        heard, apply = [], machine.apply

        def note(index: int, data: bytes) -> object:
            heard.append(max(commits.values()) >= index)
            return apply(index, data)

        monkeypatch.setattr(machine, "apply", note)
        for word in numbered(0, 20):
            await leader.propose(word)
        assert heard == [True] * 20


async def test_node_with_full_disk_loses_only_unstored_entries(tmp_path, monkeypatch, mock_clock):
    """Messages received while the node rereads its journal are ignored."""
    async with nodes_of(tmp_path) as nodes:
        leader = await nodes.leader()
        follower = next(each for each in nodes.running.values() if each is not leader)
        reopen, save = MetadataJournal.reopen, MetadataJournal.save
        failed = trio.Event()

        def full(journal, *arguments):
            if journal is follower.journal and not failed.is_set():
                raise JournalError("the disk is full")
            save(journal, *arguments)

        def reopen_late(journal):
            while not follower._queue:
                time.sleep(TICK_SECONDS)
                trio.from_thread.run_sync(mock_clock.jump, TICK_SECONDS)
            trio.from_thread.run_sync(failed.set)
            return reopen(journal)

        monkeypatch.setattr(MetadataJournal, "save", full)
        monkeypatch.setattr(MetadataJournal, "reopen", reopen_late)
        for word in numbered(0, 5):
            await nodes.propose(word)
        await failed.wait()
        for word in numbered(5, 5):
            await nodes.propose(word)
        assert await nodes.agree() == numbered(0, 10)


async def test_node_with_broken_disk_is_silent_until_the_disk_works(tmp_path, monkeypatch):
    async with nodes_of(tmp_path) as nodes:
        leader = await nodes.leader()
        follower = next(each for each in nodes.running.values() if each is not leader)

        def broken(*_):
            raise JournalError("the disk is broken")

        with monkeypatch.context() as disk:
            disk.setattr(follower.journal, "save", broken)
            disk.setattr(follower.journal, "reopen", broken)
            await nodes.propose(b"x")
            while not follower.failure:
                await trio.sleep(TICK_SECONDS)
            with pytest.raises(JournalError, match="the disk is broken"):
                await follower.drain()
            await nodes.propose(b"y")
            assert not follower._queue
        assert await nodes.agree() == [b"x", b"y"]


async def test_snapshot_that_was_stored_before_a_write_failed_is_applied(tmp_path, monkeypatch):
    async with nodes_of(tmp_path) as nodes:
        leader = await nodes.leader()
        away = next(name for name, each in nodes.running.items() if each is not leader)
        await nodes.stop(away)
        for each in nodes.running.values():
            each.journal.snapshot_entries = 5
        for word in numbered(0, 100):
            await nodes.propose(word)
        install, failures = MetadataJournal.install, []

        def install_and_fail(journal, snapshot):
            install(journal, snapshot)
            failures.append(snapshot)
            raise JournalError("the disk is full")

        monkeypatch.setattr(MetadataJournal, "install", install_and_fail)
        await nodes.start(away)
        assert await nodes.agree() == numbered(0, 100)
        assert failures


async def test_replica_that_cannot_store_does_not_claim_to_lead(tmp_path, monkeypatch):
    async with nodes_of(tmp_path) as nodes:
        leader = await nodes.leader()
        save = MetadataJournal.save

        def full(journal, *arguments):
            if journal is leader.journal:
                raise JournalError("the disk is full")
            save(journal, *arguments)

        async def propose() -> None:
            with pytest.raises(JournalError):
                await leader.propose(b"x")

        nodes.cut = {name for name, each in nodes.running.items() if each is not leader}  # no answer comes
        monkeypatch.setattr(MetadataJournal, "save", full)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(propose)
            with pytest.raises(NotRaftLeaderError):
                await leader.read_index()


async def test_committed_entries_outlive_their_leader(tmp_path):
    async with nodes_of(tmp_path) as nodes:
        for word in numbered(0, 5):
            await nodes.propose(word)
        lost = (await nodes.leader()).core.node_id
        await nodes.stop(lost)
        for word in numbered(5, 5):
            await nodes.propose(word)
        await nodes.start(lost)
        assert await nodes.agree() == numbered(0, 10)


async def test_node_that_was_away_for_long_gets_a_snapshot(tmp_path):
    async with nodes_of(tmp_path) as nodes:
        leader = (await nodes.leader()).core.node_id
        away = next(name for name in nodes.running if name != leader)
        await nodes.stop(away)
        for word in numbered(0, 40):
            await nodes.propose(word)
        await nodes.start(away)
        assert nodes.machines[away].words == []
        assert await nodes.agree() == numbered(0, 40)
        assert nodes.running[away].core.log.base_index > 1
        assert list((tmp_path / str(away)).glob("snapshot-*"))
        # From its own disk, after a crash.
        await nodes.stop(away)
        await nodes.start(away)
        assert await nodes.agree() == numbered(0, 40)


async def test_disconnected_leader_commits_nothing(tmp_path):
    async with nodes_of(tmp_path) as nodes:
        await nodes.propose(b"first")
        old = await nodes.leader()
        nodes.cut.add(old.core.node_id)
        with pytest.raises(NotRaftLeaderError):
            await old.propose(b"lost")
        await nodes.propose(b"second")
        nodes.cut.clear()
        await nodes.propose(b"third")
        assert await nodes.agree() == [b"first", b"second", b"third"]


async def test_new_node_catches_up_and_becomes_voter(tmp_path):
    async with nodes_of(tmp_path) as nodes:
        for word in numbered(0, 20):
            await nodes.propose(word)
        nodes.create(4)
        await nodes.start(4)
        for change in (lambda core: core.add_learner(4), lambda core: core.promote(4)):
            try:
                await nodes.at_leader(lambda leader, change=change: leader.change_members(change))
            except MembershipChangeError as error:  # agreed on, and its leader lost before it could say so
                assert error.refusal is MembershipRefusal.SAME
            await nodes.agree()
        await nodes.propose(b"20")
        assert await nodes.agree() == numbered(0, 21)
        assert nodes.running[4].core.members.voters == {1, 2, 3, 4}


async def test_lost_messages_only_cause_delay(tmp_path):
    async with nodes_of(tmp_path, 5) as nodes:
        nodes.loss = 0.2
        for word in numbered(0, 20):
            await nodes.propose(word)
        nodes.loss = 0.0
        words = await nodes.agree()
        # A word that was agreed on while its leader was given up is there twice; none is missing.
        assert list(dict.fromkeys(words)) == numbered(0, 20)


async def test_invalid_membership_change_is_refused(tmp_path):
    async with nodes_of(tmp_path) as nodes:
        leader = await nodes.leader()
        with pytest.raises(MembershipChangeError, match="the requested membership is already in effect"):
            await leader.change_members(lambda core: core.add_learner(1))
        follower = next(node for node in nodes.running.values() if node is not leader)
        with pytest.raises(MembershipChangeError, match="this node is not the leader"):
            await follower.change_members(lambda core: core.add_learner(4))


async def test_followers_read_up_to_the_leaders_read_index(tmp_path):
    async with nodes_of(tmp_path) as nodes:
        for word in numbered(0, 10):
            await nodes.propose(word)
            index = await nodes.at_leader(lambda leader: leader.read_index())
            for name, node in nodes.running.items():
                await node.wait_applied(index)
                assert nodes.machines[name].words[-1] == word
        leader = await nodes.leader()
        follower = next(node for node in nodes.running.values() if node is not leader)
        with pytest.raises(NotRaftLeaderError):
            await follower.read_index()


async def test_disconnected_leader_answers_no_reads(tmp_path):
    async with nodes_of(tmp_path) as nodes:
        await nodes.propose(b"first")
        old = await nodes.leader()
        assert old.leads
        nodes.cut.add(old.core.node_id)
        with pytest.raises(NotRaftLeaderError):
            await old.read_index()


async def test_wait_for_a_role_ends_when_it_begins(tmp_path):
    async with nodes_of(tmp_path) as nodes:
        old = await nodes.leader()
        watcher = next(node for node in nodes.running.values() if node is not old)
        while watcher.role.leader != old.core.node_id:
            await watcher.wait_role_change(watcher.role)
        known = watcher.role
        assert known == RaftRole(old.core.term, old.core.node_id, leads=False)
        await nodes.stop(old.core.node_id)
        await watcher.wait_until(lambda: watcher.role.leader not in (None, old.core.node_id))
        assert watcher.role.term > old.core.term or watcher.role.leads


async def test_closing_a_node_ends_all_waits(tmp_path):
    MetadataJournal.create(
        tmp_path / "1", CLUSTER, 1
    ).close()  # it belongs to nobody, so nothing ever happens to it
    journal, recovered = MetadataJournal.open(tmp_path / "1")
    node = RaftNode(journal, recovered, Words(), lambda _: None, OPTIONS)
    await node.start()
    ended = []

    async def expect_end(wait) -> None:
        with pytest.raises(NotRaftLeaderError):
            await wait
        ended.append(wait)

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(expect_end, node.wait_applied(1))
            nursery.start_soon(expect_end, node.wait_role_change(node.role))
            await trio.testing.wait_all_tasks_blocked()
            await node.close()
        await expect_end(node.wait_applied(1))
    assert len(ended) == 3


async def test_number_of_waiting_proposals_is_limited(tmp_path, monkeypatch):
    monkeypatch.setattr(consensus_module, "MAX_WAITING", 8)
    async with nodes_of(tmp_path) as nodes:
        await nodes.propose(b"first")
        old = await nodes.leader()
        nodes.cut.add(old.core.node_id)
        refused = []

        async def ask(question) -> None:
            try:
                await question
            except (NotRaftLeaderError, TooManyWaitersError) as error:
                refused.append(type(error))

        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(ask, old.propose(b"lost"))
                nursery.start_soon(ask, old.read_index())
        assert refused.count(TooManyWaitersError) == 4
        assert refused.count(NotRaftLeaderError) == 16
        await nodes.propose(b"second")  # without it, the old leader could be elected again with its entries
        nodes.cut.clear()
        assert await nodes.agree() == [b"first", b"second"]


async def test_older_snapshot_of_the_leader_is_not_installed_after_an_interrupted_snapshot(tmp_path):
    """A crash after a snapshot has begun its journal leaves that journal ahead of the latest snapshot."""
    members = RaftMembership(frozenset({1, 2, 3}))
    entries = [RaftLogEntry(1, 1, EntryKind.MEMBERS, encode_members(members))]
    entries += [RaftLogEntry(index, 1, EntryKind.COMMAND, b"%d" % index) for index in range(2, 6)]
    journal = MetadataJournal.create(tmp_path / "1", CLUSTER, 1, entries=entries)
    journal.write_snapshot(RaftStateSnapshot(SnapshotMeta(4, 1, members), b"2 3 4"))
    journal.close()
    snapshot_path(tmp_path / "1", 4).unlink()

    words, sent = Words(), []
    node = RaftNode(*MetadataJournal.open(tmp_path / "1"), words, sent.append, OPTIONS)
    await node.start()
    meta, state = SnapshotMeta(3, 1, members), b"2 3"
    node.deliver(SnapshotChunk(2, 1, 2, 1, 1, meta, 0, len(state), zlib.crc32(state), state))
    await node.drain()
    await node.close()
    assert (sent[-1].index, sent[-1].installed) == (3, True)
    assert words.words == [b"2", b"3", b"4"]

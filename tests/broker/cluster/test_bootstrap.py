"""Whether a new server creates a cluster or joins one."""

from __future__ import annotations

import uuid
from dataclasses import replace

import pytest
import trio

from liftbridge.broker.cluster.bootstrap import (
    ClusterSearchStatus,
    WaitForClusterDecision,
    decide,
    find_cluster,
    missing_peers,
)
from liftbridge.broker.cluster.discovery import ServerAnnouncement
from liftbridge.broker.cluster.seeding import SeedElectionRunner
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.metadata.initial_journal import (
    BootstrapError,
    JoinClusterDecision,
    NewClusterDecision,
    create_initial_journal,
    expected_refill,
)
from liftbridge.broker.metadata.journal import MetadataJournal
from liftbridge.core.metadata.recovery import successor_id

ONE, OTHER = uuid.UUID(int=1), uuid.UUID(int=2)


SECRET_TEXT = "with another clustering.secret than this server"


def announcements(**servers: uuid.UUID | None) -> dict[str, ServerAnnouncement]:
    return {name: ServerAnnouncement(name, cluster, "127.0.0.1", 1) for name, cluster in servers.items()}


def decided(own="b", *, seed=False, peers=(), announced=None, strangers=None, looked=True):
    return decide(
        own,
        seed=seed,
        peers=peers,
        announced=announced or {},
        strangers=strangers or {},
        looked=looked,
        elected=looked,
    )


def test_seed_creates_a_cluster_if_there_is_none():
    assert isinstance(decided(seed=True, looked=False), WaitForClusterDecision)
    assert decided(seed=True) == NewClusterDecision()
    assert decided(seed=True, announced=announcements(a=None)) == NewClusterDecision()


def test_server_never_creates_a_second_cluster():
    for looked in (True, False):
        for arguments in ({"seed": True}, {"peers": ("b", "c")}, {"peers": ("a", "b")}, {}):
            decision = decided(announced=announcements(c=ONE, a=ONE), looked=looked, **arguments)
            assert decision == JoinClusterDecision(ONE, ("a", "c"))


def test_first_of_several_new_servers_creates_the_cluster():
    assert (
        decided("a", peers=("a", "b", "c"), announced=announcements(b=None, c=None)) == NewClusterDecision()
    )
    assert decided("a", peers=("b", "c"), announced=announcements(b=None, c=None)) == NewClusterDecision()
    for own in ("b", "c"):
        others = {name: None for name in "abc" if name != own}
        assert decided(
            own, peers=("a", "b", "c"), announced=announcements(**others)
        ) == WaitForClusterDecision("a has to bootstrap the cluster")


def test_cluster_is_not_created_before_all_servers_are_found():
    decision = decided("a", peers=("a", "b", "c"), announced=announcements(c=None))
    assert decision == WaitForClusterDecision("b of clustering.raft.bootstrap.peers have not started yet")


def test_server_without_bootstrap_settings_waits_for_a_cluster():
    assert isinstance(decided(announced=announcements(a=None)), WaitForClusterDecision)
    assert decided(announced=announcements(a=ONE)) == JoinClusterDecision(ONE, ("a",))


def test_two_clusters_in_a_namespace_stop_the_server():
    with pytest.raises(BootstrapError, match="several clusters in this namespace") as caught:
        decided(announced=announcements(a=ONE, c=OTHER))
    assert str(ONE) in str(caught.value)
    assert str(OTHER) in str(caught.value)


@pytest.mark.parametrize("arguments", [{"seed": True}, {"peers": ("b",)}])
def test_cluster_with_another_secret_prevents_bootstrap(arguments):
    strangers = announcements(a=ONE)
    assert isinstance(decided(seed=True, strangers=strangers, looked=False), WaitForClusterDecision)
    with pytest.raises(BootstrapError, match=SECRET_TEXT) as caught:
        decided(strangers=strangers, **arguments)
    assert f"server a at 127.0.0.1:1 runs cluster {ONE}" in str(caught.value)
    # One that is about to join waits. Its own cluster counts, whoever else is there.
    decision = decided(strangers=strangers)
    assert isinstance(decision, WaitForClusterDecision) and SECRET_TEXT in decision.reason
    assert decided(strangers=strangers, announced=announcements(c=OTHER), **arguments) == JoinClusterDecision(
        OTHER, ("c",)
    )
    assert decided(seed=True, strangers=announcements(a=None)) == NewClusterDecision()


class Hearing:
    """The results of discovery after each request."""

    def __init__(self, *steps: dict[str, ServerAnnouncement]) -> None:
        self.steps = list(steps)
        self.announced: dict[str, ServerAnnouncement] = {}
        self.strangers: dict[str, ServerAnnouncement] = {}

    def heard_since(self, time: float) -> dict[str, ServerAnnouncement]:
        return self.announced

    async def ask(self) -> None:
        if self.steps:
            self.announced = self.steps.pop(0)

    async def wait_for_announcement(self) -> None:
        await trio.lowlevel.checkpoint()


@pytest.fixture
def data(tmp_path):
    directory = DataDirectory.open(tmp_path / "data", "b")
    yield directory
    directory.close()


async def search(data, hearing, clusters, **arguments):
    asked = []

    async def cluster_of(server_id: str) -> uuid.UUID | str:
        asked.append(server_id)
        return clusters.get(server_id, "it does not answer")

    with trio.fail_after(30):
        decision = await find_cluster(
            data, hearing, cluster_of, ClusterSearchStatus(), **{"seeding": None, "peers": (), **arguments}
        )
    return decision, asked


async def test_server_joins_the_cluster_of_a_configured_peer(data):
    hearing = Hearing({}, announcements(c=None), announcements(a=ONE, c=ONE))
    assert await search(data, hearing, {"c": ONE}) == (JoinClusterDecision(ONE, ("a", "c")), ["a", "c"])


async def test_announced_cluster_id_is_verified_at_the_server(data):
    hearing = Hearing(announcements(x=OTHER), announcements(a=ONE))
    decision, asked = await search(data, hearing, {"a": ONE, "x": ONE})
    assert decision == JoinClusterDecision(ONE, ("a",))
    assert asked == ["x", "a"]


class Around:
    """What NATS tells a seed."""

    is_clustered = False

    def __init__(self, *, sole: bool | None, alone: bool) -> None:
        self.sole, self.alone = sole, alone

    async def subscribe(self) -> bool | None:
        return self.sole

    async def is_alone_on(self, subject: str, payload: bytes) -> bool:
        return self.alone

    async def unsubscribe(self) -> None:
        pass


class Silent(Hearing):
    """Nobody answers before the time is up."""

    async def wait_for_announcement(self) -> None:
        await trio.sleep_forever()

    async def announce_and_check_alone(self, presence: Around) -> bool:
        return await presence.is_alone_on("", b"")


async def seeded(data, hearing, clusters, around):
    seeding = SeedElectionRunner("b", around, hearing)
    await seeding.begin()
    decision, asked = await search(data, hearing, clusters, seeding=seeding)
    return decision, asked, seeding.claim


async def test_seed_that_is_alone_creates_the_cluster_at_once(data, autojump_clock):
    decision, asked, claim = await seeded(data, Silent(), {}, Around(sole=True, alone=True))
    assert (decision, asked) == (NewClusterDecision(claim), [])
    assert trio.current_time() == 0


async def test_seed_looks_first_if_nats_cannot_say_who_is_there(data, autojump_clock):
    unknown = Around(sole=None, alone=False)
    assert isinstance((await seeded(data, Silent(), {}, unknown))[0], NewClusterDecision)
    assert trio.current_time() >= 3
    late = Silent({}, announcements(a=ONE))
    assert (await seeded(data, late, {"a": ONE}, unknown))[:2] == (JoinClusterDecision(ONE, ("a",)), ["a"])


async def test_cluster_that_a_seed_only_claims_is_no_cluster_yet(data, autojump_clock):
    claim = {"a": replace(announcements(a=ONE)["a"], seeds=True)}
    found = Silent(claim, claim, claim, announcements(a=ONE))
    around = Around(sole=False, alone=False)
    assert (await seeded(data, found, {"a": ONE}, around))[:2] == (JoinClusterDecision(ONE, ("a",)), ["a"])


def test_only_the_creator_is_a_member(data, tmp_path):
    create_initial_journal(data, NewClusterDecision())
    journal, recovered = MetadataJournal.open(data.path / "metadata")
    assert journal.cluster_id == data.cluster_id
    assert [entry.kind.name for entry in recovered.entries] == ["MEMBERS", "COMMAND"]
    journal.close()

    joining = DataDirectory.open(tmp_path / "joining", "c")
    create_initial_journal(joining, JoinClusterDecision(ONE, ("b",)))
    joined, recovered = MetadataJournal.open(joining.path / "metadata")
    assert (joined.cluster_id, joining.cluster_id) == (ONE, ONE)
    assert recovered.entries == []
    assert joined.node_id != journal.node_id
    joined.close()
    joining.close()


@pytest.mark.parametrize("has_manifest", [False, True])
def test_server_without_metadata_joins_only_its_own_cluster(data, has_manifest):
    data.join_cluster(ONE)
    data.manifest.is_intact = has_manifest
    for decision in (NewClusterDecision(), JoinClusterDecision(uuid.UUID(int=99), ("a",))):
        with pytest.raises(BootstrapError, match="holds no metadata, but this server belongs to cluster"):
            create_initial_journal(data, decision)
    create_initial_journal(data, JoinClusterDecision(ONE, ("a",)))
    assert bool(expected_refill(data)) != has_manifest


def test_recovered_cluster_misses_no_peers():
    original = uuid.uuid4()
    assert [each.peer for each in missing_peers("cab", ["a"], original)] == ["b", "c"]
    assert not list(missing_peers("cab", ["a"], successor_id(original, uuid.uuid4())))

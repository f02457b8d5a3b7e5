"""Servers discover each other over a real NATS server."""

from __future__ import annotations

import uuid
from contextlib import asynccontextmanager

import pytest
import trio
from harness import Nats

from liftbridge.broker.cluster import discovery as discovery_module
from liftbridge.broker.cluster.discovery import AnnouncementError, ServerAnnouncement, ServerDiscovery, decode
from liftbridge.broker.peers import ClusterSecrets
from liftbridge.net.nats.asyncio_bridge import BRIDGE
from liftbridge.net.nats.connection import NatsConnection
from liftbridge.net.nats.transport import NatsCredentials
from liftbridge.proto import internal_pb2

CLUSTER = uuid.UUID(int=7)
SECRET = b"of the cluster"


def announcement(name: str, cluster: uuid.UUID | None = None, port: int = 9292) -> ServerAnnouncement:
    return ServerAnnouncement(name, cluster, "127.0.0.1", port)


class Around:
    """Servers on one NATS server."""

    def __init__(self, url: str, nursery: trio.Nursery) -> None:
        self._url = url
        self._nursery = nursery

    async def discovery(
        self, own: ServerAnnouncement, secret: bytes = b"", *, member: bool = False
    ) -> ServerDiscovery:
        connection = NatsConnection([self._url], name="test", purpose="test", credentials=NatsCredentials())
        self._nursery.start_soon(connection.run)
        await connection.wait_connected()
        found = ServerDiscovery(connection, "test", lambda: own, ClusterSecrets(secret))
        await found.start()
        if member:
            await self._nursery.start(found.run)
        return found

    async def announce(self, own: ServerAnnouncement, secret: bytes = b"") -> None:
        """Announce another server, and wait until NATS has it. NATS does not order different connections."""
        found = await self.discovery(own, secret)
        await found.ask()
        await found._connection.flush()


@asynccontextmanager
async def around(tmp_path):
    with Nats(tmp_path / "nats") as nats, trio.fail_after(60):
        async with BRIDGE.opened(), trio.open_nursery() as nursery:
            yield Around(nats.url, nursery)
            nursery.cancel_scope.cancel()


async def wait_announced(discovery: ServerDiscovery, *names: str) -> None:
    while not set(names) <= discovery.announced.keys():
        await discovery.wait_for_announcement()


async def test_new_server_and_members_discover_each_other(tmp_path):
    async with around(tmp_path) as servers:
        member = await servers.discovery(announcement("b", CLUSTER), member=True)
        own = await servers.discovery(announcement("a"))
        await own.ask()
        await wait_announced(own, "b")
        assert own.announced == {"b": announcement("b", CLUSTER)}
        await wait_announced(member, "a")
        assert member.announced == {"a": announcement("a")}
        assert not own.nobody


async def test_discovery_ends_at_once_without_responders(tmp_path):
    async with around(tmp_path) as servers:
        own = await servers.discovery(announcement("a"))
        await servers.discovery(announcement("b"))  # it belongs to no cluster either
        await own.ask()
        while not own.nobody:
            await own.wait_for_announcement()


async def test_lone_server_pauses_between_its_requests(tmp_path):
    async with around(tmp_path) as servers:
        own = await servers.discovery(announcement("a"))
        while not own.nobody:
            await own.ask_and_wait()
        began = trio.current_time()
        await own.ask_and_wait()
        assert trio.current_time() - began >= discovery_module.DISCOVERY_INTERVAL


async def test_last_announcement_replaces_earlier_ones(tmp_path):
    async with around(tmp_path) as servers:
        own = await servers.discovery(announcement("a"))
        await servers.announce(announcement("b"))
        await wait_announced(own, "b")
        await servers.announce(announcement("b", CLUSTER, 9293))
        while own.announced["b"].cluster_id is None:
            await own.wait_for_announcement()
        assert own.announced["b"] == announcement("b", CLUSTER, 9293)


async def test_server_of_another_cluster_is_logged_once(tmp_path, caplog):
    async with around(tmp_path) as servers:
        own = await servers.discovery(announcement("a", CLUSTER))
        for name in ("b", "c"):
            other = await servers.discovery(announcement(name, uuid.UUID(int=8)))
            await other.ask()
            await other.ask()
        await wait_announced(own, "b", "c")
        for name in ("b", "c"):
            text = f"server {name} at 127.0.0.1:9292 belongs to cluster {uuid.UUID(int=8)} and this one to"
            assert caplog.text.count(text) == 1


async def test_announcement_without_the_secret_is_ignored(tmp_path, caplog):
    async with around(tmp_path) as servers:
        own = await servers.discovery(announcement("a"), SECRET)
        await servers.announce(announcement("stranger"))
        await servers.announce(announcement("guesser"), b"guessed")
        await servers.announce(announcement("friend"), SECRET)
        await wait_announced(own, "friend")
        assert own.announced.keys() == {"friend"}
        assert own.ignored == 2
        assert own.strangers.keys() == {"stranger", "guesser"}
        assert caplog.text.count("a has a clustering.secret and stranger has none") == 1
        assert caplog.text.count("guesser has another clustering.secret than a") == 1


async def test_memory_for_unknown_servers_is_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(discovery_module, "MAX_SERVERS", 3)
    async with around(tmp_path) as servers:
        own = await servers.discovery(announcement("a"))
        for number in range(5):
            await servers.announce(announcement(f"s{number}"))
        while own.ignored < 2:
            await trio.sleep(0.01)
        assert own.announced.keys() == {"s0", "s1", "s2"}


async def test_rate_of_answers_is_limited(tmp_path, monkeypatch):
    monkeypatch.setattr(discovery_module, "MIN_ANNOUNCE_INTERVAL", 3600)
    async with around(tmp_path) as servers:
        own = await servers.discovery(announcement("a"))
        await servers.discovery(announcement("b", CLUSTER), member=True)
        await wait_announced(own, "b")  # it says so when it becomes a member
        news = []
        own._remember = news.append
        for _ in range(20):
            await own.ask()
        await own._connection.flush()
        assert not news


def test_announcement_is_decoded_unchanged():
    for cluster in (None, CLUSTER):
        for secret in (ClusterSecrets(), ClusterSecrets(SECRET)):
            said = announcement("server-1", cluster)
            assert decode(said.encode(secret), secret) == said


def test_server_without_secret_sees_servers_with_secret():
    assert decode(announcement("a").encode(ClusterSecrets(SECRET)), ClusterSecrets()) == announcement("a")


@pytest.mark.parametrize(
    "data",
    [
        b"\xff",
        b"x" * 2000,
        internal_pb2.Announcement(server_id="a", host="h").SerializeToString(),
        internal_pb2.Announcement(server_id="a", port=1).SerializeToString(),
        internal_pb2.Announcement(server_id="a", host="h", port=70000).SerializeToString(),
        internal_pb2.Announcement(server_id="a.b", host="h", port=1).SerializeToString(),
        internal_pb2.Announcement(host="h", port=1).SerializeToString(),
        internal_pb2.Announcement(server_id="a", host="h", port=1, cluster_id=b"short").SerializeToString(),
    ],
)
def test_garbage_is_not_an_announcement(data):
    with pytest.raises(AnnouncementError):
        decode(data, ClusterSecrets())

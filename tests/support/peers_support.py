"""Several servers in one process, with links over real sockets: what the tests of links share."""

from __future__ import annotations

import ssl
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import trio
from trio.testing import wait_all_tasks_blocked

from liftbridge.broker.peers import (
    ClusterSecrets,
    LinkSecurity,
    LinkToFollower,
    LinkToLeader,
    PeerLinkManager,
    ServerIdentity,
    handshake,
)
from liftbridge.broker.peers.call_pipe import HandshakeChannel, dial
from liftbridge.broker.peers.model import PeerLinkKind
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.raft import AppendEntriesRequest, EntryKind, RaftLogEntry, RaftMessageBase, TimeoutNow
from liftbridge.core.replication.messages import (
    BatchInfo,
    FetchAcceptedResponse,
    FetchPosition,
    ReplicationDataMessage,
)
from liftbridge.native._replication import LinkedPartition
from liftbridge.net.rpc import RpcLimits, RpcServer
from liftbridge.net.rpc.tls_handshake import Weakness
from liftbridge.net.sockets import ReadCycle
from liftbridge.proto import api_grpc, api_pb2
from liftbridge.util.wakeup import Wakeup

CLUSTER = uuid.UUID(int=7)
SECRET = b"a secret of the cluster"
STREAM = uuid.UUID(int=11)
KEY = (STREAM, 0)
HOST = "127.0.0.1"


class Api(api_grpc.APIServicer):
    """The API beside the links."""

    async def FetchMetadata(self, input_message: Any) -> Any:  # purerpc's name
        return api_pb2.FetchMetadataResponse()


class Map:
    """Where servers are, for one of them."""

    def __init__(self, own: str) -> None:
        self.own = own
        self.servers: dict[str, tuple[int, list[tuple[str, int]]]] = {}

    def by_node(self, node: int) -> tuple[str, list[tuple[str, int]]] | None:
        for server_id, (of, addresses) in self.servers.items():
            if of == node:
                return server_id, addresses
        return None

    def by_server(self, server_id: str) -> list[tuple[str, int]]:
        return self.servers.get(server_id, (0, []))[1]

    def advertised(self, server_id: str) -> list[tuple[str, int]]:
        return self.by_server(server_id)[:1]

    def anybody(self) -> list[str]:
        return [server_id for server_id in self.servers if server_id != self.own]


class Node:
    """One server."""

    def __init__(
        self,
        own: ServerIdentity | None,
        *,
        secret: bytes = SECRET,
        old_secret: bytes | None = None,
        or_plaintext: bool = False,
        client_tls: ssl.SSLContext | None = None,
        server_tls: ssl.SSLContext | None = None,
        limits: RpcLimits | None = None,
        guard: Any = None,
        timeouts: FailureDetectionTimeouts | None = None,
    ) -> None:
        self.own = own
        self.map = Map(own.server_id if own else "")
        self.delivered: list[RaftMessageBase] = []
        self.asked: list[tuple[str, bytes]] = []
        self.answer: Callable[[str, bytes], Awaitable[bytes]] = self._echo
        self.changed = trio.Event()
        read_cycle = ReadCycle()
        self.peers = PeerLinkManager(
            lambda: self.own,
            security=LinkSecurity(ClusterSecrets(secret, old_secret), client_tls, or_plaintext=or_plaintext),
            whereabouts=self.map,
            deliver=self._deliver,
            answer=self._answer,
            timeouts=timeouts or FailureDetectionTimeouts(session=60),  # links survive a stall
            read_cycle=read_cycle,
        )
        self.server = RpcServer(
            [Api(), self.peers.service],
            ssl_context=server_tls,
            tolerated=[Weakness.PLAINTEXT] if or_plaintext else [],
            limits=limits,
            guard=guard,
            read_cycle=read_cycle,
        )
        self.address = (HOST, 0)

    @property
    def node(self) -> int:
        assert self.own is not None
        return self.own.node_id

    @property
    def id(self) -> str:
        assert self.own is not None
        return self.own.server_id

    def _deliver(self, message: RaftMessageBase) -> None:
        self.delivered.append(message)
        self.notify()

    def notify(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    async def until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self.changed.wait()

    async def _echo(self, kind: str, payload: bytes) -> bytes:
        return payload

    async def _answer(self, kind: str, payload: bytes) -> bytes:
        self.asked.append((kind, payload))
        self.notify()
        return await self.answer(kind, payload)


def own(number: int, **changes: Any) -> ServerIdentity:
    """Who server "s<number>" is."""
    made = ServerIdentity(f"s{number}", number, CLUSTER, uuid.uuid4())
    return replace(made, **changes)


@dataclass
class Net:
    """Servers that know of each other."""

    nursery: trio.Nursery
    nodes: list[Node] = field(default_factory=list)
    scopes: dict[Node, trio.CancelScope] = field(default_factory=dict)

    async def add(self, node: Node, *, dials: bool = True, known: bool = True, port: int = 0) -> Node:
        """Start a server; `dials`: it keeps control links; `known`: the others can find it."""
        started = trio.Event()
        scope = self.scopes[node] = trio.CancelScope()

        async def run() -> None:
            listeners = await trio.open_tcp_listeners(port, host=HOST)
            node.address = listeners[0].socket.getsockname()[:2]
            with scope:
                async with trio.open_nursery() as nursery:
                    await nursery.start(node.server.serve, listeners)
                    if dials:
                        await nursery.start(node.peers.run)
                    started.set()

        self.nursery.start_soon(run)
        await started.wait()
        self.nodes.append(node)
        if node.own is not None and known:
            self.tell(node)
        for other in self.nodes:
            if other.own is not None and other is not node:
                node.map.servers[other.id] = (other.node, [other.address])
        return node

    def tell(self, node: Node) -> None:
        """Have all others know where a server is."""
        for other in self.nodes:
            other.map.servers[node.id] = (node.node, [node.address])

    def stop(self, node: Node) -> None:
        """End a server at once, as if its process was killed."""
        self.scopes[node].cancel()
        self.nodes.remove(node)


@asynccontextmanager
async def net() -> AsyncIterator[Net]:
    """Servers, which are stopped when the block is left; what never happens fails the test."""
    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            yield Net(nursery)
            nursery.cancel_scope.cancel()


async def linked(*nodes: Node) -> None:
    """Wait until each can ask each other."""
    for one in nodes:
        for other in nodes:
            if one is not other:
                assert await one.peers.ask(other.node, "ping", b"") == b""


async def refused(node: Node, reason: Any) -> None:
    """Wait until a handshake was refused for that reason."""
    while not node.peers.refusals[reason]:
        await trio.sleep(0.01)


def append(one: Node, other: Node, sequence: int, size: int = 0) -> AppendEntriesRequest:
    """A message of the consensus: with an entry of `size` bytes, or without one."""
    entries = (RaftLogEntry(sequence + 1, 1, EntryKind.COMMAND, b"e" * size),) if size else ()
    return AppendEntriesRequest(one.node, other.node, 1, 5, sequence, sequence, 1, entries, 0)


def timeout_now(one: Node, other: Node, term: int = 1) -> TimeoutNow:
    """A small message of the consensus."""
    return TimeoutNow(one.node, other.node, term, 5)


def fetch(broker: str, session: int = 1, **changes: int) -> FetchPosition:
    """Where a log is."""
    return replace(FetchPosition(broker, 3, 4, session, 0, 0, 0, 0), **changes)


def data(session: int, first: int, *sizes: int, high_watermark: int = -1) -> ReplicationDataMessage:
    """A Data with a batch of one record for each size."""
    batches = tuple(BatchInfo(first + i, first + i + 1, 4, size) for i, size in enumerate(sizes))
    return ReplicationDataMessage(4, session, batches, high_watermark, 0)


class _Recording:
    """One end of a data link, which keeps what it receives, and names partitions by their keys."""

    def __init__(self, link: Any) -> None:
        self.link = link
        self.partitions: dict[Any, LinkedPartition] = {}
        self.inbox: list[Any] = []
        self.on_item: Callable[..., None] = lambda *item: None
        self._changed = Wakeup()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.link, name)

    def _add(self, *item: Any) -> None:
        self.inbox.append(item)
        self._changed.set()
        self.on_item(*item)

    async def receive(self) -> list[Any]:
        """Return what has arrived since the last call, at least one item."""
        while not self.inbox:
            await self._changed.wait()
        items, self.inbox = self.inbox, []
        return items


class Following(_Recording):
    """The follower's end. Its items are a key, a message and its batches."""

    def send(self, key: Any, position: FetchPosition) -> None:
        receiver = SimpleNamespace(receive=partial(self._add, key))
        self.link.send(self.partitions.setdefault(key, LinkedPartition(key, receiver)), position)

    def forget(self, key: Any) -> None:
        self.link.forget(self.partitions.pop(key))


class Leading(_Recording):
    """The leader's end. Its items are a key and a fetch position, or None for a forgotten partition."""

    def __init__(self, link: LinkToFollower) -> None:
        super().__init__(link)
        link.receiver = self

    def on_fetch(self, partition: LinkedPartition, position: FetchPosition) -> None:
        self.partitions[partition.key] = partition
        self._add(partition.key, position)

    def on_forgotten(self, partition: LinkedPartition) -> None:
        self._add(partition.key, None)

    def send_soon(self) -> None:
        self._changed.set()

    async def wait_credit(self, least: int = 1) -> None:
        while self.link.turns.credit < least:
            await self._changed.wait()

    def send(self, key: Any, answer: Any) -> None:
        self.link.send(self.partitions[key], answer)

    def send_data(self, key: Any, message: ReplicationDataMessage, payload: bytes) -> int:
        size = self.link.send_data(self.partitions[key], message, payload)
        self.link.turns.sent(self.partitions[key], size, more=False)
        return size


class Ends:
    """Both ends of a data link, one after the other as links come and go."""

    def __init__(self, follower: Node, leader: Node) -> None:
        self.follower, self.leader = follower, leader
        self._to_follow, self._follows = trio.open_memory_channel[Following](10)
        self._to_lead, self._leads = trio.open_memory_channel[Leading](10)
        leader.peers.lead(self._lead)

    async def _lead(self, link: LinkToFollower) -> None:
        await self._to_lead.send(Leading(link))
        await trio.sleep_forever()

    async def _follow(self, link: LinkToLeader) -> None:
        await self._to_follow.send(Following(link))
        await trio.sleep_forever()

    async def run(self) -> None:
        """Follow until cancelled."""
        await self.follower.peers.follow(self.leader.id, self._follow)

    async def next(self) -> tuple[Following, Leading]:
        """The ends of the link that is open now."""
        return await self._follows.receive(), await self._leads.receive()


@asynccontextmanager
async def pair(**options: Any) -> AsyncIterator[tuple[Following, Leading, Ends, Net]]:
    """A follower and a leader with a data link."""
    async with net() as made:
        follower = await made.add(Node(own(1), **options), dials=False)
        leader = await made.add(Node(own(2), **options), dials=False)
        ends = Ends(follower, leader)
        made.nursery.start_soon(ends.run)
        yield (*await ends.next(), ends, made)


async def declare(follow: Following, lead: Leading, key: Any = KEY, session: int = 1) -> None:
    """Have the leader know a partition, and the follower its answer."""
    follow.send(key, fetch("s1", session))
    ((heard, stated),) = await lead.receive()
    assert (heard, stated) == (key, fetch("s1", session))
    lead.send(key, FetchAcceptedResponse(4, session, -1))
    assert await follow.receive() == [(key, FetchAcceptedResponse(4, session, -1), b"")]


@asynccontextmanager
async def stranger(
    node: Node, purpose: PeerLinkKind, tls: ssl.SSLContext | None = None
) -> AsyncIterator[tuple[HandshakeChannel, Any]]:
    """A connection to a server on which nothing was said yet."""
    async with trio.open_nursery() as nursery:
        sender, receiver = trio.open_memory_channel[Any](0)

        async def work(pipe: Any) -> None:
            await sender.send(pipe)
            await trio.sleep_forever()

        nursery.start_soon(dial, node.address, tls, purpose, work, ReadCycle())
        pipe = await receiver.receive()
        yield HandshakeChannel(pipe), pipe
        nursery.cancel_scope.cancel()


class Bold(handshake.LinkHandshake):
    """A handshake that does not check the other server."""

    def _check_claim(self, other: ServerIdentity | None, wanted: str) -> None:
        pass


async def greet(
    messages: Any,
    purpose: PeerLinkKind,
    as_who: ServerIdentity | None,
    wanted: Node,
    secret: bytes = SECRET,
) -> Any:
    """Greet a server as another would, but for looking at who it is."""
    return await Bold(messages, purpose, as_who, ClusterSecrets(secret)).connect(wanted.id)


async def wait_idle() -> None:
    """Everything that can happen now has happened."""
    await wait_all_tasks_blocked(0.02)

"""Links between servers and client connections share a port, but no rights or limits."""

from __future__ import annotations

import pytest
import trio
from peers_support import Node, greet, linked, net, own, stranger, wait_idle
from waiting import spin_until

from liftbridge.broker.peers.call_pipe import SERVICE, HandshakeChannel
from liftbridge.broker.peers.model import PeerLinkKind
from liftbridge.client._connections.connection import open_connection
from liftbridge.client.errors import ResourceExhaustedError, RpcError, StatusCode
from liftbridge.client.options import Options
from liftbridge.net.rpc import RpcLimits, rpc_error
from liftbridge.net.rpc import server as rpc_server
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.protocol.reasons import Reason


async def fetch(node):
    """Ask the API of a server, as a client does."""
    host, port = node.address
    connection = await open_connection(f"{host}:{port}", None, Options())
    failed = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(connection.run)
        try:
            await connection.ready()
            answer = await connection.unary("FetchMetadata", b"", 5)
        except RpcError as error:
            failed = error
        nursery.cancel_scope.cancel()
    if failed is not None:
        raise failed
    return answer


def refuse(context, message, end):
    raise rpc_error(Reason.PERMISSION_DENIED, "clients have no business here")


async def test_client_policy_does_not_apply_to_links():
    asked = []

    def guard(context, message, end):
        asked.append(context.method)
        return refuse(context, message, end)

    async with net() as made:
        one, other = await made.add(Node(own(1), guard=guard)), await made.add(Node(own(2), guard=guard))
        await linked(one, other)
        with pytest.raises(RpcError) as caught:
            await fetch(one)
        assert caught.value.code is StatusCode.PERMISSION_DENIED
        assert asked == ["/proto.API/FetchMetadata"]


async def test_link_gives_no_access_to_the_api():
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)
        connection = await open_connection("{}:{}".format(*node.address), None, Options())
        made.nursery.start_soon(connection.run)
        await connection.ready()
        assert await connection.unary("FetchMetadata", b"", 5) == b""
        with await connection.call(f"/{SERVICE}/{PeerLinkKind.CONTROL.value}") as link:
            await greet(HandshakeChannel(link), PeerLinkKind.CONTROL, own(1), node)
            while not node.peers.linked:
                await trio.sleep(0.01)
            with pytest.raises(RpcError, match="only for other servers of the cluster"):
                await connection.unary("FetchMetadata", b"", 5)
            with await connection.call(f"/{SERVICE}/{PeerLinkKind.CONTROL.value}") as call:
                await call.send(message_frame(b""))


async def test_links_are_not_counted_among_the_connections_of_clients():
    async with net() as made:
        limits = RpcLimits(max_connections=1)
        one, other = Node(own(1), limits=limits), Node(own(2), limits=limits)
        for node in (one, other):
            node.map.anybody = list  # a check of reachability would take the place of the client
            await made.add(node)
        await linked(one, other)
        while one.server.connections or other.server.connections:
            await trio.sleep(0.01)
        assert await fetch(one) == await fetch(other) == b""


async def test_links_connect_at_the_client_connection_limit():
    async with net() as made:
        node = await made.add(Node(own(2), limits=RpcLimits(max_connections=1)), dials=False)
        async with stranger(node, PeerLinkKind.CONTROL):  # takes the place, and is no link
            other = await made.add(Node(own(1)))
            await linked(other, node)
            with pytest.raises(ResourceExhaustedError, match=r"limits\.connections allows no more"):
                await fetch(node)


async def test_reserved_connections_for_links_are_limited_in_number_and_time(monkeypatch, mock_clock):
    monkeypatch.setattr(rpc_server, "_RESERVED", 2)
    monkeypatch.setattr(rpc_server, "_RESERVED_SECONDS", 0.2)
    async with net() as made:
        node = await made.add(Node(own(2), limits=RpcLimits(max_connections=1)), dials=False)
        async with stranger(node, PeerLinkKind.CONTROL):
            streams = [await trio.open_tcp_stream(*node.address) for _ in range(3)]
            await spin_until(lambda: node.server.refused)
            await wait_idle()
            mock_clock.jump(0.3)  # too little for any other timeout
            for stream in streams:
                while await stream.receive_some(1000):
                    pass
                await stream.aclose()
            assert node.server.refused == 1
            other = await made.add(Node(own(1)))
            await linked(other, node)


async def test_link_memory_does_not_count_against_clients():
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)
        async with stranger(node, PeerLinkKind.CONTROL) as (messages, pipe):
            await greet(messages, PeerLinkKind.CONTROL, own(1), node)
            while not node.peers.linked:
                await trio.sleep(0.01)
            await pipe.send(b"\0\0\0\xff\xff" + bytes(1000))  # the rest never comes
            await wait_idle()
            assert node.server.bytes_held == node.server.bytes_unsent == 0


async def test_client_message_limit_does_not_apply_to_links():
    """`limits.request.max.bytes` limits only clients."""
    async with net() as made:
        limits = RpcLimits(max_request_message=1, max_partial_bytes=1)
        one, other = await made.add(Node(own(1), limits=limits)), await made.add(Node(own(2), limits=limits))
        await linked(one, other)
        assert await one.peers.ask(2, "large", bytes(3_000_000)) == bytes(3_000_000)
        assert await other.peers.ask(1, "large", bytes(3_000_000)) == bytes(3_000_000)


async def test_links_close_at_shutdown(mock_clock):
    async with net() as made:
        one, other = await made.add(Node(own(1))), await made.add(Node(own(2)))
        await linked(one, other)
        mock_clock.autojump_threshold = 0.02
        with trio.fail_after(5):
            await other.server.shutdown(1)
        while one.peers.linked:
            await trio.sleep(0.01)

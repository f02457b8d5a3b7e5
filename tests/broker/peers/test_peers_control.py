"""Control links: Raft messages, requests, and the outcome when a link is lost."""

from __future__ import annotations

import socket

import pytest
import trio
from peers_support import Node, append, greet, linked, net, own, stranger, timeout_now, wait_idle

from liftbridge.broker.peers import LinkError, link_limits
from liftbridge.broker.peers.control import _REQUEST, _REQUEST_HEAD
from liftbridge.broker.peers.model import PeerLinkKind
from liftbridge.broker.peers.priority_queues import MessagePriority
from liftbridge.broker.requests import BulkAnswer, RequestDeclinedError, ResponseLostError, UnreachableError
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.raft import SnapshotChunk, SnapshotMeta, encode_message
from liftbridge.core.raft.messages import RaftMembership
from liftbridge.protocol.grpc_messages import message_frame


async def two(made, **options):
    one, other = await made.add(Node(own(1), **options)), await made.add(Node(own(2), **options))
    await linked(one, other)
    return one, other


async def test_link_carries_messages_in_both_directions():
    async with net() as made:
        one = await made.add(Node(own(1)), dials=True)
        other = await made.add(Node(own(2)), dials=False)
        await linked(one, other)
        one.peers.send(timeout_now(one, other))
        other.peers.send(append(other, one, 3, 100))
        await other.until(lambda: bool(other.delivered))
        await one.until(lambda: bool(one.delivered))
        assert other.delivered == [timeout_now(one, other)]
        assert one.delivered == [append(other, one, 3, 100)]
        assert one.peers.dropped == other.peers.dropped == 0


@pytest.mark.parametrize("size", [0, 1, link_limits.MAX_PIECE, 3 * link_limits.MAX_PIECE, 5_000_000])
async def test_messages_of_any_size_arrive_unchanged(size):
    async with net() as made:
        one, other = await two(made)
        sent = [append(one, other, sequence, size) for sequence in range(3)]
        for message in sent:
            one.peers.send(message)
        await other.until(lambda: len(other.delivered) == 3)
        assert other.delivered == sent
        answer = await one.peers.ask(2, "echo", b"q" * size)
        assert answer == b"q" * size


async def test_message_without_link_is_dropped_and_opens_a_link():
    async with net() as made:
        one = await made.add(Node(own(1)))
        one.peers.send(timeout_now(one, Node(own(9))))
        assert one.peers.dropped == 1
        other = await made.add(Node(own(2)), dials=False)
        one.map.anybody = list
        one.peers.send(timeout_now(one, other))
        while not one.peers.linked:
            await trio.sleep(0.01)
        one.peers.send(timeout_now(one, other))
        await other.until(lambda: bool(other.delivered))


async def test_wrong_advertised_address_is_reported_though_another_one_answers():
    async with net() as made:
        one = await made.add(Node(own(1)))
        other = await made.add(Node(own(2)), dials=False, known=False)
        with socket.socket() as silent:  # nobody listens there
            silent.bind(("127.0.0.1", 0))
            one.map.servers["s2"] = 2, [silent.getsockname(), other.address]
            assert await one.peers.ask(2, "echo", b"x") == b"x"
            while "s2" not in one.peers.unreachable:
                await trio.sleep(0.01)
            one.map.servers["s2"] = 2, [other.address]
            while one.peers.unreachable:
                await trio.sleep(0.01)


async def test_a_full_queue_drops_and_counts():
    async with net() as made:
        one, other = await two(made)
        most = link_limits.QUEUE_BYTES[2] // 1_000_000
        for sequence in range(most + 10):  # in one turn, so that nothing leaves meanwhile
            one.peers.send(append(one, other, sequence, 1_000_000))
        assert 10 <= one.peers.dropped <= 11
        await other.until(lambda: len(other.delivered) == most + 10 - one.peers.dropped)


async def test_a_heartbeat_overtakes_a_snapshot():
    async with net() as made:
        one, other = await two(made)
        meta = SnapshotMeta(5, 1, RaftMembership(frozenset({1})))
        one.peers.send(SnapshotChunk(1, 2, 1, 5, 1, meta, 0, 3_000_000, 1, bytes(3_000_000)))
        one.peers.send(append(one, other, 7))
        await other.until(lambda: len(other.delivered) == 2)
        assert isinstance(other.delivered[1], SnapshotChunk)


async def test_response_goes_to_its_request():
    async with net() as made:
        one, other = await two(made)

        async def answer(kind, payload):
            await trio.sleep(0.001 * (10 - payload[0]))
            return kind.encode() + payload

        other.answer = answer
        answers = {}

        async def ask(number):
            answers[number] = await one.peers.ask(2, "kind", bytes((number,)))

        async with trio.open_nursery() as nursery:
            for number in range(10):
                nursery.start_soon(ask, number)
        assert answers == {number: b"kind" + bytes((number,)) for number in range(10)}


@pytest.mark.contains_failures
async def test_failed_handler_is_reported_to_the_caller(caplog):
    async with net() as made:
        one, other = await two(made)

        async def refuse(kind, payload):
            raise RequestDeclinedError("not of that kind")

        async def fail(kind, payload):
            raise KeyError("a secret of the server")

        other.answer = refuse
        with pytest.raises(RequestDeclinedError, match="not of that kind"):
            await one.peers.ask(2, "kind", b"")
        other.answer = fail
        with pytest.raises(ResponseLostError, match="KeyError") as caught:
            await one.peers.ask(2, "kind", b"")
        assert "a secret of the server" not in str(caught.value)
    assert "the task 'request' of kind kind has failed" in caplog.text


async def test_request_without_link_is_not_sent(autojump_clock):
    async with net() as made:
        one = await made.add(Node(own(1)))
        with pytest.raises(UnreachableError):
            await one.peers.ask(2, "kind", b"")
        with pytest.raises(UnreachableError):
            await one.peers.ask_anybody("kind", b"")


async def test_request_to_any_server_goes_to_an_allowed_one():
    async with net() as made:
        nodes = [await made.add(Node(own(number))) for number in (1, 2, 3)]
        await linked(*nodes)
        nodes[0].map.anybody = lambda: ["s3"]
        for _ in range(10):
            assert await nodes[0].peers.ask_anybody("anybody", b"x") == b"x"
        assert [kind for kind, _ in nodes[1].asked].count("anybody") == 0


async def test_request_on_a_lost_link_has_an_unknown_outcome():
    async with net() as made:
        one, other = await two(made)

        async def never(kind, payload):
            await trio.sleep_forever()

        other.answer = never
        async with trio.open_nursery() as nursery:

            async def ask():
                with pytest.raises(ResponseLostError):
                    await one.peers.ask(2, "kind", b"")

            nursery.start_soon(ask)
            await other.until(lambda: ("kind", b"") in other.asked)
            made.stop(other)


async def test_cancelled_call_stops_the_other_side():
    async with net() as made:
        one, other = await two(made)
        ended = trio.Event()

        async def never(kind, payload):
            try:
                await trio.sleep_forever()
            finally:
                ended.set()

        other.answer = never
        async with trio.open_nursery() as nursery:
            nursery.start_soon(one.peers.ask, 2, "kind", b"")
            await other.until(lambda: ("kind", b"") in other.asked)
            nursery.cancel_scope.cancel()
        await ended.wait()
        other.answer = other._echo
        assert await one.peers.ask(2, "kind", b"x") == b"x"


async def test_number_of_open_requests_is_limited(monkeypatch):
    monkeypatch.setattr(link_limits, "MAX_UNANSWERED", 3)
    async with net() as made:
        one, other = await two(made)
        release = trio.Event()

        async def wait(kind, payload):
            await release.wait()
            return payload

        other.answer = wait
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(one.peers.ask, 2, "kind", b"")
            await other.until(lambda: len([kind for kind, _ in other.asked if kind == "kind"]) == 3)
            with pytest.raises(UnreachableError, match="3 requests"):
                await one.peers.ask(2, "kind", b"")
            monkeypatch.setattr(link_limits, "MAX_UNANSWERED", 4)
            nursery.start_soon(one.peers.ask, 2, "kind", b"")
            await other.until(lambda: len([kind for kind, _ in other.asked if kind == "kind"]) == 4)
            release.set()


async def test_server_with_too_many_requests_gets_an_error(monkeypatch):
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)

        async def never(kind, payload):
            await trio.sleep_forever()

        node.answer = never
        async with stranger(node, PeerLinkKind.CONTROL) as (messages, pipe):
            await greet(messages, PeerLinkKind.CONTROL, own(1), node)
            monkeypatch.setattr(link_limits, "MAX_UNANSWERED", 2)
            for number in (1, 2, 3):
                question = b"\x02" + number.to_bytes(8, "little") + b"\x01k"
                await pipe.send(message_frame(b"\x81" + question))
            failed = [message async for message in _messages(messages, 1)]
            assert failed == [b"\x81\x04" + (3).to_bytes(8, "little") + b"\x01too many requests at a time"]
        assert len(node.asked) == 2


async def _messages(messages, count):
    while count:
        message = await messages.receive_one()
        if message:
            count -= 1
            yield message


HEAD = (1).to_bytes(8, "little")


@pytest.mark.parametrize(
    ("piece", "words"),
    [
        (b"\x80\x09" + HEAD, "priority CONSENSUS"),
        (b"\x81\x09" + HEAD, "kind 9"),
        (b"\x81", "kind 0"),
        (b"\x81\x02" + HEAD, "cut off"),
        (b"\x81\x02" + HEAD + b"\x00", "without a kind"),
        (b"\x81\x02" + HEAD + b"\x05kind", "without a kind"),
        (b"\x81\x02" + HEAD + b"\x41" + b"k" * 65, "without a kind"),
        (b"\x81\x02" + HEAD + b"\x01\xff", "no known kind"),
        (b"\x81\x04" + HEAD, "cut off"),
        (b"\x80\x01\xff\xff", "not a Raft message"),
        (b"\x85x", "of priority 5"),
    ],
)
async def test_invalid_message_ends_only_its_link(piece, words):
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)
        async with stranger(node, PeerLinkKind.CONTROL) as (messages, pipe):
            await greet(messages, PeerLinkKind.CONTROL, own(1), node)
            await pipe.send(message_frame(piece))
            with pytest.raises(LinkError, match=words):
                while True:
                    await messages.receive_one()
        other = await made.add(Node(own(1)))
        await linked(node, other)
        assert node.delivered == []


@pytest.mark.parametrize(("source", "target"), [(3, 2), (1, 3)])
async def test_node_cannot_send_for_another_node(source, target):
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)
        async with stranger(node, PeerLinkKind.CONTROL) as (messages, pipe):
            await greet(messages, PeerLinkKind.CONTROL, own(1), node)
            false = timeout_now(Node(own(source)), Node(own(target)))
            await pipe.send(message_frame(b"\x80\x01" + encode_message(false)))
            with pytest.raises(LinkError, match=f"node {source} to {target}"):
                while True:
                    await messages.receive_one()
        assert node.delivered == []


async def test_duplicate_request_number_ends_the_link():
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)
        node.answer = lambda *_: trio.sleep_forever()
        async with stranger(node, PeerLinkKind.CONTROL) as (messages, pipe):
            await greet(messages, PeerLinkKind.CONTROL, own(1), node)
            await pipe.send(2 * message_frame(b"\x81\x02" + HEAD + b"\x01k"))
            with pytest.raises(LinkError, match="sent twice"):
                while True:
                    await messages.receive_one()


async def test_request_read_after_the_link_closed_is_ignored():
    """The reader had already received the request when its handlers were stopped."""
    async with net() as made:
        one, other = await two(made)
        link = one.peers._links.control(other.node)
        link.lose("it is over")
        while one.peers._links.control(other.node) in (None, link):
            await trio.sleep(0.01)
        question = _REQUEST_HEAD.pack(_REQUEST, 1, 4) + b"late"
        link._take(MessagePriority.REQUESTS, question)
        await wait_idle()
        assert ("late", b"") not in one.asked


async def test_unexpected_response_is_ignored():
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)
        async with stranger(node, PeerLinkKind.CONTROL) as (messages, pipe):
            await greet(messages, PeerLinkKind.CONTROL, own(1), node)
            await pipe.send(
                message_frame(b"\x81\x03" + HEAD)
                + message_frame(b"\x81\x05" + HEAD)
                + message_frame(b"\x81\x02" + HEAD + b"\x01ka")
            )
            assert [each async for each in _messages(messages, 1)] == [b"\x81\x03" + HEAD + b"a"]


async def test_silent_server_loses_its_link(monkeypatch, mock_clock):
    """The connection stays open, but nothing arrives: it is half-open, or the process is suspended."""
    monkeypatch.setattr(link_limits, "HEARTBEAT_INTERVAL", 0.1)
    async with net() as made:
        node = await made.add(Node(own(2), timeouts=FailureDetectionTimeouts(session=0.6)), dials=False)
        async with stranger(node, PeerLinkKind.CONTROL) as (messages, _):
            await greet(messages, PeerLinkKind.CONTROL, own(1), node)
            mock_clock.rate = 1  # from here on, because the limit also applies to the greeting
            with pytest.raises(LinkError, match=r"nothing was received for 0\.3 seconds"):
                while True:
                    await messages.receive_one()


async def test_idle_link_stays_open(monkeypatch, mock_clock):
    mock_clock.autojump_threshold = 0.02  # on the real clock, a stall would delay the heartbeats
    monkeypatch.setattr(link_limits, "HEARTBEAT_INTERVAL", 0.1)
    async with net() as made:
        one, other = await two(made, timeouts=FailureDetectionTimeouts(session=0.6))
        links = one.peers._links.control(2), other.peers._links.control(1)
        await trio.sleep(1)
        assert links == (one.peers._links.control(2), other.peers._links.control(1))
        assert [link.lost for link in links] == [None, None]


async def test_lost_link_is_reopened_at_once_after_an_address_change():
    async with net() as made:
        one = await made.add(Node(own(1)))
        other = await made.add(Node(own(2)), dials=False)
        await linked(one, other)
        one.peers._links.control(2).lose("the test")
        await wait_idle()
        await linked(one, other)
        made.stop(other)
        while one.peers.linked:
            await trio.sleep(0.01)
        again = await made.add(Node(own(2)), dials=False)
        await linked(one, again)


async def test_links_of_one_server_are_limited():
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)
        who = own(1)
        async with trio.open_nursery() as nursery:
            for number in range(link_limits.MAX_CONTROL_LINKS + 2):
                await nursery.start(_stay, node, who, number)
            await wait_idle()
            assert node.peers._links.count == link_limits.MAX_CONTROL_LINKS
            nursery.cancel_scope.cancel()


async def _stay(node, who, number, task_status):
    async with stranger(node, PeerLinkKind.CONTROL) as (messages, pipe):
        await greet(messages, PeerLinkKind.CONTROL, who, node)
        task_status.started()
        while True:
            try:
                await messages.receive_one()
            except LinkError:
                await trio.sleep_forever()
            await pipe.send(message_frame(b""))


async def test_total_number_of_links_is_limited(monkeypatch):
    monkeypatch.setattr(link_limits, "MAX_LINKS", 2)
    async with net() as made:
        node = await made.add(Node(own(9)), dials=False)
        async with trio.open_nursery() as nursery:
            for number in (1, 2):
                await nursery.start(_stay, node, own(number), number)
            await wait_idle()
            async with stranger(node, PeerLinkKind.CONTROL) as (messages, _):
                with pytest.raises(LinkError, match="of at most 2"):
                    await greet(messages, PeerLinkKind.CONTROL, own(3), node)
            nursery.cancel_scope.cancel()


async def test_bulk_answers_and_snapshots_of_many_windows_arrive():
    async def answer(kind, payload):
        if kind != "bulk":
            raise RequestDeclinedError("there is no such handler")
        return BulkAnswer(content)

    content = bytes(range(256)) * 10_000
    async with net() as made:
        one, other = await two(made)
        for node, peer in (one, other), (other, one):
            node.peers._links.control_of(peer.id)._answer = answer
        meta = SnapshotMeta(9, 2, RaftMembership(frozenset({1, 2})))
        chunk = SnapshotChunk(2, 1, 2, 5, 1, meta, 0, len(content), 0, content)
        other.peers.send(chunk)
        assert await one.peers.ask(2, "bulk", b"") == content
        await one.until(lambda: bool(one.delivered))
        assert one.delivered == [chunk]

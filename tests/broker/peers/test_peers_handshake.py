"""The handshake of links: secrets, cluster ids, server ids and invalid messages."""

from __future__ import annotations

import socket
import uuid

import pytest
import trio
from peers_support import CLUSTER, HOST, SECRET, Ends, Node, greet, linked, net, own, refused, stranger

from liftbridge.broker.peers import ClusterSecrets, HandshakeError, LinkError, LinkRefusalReason, link_limits
from liftbridge.broker.peers.handshake import LinkHandshake, check_certificate
from liftbridge.broker.peers.model import PeerLinkKind
from liftbridge.proto import internal_pb2
from liftbridge.protocol.grpc_messages import message_frame

LINKS = [PeerLinkKind.CONTROL, PeerLinkKind.DATA]


@pytest.mark.parametrize("secret", [SECRET, b""])
async def test_servers_with_the_same_secret_are_linked(secret):
    async with net() as made:
        nodes = [await made.add(Node(own(number), secret=secret)) for number in (1, 2, 3)]
        await linked(*nodes)
        assert sorted(nodes[0].peers.linked) == ["s2", "s3"]


@pytest.mark.parametrize("secrets", [(SECRET, b"another secret"), (SECRET, b""), (b"", SECRET)])
@pytest.mark.parametrize("purpose", LINKS)
async def test_servers_with_different_secrets_are_not_linked(secrets, purpose, caplog):
    async with net() as made:
        one = await made.add(Node(own(1), secret=secrets[0]), dials=purpose is PeerLinkKind.CONTROL)
        other = await made.add(Node(own(2), secret=secrets[1]), dials=False)
        if purpose is PeerLinkKind.DATA:
            made.nursery.start_soon(Ends(one, other).run)
        await refused(other, LinkRefusalReason.SECRET)
        assert other.peers.linked == one.peers.linked == ()
    assert "clustering.secret" in caplog.text
    assert "another secret" not in caplog.text


async def test_refused_server_is_logged_once(caplog):
    """Several servers share an address and retry continuously."""
    async with net() as made:
        node = await made.add(Node(own(1)), dials=False)
        for number in (2, 3):
            await made.add(Node(own(number), secret=b"another secret"))
        while node.peers.refusals[LinkRefusalReason.SECRET] < 6:
            await trio.sleep(0.01)
    told = [record.getMessage() for record in caplog.records if "no link with ipv4:" in record.getMessage()]
    assert sorted(text.partition(": ")[2].split()[0] for text in told) == ["s2", "s3"]


async def test_accepting_server_must_prove_the_secret():
    """A false server accepts any proof, but has none itself."""
    async with net() as made:
        victim = await made.add(Node(own(1)), dials=True)
        false = Node(own(2), secret=b"guessed")
        false.peers.security.secrets = _Forgiving(b"guessed")
        await made.add(false, dials=False)
        await refused(victim, LinkRefusalReason.SECRET)
        assert victim.peers.linked == ()


class _Forgiving(ClusterSecrets):
    """A secret whose holder believes everybody."""

    def verify(self, message, covered):
        return self.current


async def test_replayed_proof_is_refused():
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)
        async with stranger(node, PeerLinkKind.CONTROL) as (messages, _):
            recorded = _Recorder(messages)
            await greet(recorded, PeerLinkKind.CONTROL, own(1), node)
        async with stranger(node, PeerLinkKind.CONTROL) as (messages, _pipe):
            for message in recorded.sent:
                await messages.send_one(message)
            with pytest.raises(LinkError, match="secret"):
                while True:
                    await messages.receive_one()
        assert node.peers.refusals[LinkRefusalReason.SECRET] == 1


class _Recorder:
    def __init__(self, messages):
        self.messages, self.sent = messages, []

    async def receive_one(self):
        return await self.messages.receive_one()

    async def send_one(self, message):
        self.sent.append(message)
        await self.messages.send_one(message)


async def test_proof_for_another_kind_of_link_is_refused():
    """The connecting server proves the secret for a control link, and the other expects a data link."""
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)
        node.peers.lead(_nothing)
        async with stranger(node, PeerLinkKind.DATA) as (messages, _):
            with pytest.raises(LinkError, match="secret"):
                await greet(messages, PeerLinkKind.CONTROL, own(1), node)


async def _nothing(link):
    await trio.sleep_forever()


async def test_server_with_wrong_secret_receives_no_proof():
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)
        async with stranger(node, PeerLinkKind.CONTROL) as (messages, _):
            recorded = _Received(messages)
            with pytest.raises(LinkError):
                await greet(recorded, PeerLinkKind.CONTROL, own(1), node, b"guessed")
        (challenge,) = recorded.received
        assert internal_pb2.PeerChallenge.FromString(challenge).nonce


class _Received:
    def __init__(self, messages):
        self.messages, self.received = messages, []

    async def receive_one(self):
        self.received.append(await self.messages.receive_one())
        return self.received[-1]

    async def send_one(self, message):
        await self.messages.send_one(message)


@pytest.mark.parametrize("purpose", LINKS)
async def test_server_of_another_cluster_is_not_linked(purpose, caplog):
    async with net() as made:
        one = await made.add(Node(own(1)), dials=purpose is PeerLinkKind.CONTROL)
        other = await made.add(Node(own(2, cluster_id=uuid.UUID(int=8))), dials=False)
        ends = Ends(one, other)
        if purpose is PeerLinkKind.DATA:
            made.nursery.start_soon(ends.run)
        await refused(one, LinkRefusalReason.CLUSTER)
        async with stranger(other, purpose) as (messages, _):
            with pytest.raises(LinkError, match="belongs to cluster"):
                await greet(messages, purpose, own(1), other)
        assert one.peers.linked == other.peers.linked == ()
    assert str(CLUSTER) in caplog.text


@pytest.mark.parametrize(
    ("who", "reason"),
    [
        ({"server_id": "s2"}, LinkRefusalReason.DUPLICATE),
        ({"node_id": 2}, LinkRefusalReason.DUPLICATE),
        ({"itself": True}, LinkRefusalReason.ITSELF),
    ],
)
@pytest.mark.parametrize("purpose", LINKS)
async def test_servers_with_equal_ids_are_not_linked(who, reason, purpose):
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)
        node.peers.lead(_nothing)
        as_who = node.own if who.get("itself") else own(1, **who)
        async with stranger(node, purpose) as (messages, _):
            with pytest.raises(LinkError):
                await greet(messages, purpose, as_who, node)
        assert node.peers.refusals[reason] == 1
        assert node.peers.linked == ()


async def test_server_does_not_link_to_itself():
    async with net() as made:
        node = await made.add(Node(own(1)))
        node.map.servers["s2"] = (2, [node.address])
        await refused(node, LinkRefusalReason.ITSELF)
        assert node.peers.linked == ()


async def test_joining_server_skips_its_own_address():
    async with net() as made:
        joining = await made.add(Node(None), dials=False, known=False)
        member = await made.add(Node(own(1)), dials=False, known=False)
        addresses = [joining.address, member.address]
        assert await joining.peers.identity_at("s1", addresses) == member.own
        assert await joining.peers.claimed_cluster("s1", addresses) == CLUSTER


async def test_error_of_the_first_address_is_reported(caplog):
    """In containers, the later address `localhost` leads each server to itself."""
    with socket.socket() as closed:
        closed.bind((HOST, 0))
        async with net() as made:
            node = await made.add(Node(own(1)))
            node.map.servers["s2"] = (2, [closed.getsockname(), node.address])
            while "s2" not in node.peers.unreachable:
                await trio.sleep(0.01)
            assert "refused" in str(node.peers.unreachable["s2"])
            assert not node.peers.refusals
    assert not [record for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.parametrize("twin", [own(1), own(3, node_id=1)])
async def test_duplicate_server_id_is_refused_while_the_first_is_linked(twin):
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)
        first = await made.add(Node(own(1)), dials=True)
        await linked(first, node)
        async with stranger(node, PeerLinkKind.CONTROL) as (messages, _):
            assert await first.peers.ask(2, "ping", b"") == b""
            with pytest.raises(LinkError, match="two running processes"):
                await greet(messages, PeerLinkKind.CONTROL, twin, node)
        assert node.peers.refusals[LinkRefusalReason.DUPLICATE] == 1
        made.stop(first)
        while node.peers.linked:
            await trio.sleep(0.01)
        async with stranger(node, PeerLinkKind.CONTROL) as (messages, _):
            await greet(messages, PeerLinkKind.CONTROL, twin, node)
            while not node.peers.linked:
                await trio.sleep(0.01)


async def test_restarted_server_is_linked():
    async with net() as made:
        node = await made.add(Node(own(2)))
        first = await made.add(Node(own(1)))
        await linked(node, first)
        made.stop(first)
        again = await made.add(Node(own(1)))
        # A request on a link to the old process would get no response.
        while (link := node.peers._links.control(1)) and link.other.incarnation == first.own.incarnation:
            await trio.sleep(0.01)
        await linked(node, again)


async def test_server_at_the_address_of_another_is_not_linked():
    async with net() as made:
        node = await made.add(Node(own(1)))
        other = await made.add(Node(own(3)), dials=False, known=False)
        node.map.servers["s2"] = (2, [other.address])
        await refused(node, LinkRefusalReason.SERVER)
        async with stranger(other, PeerLinkKind.CONTROL) as (messages, _):
            await _hello(messages, wanted="s2")
            with pytest.raises(LinkError, match="this is server s3"):
                await _prove(messages)


async def _hello(messages, **changes):
    identity = own(1)
    hello = internal_pb2.PeerHello(version=1, nonce=bytes(32), wanted=changes.get("wanted", "s2"))
    hello.own.server_id, hello.own.node_id = identity.server_id, identity.node_id
    hello.own.cluster_id, hello.own.incarnation = CLUSTER.bytes, identity.incarnation.bytes
    hello.version = changes.get("version", 1)
    hello.nonce = changes.get("nonce", bytes(32))
    if "server_id" in changes:
        hello.own.server_id = changes["server_id"]
    if changes.get("nobody"):
        hello.ClearField("own")
    if "node_id" in changes:
        hello.own.node_id = changes["node_id"]
    messages.hello = hello.SerializeToString() + changes.get("tail", b"")
    await messages.send_one(messages.hello)


async def _prove(messages):
    greeting = LinkHandshake(messages, PeerLinkKind.CONTROL, own(1), ClusterSecrets(SECRET))
    greeting._bind(messages.hello, await messages.receive_one())
    await greeting._prove(b"connects", ClusterSecrets(SECRET))
    await messages.receive_one()


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"version": 2}, LinkRefusalReason.VERSION),
        ({"nonce": b"short"}, LinkRefusalReason.MALFORMED),
        ({"server_id": "a server"}, LinkRefusalReason.MALFORMED),
        ({"server_id": ""}, LinkRefusalReason.MALFORMED),
        ({"node_id": 0}, LinkRefusalReason.MALFORMED),
        ({"nobody": True}, LinkRefusalReason.MALFORMED),
        ({"tail": b"\xff\xff"}, LinkRefusalReason.MALFORMED),
        ({"wanted": "s" * link_limits.MAX_HANDSHAKE_BYTES}, LinkRefusalReason.MALFORMED),
    ],
)
async def test_invalid_handshake_is_refused(changes, reason):
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)
        async with stranger(node, PeerLinkKind.CONTROL) as (messages, _):
            await _hello(messages, **changes)
            with pytest.raises(LinkError):
                await messages.receive_one()
        assert node.peers.refusals[reason] == 1
        await made.add(Node(own(1)))
        await linked(*made.nodes)


async def test_garbage_ends_only_its_call():
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)
        for garbage in (
            message_frame(b"\xff" * 100),
            b"\xff" * 100,
            message_frame(bytes(link_limits.MAX_PIECE + 2)),
        ):
            async with stranger(node, PeerLinkKind.CONTROL) as (_, pipe):
                await pipe.send(garbage)
                with pytest.raises(LinkError):
                    await pipe.receive()
        other = await made.add(Node(own(1)))
        await linked(node, other)


async def test_wait_for_a_silent_client_ends(monkeypatch, mock_clock):
    """The clock runs only while the client is silent, because the limit also applies to the steps before."""
    monkeypatch.setattr(link_limits, "HANDSHAKE_SECONDS", 0.1)
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)
        async with stranger(node, PeerLinkKind.CONTROL) as (messages, _):
            mock_clock.rate = 1
            with pytest.raises(LinkError, match="no handshake within"):
                await messages.receive_one()
        mock_clock.rate = 0
        async with stranger(node, PeerLinkKind.CONTROL) as (messages, _pipe):
            await _hello(messages)
            await messages.receive_one()
            mock_clock.rate = 1
            with pytest.raises(LinkError, match="no handshake within"):
                await messages.receive_one()


@pytest.mark.parametrize("bound", ["MAX_HANDSHAKES", "MAX_HANDSHAKES_PER_ADDRESS"])
async def test_number_of_concurrent_handshakes_is_limited(monkeypatch, bound):
    monkeypatch.setattr(link_limits, bound, 2)
    async with net() as made:
        node = await made.add(Node(own(2)), dials=False)
        async with (
            stranger(node, PeerLinkKind.CONTROL) as (first, _),
            stranger(node, PeerLinkKind.CONTROL) as (second, _),
        ):
            for messages in (first, second):
                await _hello(messages)
                await messages.receive_one()
            async with stranger(node, PeerLinkKind.CONTROL) as (third, _):
                with pytest.raises(LinkError, match="2 handshakes are in progress"):
                    await third.receive_one()
        assert node.peers.refusals[LinkRefusalReason.TOO_MANY] == 1


# A server without a cluster.


async def test_joining_server_gets_the_cluster_id():
    async with net() as made:
        member = await made.add(Node(own(1)), dials=False)
        newcomer = await made.add(Node(None), dials=True)
        assert await newcomer.peers.cluster_of("s1") == CLUSTER
        assert await newcomer.peers.cluster_of("nobody") is None
        assert newcomer.peers.linked == member.peers.linked == ()


async def test_server_without_cluster_returns_no_cluster_id():
    async with net() as made:
        newcomer = await made.add(Node(None), dials=False)
        member = await made.add(Node(own(1)), dials=True)
        member.map.servers["s2"] = (2, [newcomer.address])
        assert await member.peers.cluster_of("s2") is None
        await refused(newcomer, LinkRefusalReason.NO_CLUSTER)
        assert member.peers.linked == ()


async def test_cluster_id_requires_the_secret():
    async with net() as made:
        await made.add(Node(own(1)), dials=False)
        newcomer = await made.add(Node(None, secret=b"another"), dials=False)
        assert await newcomer.peers.cluster_of("s1") is None
        assert (
            newcomer.peers.refusals[LinkRefusalReason.SECRET]
            + made.nodes[0].peers.refusals[LinkRefusalReason.SECRET]
            > 0
        )


async def test_a_server_that_has_joined_is_linked():
    async with net() as made:
        member = await made.add(Node(own(1)))
        newcomer = await made.add(Node(None))
        assert await newcomer.peers.cluster_of("s1") == CLUSTER
        newcomer.own = own(2)
        newcomer.map.own = "s2"
        made.tell(newcomer)
        await linked(member, newcomer)


# Certificates.

CERTIFICATE = {
    "subjectAltName": (("DNS", "One.example"), ("DNS", "*.two.example"), ("IP Address", "10.0.0.3"))
}


@pytest.mark.parametrize("host", ["one.example", "ONE.EXAMPLE.", "a.two.example", "10.0.0.3"])
def test_the_certificate_of_a_server_names_its_host(host):
    check_certificate(CERTIFICATE, [("else.example", 1), (host, 2)], "s1")


@pytest.mark.parametrize(
    "host", ["two.example", "a.b.two.example", "xone.example", "10.0.0.4", "one.example.org"]
)
def test_certificate_for_another_host_is_refused(host):
    with pytest.raises(HandshakeError, match=r"certificate for One\.example") as caught:
        check_certificate(CERTIFICATE, [(host, 1)], "s1")
    assert caught.value.reason is LinkRefusalReason.CERTIFICATE


@pytest.mark.parametrize("certificate", [None, {}, {"subjectAltName": (("URI", "one.example"),)}])
def test_certificate_without_host_name_is_refused(certificate):
    with pytest.raises(HandshakeError):
        check_certificate(certificate, [("one.example", 1)], "s1")


def test_certificate_of_a_server_without_known_address_is_refused():
    with pytest.raises(HandshakeError, match="not known yet"):
        check_certificate(CERTIFICATE, [], "s1")

"""Links between servers that are at different steps of a change of their security settings."""

from __future__ import annotations

import itertools
import ssl

import pytest
import trio
import trustme
from peers_support import HOST, SECRET, Node, greet, linked, net, own, refused, stranger

from liftbridge.broker.peers import ClusterSecrets, HandshakeError, LinkError, LinkRefusalReason, PeerLinkKind
from liftbridge.net.rpc.tls_handshake import Weakness
from liftbridge.proto import internal_pb2

NEW = b"the new secret of the cluster"
CA = trustme.CA()


def tls(name=HOST, issuer=CA):
    """Return the arguments of a `Node` with mutual TLS."""
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server.verify_mode = ssl.CERT_REQUIRED
    for context in (server, client):
        issuer.issue_cert(name).configure_cert(context)
        CA.configure_trust(context)
    return {"server_tls": server, "client_tls": client}


# The settings before, during and after each change.
CHANGES = {
    "add a secret": ({"secret": b""}, {"secret": NEW, "old_secret": b""}, {"secret": NEW}),
    "change the secret": ({"secret": SECRET}, {"secret": NEW, "old_secret": SECRET}, {"secret": NEW}),
    "add TLS": ({}, tls() | {"or_plaintext": True}, tls()),
    "add certificates without a secret": (
        {"secret": b""},
        tls() | {"secret": b"", "or_plaintext": True},
        tls() | {"secret": b""},
    ),
    "add a secret to certificates": (
        tls() | {"secret": b""},
        tls() | {"secret": NEW, "old_secret": b""},
        tls() | {"secret": NEW},
    ),
    "add everything": (
        {"secret": b""},
        tls() | {"secret": NEW, "old_secret": b"", "or_plaintext": True},
        tls() | {"secret": NEW},
    ),
}


async def failure_of(node, server_id):
    while server_id not in node.peers.unreachable:
        await trio.sleep(0.01)
    return node.peers.unreachable[server_id]


@pytest.mark.parametrize("change", CHANGES)
async def test_only_adjacent_steps_are_linked(change):
    for (first, dialing), (second, answering) in itertools.product(enumerate(CHANGES[change]), repeat=2):
        async with net() as made:
            one = await made.add(Node(own(1), **dialing))
            other = await made.add(Node(own(2), **answering), dials=False)
            if abs(first - second) < 2:
                assert await one.peers.ask(2, "echo", b"x") == b"x"
                continue
            failure = await failure_of(one, "s2")
            assert isinstance(failure, HandshakeError) and failure.is_mismatch, failure
            assert "transition." in str(failure)
            assert one.peers.linked == other.peers.linked == ()


async def test_two_servers_in_transition_use_tls():
    async with net() as made:
        nodes = [await made.add(Node(own(number), or_plaintext=True, **tls())) for number in (1, 2)]
        await linked(*nodes)
        assert not any(node.server.weak_connections[Weakness.PLAINTEXT] for node in nodes)


async def test_a_wrong_certificate_is_no_reason_for_plaintext():
    async with net() as made:
        one = await made.add(Node(own(1), or_plaintext=True, **tls()))
        await made.add(Node(own(2), or_plaintext=True, **tls(issuer=trustme.CA())), dials=False)
        assert "clustering.tls.ca" in str(await failure_of(one, "s2"))
        assert one.peers.linked == ()


async def test_adding_a_secret_does_not_let_a_client_pass_as_a_server():
    async with net() as made:
        node = await made.add(Node(own(2), secret=NEW, old_secret=b"", **tls()), dials=False)
        node.map.servers["s1"] = (1, [(HOST, 1)])
        async with stranger(node, PeerLinkKind.CONTROL, tls("client.example")["client_tls"]) as (messages, _):
            with pytest.raises(LinkError, match=r"certificate for client\.example"):
                await greet(messages, PeerLinkKind.CONTROL, own(1), node, b"")


@pytest.mark.parametrize("secret", [b"", b"a third secret"])
async def test_changing_the_secret_accepts_no_other(secret):
    async with net() as made:
        node = await made.add(Node(own(1), secret=NEW, old_secret=SECRET), dials=False)
        await made.add(Node(own(2), secret=secret))
        await refused(node, LinkRefusalReason.SECRET)
        assert node.peers.linked == ()


async def test_the_answer_proves_only_the_secret_that_the_caller_has_proven():
    async with net() as made:
        node = await made.add(Node(own(2), secret=NEW, old_secret=b""), dials=False)
        async with stranger(node, PeerLinkKind.CONTROL) as (messages, _):
            received, receive = [], messages.receive_one

            async def recording():
                received.append(await receive())
                return received[-1]

            messages.receive_one = recording
            await greet(messages, PeerLinkKind.CONTROL, own(1), node, b"")
        assert internal_pb2.PeerProof.FromString(received[-1]) == internal_pb2.PeerProof()


@pytest.mark.parametrize("secret", [SECRET, NEW])
def test_each_proof_covers_the_whole_message(secret):
    def covered(message):
        return message.SerializeToString(deterministic=True)

    message = internal_pb2.Announcement(server_id="s1", port=1)
    ClusterSecrets(NEW, SECRET).sign(message, covered)
    assert ClusterSecrets(secret).verify(message, covered) == secret
    message.port = 2
    assert ClusterSecrets(secret).verify(message, covered) is None

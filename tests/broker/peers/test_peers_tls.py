"""Links over TLS: which certificates open them, with and without a secret."""

from __future__ import annotations

import ssl
import uuid
from dataclasses import dataclass

import pytest
import trio
import trustme
from peers_support import (
    HOST,
    SECRET,
    Ends,
    Node,
    data,
    declare,
    fetch,
    greet,
    linked,
    net,
    own,
    refused,
    stranger,
    wait_idle,
)

from liftbridge.broker.peers import LinkError, LinkRefusalReason
from liftbridge.broker.peers.model import PeerLinkKind
from liftbridge.net import poller

KEY = (uuid.UUID(int=11), 0)


@dataclass
class Authority:
    """Issues certificates, and makes the contexts that trust them."""

    ca: trustme.CA

    def server(self, *names: str, mutual: bool) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.ca.issue_cert(*(names or (HOST,))).configure_cert(context)
        if mutual:
            context.verify_mode = ssl.CERT_REQUIRED
            self.ca.configure_trust(context)
        return context

    def client(self, *names: str, certificate: bool = True) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.ca.configure_trust(context)
        if certificate:
            self.ca.issue_cert(*(names or (HOST,))).configure_cert(context)
        return context

    def node(self, number: int, secret: bytes = b"", *, mutual: bool = True) -> Node:
        return Node(
            own(number), secret=secret, client_tls=self.client(), server_tls=self.server(mutual=mutual)
        )


@pytest.fixture(scope="module")
def authority():
    return Authority(trustme.CA())


@pytest.mark.parametrize(("mutual", "secret"), [(True, b""), (True, SECRET), (False, SECRET)])
async def test_links_work_over_tls_with_certificates_or_a_secret(authority, mutual, secret):
    async with net() as made:
        one = await made.add(authority.node(1, secret, mutual=mutual))
        other = await made.add(authority.node(2, secret, mutual=mutual))
        await linked(one, other)
        ends = Ends(one, other)
        made.nursery.start_soon(ends.run)
        follow, lead = await ends.next()
        await declare(follow, lead)
        lead.send_data(KEY, data(1, 0, 3_000_000), bytes(3_000_000))
        assert await follow.receive() == [(KEY, data(1, 0, 3_000_000), bytes(3_000_000))]


async def test_single_batches_and_reports_pass_tls_without_the_tasks_of_the_follower(authority):
    """Sizes around that of a TLS record come in one read or in several."""
    async with net() as made:
        one, other = await made.add(authority.node(1)), await made.add(authority.node(2))
        await linked(one, other)
        ends = Ends(one, other)
        made.nursery.start_soon(ends.run)
        follow, lead = await ends.next()
        await declare(follow, lead)
        payloads, tasks = [], set()

        def on_batch(key, described, payload):
            tasks.add(trio.lowlevel.current_task().name.rpartition(".")[2])
            payloads.append(payload)
            follow.send(key, fetch("s1", next_offset=described.batches[0].next_offset))

        follow.on_item = on_batch
        await wait_idle()
        sent = [bytes([size % 251]) * size for size in (1, 300, 16_300, 16_384, 20_000, 2)]
        for number, payload in enumerate(sent):
            lead.send_data(KEY, data(1, number, len(payload)), payload)
            assert await lead.receive() == [(KEY, fetch("s1", next_offset=number + 1))]
        assert payloads == sent
        assert tasks == {"serve"} or not poller.POSSIBLE


async def test_tls_without_client_certificates_and_secret_is_refused(authority):
    async with net() as made:
        node = await made.add(authority.node(2, mutual=False), dials=False)
        await made.add(authority.node(1, mutual=False))
        await refused(node, LinkRefusalReason.CERTIFICATE)
        assert node.peers.linked == ()


async def test_tls_without_client_certificates_uses_the_secret(authority):
    async with net() as made:
        node = await made.add(authority.node(2, SECRET, mutual=False), dials=False)
        await made.add(authority.node(1, b"another secret", mutual=False))
        await refused(node, LinkRefusalReason.SECRET)
        assert node.peers.linked == ()


@pytest.mark.parametrize("purpose", [PeerLinkKind.CONTROL, PeerLinkKind.DATA])
async def test_client_certificate_opens_no_link(authority, purpose):
    """It has the same CA, but does not name the host of a server."""
    async with net() as made:
        node = await made.add(authority.node(2), dials=False)
        assert Ends(node, node)
        node.map.servers["s1"] = (1, [(HOST, 1)])
        async with stranger(node, purpose, authority.client("client.example")) as (messages, _):
            with pytest.raises(LinkError, match=r"certificate for client\.example"):
                await greet(messages, purpose, own(1), node, b"")
        assert node.peers.refusals[LinkRefusalReason.CERTIFICATE] == 1


async def test_unknown_server_is_refused_until_it_is_registered(authority):
    async with net() as made:
        node = await made.add(authority.node(2), dials=False)
        other = await made.add(authority.node(1), known=False)
        other.map.servers["s2"] = (2, [node.address])
        await refused(node, LinkRefusalReason.CERTIFICATE)
        made.tell(other)
        await linked(other, node)


async def test_certificate_of_another_ca_is_refused(authority):
    async with net() as made:
        node = await made.add(authority.node(2, SECRET), dials=False)
        strange = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        authority.ca.configure_trust(strange)
        trustme.CA().issue_cert(HOST).configure_cert(strange)
        for context in (strange, authority.client(certificate=False)):
            await made.add(Node(own(1), client_tls=context, server_tls=authority.server(mutual=True)))
            assert await made.nodes[-1].peers.cluster_of("s2") is None
        assert node.peers.linked == ()


async def test_server_certificate_for_another_host_is_refused(authority, caplog):
    async with net() as made:
        false = Node(
            own(2), client_tls=authority.client(), server_tls=authority.server("other.example", mutual=True)
        )
        await made.add(false, dials=False)
        one = await made.add(authority.node(1, SECRET), dials=False)
        assert await one.peers.cluster_of("s2") is None
        assert not false.peers.refusals
    assert "check tls.cert and clustering.tls.ca" in caplog.text


async def test_plaintext_connection_to_tls_server_is_refused(authority):
    async with net() as made:
        await made.add(authority.node(2, SECRET), dials=False)
        plain = await made.add(Node(own(1)))
        assert await plain.peers.cluster_of("s2") is None


async def test_tls_without_host_check_requires_a_secret(authority):
    context = authority.client()
    context.check_hostname = False
    with pytest.raises(AssertionError, match="certificates are all"):
        Node(own(1), secret=b"", client_tls=context)
    Node(own(1), secret=SECRET, client_tls=context)


async def test_links_stay_open_while_certificates_are_renewed(authority):
    async with net() as made:
        one, other = await made.add(authority.node(1)), await made.add(authority.node(2))
        await linked(one, other)
        link = one.peers._links.control(2)
        one.peers.security.use_tls(authority.client())
        one.server.use_tls(authority.server(mutual=True))
        await linked(one, other)
        assert link.lost is None
        other_ends = list(other.peers._links._controls[1])
        link.lose("the test")
        while all(end.lost is None for end in other_ends):  # or the other server could still ask on it
            await trio.sleep(0.01)
        await linked(one, other)

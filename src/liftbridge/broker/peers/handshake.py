"""The handshake that authenticates both servers at the start of a link.

It has four messages. The connecting server sends its identity and the server that it expects (hello). The
other server sends its own identity (challenge). Then the connecting server proves that it knows the cluster
secret, and after that the other server does. The connecting server has to prove itself first. An attacker who
can reach the port therefore never gets a proof that could be used to guess the secret offline. A proof is an
HMAC of the first two messages, which include both nonces, both identities, the cluster and the kind of the
link. The two servers' proofs differ, so one cannot be reflected as the other. The secret itself
is never sent, and a server that accepts two secrets answers with the one that the other has proven.

With client certificates (mutual TLS) and without a secret, a peer's certificate must name the host of the
server that the peer claims to be. A valid signature is not enough, because the same CA signs the certificates
of API clients. With neither a secret nor client certificates, all links over TLS are refused, and all
links without it are accepted.

Invariants:
- Nothing from the other side is used before its proof is verified, except to abort the handshake and, in the
  case of its id, to look up its last known data directory revision.
- The settings that come with a proof are not confidential, and no proof covers them. They are only reported.
- A nonce has 32 random bytes and is used once, so a proof cannot be replayed.
"""

from __future__ import annotations

import secrets
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeVar

from google.protobuf.message import DecodeError, Message

from liftbridge import __version__
from liftbridge.broker.datadir.identity import DataDirectoryError, check_server_id
from liftbridge.broker.datadir.revision import DataDirRevisionStore
from liftbridge.proto import internal_pb2

from . import link_limits
from .call_pipe import HandshakeChannel
from .cluster_secrets import ClusterSecrets
from .model import HandshakeError, LinkRefusalReason, PeerLinkKind, ServerIdentity

VERSION = 1
"""The version of the handshake and of the basic protocol. Other versions are refused. Backward-compatible
additions increase `LEVEL` instead."""
LEVEL = 3
"""The protocol level that this server announces. `ServerIdentity` tells what depends on it."""
MIN_LEVEL = 2
"""The level of release 0.9.0. A server with a lower one can tell its identity, but gets no link."""
_CREDIT = 8 << 20  # release 0.9.0 requires this field of a hello, although it does not use it
_NONCE_BYTES = 32
_CONTEXT = b"liftbridge link\0"
_CONNECTS = b"connects"
_ANSWERS = b"answers"

M = TypeVar("M", bound=Message)


class LinkHandshake:
    """Either side of the handshake that authenticates a link between two servers.

    Arguments:
        own: the identity of this server. None if it has not joined a cluster, in which case `purpose`
            must be CLUSTER.
        revisions: the known revisions of the servers' data directories, or None to exchange none.
    """

    def __init__(
        self,
        messages: HandshakeChannel,
        purpose: PeerLinkKind,
        own: ServerIdentity | None,
        cluster_secrets: ClusterSecrets,
        revisions: DataDirRevisionStore | None = None,
    ) -> None:
        assert own is not None or purpose is PeerLinkKind.CLUSTER, "this link needs a cluster"
        self._messages = messages
        self._purpose = purpose
        self._own = own
        self._secrets = cluster_secrets
        self.proven_secret = b""
        """The secret that the other server has proven. Empty if the link has none."""
        self._transcript = b""
        self._revisions = revisions
        self._revision = self._known_revision = 0  # data directory revisions sent by the other server

    async def connect(self, expected_id: str) -> ServerIdentity | None:
        """Perform the handshake as the connecting server. Returns the identity of the other server, or None
        if it has no cluster.

        Raises HandshakeError and the errors of `messages`.
        """
        sent, received, other = await self._exchange_first_messages(expected_id)
        self._check_claim(other, expected_id)
        self._bind(sent, received)
        await self._prove(_CONNECTS, self._secrets)
        settings = await self._check(_ANSWERS, expected_id)
        self._compare(other, self._revision, self._known_revision)
        return self._completed(other, settings)

    async def ask_claim(self, expected_id: str) -> ServerIdentity | None:
        """Return the unverified identity that the other server claims, and end the handshake
        without any proof.

        Raises as `connect` does.
        """
        _, _, other = await self._exchange_first_messages(expected_id)
        self._check_claim(other, expected_id)
        return other

    async def _exchange_first_messages(self, expected_id: str) -> tuple[bytes, bytes, ServerIdentity | None]:
        """Exchange the first two messages. Returns them, and the identity that the other server claims."""
        hello = internal_pb2.PeerHello(
            version=VERSION,
            wanted=expected_id,
            nonce=secrets.token_bytes(_NONCE_BYTES),
            window=_CREDIT,
            level=LEVEL,
        )
        if self._revisions is not None:
            hello.asker = self._revisions.server_id
            hello.revision = self._revisions.own
            hello.known_revision = self._revisions.others.get(expected_id, 0)
        if self._own is not None:
            hello.own.CopyFrom(_encode_identity(self._own))
        sent = hello.SerializeToString()
        await self._messages.send_one(sent)
        received = await self._messages.receive_one()
        challenge = _read(internal_pb2.PeerChallenge, received)
        _check_form(challenge.version, challenge.nonce)
        self._revision = challenge.revision
        self._known_revision = challenge.known_revision
        return (
            sent,
            received,
            _identity(challenge.own, challenge.level) if challenge.HasField("own") else None,
        )

    def _check_claim(self, other: ServerIdentity | None, expected_id: str) -> None:
        """Check the unverified identity of the other server, to abort early. Raises HandshakeError."""
        if other is None:
            if self._purpose is not PeerLinkKind.CLUSTER:
                raise HandshakeError(
                    LinkRefusalReason.NO_CLUSTER, f"server {expected_id} belongs to no cluster yet"
                )
            return
        if self._own is not None and self._purpose is not PeerLinkKind.CLUSTER:
            check_identity(self._own, other)
        if other.server_id != expected_id:
            raise HandshakeError(
                LinkRefusalReason.SERVER, f"server {other.server_id} answers at the address of {expected_id}"
            )

    async def answer(self) -> ServerIdentity | None:
        """Perform the handshake as the accepting server, except for the last message (`welcome`).

        Returns the identity of the connecting server, or None if it has no cluster.

        Raises HandshakeError and the errors of `messages`.
        """
        received = await self._messages.receive_one()
        hello = _read(internal_pb2.PeerHello, received)
        _check_form(hello.version, hello.nonce)
        other = _identity(hello.own, hello.level) if hello.HasField("own") else None
        if other is None and self._purpose is not PeerLinkKind.CLUSTER:
            raise HandshakeError(LinkRefusalReason.MALFORMED, "a server has to identify itself")
        challenge = internal_pb2.PeerChallenge(
            version=VERSION, nonce=secrets.token_bytes(_NONCE_BYTES), level=LEVEL
        )
        if self._revisions is not None:
            challenge.revision = self._revisions.own
            challenge.known_revision = self._revisions.others.get(hello.asker, 0)
        if self._own is not None:
            challenge.own.CopyFrom(_encode_identity(self._own))
        sent = challenge.SerializeToString()
        await self._messages.send_one(sent)
        self._bind(received, sent)
        name = "the connecting server" if other is None else other.server_id
        settings = await self._check(_CONNECTS, name)
        if self._own is not None and hello.wanted != self._own.server_id:
            raise HandshakeError(
                LinkRefusalReason.SERVER, f"this is server {self._own.server_id}, not {hello.wanted}"
            )
        self._compare(other, hello.revision, hello.known_revision)
        return self._completed(other, settings)

    def _completed(self, other: ServerIdentity | None, settings: Mapping[str, str]) -> ServerIdentity | None:
        """Add to an identity what the proof of its server has shown."""
        is_old = self.proven_secret != self._secrets.current
        return other and replace(other, settings=settings, has_old_secret=is_old)

    def _compare(self, other: ServerIdentity | None, revision: int, known: int) -> None:
        """Check that this server's data directory was not restored from an old copy, and record the other
        server's `revision`.

        A revision is an increasing counter in each data directory. `known` is this server's revision as the
        other server last saw it. Raises HandshakeError if that is newer than the revision on disk.
        """
        revisions = self._revisions
        if revisions is None:
            return
        revisions.compare(known)
        if self._purpose is PeerLinkKind.CLUSTER or self._own is None or other is None:
            return
        if revisions.newer:
            raise HandshakeError(
                LinkRefusalReason.OLD_COPY,
                f"server {other.server_id} knows a newer revision of the data directory of this server",
            )
        if other.cluster_id == self._own.cluster_id:
            revisions.remember(other.server_id, revision)

    async def welcome(self) -> None:
        """Send the last message of the handshake, which opens the link."""
        await self._prove(_ANSWERS, ClusterSecrets(self.proven_secret))

    def _bind(self, hello: bytes, challenge: bytes) -> None:
        parts = (self._purpose.value.encode(), hello, challenge)
        self._transcript = b"".join(len(part).to_bytes(4, "big") + part for part in parts)

    def _covered(self, side: bytes) -> bytes:
        return _CONTEXT + side + b"\0" + self._transcript

    async def _prove(self, side: bytes, offered: ClusterSecrets) -> None:
        message = internal_pb2.PeerProof()
        if self._own is not None and self._purpose is PeerLinkKind.CONTROL:
            message.settings.update(self._own.settings)
        offered.sign(message, lambda _: self._covered(side))
        await self._messages.send_one(message.SerializeToString(deterministic=True))

    async def _check(self, side: bytes, server_id: str) -> Mapping[str, str]:
        """Verify the proof of the other server, and return the settings that come with it."""
        message = _read(internal_pb2.PeerProof, await self._messages.receive_one())
        proven = self._secrets.verify(message, lambda _: self._covered(side))
        if proven is None:
            own_id = "a starting server" if self._own is None else self._own.server_id
            if self._revisions is not None:
                own_id = self._revisions.server_id
            raise HandshakeError(LinkRefusalReason.SECRET, self._secrets.mismatch(own_id, server_id, message))
        self.proven_secret = proven
        return dict(message.settings)


def check_identity(own: ServerIdentity, other: ServerIdentity) -> None:
    """Check whether this server may have a link to another one. Raises HandshakeError."""
    if other.incarnation == own.incarnation:
        raise HandshakeError(LinkRefusalReason.ITSELF, f"server {own.server_id} has connected to itself")
    if other.cluster_id != own.cluster_id:
        raise HandshakeError(
            LinkRefusalReason.CLUSTER,
            f"server {other.server_id} belongs to cluster {other.cluster_id} and server {own.server_id} to "
            f"{own.cluster_id}: servers of different clusters are not linked; give each cluster its own "
            "namespace",
        )
    if other.link_level < MIN_LEVEL:
        raise HandshakeError(
            LinkRefusalReason.VERSION,
            f"server {other.server_id} runs a release before 0.9.0, which cannot be in one cluster with "
            f"liftbridge {__version__}: upgrade that server",
        )
    if other.server_id == own.server_id:
        raise HandshakeError(
            LinkRefusalReason.DUPLICATE,
            f"two running servers have the id {own.server_id}: stop one, or give it another "
            "clustering.server.id and an empty data directory",
        )
    if other.node_id == own.node_id:
        raise HandshakeError(
            LinkRefusalReason.DUPLICATE,
            f"servers {own.server_id} and {other.server_id} run with copies of one data directory: stop one, "
            "and start it with an empty directory of its own",
        )


def check_certificate(
    certificate: dict[str, Any] | None, addresses: Sequence[tuple[str, int]], server_id: str
) -> None:
    """Check whether a verified certificate belongs to a server with one of these addresses.

    Raises HandshakeError if it does not, or if `certificate` is None.
    """
    if certificate is None:
        raise HandshakeError(
            LinkRefusalReason.CERTIFICATE,
            f"server {server_id} cannot prove its identity: set clustering.secret on all servers, or switch "
            "on client certificates (tls.client.auth.enabled)",
        )
    names = [name for kind, name in certificate.get("subjectAltName", ()) if kind in ("DNS", "IP Address")]
    if not any(_covers(name, host) for host, _ in addresses for name in names):
        hosts = ", ".join(host for host, _ in addresses) or "an address that is not known yet"
        raise HandshakeError(
            LinkRefusalReason.CERTIFICATE,
            f"the other side claims to be server {server_id}, but has a certificate for "
            f"{', '.join(names) or 'no host'}, and that server is at {hosts}: issue it a certificate for "
            "its host, or set clustering.secret",
        )


def _covers(name: str, host: str) -> bool:
    name = name.lower().rstrip(".")
    host = host.lower().rstrip(".").strip("[]")
    if name.startswith("*."):
        return name[2:] == host.partition(".")[2] and not host.replace(".", "").isdecimal()
    return name == host


def _encode_identity(own: ServerIdentity) -> internal_pb2.PeerIdentity:
    return internal_pb2.PeerIdentity(
        server_id=own.server_id,
        node_id=own.node_id,
        cluster_id=own.cluster_id.bytes,
        incarnation=own.incarnation.bytes,
        led=own.led,
        feature_level=own.feature_level,
    )


def _identity(read: internal_pb2.PeerIdentity, link_level: int) -> ServerIdentity:
    try:
        check_server_id(read.server_id)
    except DataDirectoryError as error:
        raise HandshakeError(LinkRefusalReason.MALFORMED, str(error)) from error
    if not read.node_id or len(read.cluster_id) != 16 or len(read.incarnation) != 16:
        raise HandshakeError(LinkRefusalReason.MALFORMED, f"server {read.server_id} has no valid identity")
    return ServerIdentity(
        read.server_id,
        read.node_id,
        uuid.UUID(bytes=read.cluster_id),
        uuid.UUID(bytes=read.incarnation),
        read.led,
        read.feature_level if read.HasField("feature_level") else None,
        link_level,
    )


def _read(kind: type[M], data: bytes) -> M:
    if len(data) > link_limits.MAX_HANDSHAKE_BYTES:
        raise HandshakeError(
            LinkRefusalReason.MALFORMED, f"a handshake message has {len(data)} bytes, which exceeds the limit"
        )
    try:
        return kind.FromString(data)
    except DecodeError as error:
        raise HandshakeError(
            LinkRefusalReason.MALFORMED, f"a handshake message is not readable: {error}"
        ) from error


def _check_form(version: int, nonce: bytes) -> None:
    if version != VERSION:
        raise HandshakeError(
            LinkRefusalReason.VERSION, f"the other server has protocol version {version}, this one {VERSION}"
        )
    if len(nonce) != _NONCE_BYTES:
        raise HandshakeError(
            LinkRefusalReason.MALFORMED,
            f"the handshake has a nonce of {len(nonce)} bytes, which is the wrong length",
        )

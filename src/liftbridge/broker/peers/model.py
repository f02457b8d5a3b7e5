"""The types and protocols of `broker.peers` that other packages use."""

from __future__ import annotations

import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Protocol


@dataclass(frozen=True)
class ServerIdentity:
    """The identity of a server in a cluster.

    Attributes:
        node_id: its Raft node.
        incarnation: identifies the process.
        led: whether the server currently knows a controller.
        feature_level: the level in effect according to its metadata. None for a release before 0.9.0.
        link_level: the `LEVEL` that it has announced in a handshake (`handshake.py`).
        settings: its values of the settings that servers should share.
        has_old_secret: whether it has proven only what this server accepts during a transition.
    """

    server_id: str
    node_id: int
    cluster_id: uuid.UUID
    incarnation: uuid.UUID
    led: bool = field(default=False, compare=False)
    feature_level: int | None = field(default=None, compare=False)
    link_level: int = field(default=0, compare=False)
    settings: Mapping[str, str] = field(default_factory=dict, compare=False)
    has_old_secret: bool = field(default=False, compare=False)

    @property
    def waits_for_minimum_level(self) -> bool:
        """Whether the server serves nothing below `FeatureLevel.MINIMUM`. Release 0.9.0 would serve."""
        return self.link_level >= 3

    @property
    def forwards_requests(self) -> bool:
        """Whether its parts have the requests of clients instead of records, as those of 0.9.0 do."""
        return self.link_level < 3

    @property
    def knows_copy_positions(self) -> bool:
        """Whether the server can be told how far a partition is copied to NATS. Release 0.9.0 cannot."""
        return self.link_level >= 3


class AddressBook(Protocol):
    """The known addresses of other servers."""

    def by_node(self, node: int) -> tuple[str, Sequence[tuple[str, int]]] | None:
        """Return the id and the (host, port) addresses of the server that runs Raft node `node`, or None."""

    def by_server(self, server_id: str) -> Sequence[tuple[str, int]]:
        """Return the addresses of a server, or an empty sequence if they are unknown."""

    def advertised(self, server_id: str) -> Sequence[tuple[str, int]]:
        """Return a server's advertised addresses, at least one of which should be reachable."""

    def anybody(self) -> Sequence[str]:
        """Return the ids of all other known servers."""


class PeerLinkKind(Enum):
    """The kind of a link, which is also the name of its gRPC method."""

    CONTROL = "Control"
    DATA = "Data"
    PUBLISH = "Publish"
    CLUSTER = "Cluster"


class LinkRefusalReason(Enum):
    """The reason why a link between servers was refused."""

    MALFORMED = "its handshake is invalid"
    VERSION = "it has another version of the protocol"
    SECRET = "it does not know the cluster secret"  # noqa: S105 # not a password
    CERTIFICATE = "its certificate is not that of a server of the cluster"
    PLAINTEXT = "only one of the two servers uses TLS"
    NO_CLUSTER = "it belongs to no cluster yet"
    CLUSTER = "it belongs to another cluster"
    SERVER = "it expected another server"
    ITSELF = "it is this server itself"
    DUPLICATE = "another process with the same identity has a link"
    TOO_MANY = "there are too many links"
    REFUSED = "it refuses this server"
    UNAUTHENTICATED = "it refuses the secret or the certificate of this server"
    OLD_COPY = "this server has an older copy of its data directory"


class HandshakeError(Exception):
    """A link handshake failed. The message names the server, the reason and the remedy."""

    def __init__(self, reason: LinkRefusalReason, text: str) -> None:
        super().__init__(text)
        self.reason = reason

    @property
    def is_mismatch(self) -> bool:
        """Whether the security settings of the two servers do not fit together."""
        reasons = LinkRefusalReason
        return self.reason in (
            reasons.SECRET,
            reasons.CERTIFICATE,
            reasons.PLAINTEXT,
            reasons.UNAUTHENTICATED,
        )


class LinkError(Exception):
    """A link between servers is broken. `refused` is set if the other server has closed it with an
    error status."""

    def __init__(self, text: str, *, refused: LinkRefusalReason | None = None) -> None:
        super().__init__(text)
        self.refused = refused

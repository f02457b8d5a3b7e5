"""The connections between servers, called links.

Each link is a long-lived bidirectional call of an internal gRPC service on the API port. Control
links carry Raft messages, requests and responses (`control.py`, `priority_queues.py`). Data links
carry replication (`data.py`), and publish links forwarded messages (`publish_link.py`). All are based on
`link.py`. Every link starts with a handshake that authenticates both sides (`handshake.py`),
with the secrets (`cluster_secrets.py`) and the TLS settings of `link_security.py`.

`peers.py` opens and accepts links, and `registry.py` lists the open ones. `call_pipe.py` gives both ends of
a call the same interface, and `link_connection.py` opens outgoing connections. `link_limits.py` has
all limits and timeouts.
"""

from .cluster_secrets import ClusterSecrets
from .data import LinkToFollower, LinkToLeader
from .link_security import LinkSecurity
from .model import AddressBook, HandshakeError, LinkError, LinkRefusalReason, PeerLinkKind, ServerIdentity
from .peers import PeerLinkManager
from .publish_link import PublishLink

__all__ = [
    "LinkToLeader",
    "HandshakeError",
    "LinkToFollower",
    "LinkError",
    "ServerIdentity",
    "PeerLinkManager",
    "PeerLinkKind",
    "PublishLink",
    "LinkRefusalReason",
    "AddressBook",
    "ClusterSecrets",
    "LinkSecurity",
]

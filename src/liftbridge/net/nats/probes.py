"""Short-lived NATS connections that obtain information which an established connection cannot.

nats-server reports its limits only to new connections, and permissions depend on the login. Each probe
connects, makes one check and disconnects.
"""

from __future__ import annotations

import enum
import json
import re
from dataclasses import replace
from typing import Any
from urllib.parse import urlsplit

import trio

from liftbridge.net.nats.transport import (
    EstablishedConnection,
    NatsAddress,
    NatsConnectError,
    NatsCredentials,
    open_connection,
)
from liftbridge.protocol.subjects import NATS_ACCOUNT_STATISTICS

PROBE_TIMEOUT = 5.0

_PONG = re.compile(rb"PONG")
_LEAF_NODES = re.compile(rb'"leafnodes": *[1-9]')
_REFUSAL = re.compile(rb"-ERR 'Permissions Violation")


class LeafNodes(enum.Enum):
    """Whether a NATS account has leaf nodes."""

    ABSENT = "NATS has no leaf nodes"
    PRESENT = "NATS has leaf nodes"
    UNKNOWN = "it is unknown whether NATS has leaf nodes"
    FORBIDDEN = f"NATS may have leaf nodes; let this server publish to {NATS_ACCOUNT_STATISTICS} to find out"


async def read_max_payload(
    known: EstablishedConnection, name: str, credentials: NatsCredentials
) -> int | None:
    """Return the current `max_payload` of the NATS server behind a connection, or None if it does
    not respond.

    The limit of a user or an account can be lower than that of the server, so this needs a login.
    """
    probed = await _probe(known.address, name, credentials, b"")
    if probed is None:
        return None
    info, received = probed
    if info.get("server_id") != known.server_info.get("server_id"):
        return None  # the address is load-balanced, and another server has responded
    limit = info.get("max_payload")
    for line in received.split(b"\r\n")[:-1]:
        if line.startswith(b"INFO "):  # a second INFO, after the login, has the limit of this user
            limit = json.loads(line[5:]).get("max_payload", limit)
    return int(limit) if limit is not None else None


async def identify(address: NatsAddress, name: str, credentials: NatsCredentials) -> str | None:
    """Return the id of the NATS server at an address, or None if it does not respond or is about to stop."""
    probed = await _probe(address, name, credentials, b"")
    if probed is None or probed[0].get("ldm") or not _PONG.search(probed[1]):
        return None
    return str(probed[0].get("server_id"))


async def anybody_may_publish(
    known: EstablishedConnection, credentials: NatsCredentials, subject: str
) -> bool:
    """Check whether a NATS server lets a client publish to a subject without logging in.

    Anyone who can publish to liftbridge's subjects on NATS bypasses its authorization. Only anonymous access
    can be checked from here, because the permissions of other NATS users are not visible.

    An empty message is published, so the subject should have no subscribers. A server that requires a login
    is not tried, because it would log a failure.

    Arguments:
        known: an open connection to the NATS server.
        credentials: only the TLS context is used.
    """
    if known.wants_login:
        return False
    parts = urlsplit(known.address.url)
    bare = replace(known.address, url=f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}")
    anonymous = NatsCredentials(tls=credentials.tls)
    probed = await _probe(bare, "LIFT.check", anonymous, f"PUB {subject} 0\r\n\r\n".encode())
    return probed is not None and b"PONG" in probed[1] and b"-ERR" not in probed[1]


async def find_leaf_nodes(
    known: EstablishedConnection, name: str, credentials: NatsCredentials, inbox: str
) -> LeafNodes | None:
    """Ask all NATS servers whether they have leaf nodes. Returns None if the connection fails.

    The number of servers is unknown, so it takes `PROBE_TIMEOUT` to find none.
    """
    body = '{"include_unused":true}'  # without this, a hub that has no clients may not answer
    request = f"SUB {inbox} 1\r\nPUB {NATS_ACCOUNT_STATISTICS} {inbox} {len(body)}\r\n{body}\r\n".encode()
    if (probed := await _probe(known.address, name, credentials, request, (_LEAF_NODES, _REFUSAL))) is None:
        return None
    _, received = probed
    if _LEAF_NODES.search(received):
        return LeafNodes.PRESENT
    if _REFUSAL.search(received):
        return LeafNodes.FORBIDDEN
    if b'"leafnodes"' in received:
        return LeafNodes.ABSENT
    return LeafNodes.UNKNOWN if _PONG.search(received) else None


async def _probe(
    address: NatsAddress,
    name: str,
    credentials: NatsCredentials,
    commands: bytes,
    ends: tuple[re.Pattern[bytes], ...] = (_PONG,),
) -> tuple[dict[str, Any], bytes] | None:
    """Connect and send `commands` followed by a PING.

    Returns the server's INFO and what it sent up to one of `ends`, or None if the connection failed.
    """
    try:
        opened = await open_connection([address], name, credentials, PROBE_TIMEOUT)
    except NatsConnectError:
        return None
    received = opened.early
    opened.stream.output.write(commands + b"PING\r\n")
    try:
        with trio.move_on_after(PROBE_TIMEOUT):
            while not any(end.search(received) for end in ends) and (data := await opened.stream.receive()):
                received += data
    except OSError:
        return None
    finally:
        opened.stream.close()
    return opened.server_info, received

"""Short connections to NATS that find out what an open one cannot tell.

nats-server tells its limits to new connections only, and a login decides what a connection may do. Each probe
connects, asks one question and closes.
"""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any
from urllib.parse import urlsplit

import trio

from liftbridge.net.nats.transport import (
    NatsAddress,
    NatsConnectError,
    NatsCredentials,
    OpenConnection,
    open_connection,
)

TIMEOUT_SECONDS = 5.0


async def read_max_payload(known: OpenConnection, name: str, credentials: NatsCredentials) -> int | None:
    """Return the maximum payload of the server of a connection. None if it does not answer.

    The limit of a user or an account can be lower than that of the server, so this needs a login.
    """
    probed = await _probe(known.address, name, credentials, b"")
    if probed is None:
        return None
    info, received = probed
    if info.get("server_id") != known.server_info.get("server_id"):
        return None  # the address is that of several servers
    limit = info.get("max_payload")
    for line in received.split(b"\r\n")[:-1]:
        if line.startswith(b"INFO "):  # the limit of the user comes after the login
            limit = json.loads(line[5:]).get("max_payload", limit)
    return int(limit) if limit is not None else None


async def anybody_may_publish(known: OpenConnection, credentials: NatsCredentials, subject: str) -> bool:
    """Whether a NATS server permits a client without a login to publish on a subject.

    A server that authorizes its clients is fooled by whoever can publish to its subjects on NATS. Only the
    case without any login can be seen from here: what other users of NATS may do is known to NATS alone.

    An empty message is published there, so the subject should have no subscribers. A server that requires a
    login is not tried, because it would log a failure.

    Arguments:
        known: a connection to the server.
        credentials: only their CAs for TLS are used.
    """
    if known.wants_login:
        return False
    parts = urlsplit(known.address.url)
    bare = replace(known.address, url=f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}")
    stranger = NatsCredentials(tls=credentials.tls)
    probed = await _probe(bare, "LIFT.check", stranger, f"PUB {subject} 0\r\n\r\n".encode())
    return probed is not None and b"PONG" in probed[1] and b"-ERR" not in probed[1]


async def _probe(
    address: NatsAddress, name: str, credentials: NatsCredentials, commands: bytes
) -> tuple[dict[str, Any], bytes] | None:
    """Connect, send commands, and return the server's INFO and what it said up to its answer to a PING. None
    if there is no connection, or it breaks."""
    try:
        opened = await open_connection([address], name, credentials, TIMEOUT_SECONDS)
    except NatsConnectError:
        return None
    received = opened.early
    opened.stream.output.write(commands + b"PING\r\n")
    try:
        with trio.move_on_after(TIMEOUT_SECONDS):
            while b"PONG" not in received and (data := await opened.stream.receive()):
                received += data
    except OSError:
        return None
    finally:
        opened.stream.close()
    return opened.server_info, received

"""Opens the port for clients and other servers, and explains a failure to open it.

Tests: tests/system/server/test_server_lifecycle.py.
"""

from __future__ import annotations

import errno
import logging
import math
import socket

import trio

from liftbridge.broker.config import ServerConfig
from liftbridge.broker.services import ServerStartError
from liftbridge.net.listening import open_listeners
from liftbridge.net.rpc import RpcLimits
from liftbridge.util.addresses import address_text

logger = logging.getLogger("liftbridge")


async def listen(config: ServerConfig) -> list[trio.SocketListener]:
    """Open the listening sockets, and log their addresses. Raises ServerStartError."""
    host, port = config.bind_address
    try:
        listeners = await open_listeners(host, port)
    except OSError as error:
        setting = "the key listen" if _is_foreign(error) else "--port or the key listen"
        raise cannot_listen(error, host, port, setting) from error
    bound = " and ".join(address_text(each.socket.getsockname()[:2]) for each in listeners)
    if config.listen is None and config.host is None:
        logger.info("listening on %s, for this machine only; the key listen sets another address", bound)
    else:
        logger.info("listening on %s", bound)
    return listeners


def cannot_listen(error: OSError, host: str, port: int, setting: str) -> ServerStartError:
    """Return the startup error for a failed bind. `setting` names the flag or key that sets the address."""
    shown = address_text((host, port))
    return ServerStartError(
        f"cannot listen on {shown}: {error.strerror or error}; {bind_advice(error, setting)}"
    )


def bind_advice(error: OSError, setting: str) -> str:
    """Return advice for a failed bind. `setting` names the flag or key that sets the address."""
    if error.errno == errno.EADDRINUSE:
        return f"stop the program that uses the port, or choose another with {setting}"
    if error.errno in (errno.EACCES, errno.EPERM):
        return (
            "ports below 1024 require a special privilege (on Linux CAP_NET_BIND_SERVICE): choose another "
            f"with {setting}"
        )
    if _is_foreign(error):
        return f"name an address that this machine has, or `:PORT` to use all addresses, with {setting}"
    return f"choose another address with {setting}"


def _is_foreign(error: OSError) -> bool:
    """Return whether a bind failed because the host is unknown or is not an address of this machine."""
    return isinstance(error, socket.gaierror) or error.errno == errno.EADDRNOTAVAIL


def limits_of(config: ServerConfig) -> RpcLimits:
    """Return the configured limits for clients."""
    limits = config.limits
    return RpcLimits(
        max_connections=limits.connections,
        max_connections_per_address=limits.connections_per_address,
        max_concurrent_streams=limits.streams_per_connection,
        max_request_message=limits.request_max_bytes,
        max_header_list_size=limits.headers_max_bytes,
        max_partial_bytes=limits.inflight_connection_max_bytes,
        max_held=limits.inflight_max_bytes,
        max_unsent=limits.unsent_max_bytes,
        max_resets=limits.flood_resets,
        max_control_frames=limits.flood_frames,
        abuse_period=limits.flood_period / 1e9,
        request_timeout=limits.request_timeout / 1e9,
        idle_timeout=limits.idle_timeout / 1e9 or math.inf,
        handshake_timeout=limits.handshake_timeout / 1e9,
        preface_timeout=limits.handshake_timeout / 1e9,
        keepalive_interval=limits.keepalive_interval / 1e9,
        keepalive_timeout=limits.keepalive_timeout / 1e9,
    )

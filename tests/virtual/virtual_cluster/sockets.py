"""The TCP socket of the virtual network, which replaces `socket.socket`.

It is one end of an AF_UNIX socket pair, so C code can read and write it and the event loop can wait for it.
The network has the other end. Only the calls that deal with addresses are emulated.

Invariant: no port is opened.
"""

from __future__ import annotations

import _socket
import errno
import os
import socket
from collections import deque
from typing import Any

from virtual_cluster.world import CURRENT, world

HOST = "127.0.0.1"  # only a name in the virtual network
BUFFER_BYTES = 1 << 17
# While a socket connects, it must not be writable. These bytes fill the smallest send buffer.
_FILLER = bytes(4096)

_ports_of_accepted: dict[int, tuple[int, int]] = {}  # by descriptor, until `accept` has wrapped it


def _error(code: int) -> OSError:
    return OSError(code, os.strerror(code))


class VirtualSocket(socket.socket):
    """A socket that is virtual if it is for TCP, and otherwise ordinary.

    Attributes:
        ports: its own port and that of its peer, or None for an ordinary socket.
        relay: the other end of the pair.
    """

    ports: tuple[int, int] | None = None
    relay: _socket.socket | None = None
    _error_code = 0
    _backlog: deque[tuple[_socket.socket, int]] | None = None

    def __init__(self, family: int = -1, type: int = -1, proto: int = -1, fileno: Any = None) -> None:  # noqa: A002
        if fileno is not None:
            self.ports = _ports_of_accepted.pop(fileno, None)
        elif family != socket.AF_UNIX:
            assert type in (-1, socket.SOCK_STREAM), "the virtual network has only TCP"
            own, self.relay = _socket.socketpair()
            family, type, proto, fileno = socket.AF_INET, socket.SOCK_STREAM, 0, own.detach()  # noqa: A001
            self.ports, self.owner = (0, 0), CURRENT.get()
        super().__init__(family, type, proto, fileno)

    def getsockname(self) -> Any:
        return (HOST, self.ports[0]) if self.ports else super().getsockname()

    def getpeername(self) -> Any:
        return (HOST, self.ports[1]) if self.ports else super().getpeername()

    def setsockopt(self, level: int, option: int, *value: Any) -> None:
        if level == socket.SOL_SOCKET:
            super().setsockopt(level, option, *value)
        elif self.ports and (level, option) == (socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT):
            world.network.unsent_limits[self.ports] = value[0]

    def getsockopt(self, level: int, option: int, *size: Any) -> Any:
        if (level, option) == (socket.SOL_SOCKET, socket.SO_ERROR):
            return self._error_code
        if (level, option) == (socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            return int(self._backlog is not None)
        return super().getsockopt(level, option, *size)

    # Connecting.

    def connect(self, address: tuple[str, int]) -> None:
        assert self.ports, "only TCP sockets can connect"
        assert not self.getblocking(), "a blocking call would stop all processes"
        self.ports = world.network.unused_port(), address[1]
        self.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
        self.send(_FILLER)
        world.network.begin_connection(self)
        raise _error(errno.EINPROGRESS)

    def finish_connecting(self, error_code: int = 0) -> None:
        self._error_code = error_code
        self.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
        self.relay.recv(len(_FILLER))
        if error_code:
            self.relay.close()

    # Listening.

    def bind(self, address: tuple[str, int]) -> None:
        assert self.ports, "only TCP sockets can listen"
        if world.network.listener_at(address[1]):
            raise _error(errno.EADDRINUSE)
        self.ports = address[1] or world.network.unused_port(), 0

    def listen(self, backlog: int = 0) -> None:
        self._backlog = deque()
        world.network.listeners[self.ports[0]] = self

    def add_connection(self, peer_port: int) -> _socket.socket:
        """Queue a connection for `accept`, and return its relay."""
        own, relay = _socket.socketpair()
        self._backlog.append((own, peer_port))
        self.relay.send(b"!")  # makes the listener readable
        return relay

    def _accept(self) -> tuple[int, tuple[str, int]]:
        self.recv(1)
        own, peer_port = self._backlog.popleft()
        _ports_of_accepted[own.fileno()] = self.ports[0], peer_port
        return own.detach(), (HOST, peer_port)

    def close(self) -> None:
        while self._backlog:
            self._backlog.pop()[0].close()
        super().close()

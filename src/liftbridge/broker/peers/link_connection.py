"""The connection that this server opens to another: that of a client, with reads and writes in turns.

What a read causes is handled and sent in the turn of that read, as on the sockets of clients and NATS
(docs/fast-path.md), also with TLS (`link_tls.py`). The writer task of the client's connection sends what the
socket does not take at once.

Mostly a read brings one DATA frame with a batch and its description. `LinkCall` takes these two messages
from the frame, without the buffers that other frames need.

Invariant: the socket leaves the poller, and turns write to it no more, before it is closed.

Tests: tests/broker/peers/test_peers_data.py.
"""

from __future__ import annotations

import os
import ssl
import struct
from collections.abc import Callable, Mapping

import anyio
import anyio.abc

from liftbridge import http2
from liftbridge._wire import Outgoing
from liftbridge.client.connection import FRAME_AND_PREFIX, NO_METADATA, Call, Connection
from liftbridge.client.options import Options
from liftbridge.client.socket_errors import words
from liftbridge.grpc_messages import PREFIX, PREFIX_SIZE
from liftbridge.poller import read_ready
from liftbridge.sockets import Turn

from .link_tls import LinkTls, take_over

_READ_SIZE = 64 * 1024
_FULL_READ_SIZE = 256 * 1024  # after a read that was full
_FRAME_HEADER = 9
_DATA_HEADER = struct.Struct(">IBI")
_FIRST_MESSAGE = FRAME_AND_PREFIX.size


class _Writer(Outgoing):
    """Sends at the end of a turn, and gives `send_later` what has to wait."""

    def __init__(self, turn: Turn, send_later: Callable[[bytes], None]) -> None:
        self._send_later = send_later

    def queue(self, data: bytes) -> None:
        """Leave bytes to the task."""
        self.queued += len(data)
        self._send_later(data)


class LinkCall(Call):
    """The only call of a `LinkConnection`, with short ways for small frames."""

    __slots__ = ()
    _connection: LinkConnection

    def take_pair(self, received: bytes) -> int:
        """Give `on_messages` the content of a read, if it is one plain DATA frame of this call with two whole
        messages. Returns the size of its payload; 0 if nothing has happened."""
        size = len(received)
        if not _FIRST_MESSAGE < size <= http2.DEFAULT_FRAME_SIZE or not self._needed or self._inbound:
            return 0
        length_and_kind, flags, call_id, compressed, length = FRAME_AND_PREFIX.unpack_from(received)
        payload, second = size - _FRAME_HEADER, _FIRST_MESSAGE + length + PREFIX_SIZE
        if (
            length_and_kind != payload << 8 | http2.DATA
            or flags
            or compressed
            or call_id != self.id
            or second > size
            or PREFIX.unpack_from(received, second - PREFIX_SIZE) != (0, size - second)
            or self.on_messages is None
            or self._finished
            or not self.on_messages([received[_FIRST_MESSAGE : second - PREFIX_SIZE], received[second:]])
        ):
            return 0
        self._give_back(payload)
        return payload

    def send_at_once(self, data: bytes) -> bool:
        """See `Call`."""
        connection, size = self._connection, len(data)
        if size > http2.DEFAULT_FRAME_SIZE:  # every server takes a frame of this size
            return super().send_at_once(data)
        if size > self.room:
            return False
        self.send_window -= size
        connection.send_window -= size
        connection.write(_DATA_HEADER.pack(size << 8 | http2.DATA, 0, self.id) + data)
        return True


class LinkConnection(Connection):
    """A connection to another server; the arguments are those of `Connection`, and the readers' turns."""

    def __init__(
        self, transport: anyio.abc.ByteStream, address: str, scheme: str, options: Options, turn: Turn
    ) -> None:
        self._tls = take_over(transport)
        if self._tls is not None:
            transport = self._tls.transport
        super().__init__(transport, address, scheme, options)
        self._turn = turn
        self._fd = -1  # if anyio does TLS
        if isinstance(transport, anyio.abc.SocketStream):
            self._fd = transport.extra(anyio.abc.SocketAttribute.raw_socket).fileno()  # noqa: S610  # not Django
        self._read_size = _READ_SIZE
        self._writer = _Writer(turn, super().write)
        self._writer.begin(self._fd)
        self._call: LinkCall | None = None

    async def call(
        self,
        method: str,
        timeout: float | None = None,  # noqa: ASYNC109  # the server is told
        metadata: Mapping[str, str] = NO_METADATA,
    ) -> Call:
        """Open the call of the link. See `Connection`."""
        opened = await super().call(method, timeout, metadata)
        self._call = self._calls[opened.id] = LinkCall(self, opened.id, method, opened.send_window)
        return self._call

    def _take(self, received: bytes) -> None:
        call = self._call
        if call is None or self._block is not None or self._frames.pending:
            size = 0
        else:
            size = call.take_pair(received)
        if not size:
            super()._take(received)
            return
        self.last_received = self._now()
        if self._tls is None:  # otherwise tasks read the other sockets of this server, and would wait
            self._turn.linger()  # for the next batch
        self._give_back(size)

    def write(self, frames: bytes) -> None:
        """Append complete frames to what is sent."""
        if self._tls is not None:
            try:
                frames = self._tls.encrypt(frames)
            except ssl.SSLError as error:
                self.close(words(error))
                return
        if frames:
            self._writer.write(frames)

    write_now = write  # turns do that

    def send_room(self) -> int:
        """How many bytes of DATA may be written now."""
        return min(self.send_window, self.options.write_buffer - self._writer.size)

    def _note_sent(self, size: int) -> None:
        self._writer.queued -= size
        super()._note_sent(size)

    def close(self, reason: str) -> None:
        super().close(reason)
        self._writer.end()

    async def _receive(self) -> None:
        if self._tls is not None:
            with self._turn:
                if not self._take_encrypted(self._tls, b""):  # what has come with the handshake
                    return
        if self._fd >= 0:
            await read_ready(self._fd, self._on_readable, self._turn)
            return
        while True:
            received = await self._transport.receive(_FULL_READ_SIZE)
            with self._turn:
                self._take(received)

    def _on_readable(self) -> bool:
        """Read once, and handle that; returns whether the server has not closed the connection."""
        try:
            received = os.read(self._fd, self._read_size)
        except BlockingIOError:
            return True
        self._read_size = _FULL_READ_SIZE if len(received) == self._read_size else _READ_SIZE
        if not received:
            return False
        if self._tls is not None:
            return self._take_encrypted(self._tls, received)
        self._take(received)
        return True

    def _take_encrypted(self, tls: LinkTls, received: bytes) -> bool:
        """Returns whether the session continues."""
        if plain := tls.decrypt(received):
            self._take(plain)
        return not tls.ended

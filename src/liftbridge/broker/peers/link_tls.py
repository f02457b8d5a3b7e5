"""TLS of a connection to another server after its handshake, without tasks.

anyio's stream passes several checkpoints for each read and write, which costs more than replicating a
message. So `LinkConnection` owns the socket, and `LinkTls` only encrypts and decrypts.

Invariant: bytes are encrypted in the order in which they are sent.

Tests: tests/broker/peers/test_peers_tls.py.
"""

from __future__ import annotations

import ssl

import anyio.abc
from anyio.streams.tls import TLSAttribute, TLSStream

_RECORD = 16 * 1024  # the most that a read returns


class LinkTls:
    """The session of a stream that nobody uses afterwards. Raises AttributeError if this version of anyio has
    its buffers elsewhere; they are private.

    Attributes:
        transport: the stream below TLS.
        ended: whether the other server has ended the session.
    """

    def __init__(self, stream: TLSStream) -> None:
        assert isinstance(stream.transport_stream, anyio.abc.ByteStream), stream
        self.transport = stream.transport_stream
        self.ended = False
        self._session: ssl.SSLObject = stream.extra(TLSAttribute.ssl_object)  # noqa: S610  # not Django
        self._incoming, self._outgoing = stream._read_bio, stream._write_bio
        self._failed = False

    def encrypt(self, data: bytes) -> bytes:
        """Return what has to be sent for these bytes. Nothing after the end of the session, which the reader
        reports. Raises SSLError."""
        if self.ended or self._failed:
            return b""
        done = self._session.write(data)
        while done < len(data):
            done += self._session.write(memoryview(data)[done:])
        return self._outgoing.read()

    def decrypt(self, received: bytes) -> bytes:
        """Return the content of the records that are complete with these bytes. Raises SSLError."""
        self._incoming.write(received)
        parts = []
        try:
            while self._incoming.pending and not self.ended:
                parts.append(self._session.read(_RECORD))
                self.ended = not parts[-1]
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError:
            self._failed = True
            raise
        return b"".join(parts)


def take_over(transport: anyio.abc.ByteStream) -> LinkTls | None:
    """Return the session of a transport. None without TLS, or if anyio has to keep it."""
    if not isinstance(transport, TLSStream):
        return None
    try:
        return LinkTls(transport)
    except AttributeError:
        return None

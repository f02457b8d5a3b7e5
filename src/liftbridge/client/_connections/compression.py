"""Compresses a client's requests, and asks for compressed responses, as `Options.compression` says.

A server that does not know `liftbridge-compression` ignores it, but it refuses a call whose requests have an
unknown encoding. Requests therefore use zstd only if the server has announced it in its SETTINGS. Behind a
proxy, they use gzip.
"""

from __future__ import annotations

from liftbridge.protocol import http2
from liftbridge.protocol.grpc_compression import CODECS, COMPRESSION_METADATA, compress_messages

UNCOMPRESSED = {COMPRESSION_METADATA: "identity"}
"""The metadata of a call that reads its responses as raw bytes, and so must not get compressed ones."""


class ConnectionCompression:
    """The compression of one connection.

    Attributes:
        response_codec: decompresses the responses.
        headers: the encoded headers that each call has to send.
    """

    def __init__(self, encoding: str, *, takes_zstd: bool) -> None:
        request_encoding = encoding if takes_zstd else "gzip"
        self.response_codec = CODECS[encoding]()
        self._request_codec = self.response_codec if takes_zstd else CODECS[request_encoding]()
        self.headers = (
            http2.literal("grpc-encoding", request_encoding)
            + http2.literal("grpc-accept-encoding", encoding)
            + http2.literal(COMPRESSION_METADATA, encoding)
        )

    def compress(self, messages: bytes | memoryview) -> bytes | memoryview:
        """Compress those of the whole length-prefixed messages that are large enough and shrink."""
        return compress_messages(self._request_codec, memoryview(messages)) or messages


class ResponseCompression(ConnectionCompression):
    """Compression of the responses alone, for single calls on a connection without compression.

    A call that is opened with `metadata` must get this object as its `compression`.
    """

    def __init__(self, encoding: str) -> None:
        super().__init__(encoding, takes_zstd=True)
        self.metadata = {"grpc-accept-encoding": encoding, COMPRESSION_METADATA: encoding}

    def compress(self, messages: bytes | memoryview) -> bytes | memoryview:
        return messages

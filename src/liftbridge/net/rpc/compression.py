"""Compresses responses for the callers that ask for it, once for all who get the same bytes.

The readers of a partition are handed the same `bytes` object, so recent results are kept by the identity of
their input. An entry keeps its input alive, and therefore no other object can have the same id.

Invariant: a message that is small, does not shrink or is already compressed stays as it is.

Tests: tests/net/rpc/test_rpc_compression.py.
"""

from __future__ import annotations

from collections import OrderedDict

from liftbridge.protocol.grpc_compression import CODECS, MIN_COMPRESSED_BYTES, compress_messages
from liftbridge.protocol.grpc_messages import PREFIX, PREFIX_SIZE

from .limits import MIB
from .messages import EncodedGrpcMessages

_MAX_RECENT_BYTES = 4 * MIB


class MessageCompressor:
    """One encoding, shared by all calls of a server."""

    def __init__(self, encoding: str) -> None:
        self.encoding = encoding
        self.codec = CODECS[encoding]()
        self._recent: OrderedDict[int, tuple[bytes, bytes]] = OrderedDict()  # input and result, oldest first
        self._recent_bytes = 0
        self._last_with_header = b""  # its call sends it next, which must not make a second attempt

    def compress(self, messages: bytes) -> bytes:
        """Compress each of these whole length-prefixed messages. Returns `messages` if none has changed."""
        if (known := self._recent.get(id(messages))) is not None:
            return known[1]
        if len(messages) < MIN_COMPRESSED_BYTES or messages is self._last_with_header:
            return messages
        result = compress_messages(self.codec, memoryview(messages)) or messages
        if messages[0]:  # compressed for one call, so it must not displace the shared results
            return result
        self._recent[id(messages)] = (messages, result)
        self._recent_bytes += len(messages) + len(result)
        while self._recent_bytes > _MAX_RECENT_BYTES and self._recent:
            self._recent_bytes -= sum(map(len, self._recent.popitem(last=False)[1]))
        return result

    def compress_response(self, messages: EncodedGrpcMessages) -> EncodedGrpcMessages:
        """Take the bytes of `messages`, and return a response that is compressed whenever it is read."""
        reread = messages.reread

        async def compress_again() -> bytes:
            assert reread is not None
            return self.compress(await reread())

        return EncodedGrpcMessages(self.compress(bytes(messages.take())), reread and compress_again)

    def with_header(self, head: bytes, batch: bytes) -> bytes:
        """Return one length-prefixed message of `head` and the content of the uncompressed message `batch`.

        Calls that pass the same `batch` share the work of compressing it.
        """
        content = memoryview(batch)[PREFIX_SIZE:]
        compressed = self.compress(batch)
        if compressed is batch:
            message = b"".join((PREFIX.pack(0, len(head) + len(content)), head, content))
        else:
            joined = self.codec.join(head, content, memoryview(compressed)[PREFIX_SIZE:])
            message = PREFIX.pack(1, len(joined)) + joined
        self._last_with_header = message
        return message


class Compressors(dict[str, MessageCompressor]):
    """The compressors of a server by encoding, which are created on first use."""

    def __missing__(self, encoding: str) -> MessageCompressor:
        compressor = self[encoding] = MessageCompressor(encoding)
        return compressor

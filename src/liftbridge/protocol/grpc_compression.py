"""gRPC's message compression with gzip and zstd, for the server, the client and the links between servers.

Invariants:
- A compressed message is exactly one gzip member or one Zstandard frame, because the usual decoders of
  several languages stop after the first without an error. `join` therefore adds its head as an uncompressed
  block within the frame, and `decompress` refuses any bytes after the end.
- `decompress` never holds much more than `limit` bytes of output, whatever sizes the input declares.
- The same input always gives the same output, because a dropped response is compressed a second time.

Tests: tests/net/rpc/test_rpc_compression.py.
"""

from __future__ import annotations

import struct
import zlib
from contextlib import suppress
from typing import Protocol

from liftbridge.protocol.grpc_messages import PREFIX, PREFIX_SIZE

COMPRESSION_METADATA = "liftbridge-compression"
"""The metadata entry in which a caller lists the encodings that it wants for responses, best first."""
MIN_COMPRESSED_BYTES = 512
"""Smaller messages are sent as they are, because they would gain little."""

_LEVEL = 1  # higher levels save a few percent of a batch of events, in twice the time
_GZIP_FORMAT = 16 + zlib.MAX_WBITS
_GZIP_HEADER_BYTES = 10
_GZIP_TRAILER = struct.Struct("<LL")  # the CRC-32 and the size of the content
_STORED_BLOCK = struct.Struct("<xHH")  # a deflate block that is not the last: its length, and that inverted
_MAX_STORED_BYTES = 0xFFFF
_MAX_ZSTD_WINDOW = 8 * 1024 * 1024  # what RFC 8878 asks decoders to support, and encoders not to exceed
_ZSTD_BLOCK_BYTES = 128 * 1024
# The header of a frame that is its own window (RFC 8878, section 3.1.1.1): the magic number, a descriptor for
# a single segment without a checksum, and the size of the content.
_ZSTD_SEGMENT_HEADER = struct.Struct("<4sBL")
_ZSTD_SEGMENT_DESCRIPTOR = 0xA0
# The same with a window descriptor before the size, for content that is larger than the window.
_ZSTD_WINDOW_HEADER = struct.Struct("<4sBBL")
_ZSTD_WINDOW_DESCRIPTOR = 0x80
_ZSTD_SINGLE_SEGMENT_FLAG = 0x20


class DecompressedTooLargeError(ValueError):
    """The content of a compressed message exceeds the limit."""

    def __init__(self, limit: int) -> None:
        super().__init__(f"more than {limit} bytes when decompressed")


class MessageCodec(Protocol):
    """One `grpc-encoding`. An instance belongs to one thread."""

    def max_size(self, head: bytes, length: int) -> int:
        """Return an upper bound for the content of `length` compressed bytes that begin with `head`."""

    def compress(self, content: bytes | memoryview) -> bytes: ...

    def decompress(self, data: bytes | memoryview, limit: int) -> bytes:
        """Raises DecompressedTooLargeError above `limit` bytes, and ValueError if `data` is invalid."""

    def join(self, head: bytes, content: memoryview, compressed: memoryview) -> bytes:
        """Return `head + content` in compressed form, given the result of `compress(content)`."""


class GzipCodec:
    def max_size(self, head: bytes, length: int) -> int:
        return 1032 * length  # deflate cannot compress any input further

    def compress(self, content: bytes | memoryview) -> bytes:
        compressor = zlib.compressobj(_LEVEL, wbits=_GZIP_FORMAT)
        return compressor.compress(content) + compressor.flush()

    def decompress(self, data: bytes | memoryview, limit: int) -> bytes:
        decompressor = zlib.decompressobj(_GZIP_FORMAT)
        try:
            content = decompressor.decompress(data, limit + 1)
        except zlib.error as error:
            raise ValueError(f"not valid gzip: {error}") from None
        if len(content) > limit:
            raise DecompressedTooLargeError(limit)
        if not decompressor.eof or decompressor.unused_data:
            raise ValueError("not exactly one gzip stream")
        return content

    def join(self, head: bytes, content: memoryview, compressed: memoryview) -> bytes:
        if len(head) > _MAX_STORED_BYTES:
            return self.compress(head + content)
        # grpcio rejects a second gzip member, so the head becomes a block of the same deflate stream.
        return b"".join(
            (
                compressed[:_GZIP_HEADER_BYTES],
                _STORED_BLOCK.pack(len(head), len(head) ^ _MAX_STORED_BYTES),
                head,
                compressed[_GZIP_HEADER_BYTES : -_GZIP_TRAILER.size],
                _GZIP_TRAILER.pack(zlib.crc32(content, zlib.crc32(head)), len(head) + len(content)),
            )
        )


class ZstdCodec:
    def __init__(self) -> None:
        import zstandard  # only those who use zstd pay for the import

        self._zstandard = zstandard
        self._compressor = zstandard.ZstdCompressor(level=_LEVEL)
        self._decompressor = zstandard.ZstdDecompressor(max_window_size=_MAX_ZSTD_WINDOW)

    def max_size(self, head: bytes, length: int) -> int:
        with suppress(self._zstandard.ZstdError):
            if (declared := self._zstandard.frame_content_size(head)) > 0:
                return declared
        return length * _ZSTD_BLOCK_BYTES // 4  # a block that repeats one byte takes four

    def compress(self, content: bytes | memoryview) -> bytes:
        return self._compressor.compress(content)

    def decompress(self, data: bytes | memoryview, limit: int) -> bytes:
        try:
            declared = self._zstandard.get_frame_parameters(data).content_size
            if declared in (0, self._zstandard.CONTENTSIZE_UNKNOWN):
                return self._decompress_unknown_size(data, limit)
            if declared > limit:
                raise DecompressedTooLargeError(limit)
            return self._decompressor.decompress(data, allow_extra_data=False)
        except self._zstandard.ZstdError as error:
            raise ValueError(f"not valid zstd: {error}") from None

    def _decompress_unknown_size(self, data: bytes | memoryview, limit: int) -> bytes:
        # This takes two passes: only a reader can stop at a limit, but it overlooks a truncated frame.
        size = 0
        with self._decompressor.stream_reader(data) as reader:
            while block := reader.read(_ZSTD_BLOCK_BYTES):
                size += len(block)
                if size > limit:
                    raise DecompressedTooLargeError(limit)
        decompressor = self._decompressor.decompressobj()
        content = decompressor.decompress(data)
        if not decompressor.eof or decompressor.unused_data:
            raise ValueError("not exactly one zstd frame")
        return content

    def join(self, head: bytes, content: memoryview, compressed: memoryview) -> bytes:
        if len(head) > _ZSTD_BLOCK_BYTES:
            return self.compress(head + content)
        # The compressed blocks stay valid after a raw one: their matches count back from their own position,
        # and a raw block changes neither the recent offsets nor the entropy tables.
        magic = self._zstandard.FRAME_HEADER
        size = len(head) + len(content)
        if compressed[len(magic)] & _ZSTD_SINGLE_SEGMENT_FLAG:
            header = _ZSTD_SEGMENT_HEADER.pack(magic, _ZSTD_SEGMENT_DESCRIPTOR, size)
        else:
            window = compressed[len(magic) + 1]
            header = _ZSTD_WINDOW_HEADER.pack(magic, _ZSTD_WINDOW_DESCRIPTOR, window, size)
        raw_block = (len(head) << 3).to_bytes(3, "little")  # the low bits say that it is raw and not the last
        return b"".join(
            (header, raw_block, head, compressed[self._zstandard.frame_header_size(compressed) :])
        )


CODECS: dict[str, type[MessageCodec]] = {"gzip": GzipCodec, "zstd": ZstdCodec}


def compress_if_smaller(codec: MessageCodec, content: bytes | memoryview) -> bytes | None:
    """Return the compressed form, or None if it would not save its receiver a sixteenth of the bytes."""
    if len(content) < MIN_COMPRESSED_BYTES:
        return None
    compressed = codec.compress(content)
    return compressed if len(compressed) <= len(content) - len(content) // 16 else None


def compress_messages(codec: MessageCodec, messages: memoryview) -> bytes | None:
    """Compress those whole length-prefixed messages that shrink. Returns None if there are none."""
    parts: list[bytes | memoryview] = []
    copied = end = 0
    while len(messages) - end > MIN_COMPRESSED_BYTES:
        start = end
        is_compressed, length = PREFIX.unpack_from(messages, start)
        end += PREFIX_SIZE + length
        if is_compressed or length < MIN_COMPRESSED_BYTES or end > len(messages):
            continue
        if compressed := compress_if_smaller(codec, messages[start + PREFIX_SIZE : end]):
            parts += (messages[copied:start], PREFIX.pack(1, len(compressed)), compressed)
            copied = end
    return b"".join((*parts, messages[copied:])) if parts else None

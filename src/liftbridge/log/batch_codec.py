"""Compresses and encrypts the body of a batch for storage, and decodes it again for reads.

A codec belongs to one segment and works on whole batches, so its overhead occurs per batch and not per
message. On disk:

    compressed   the records as one LZ4 block or one Zstandard frame that contains its size. If that is not
                 smaller, the batch is stored uncompressed, and its attributes say so
    encrypted    12 bytes nonce | AES-256-GCM of the records, compressed or not | 16 bytes tag

The attributes of a batch say how it is stored, so a log stays readable after its settings have changed.
Nonces are random. A nonce that is derived from the offset could repeat, because a batch may be truncated and
written again at the same offset. Random nonces are safe for up to 2^32 batches per key. Each segment has its
own data key, and cannot hold that many batches.

The header is not encrypted, because recovery and replication work without keys. The header fields that locate
and describe the records are authenticated with the body as associated data, little-endian:

    16s UUID of the stream | u32 partition | i64 base offset | u64 epoch | u16 attributes | u32 count |
    u32 last delta | i64 base timestamp | i64 max timestamp | u32 length of the records

Invariants:

- The result of `decode` has the length that the header says. For an encrypted batch, the result is exactly
  the input of `encode`.
- An encrypted body is authenticated as a whole before it is decompressed.
- Decompression never uses more memory than the length in the header, which is limited.
- A segment with a data key returns no unencrypted batches. Otherwise an attacker could forge one.
- Several threads may use a codec at once.
"""

from __future__ import annotations

import os
import struct
import threading
import uuid
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    from typing_extensions import Buffer

# The numbers of the codecs in the attributes of a batch.
COMPRESSIONS = {"none": 0, "lz4": 1, "zstd": 2}
CODEC_BITS = 0x0007
ENCRYPTED = 0x0008
MAX_RAW_LENGTH = 128 << 20  # bytes of records in a batch, as in native/shared/batch.h

NONCE_BYTES = 12
TAG_BYTES = 16
# On JSON messages in batches of 256 KiB, level 3 took 1.7 times as long and saved nothing over level 1.
_ZSTD_LEVEL = 1
_LZ4_MAX_RATIO = 255  # the best compression ratio that LZ4 can reach

_ASSOCIATED = struct.Struct("<16sIqQHIIqqI")


class BatchCodec:
    """The codec that compresses, encrypts and decodes the batches of one segment.

    Arguments:
        compression: one of `COMPRESSIONS`, for new batches. The attributes of an existing batch say
            how it is stored.
        data_key: 32 bytes, or None for a segment that is not encrypted.

    Attributes:
        encodes: whether new batches are compressed or encrypted.

    Raises ValueError if there is no such compression, or if the key has another length.
    """

    __slots__ = ("_cipher", "_codec", "_compress", "_partition", "_stream", "encodes", "encrypted")

    def __init__(
        self, stream_id: uuid.UUID, partition: int, compression: str = "none", data_key: bytes | None = None
    ) -> None:
        if compression not in COMPRESSIONS:
            raise ValueError(f"compression {compression!r} is not one of {', '.join(COMPRESSIONS)}")
        self._stream = stream_id.bytes
        self._partition = partition
        self._codec = COMPRESSIONS[compression]
        self._compress = _COMPRESSORS[self._codec]
        if self._compress is not None:
            self._compress(b"")  # import the library now, so that the first batch does not block on it
        self._cipher = None if data_key is None else _cipher(data_key)
        self.encrypted = data_key is not None
        self.encodes = self.encrypted or self._compress is not None

    def __repr__(self) -> str:
        name = next(name for name, codec in COMPRESSIONS.items() if codec == self._codec)
        return f"<BatchCodec {name}{', encrypted' if self.encrypted else ''}>"

    def encode(
        self,
        records: Buffer,
        *,
        attributes: int,
        base_offset: int,
        epoch: int,
        count: int,
        last_delta: int,
        base_timestamp: int,
        max_timestamp: int,
    ) -> tuple[int, bytes]:
        """Compress and encrypt non-empty `records`. Return the new attributes of the batch, and its body.

        The keyword arguments are the fields of the batch header. Raises ValueError if `attributes` says that
        the batch is already encoded, or if the records are too long.
        """
        if attributes & (CODEC_BITS | ENCRYPTED):
            raise ValueError(f"a batch with attributes {attributes:#x} is encoded already")
        body: bytes | memoryview = memoryview(records)
        raw_length = len(body)
        if raw_length > MAX_RAW_LENGTH:
            raise ValueError(f"a batch has {raw_length} bytes of records; the limit is {MAX_RAW_LENGTH}")
        if self._compress is not None:
            packed = self._compress(body)
            if len(packed) < raw_length:
                body = packed
                attributes |= self._codec
        if self._cipher is not None:
            attributes |= ENCRYPTED
            nonce = os.urandom(NONCE_BYTES)
            place = (base_offset, epoch, attributes, count, last_delta, base_timestamp, max_timestamp)
            associated = _ASSOCIATED.pack(self._stream, self._partition, *place, raw_length)
            body = nonce + self._cipher.encrypt(nonce, body, associated)
        return attributes, bytes(body)

    def decode(
        self,
        body: Buffer,
        *,
        attributes: int,
        base_offset: int,
        epoch: int,
        count: int,
        last_delta: int,
        base_timestamp: int,
        max_timestamp: int,
        raw_length: int,
    ) -> bytes:
        """Decrypt and decompress a stored body, and return the records of the batch.

        The keyword arguments are the fields of the batch header. Raises ValueError with the reason if
        `encode` did not produce this body for these fields.
        """
        if not 0 <= raw_length <= MAX_RAW_LENGTH:
            raise ValueError(
                "the batch header declares an invalid size: "
                f"its records would have {raw_length} bytes; the limit is {MAX_RAW_LENGTH}"
            )
        stored: bytes | memoryview = memoryview(body)
        if attributes & ENCRYPTED:
            place = (base_offset, epoch, attributes, count, last_delta, base_timestamp, max_timestamp)
            associated = _ASSOCIATED.pack(self._stream, self._partition, *place, raw_length)
            stored = self._decrypted(stored, associated)
        elif self._cipher is not None:
            raise ValueError("the batch is not encrypted, as all batches of its segment must be")
        codec = attributes & CODEC_BITS
        if codec >= len(_DECOMPRESSORS):
            raise ValueError(f"the batch is compressed with codec {codec}, which this version does not know")
        decompress = _DECOMPRESSORS[codec]
        records = bytes(stored) if decompress is None else decompress(stored, raw_length)
        if len(records) != raw_length:
            raise ValueError(
                "the decoded batch has the wrong size: "
                f"its records have {len(records)} bytes, and its header declares {raw_length}"
            )
        return records

    def _decrypted(self, body: bytes | memoryview, associated: bytes) -> bytes:
        from cryptography.exceptions import InvalidTag

        if self._cipher is None:
            # The batch is encrypted, but the segment file has no encryption key to decrypt it with.
            raise ValueError("it is encrypted, and its segment has no data key")
        if len(body) < NONCE_BYTES + TAG_BYTES:
            raise ValueError(
                f"the batch is encrypted, and {len(body)} bytes are too few for a nonce and a tag"
            )
        try:
            return self._cipher.decrypt(body[:NONCE_BYTES], body[NONCE_BYTES:], associated)
        except InvalidTag:
            raise ValueError(
                "the batch does not authenticate: it was altered or moved, or was encrypted with another key"
            ) from None


def _cipher(data_key: bytes) -> AESGCM:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    if len(data_key) != 32:
        raise ValueError(f"a data key must have 32 bytes, not {len(data_key)}")
    return AESGCM(data_key)


# ---- compression. The libraries are imported when they are needed. ----


def _lz4_compress(records: bytes | memoryview) -> bytes:
    import cramjam

    return bytes(cramjam.lz4.compress_block(records, store_size=False))


def _lz4_decompress(body: bytes | memoryview, raw_length: int) -> bytes:
    import cramjam

    if raw_length > _LZ4_MAX_RATIO * len(body):
        raise ValueError(f"{len(body)} bytes of LZ4 cannot hold {raw_length} bytes of records")
    # The library returns the actual number of bytes only when it decompresses into our own buffer.
    records = bytearray(raw_length)
    try:
        length = cramjam.lz4.decompress_block_into(body, records)
    except cramjam.DecompressionError:
        raise ValueError(f"the batch body is not an LZ4 block of {raw_length} bytes") from None
    if length != raw_length:
        raise ValueError(f"the batch is an LZ4 block of {length} bytes, and its header declares {raw_length}")
    return bytes(records)


class _ZstdContexts(threading.local):
    """The Zstandard contexts of one thread. Threads cannot share contexts, and creating one is slow."""

    def __init__(self) -> None:
        import zstandard

        self.compressor = zstandard.ZstdCompressor(level=_ZSTD_LEVEL, write_content_size=True)
        self.decompressor = zstandard.ZstdDecompressor()


_zstd: _ZstdContexts | None = None


def _contexts() -> _ZstdContexts:
    global _zstd
    if _zstd is None:
        # Two threads may race here. That is harmless, because one of the two objects is just discarded.
        _zstd = _ZstdContexts()
    return _zstd


def _zstd_compress(records: bytes | memoryview) -> bytes:
    return _contexts().compressor.compress(records)


def _zstd_decompress(body: bytes | memoryview, raw_length: int) -> bytes:
    import zstandard

    contexts = _contexts()
    try:
        # The library allocates as much memory as the frame declares, so check that size first.
        stated = zstandard.frame_content_size(body)
        if stated != raw_length:
            raise ValueError(
                "the batch is a Zstandard frame that does not declare its size"
                if stated < 0
                else f"the batch is a Zstandard frame of {stated} bytes, and its header declares {raw_length}"
            )
        return contexts.decompressor.decompress(body, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise ValueError(f"the batch body is not a Zstandard frame of {raw_length} bytes: {error}") from None


# Indexed by codec number.
_COMPRESSORS: tuple[Callable[[bytes | memoryview], bytes] | None, ...] = (None, _lz4_compress, _zstd_compress)
_DECOMPRESSORS: tuple[Callable[[bytes | memoryview, int], bytes] | None, ...] = (
    None,
    _lz4_decompress,
    _zstd_decompress,
)

"""The blocks of which the disposable files beside a segment consist: its summaries and its keys.

A block is little-endian:

    0    8s  magic
    8   u32  bytes of the body
   12   u32  bytes of the content
   16   u16  attributes of the body, as in a batch
   18        body: the content; in an encrypted segment it is encoded like a batch, with the same key
  end   16s  XXH3-128 of the identity of the block, and of everything before

Invariant: a block is read only with the identity that it was written with. The identity describes the batches
that the content was derived from, so a stale block is never used.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Mapping
from dataclasses import dataclass

from xxhash import xxh3_128_digest

from liftbridge._log import LogSegment

_HEAD = struct.Struct("<8sIIH")
_DIGEST_BYTES = 16
# An attribute bit that batches never use, so an encrypted block cannot be mistaken for a batch.
_NO_BATCH = 0x8000


@dataclass(frozen=True)
class DerivedBlock:
    """One block for a segment. `place` has the header fields that its encryption authenticates."""

    magic: bytes
    segment: LogSegment
    identity: bytes
    place: Mapping[str, int]

    def encode(self, content: bytes) -> bytes:
        attributes = _NO_BATCH
        body = content
        codec = self.segment.codec
        if codec is not None and codec.encrypted:
            attributes, body = codec.encode(content, attributes=attributes, **self.place)
        block = _HEAD.pack(self.magic, len(body), len(content), attributes) + body
        return block + xxh3_128_digest(self.identity + block)

    def read(self, fd: int, position: int, max_bytes: int) -> tuple[bytes, int]:
        """Return the content of the block at a position, and its end. Raises OSError and ValueError."""
        head = os.pread(fd, _HEAD.size, position)
        magic, size, raw_length, attributes = _HEAD.unpack(head.ljust(_HEAD.size))
        if magic != self.magic or max(size, raw_length) > max_bytes:
            raise ValueError("there is no such block")
        body = os.pread(fd, size, position + _HEAD.size)
        end = position + _HEAD.size + size + _DIGEST_BYTES
        if os.pread(fd, _DIGEST_BYTES, end - _DIGEST_BYTES) != xxh3_128_digest(self.identity + head + body):
            raise ValueError("the block is damaged or stale")
        if (codec := self.segment.codec) is not None and codec.encrypted:
            body = codec.decode(body, attributes=attributes, raw_length=raw_length, **self.place)
        return body, end

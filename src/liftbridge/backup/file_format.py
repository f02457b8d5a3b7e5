"""The file of `liftbridge backup`: blocks with checksums, written and read one at a time.

    0   8s  magic, "LBBACKUP"
    8  u32  version of the format, 1
   12  blocks

A block, little-endian:

    0  u32  length of the content as it is stored
    4  u32  CRC-32 of codec and content
    8  u8   codec: 0 none, 1 zstd
    9  ...  content: a `Block` of proto/backup.proto

The last block is an `End`, and "LBBACKED" follows it. So a file that was cut off is recognised, from its
last bytes or when it is read. Memory is limited by the largest message.

docs/reference/backup-format.md documents the format for other programs. Objects in object storage differ only
in their magic.
"""

from __future__ import annotations

import os
import struct
import zlib
from collections.abc import Iterator
from typing import BinaryIO, Protocol

import zstandard
from google.protobuf.message import DecodeError

from liftbridge.backup.reporting import BackupError
from liftbridge.proto import backup_pb2

MAGIC = b"LBBACKUP"
END_MAGIC = b"LBBACKED"
VERSION = 1
# A block holds at least one message, which may be as long as NATS allows.
MAX_BLOCK_BYTES = 128 << 20
MIN_COMPRESSED_BYTES = 256  # smaller blocks are not compressed
# The magic numbers of compression tools, and the command that decompresses each format.
_DECOMPRESS_COMMANDS = {
    b"\x1f\x8b": "gzip -dc",
    b"\x28\xb5\x2f\xfd": "zstd -dc",
    b"\xfd7zXZ": "xz -dc",
    b"BZh": "bzip2 -dc",
}

_VERSION = struct.Struct("<I")
_BLOCK = struct.Struct("<IIB")
_NONE = 0
_ZSTD = 1


class BackupFileError(BackupError):
    """A file is not a backup, or is damaged or incomplete. The message names the cause and the remedy."""


class BinaryDestination(Protocol):
    """A binary destination for a backup, such as a file or a pipe."""

    def write(self, data: bytes, /) -> object:
        """Write all of `data`."""


class BackupWriter:
    def __init__(self, file: BinaryDestination, magic: bytes = MAGIC, level: int = 3) -> None:
        self._file = file
        self._compressor = zstandard.ZstdCompressor(level=level)
        self._file.write(magic + _VERSION.pack(VERSION))

    def write(self, block: backup_pb2.Block) -> None:
        """Append a block. Raises OSError."""
        content = block.SerializeToString(deterministic=True)
        codec = _NONE
        if len(content) > MIN_COMPRESSED_BYTES:
            packed = self._compressor.compress(content)
            if len(packed) < len(content):
                content = packed
                codec = _ZSTD
        checksum = zlib.crc32(content, zlib.crc32(bytes([codec])))
        self._file.write(_BLOCK.pack(len(content), checksum, codec))
        self._file.write(content)

    def end(self) -> None:
        """Mark the file as complete. Raises OSError."""
        self._file.write(END_MAGIC)


def check_complete(file: BinaryIO, name: str) -> None:
    """Check that a seekable file is a complete backup, and rewind it. Raises BackupFileError."""
    size = file.seek(0, os.SEEK_END)
    file.seek(max(0, size - len(END_MAGIC)))
    complete = file.read() == END_MAGIC
    file.seek(0)
    head = file.read(len(MAGIC))
    if size >= len(MAGIC) and head != MAGIC:
        raise _no_backup(name, head)
    file.seek(0)
    if not complete:
        raise _cut_off(name)


def read_blocks(file: BinaryIO, name: str, magic: bytes = MAGIC) -> Iterator[backup_pb2.Block]:
    """Yield the blocks of a backup. Raises BackupFileError and OSError."""
    head = _read(file, len(MAGIC) + _VERSION.size)
    if not magic.startswith(head[: len(MAGIC)]) or not head:
        raise _no_backup(name, head)
    if len(head) < len(MAGIC) + _VERSION.size:
        raise _cut_off(name)
    (version,) = _VERSION.unpack(head[len(MAGIC) :])
    if version != VERSION:
        raise BackupFileError(
            f"{name} has version {version} of the format, and this program knows {VERSION}; use a newer "
            "liftbridge"
        )
    position = len(head)
    while True:
        header = _read(file, _BLOCK.size)
        if len(header) < _BLOCK.size:
            raise _cut_off(name)
        length, checksum, codec = _BLOCK.unpack(header)
        if length > MAX_BLOCK_BYTES:
            raise _damaged(name, position)
        content = _read(file, length)
        if len(content) < length:
            raise _cut_off(name)
        block = _decode(content, checksum, codec)
        if block is None:
            raise _damaged(name, position)
        yield block
        position += len(header) + length
        if block.HasField("end"):
            if _read(file, len(END_MAGIC)) != END_MAGIC:
                raise _cut_off(name)
            return


def gap_text(gap: backup_pb2.Gap, what: str = "backup") -> str:
    """Describe what is missing from a backup or a copy, and why."""
    if gap.positions:
        return f"the {what} lacks positions of consumers and groups in stream {gap.stream!r}: {gap.reason}"
    if gap.denied:
        return (
            f"the {what} lacks the dead letters in stream {gap.stream!r}, so their jobs cannot be retried; "
            "allow this login Subscribe on that stream"
        )
    if not gap.partitions:
        return f"the {what} lacks all or part of stream {gap.stream!r}: {gap.reason}"
    numbers = ", ".join(map(str, gap.partitions))
    word = "partition" if len(gap.partitions) == 1 else "partitions"
    return f"the {what} lacks messages of {word} {numbers} of stream {gap.stream!r}: {gap.reason}"


def _no_backup(name: str, head: bytes) -> BackupFileError:
    unpack = next(
        (command for begin, command in _DECOMPRESS_COMMANDS.items() if head.startswith(begin)), None
    )
    if unpack is None:
        return BackupFileError(f"{name} is not a liftbridge backup")
    return BackupFileError(f"{name} is compressed: unpack it with `{unpack} FILE | liftbridge restore -`")


def _read(file: BinaryIO, size: int) -> bytes:
    """Read `size` bytes, or fewer at the end of the input, even if a pipe delivers them in parts."""
    parts = []
    while size and (part := file.read(size)):
        parts.append(part)
        size -= len(part)
    return b"".join(parts)


def _decode(content: bytes, checksum: int, codec: int) -> backup_pb2.Block | None:
    """Decode a block. Return None if it is damaged."""
    if zlib.crc32(content, zlib.crc32(bytes([codec]))) != checksum or codec not in (_NONE, _ZSTD):
        return None
    try:
        if codec == _ZSTD:
            if not 0 <= zstandard.frame_content_size(content) <= MAX_BLOCK_BYTES:
                return None
            content = zstandard.ZstdDecompressor().decompress(content, allow_extra_data=False)
        return backup_pb2.Block.FromString(content)
    except (zstandard.ZstdError, DecodeError):
        return None


def _cut_off(name: str) -> BackupFileError:
    text = "is incomplete: the backup was interrupted, or the file was not copied completely"
    return BackupFileError(f"{name} {text}")


def _damaged(name: str, position: int) -> BackupFileError:
    return BackupFileError(f"{name} is damaged at byte {position}; use another copy")

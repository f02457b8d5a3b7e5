"""The objects of backups: their names and their contents.

    backups/0000000007          the manifest of backup 7
    data/0000000007/<digest>    messages of one partition, which an attempt at backup 7 has sent
    redacted                    the erasures whose messages are gone from the data objects (`redaction.py`)

All kinds of object use the block format of a backup file (`backup/file_format.py`), each with its own magic
number. A manifest has `StoredPartition` blocks instead of messages. They list all objects that the backup
needs, so no backup depends on another backup's manifest. The digest in a name lets a retry reuse the objects
of an interrupted attempt.

Invariants:
- A backup exists when its manifest does. The manifest is written last, and only if none
  with its number exists.
- No manifest is ever changed. A data object only loses erased messages, and keeps its name and checksum.
- A manifest names only objects with its own number, and those that the manifest before it names.

Tests: tests/cli/transfer/test_object_backups.py.
"""

from __future__ import annotations

import hashlib
import io
import re
import zlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain

from liftbridge.backup.file_format import BackupFileError, BackupWriter, read_blocks
from liftbridge.backup.objects.store import ObjectStore
from liftbridge.proto import api_pb2, backup_pb2
from liftbridge.stream_state.messages import checksum_of, offset_of
from liftbridge.util.quantities import INT64_MAX

MANIFESTS = "backups"
DATA = "data"
REDACTED = "redacted"
_MANIFEST_MAGIC = b"LBMANIFE"
_DATA_MAGIC = b"LBOBJECT"
_REDACTED_MAGIC = b"LBREDACT"
_MANIFEST_NAME = re.compile(rf"{MANIFESTS}/([0-9]{{10}})")
_DATA_NAME = re.compile(rf"{DATA}/([0-9]{{10}})/[0-9a-f]{{32}}")
# Readers ignore messages beyond the `last_offset` of an object, and no real one has this offset.
_FILLER_OFFSET = INT64_MAX
_CRC_POLYNOMIAL = 0x1DB710641  # that of zlib, reflected, with all 33 bits
_SUMMARY_BYTES = 4096
_ZSTD_LEVEL = 1  # level 3 takes five times as long for messages that cannot be compressed


def manifest_name(number: int) -> str:
    return f"{MANIFESTS}/{number:010}"


def data_name(number: int, content: bytes) -> str:
    return f"{DATA}/{number:010}/{hashlib.sha256(content).hexdigest()[:32]}"


def backup_of(name: str) -> int | None:
    """Return the number of the backup that uploaded an object, or None if it is not a data object."""
    found = _DATA_NAME.fullmatch(name)
    return int(found[1]) if found else None


def write_times(store: ObjectStore) -> dict[int, float]:
    """Return when each existing backup was finished, in seconds by the storage's clock."""
    listed = store.list(MANIFESTS).items()
    return {
        int(match[1]): entry.written for name, entry in listed if (match := _MANIFEST_NAME.fullmatch(name))
    }


def numbers(store: ObjectStore) -> list[int]:
    """Return the numbers of the existing backups, oldest first."""
    return sorted(write_times(store))


def summary(store: ObjectStore, number: int) -> backup_pb2.Summary:
    """Read the summary at the start of a manifest. Raises ObjectMissingError and BackupFileError."""
    name = manifest_name(number)
    data = store.get(name, _SUMMARY_BYTES)
    return next(read_blocks(io.BytesIO(data), f"{store}/{name}", _MANIFEST_MAGIC)).summary


@dataclass
class BackupManifest:
    """The description of one backup: everything except its messages.

    Attributes:
        erased: the erasures that this and all earlier backups have recorded (`erasures.py`).
    """

    summary: backup_pb2.Summary = field(default_factory=backup_pb2.Summary)
    header: backup_pb2.Header = field(default_factory=backup_pb2.Header)
    streams: dict[str, backup_pb2.Stream] = field(default_factory=dict)
    state: dict[str, list[backup_pb2.Block]] = field(default_factory=dict)
    partitions: dict[str, dict[int, backup_pb2.StoredPartition]] = field(default_factory=dict)
    gaps: list[backup_pb2.Gap] = field(default_factory=list)
    erased: list[backup_pb2.ErasedInStream] = field(default_factory=list)

    @classmethod
    def load(cls, store: ObjectStore, number: int) -> BackupManifest:
        """Download and parse a manifest. Raises ObjectMissingError and BackupFileError."""
        manifest = cls()
        name = manifest_name(number)
        for block in read_blocks(io.BytesIO(store.get(name)), f"{store}/{name}", _MANIFEST_MAGIC):
            manifest.add(block)
        return manifest

    def add(self, block: backup_pb2.Block) -> None:
        kind = block.WhichOneof("content")
        if kind == "summary":
            self.summary = block.summary
        elif kind == "header":
            self.header = block.header
        elif kind == "stream":
            self.streams[block.stream.name] = block.stream
        elif kind in ("cursors", "states"):
            self.state.setdefault(getattr(block, kind).stream, []).append(block)
        elif kind == "stored_partition":
            stored = block.stored_partition
            self.partitions.setdefault(stored.stream, {})[stored.partition] = stored
        elif kind == "erased":
            self.erased.append(block.erased)
        elif kind == "end":
            self.gaps = list(block.end.gaps)

    def beginning(self) -> Iterator[backup_pb2.Block]:
        """Yield the blocks that precede the messages in a backup file."""
        yield backup_pb2.Block(header=self.header)
        for name, stream in self.streams.items():
            yield backup_pb2.Block(stream=stream)
            yield from self.state.get(name, ())

    def all_partitions(self) -> Iterator[backup_pb2.StoredPartition]:
        for partitions in self.partitions.values():
            yield from partitions.values()

    def is_whole(self, partition: backup_pb2.StoredPartition) -> bool:
        """Return whether the backup could read a partition to its end."""
        return partition.next_offset >= 0 and not any(
            gap.stream == partition.stream and (gap.deleted or partition.partition in gap.partitions)
            for gap in self.gaps
        )

    def end_of(self, partition: backup_pb2.StoredPartition) -> int:
        """Return the offset up to which the backup has read a partition."""
        if self.is_whole(partition):
            return partition.next_offset
        return partition.objects[-1].last_offset + 1 if partition.objects else partition.first_offset

    def objects(self) -> Iterator[backup_pb2.StoredObject]:
        for partition in self.all_partitions():
            yield from partition.objects

    def encoded(self) -> bytes:
        def blocks() -> Iterator[backup_pb2.Block]:
            yield backup_pb2.Block(summary=self.summary)
            yield from self.beginning()
            for partition in self.all_partitions():
                yield backup_pb2.Block(stored_partition=partition)
            for erased in self.erased:
                yield backup_pb2.Block(erased=erased)

        return _encoded(_MANIFEST_MAGIC, blocks(), backup_pb2.End(gaps=self.gaps))


def encode_messages(blocks: Iterable[backup_pb2.Block]) -> bytes:
    """Return the content of a data object that holds these blocks of messages."""
    return _encoded(_DATA_MAGIC, blocks, backup_pb2.End())


def encode_remaining(blocks: Sequence[backup_pb2.Block], checksum: int) -> bytes:
    """Return the content of a data object that has lost messages, but still has its `checksum`.

    Many manifests may list that checksum, and could not all be replaced at once. The object therefore ends
    with a filler, a message whose last four bytes make up for the messages that are gone.
    """
    start = api_pb2.Message(offset=_FILLER_OFFSET, value=bytes(4)).SerializeToString()[:-4]
    before = zlib.crc32(start, _checksum_of_blocks(blocks))
    # Run the CRC backwards over four bytes, from the result that they have to give.
    register = checksum ^ 0xFFFFFFFF
    for _ in range(32):
        register = (register << 1) ^ (_CRC_POLYNOMIAL if register >> 31 else 0)
    filler = start + (register ^ before ^ 0xFFFFFFFF).to_bytes(4, "little")
    place = blocks[0].messages
    last = backup_pb2.Messages(stream=place.stream, partition=place.partition, messages=[filler])
    return encode_messages(
        [*(each for each in blocks if each.messages.messages), backup_pb2.Block(messages=last)]
    )


def read_messages(store: ObjectStore, name: str, data: bytes) -> tuple[list[backup_pb2.Block], int]:
    """Return the blocks of a data object, without a filler, and its checksum. Raises BackupFileError."""
    blocks = list(read_blocks(io.BytesIO(data), f"{store}/{name}", _DATA_MAGIC))[:-1]
    checksum = _checksum_of_blocks(blocks)
    if blocks and (last := blocks[-1].messages.messages) and offset_of(last[-1]) == _FILLER_OFFSET:
        blocks.pop()
    return blocks, checksum


def decode_messages(
    store: ObjectStore, stored: backup_pb2.StoredObject, data: bytes
) -> list[backup_pb2.Block]:
    """Verify the downloaded `data` of an object, and return its blocks. Raises BackupFileError."""
    blocks, checksum = read_messages(store, stored.name, data)
    if checksum != stored.checksum:
        raise BackupFileError(
            f"{store}/{stored.name} does not contain the messages that its backup uploaded; use another "
            "backup"
        )
    return blocks


def encode_redacted(erased: Iterable[backup_pb2.ErasedInStream]) -> bytes:
    return _encoded(_REDACTED_MAGIC, (backup_pb2.Block(erased=each) for each in erased), backup_pb2.End())


def decode_redacted(store: ObjectStore, data: bytes) -> list[backup_pb2.ErasedInStream]:
    """Parse the object `redacted`. Raises BackupFileError."""
    blocks = read_blocks(io.BytesIO(data), f"{store}/{REDACTED}", _REDACTED_MAGIC)
    return [block.erased for block in blocks if block.HasField("erased")]


def _checksum_of_blocks(blocks: Iterable[backup_pb2.Block]) -> int:
    return checksum_of(chain.from_iterable(block.messages.messages for block in blocks))


def _encoded(magic: bytes, blocks: Iterable[backup_pb2.Block], end: backup_pb2.End) -> bytes:
    file = io.BytesIO()
    writer = BackupWriter(file, magic, _ZSTD_LEVEL)
    for block in blocks:
        writer.write(block)
    writer.write(backup_pb2.Block(end=end))
    writer.end()
    return file.getvalue()

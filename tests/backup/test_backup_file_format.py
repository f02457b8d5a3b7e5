"""The format of backup files: round trip, truncation, damage and versions."""

from __future__ import annotations

import gzip
import io

import pytest

from liftbridge.backup.file_format import BackupFileError, BackupWriter, check_complete, read_blocks
from liftbridge.proto import backup_pb2

BLOCKS = [
    backup_pb2.Block(header=backup_pb2.Header(streams=["orders"])),
    backup_pb2.Block(
        messages=backup_pb2.Messages(stream="orders", messages=[b"x" * 1000, bytes(range(256))])
    ),
    backup_pb2.Block(end=backup_pb2.End(messages=2)),
]


def written() -> bytes:
    file = io.BytesIO()
    writer = BackupWriter(file)
    for block in BLOCKS:
        writer.write(block)
    writer.end()
    assert len(file.getvalue()) < 1000, "the repeated bytes are compressed"
    return file.getvalue()


def test_written_blocks_are_read_unchanged():
    file = io.BytesIO(written())
    check_complete(file, "b")
    assert list(read_blocks(file, "b")) == BLOCKS


def test_truncated_or_changed_backup_is_rejected():
    whole = written()
    for end in range(len(whole)):
        with pytest.raises(BackupFileError, match=r"b is (incomplete|not a liftbridge backup)"):
            check_complete(io.BytesIO(whole[:end]), "b")
        with pytest.raises(BackupFileError, match=r"b is (incomplete|not a liftbridge backup)"):
            list(read_blocks(io.BytesIO(whole[:end]), "b"))
        changed = bytearray(whole)
        changed[end] ^= 0x40
        with pytest.raises(BackupFileError):
            list(read_blocks(io.BytesIO(changed), "b"))


def test_unknown_file_or_format_version_is_named():
    with pytest.raises(BackupFileError, match="not a liftbridge backup"):
        check_complete(io.BytesIO(b"PK" + bytes(100)), "b")
    with pytest.raises(BackupFileError, match=r"b is compressed: unpack it with `gzip -dc FILE"):
        check_complete(io.BytesIO(gzip.compress(written())), "b")
    with pytest.raises(BackupFileError, match=r"standard input is compressed"):
        list(read_blocks(io.BytesIO(gzip.compress(written())), "standard input"))
    whole = bytearray(written())
    whole[8] = 2
    with pytest.raises(BackupFileError, match="version 2 of the format"):
        list(read_blocks(io.BytesIO(whole), "b"))


def test_oversized_block_length_is_rejected():
    whole = bytearray(written())
    whole[12:16] = b"\xff" * 4
    with pytest.raises(BackupFileError, match="damaged at byte 12"):
        list(read_blocks(io.BytesIO(whole), "b"))

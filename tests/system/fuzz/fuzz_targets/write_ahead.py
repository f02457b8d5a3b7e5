"""The write-ahead log after anything: bytes changed, inserted, cut out, checksums made right again.

Every input alters a file that the real writer has filled, with or without a wrap-around.

Checked: parsing ends without an error, and returns no more bytes than the file has. Where checksums were not
made right again, it returns only what was written, and an entry that it lacks is reported as damage, unless
an interrupted write explains that. What it returns survives being written and read again.
"""

from __future__ import annotations

import functools
import shutil
import struct
import uuid
from collections.abc import Iterator

from fuzz_targets.memory import scratch
from fuzz_targets.script import Script, written
from fuzz_targets.segments import CUT_OFF, CUT_OUT, FLIP, INSERT, OVERWRITE, altered
from liftbridge._log import BatchBuilder, crc32c
from liftbridge.log import Log, LogOptions
from liftbridge.log.write_ahead_file import (
    SegmentBytes,
    WriteAheadContent,
    create_ring,
    encode_content,
    read_content,
)

INSTRUMENTED = ("liftbridge.log",)
MAX_LENGTH = 256
FILE_ID = b"0123456789abcdef"
WORDS = (FILE_ID, b"LBAHEAD1", b"\xff\xff\xff\xff", b"\0\x10\0\0", bytes(8), b"\xff" * 8)
SECTOR, PAGE, CAPACITY = 512, 4096, 32768
FRAMES = (3, 11)
_CRC, _LENGTH = 16, 20  # in a frame's header


@functools.cache
def original(frames: int) -> bytes:
    """A file with this many frames of one page, each with an entry of two logs."""
    directory = scratch() / "write-ahead"
    logs = [
        Log.open(directory / str(number), stream_id=uuid.UUID(int=5), partition=number, options=LogOptions())
        for number in range(2)
    ]
    ring = create_ring(directory / "file", FILE_ID, CAPACITY)
    for number in range(frames):
        for log in logs:
            log.writer.sync()
            builder = BatchBuilder()
            builder.add_record(value=b"%d" % number, timestamp=number)
            log.writer.append(builder)
        copied = ring.begin_frame([log.writer for log in logs])
        assert ring.end_frame(copied, 0) == [number + 1] * len(logs)
    for log in logs:
        log.close()
    content = (directory / "file").read_bytes()
    shutil.rmtree(directory)
    return content


def seeds() -> Iterator[bytes]:
    for which in range(len(FRAMES)):
        for flags in range(4):
            yield written(which, flags)
            yield written(which, flags, FLIP, 0, 1, 0, 60, 1, OVERWRITE, 0, 1, 16, 20, b"\xff\x7f")
            yield written(which, flags, INSERT, 0, 1, 0, 80, b"xyz", CUT_OUT, 0, 1, 16, 0, 3)
            yield written(which, flags, FLIP, 0, 0, 0, 9, 1, CUT_OFF, 0, 1, 32, 150)


def mended(data: bytes) -> bytes:
    """The file with the checksums that its bytes ask for."""
    content = bytearray(data)
    if len(content) >= PAGE:
        struct.pack_into("<I", content, 32, crc32c(data[:32]))
    for at in range(PAGE, len(content) - _LENGTH - 4, PAGE):
        (length,) = struct.unpack_from("<I", content, at + _LENGTH)
        struct.pack_into("<I", content, at + _CRC, crc32c(data[at + _LENGTH : at + length]))
    for end in range(PAGE + SECTOR, len(content) + 1, SECTOR):
        struct.pack_into("<I", content, end - 4, crc32c(content[end - SECTOR : end - 4]))
    return bytes(content)


def parsed(data: bytes, expected_id: bytes) -> tuple[WriteAheadContent, dict[bytes, list[SegmentBytes]]]:
    """The content of a file, which is valid until the next call, and the pieces of its logs."""
    path = scratch() / "write-ahead-file"
    path.write_bytes(data)
    content = read_content(path, expected_id)
    logs = {identity: list(content.pieces(identity)) for identity in content.logs}
    assert not content.changed
    return content, logs


def bytes_of(logs: dict[bytes, list[SegmentBytes]]) -> set[tuple[bytes, int, int]]:
    return {
        (identity, piece.position + at, value)
        for identity, pieces in logs.items()
        for piece in pieces
        for at, value in enumerate(piece.data)
    }


def run(data: bytes) -> None:
    script = Script(data)
    frames, flags = FRAMES[script.number() % len(FRAMES)], script.number()
    is_forged, expected_id = flags & 1, b"" if flags & 2 else FILE_ID
    changed = altered(script, {"file": original(frames)})["file"]
    content, logs = parsed(mended(changed) if is_forged else changed, expected_id)
    assert sum(len(piece.data) for pieces in logs.values() for piece in pieces) <= 3 * len(changed)
    if logs:
        again, same_logs = parsed(b"".join(encode_content(content)), content.file_id)
        assert same_logs == logs and not again.damage
    if not is_forged:
        assert bytes_of(logs) <= bytes_of(parsed(original(frames), FILE_ID)[1])
        if expected_id and not content.damage and frames * PAGE < CAPACITY:
            assert all(len(pieces) == 1 and pieces[0].position == PAGE for pieces in logs.values())

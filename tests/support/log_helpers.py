"""What the tests of the log share: batches out of plain records, frames back into messages."""

from __future__ import annotations

import copy
import os
import struct
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

from liftbridge._log import crc32c
from liftbridge.broker.datadir.boot_marker import remember_boot
from liftbridge.broker.datadir.manifest import load_manifest
from liftbridge.log import BatchBuilder, CorruptBatchError, Log, LogOptions, MasterKeyring, SharedLogResources
from liftbridge.log.manifest import Manifest, ManifestEntry
from liftbridge.proto import api_pb2

# Where thousands of logs can be made without the syncs of a real disk; None where there is no such place.
MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None

STREAM = uuid.UUID("7d8ac2c5-9d0e-4c8b-8f0c-1f2e3d4c5b6a")
KEY = (STREAM, 3)  # of the logs of the tests in a manifest
PREFIX = api_pb2.Message(stream="orders", partition=3).SerializeToString()
SEGMENT_HEADER = 4096
BATCH_HEADER = 80
FRAME = struct.Struct(">BI")


@dataclass(frozen=True)
class Record:
    """A record as it is published; `timestamp` in ns."""

    value: bytes | None
    timestamp: int
    subject: bytes = b"orders"
    reply: bytes = b""
    key: bytes | None = None
    headers: dict[str, bytes] = field(default_factory=dict)


def encoded_headers(headers: dict[str, bytes]) -> bytes:
    return api_pb2.Message(headers=headers).SerializeToString()


def batch(records: Iterable[Record]) -> BatchBuilder:
    builder = BatchBuilder()
    for record in records:
        builder.add_record(
            value=record.value,
            timestamp=record.timestamp,
            subject=record.subject,
            reply=record.reply,
            key=record.key,
            headers=encoded_headers(record.headers),
        )
    return builder


def numbered(first: int, count: int, size: int = 20) -> BatchBuilder:
    """A batch of records whose value tells their offset and whose timestamp is 1000 times it."""
    return batch(Record(b"%d:" % n + b"x" * size, 1000 * n) for n in range(first, first + count))


def messages(frames: bytes) -> Iterator[api_pb2.Message]:
    return map(api_pb2.Message.FromString, encoded_messages(frames))


def encoded_messages(frames: bytes) -> list[bytes]:
    """What each frame has in it."""
    found = []
    at, size = 0, len(frames)
    while at < size:
        compressed, length = FRAME.unpack_from(frames, at)
        assert compressed == 0
        at += 5 + length
        assert at <= size
        found.append(frames[at - length : at])
    return found


def expected(offset: int, record: Record) -> api_pb2.Message:
    """The message a subscriber must get for a record."""
    return api_pb2.Message(
        offset=offset,
        stream="orders",
        partition=3,
        timestamp=record.timestamp,
        subject=record.subject.decode(),
        replySubject=record.reply.decode(),
        key=record.key or b"",
        value=record.value or b"",
        headers={**record.headers, "subject": record.subject, "reply": record.reply},
    )


Split = Callable[[bytes], Iterable[Any]]  # makes messages of frames, or something else


def read_all(
    log: Log, start: int = 0, limit: int | None = None, max_bytes: int = 262144
) -> list[api_pb2.Message]:
    limit = log.next_offset if limit is None else limit
    found: list[api_pb2.Message] = []
    offset = start
    while True:
        frames, following = log.reader.read_frames(offset, limit, PREFIX, max_bytes)
        if not frames and (following >= limit or following == offset):
            return found
        assert following > offset
        offset = following
        found += messages(frames)


def read_all_reverse(log: Log, start: int, floor: int = 0, max_bytes: int = 262144) -> list[api_pb2.Message]:
    found: list[api_pb2.Message] = []
    offset = start
    while True:
        frames, following = log.reader.read_frames_reverse(offset, floor, PREFIX, max_bytes)
        if not frames:
            return found
        assert following < offset
        offset = following
        found += messages(frames)


def read_past_damage(log: Log, split: Split = messages) -> tuple[list[Any], list[CorruptBatchError]]:
    """Everything that can be read, and the errors of what cannot, each of which tells where to go on."""
    found: list[Any] = []
    damage: list[CorruptBatchError] = []
    offset = log.start_offset
    while offset < log.next_offset:
        try:
            frames, following = log.reader.read_frames(offset, log.next_offset, PREFIX)
            found += split(frames)
        except CorruptBatchError as error:
            assert error.first_offset <= offset < error.next_offset
            damage.append(error)
            following = error.next_offset
        assert following > offset
        offset = following
    return found, damage


def read_past_damage_reverse(log: Log, split: Split = messages) -> list[Any]:
    """The same from the end to the beginning; only what can be read."""
    found: list[Any] = []
    offset = log.next_offset - 1
    while offset >= log.start_offset:
        try:
            frames, following = log.reader.read_frames_reverse(offset, log.start_offset, PREFIX)
            found += split(frames)
        except CorruptBatchError as error:
            assert error.first_offset <= offset < error.next_offset
            following = error.first_offset - 1
        assert following < offset
        offset = following
    return found


def check_past_damage(log: Log, everything: int) -> set[int]:
    """All numbered records are read or told to be lost, in both directions; returns those that are lost."""
    found, damage = read_past_damage(log)
    assert read_past_damage_reverse(log) == found[::-1]
    lost = {offset for error in damage for offset in range(error.first_offset, error.next_offset)}
    assert set(numbers(found)) == set(range(everything)) - lost
    return lost


def numbers(found: Iterable[api_pb2.Message]) -> list[int]:
    """The offsets of messages from `numbered`, each checked against its value."""
    result = []
    for message in found:
        assert message.value.startswith(b"%d:" % message.offset), "a record is not where it was written"
        assert message.timestamp == 1000 * message.offset
        result.append(message.offset)
    return result


SHARED = SharedLogResources()  # for the logs of the tests, as if they belonged to one server


def shared_with(manifest: Manifest | None = None) -> SharedLogResources:
    """`SHARED` with a manifest of its own, because all logs of the tests claim to be the same partition."""
    shared = copy.copy(SHARED)
    shared.manifest = manifest or Manifest()
    return shared


def starting_at(offset: int) -> Manifest:
    """A manifest that knows nothing but the start of the log."""
    return Manifest(None, {KEY: ManifestEntry(start=offset)})


def open_log(
    directory: Path,
    *,
    power_lost: bool = False,
    manifest: Manifest | None = None,
    replicated: bool = False,
    keyring: MasterKeyring | None = None,
    **options: int,
) -> Log:
    """Open a log. Without a `manifest`, nothing but its files says what it must contain."""
    return Log.open(
        directory,
        stream_id=STREAM,
        partition=3,
        options=LogOptions(**options),
        keyring=keyring,
        replicated=replicated,
        power_lost=power_lost,
        shared=shared_with(manifest),
    )


def open_recorded(directory: Path, power_lost: bool, **options: int) -> Log:
    """Open a log after a crash, with the manifest beside its directory.

    If that is intact, the log counts as replicated, so that a start that it lacks shows as a hole.
    """
    if not power_lost:
        remember_boot(directory.parent)
    manifest = load_manifest(directory.parent)
    return open_log(directory, power_lost=True, manifest=manifest, replicated=manifest.is_intact, **options)


def create_log_at(time_ns: int, directory: Path, **options: int) -> Log:
    """Create a log while the clock shows this time, for tests whose records have invented timestamps."""
    with mock.patch("time.time_ns", return_value=time_ns):
        return open_log(directory, **options)


def write_old_note(directory: Path, name: str, offset: int) -> None:
    """Write a note as releases before 0.6.0 did."""
    body = struct.pack("<8sq", b"LBCOMMIT" if name == "incomplete" else b"LBSTART1", offset)
    (directory / name).write_bytes(body + struct.pack("<I", crc32c(body)))


def segments(directory: Path) -> list[Path]:
    return sorted(directory.glob("*.log"))


def indexes(directory: Path) -> list[Path]:
    return sorted(directory.glob("*.index"))


@contextmanager
def descriptor_replaced(fd, path, flags):
    """The descriptor belongs to another file for a while, so that real system calls on it really fail."""
    saved, other = os.dup(fd), os.open(path, flags)
    os.dup2(other, fd)
    os.close(other)
    try:
        yield
    finally:
        os.dup2(saved, fd)
        os.close(saved)

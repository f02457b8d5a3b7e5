"""Finds partition logs in a data directory and reads their records, without a server."""

from __future__ import annotations

import os
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from liftbridge._log import BatchCodec
from liftbridge.admin.errors import CommandError
from liftbridge.admin.logs import LOG_DIRECTORIES
from liftbridge.broker.offline.directory import OfflineDirectory, Purpose
from liftbridge.broker.offline.promises import promised_logs
from liftbridge.log.encryption_keys import MasterKeyring, key_of, unwrap
from liftbridge.log.errors import LogError
from liftbridge.log.files import log_key
from liftbridge.log.header import KEY_SLOTS
from liftbridge.log.inspect import InspectionFinding, LogInspector, is_segment_name, segment_files
from liftbridge.log.inspection_results import InspectedBatch, InspectedSegment
from liftbridge.log.layout import HEADER_BLOCK, ParsedLogRecord, parse_records
from liftbridge.log.set_aside import is_set_aside


def find_partitions(directory: Path, *, with_missing: bool = False) -> list[Path]:
    """Return the sorted partition directories at or below `directory`. Raises CommandError or OSError.

    `with_missing` adds those that the manifest lists, but that do not exist or have no segment.
    """
    promised = _promised_below(directory) if with_missing else []
    if not directory.is_dir():
        if promised:
            return sorted(promised)
        raise CommandError(f"{directory}: there is no such directory; name {LOG_DIRECTORIES}")
    if any(is_segment_name(entry.name) for entry in directory.iterdir()):
        return [directory]
    streams = directory / "streams"
    if streams.is_dir():
        directory = streams
    found = list(_partitions_of(directory))
    for stream in sorted(directory.iterdir()):
        if _is_uuid(stream.name) and stream.is_dir():
            found += _partitions_of(stream)
    found += sorted(set(promised).difference(found))
    if not found:
        raise CommandError(f"{directory}: there is no log in it; name {LOG_DIRECTORIES}")
    return found


def partition_directory(log: Path) -> Path:
    """Return the absolute directory of the partition that a log, or a copy set aside from it, belongs to."""
    log = log.absolute()
    return log.parent if is_set_aside(log.name) else log


def _promised_below(directory: Path) -> list[Path]:
    """Return the logs that the manifest lists in a data directory, or in a directory up to that of a log."""
    own = directory.absolute()
    for data_dir in (own, *list(own.parents)[:3]):
        if logs := promised_logs(data_dir):
            return [directory / each.relative_to(own) for each in logs if each.is_relative_to(own)]
    return []


def _partitions_of(stream: Path) -> Iterator[Path]:
    names = [entry.name for entry in stream.iterdir() if entry.name.isdecimal() and entry.is_dir()]
    for name in sorted(names, key=lambda name: (len(name), name)):
        yield stream / name


def _is_uuid(name: str) -> bool:
    try:
        uuid.UUID(name)
    except ValueError:
        return False
    return True


def open_directory_of(logs: Sequence[Path], purpose: Purpose) -> OfflineDirectory:
    """Open the data directory around the result of `find_partitions`. Raises OfflineDirectoryError, OSError.

    Logs that were copied out of their data directory are used as they are.
    """
    # The path may have `..`, or be a link to the log. The log may also be a link to another disk.
    paths = (partition_directory(logs[0]), partition_directory(logs[0].resolve()))
    in_place = [each for each in paths if log_key(each) and each.parents[1].name == "streams"]
    return OfflineDirectory.open((in_place or paths)[0].parent.parent.parent, purpose, logs)


def read_records(
    inspector: LogInspector, damaged: Callable[[InspectionFinding], None]
) -> Iterator[ParsedLogRecord]:
    """Yield the records from the inspector's first offset on, skipping damage and reporting it."""
    codec: BatchCodec | None = None
    for item in inspector.items():
        if isinstance(item, InspectionFinding) and item.damage:
            damaged(item)
        elif isinstance(item, InspectedSegment):
            codec = None
        elif isinstance(item, InspectedBatch) and item.problem is None:
            records = item.records()
            if records is None:
                codec = codec or _segment_codec(inspector, item.path)
                records = _decrypt_records(item, codec)
            yield from (record for record in records if record.offset >= inspector.first_offset)


def is_encrypted(partition: Path) -> bool:
    """Whether any segment of a log is encrypted."""
    return any(map(_has_key, segment_files(partition)))


def _has_key(segment: Path) -> bool:
    with segment.open("rb") as file:
        return any(file.read(HEADER_BLOCK)[KEY_SLOTS:])


def _segment_codec(inspector: LogInspector, segment: Path) -> BatchCodec:
    """Return the codec that decrypts the batches of an encrypted segment."""
    assert inspector.stream_id is not None, "the partition's path contains the stream id"
    assert inspector.partition is not None, "the partition's path contains its number"
    try:
        with segment.open("rb") as file:
            key = key_of(file.read(HEADER_BLOCK), segment)
        data_key = None if key is None else unwrap(key, MasterKeyring.load(os.environ), segment)
    except (LogError, ValueError) as error:
        raise CommandError(f"{segment} cannot be read: {error}") from error
    return BatchCodec(inspector.stream_id, inspector.partition, data_key=data_key)


def _decrypt_records(batch: InspectedBatch, codec: BatchCodec) -> Iterator[ParsedLogRecord]:
    header = batch.header
    assert batch.body is not None, "a batch with a valid checksum has a body"
    try:
        body = codec.decode(
            batch.body,
            attributes=header.attributes,
            base_offset=header.base_offset,
            epoch=header.epoch,
            count=header.count,
            last_delta=header.last_delta,
            base_timestamp=header.base_timestamp,
            max_timestamp=header.max_timestamp,
            raw_length=header.raw_length,
        )
    except ValueError as error:
        raise CommandError(f"{batch.path} cannot be read: {error}") from error
    return parse_records(header, body)

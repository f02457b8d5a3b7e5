"""`liftbridge log dump`: prints the items of a `LogInspector` as text or as JSON lines.

Text output shows UTF-8 as text with unprintable characters escaped, and other bytes in hexadecimal, so
nothing that a publisher sent can control the terminal. Long values are truncated. JSON output has all bytes
as `base64`, and also as `text` if they are UTF-8.
"""

from __future__ import annotations

import argparse
import base64
import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timezone
from pathlib import Path

from liftbridge.broker.offline.directory import OfflineDirectory
from liftbridge.broker.offline.promises import promise_of
from liftbridge.cli.logs import DAMAGED, INTACT
from liftbridge.log.inspect import (
    InspectedBatch,
    InspectedIndex,
    InspectedSegment,
    InspectionFinding,
    LogInspector,
)
from liftbridge.log.layout import LogFormatError, ParsedLogRecord
from liftbridge.util.formatting import counted
from liftbridge.util.printable import printable

_MAX_VALUE_CHARACTERS = 64


@dataclass(frozen=True)
class LogDumpOptions:
    """The flags of `log dump`: the first offset, the number of items, and the parts to print."""

    offset: int
    count: int | None
    values: bool
    batches_only: bool
    index: bool
    as_json: bool


def dump(partition: Path, live: bool, settings: LogDumpOptions) -> bool:
    """Print a log, and return whether it is damaged. Raises OSError if the directory cannot be listed."""
    inspector = LogInspector(
        partition, promised=promise_of(partition), live=live, first_offset=settings.offset
    )
    if not settings.as_json:
        print(f"{partition}:")
    left = settings.count
    damaged = False
    for item in inspector.items():
        if isinstance(item, InspectionFinding):
            damaged |= item.damage
            _print(settings, finding_as_json(item), finding_as_text(item, partition))
        elif isinstance(item, InspectedSegment):
            _print(settings, _segment_as_json(item), _segment_as_text(item))
        elif isinstance(item, InspectedIndex):
            _dump_index(item, settings)
        elif item.header.next_offset > settings.offset or item.problem is not None:
            left = _dump_batch(item, settings, left)
        if left == 0:
            break
    return damaged


def _print(settings: LogDumpOptions, document: dict[str, object], text: str) -> None:
    print(json.dumps(document) if settings.as_json else text)


# ---- findings ----


def finding_as_json(finding: InspectionFinding) -> dict[str, object]:
    return {
        "type": "finding",
        "kind": finding.kind,
        "damage": finding.damage,
        "file": str(finding.path),
        "position": finding.position,
        "end": finding.end,
        "first_offset": finding.first_offset,
        "next_offset": finding.next_offset,
        "text": finding.text,
        "advice": finding.advice,
    }


def finding_as_text(finding: InspectionFinding, directory: Path) -> str:
    """Format a finding as one line, without its advice."""
    path = finding.path.relative_to(directory) if finding.path != directory else finding.path
    where = [str(path)]
    if finding.position is not None and finding.end is not None:
        end = finding.end
        where.append(f"bytes {finding.position} to {end - 1}" if end > finding.position else f"byte {end}")
    if finding.first_offset is not None:
        where.append(_offsets(finding.first_offset, finding.next_offset))
    return f"{'damage' if finding.damage else 'note'} [{finding.kind}] {', '.join(where)}: {finding.text}"


def _offsets(first: int, next_offset: int | None) -> str:
    if next_offset is None:
        return f"offsets from {first} on"
    if next_offset <= first:
        return f"at offset {first}"
    return f"offset {first}" if next_offset == first + 1 else f"offsets {first} to {next_offset - 1}"


# ---- segments, batches, records ----


def _segment_as_json(segment: InspectedSegment) -> dict[str, object]:
    header = segment.header
    document: dict[str, object] = {
        "type": "segment",
        "file": str(segment.path),
        "size": segment.size,
        "base_offset": segment.base_offset,
        "problem": segment.problem,
    }
    if header is not None:
        document |= {
            "version": header.version,
            "stream": str(header.stream_id),
            "partition": header.partition,
            "created": header.created,
            "sparse": header.sparse,
            "end_offset": header.end_offset,
        }
    return document


def _segment_as_text(segment: InspectedSegment) -> str:
    header = segment.header
    if header is None:
        return f"segment {segment.path.name}: {segment.problem}"
    sparse = f", sparse, up to offset {header.end_offset}" if header.sparse else ""
    return (
        f"segment {segment.path.name}: format {header.version}, stream {header.stream_id} partition "
        f"{header.partition}, created {time_as_text(header.created)}, {segment.size} bytes{sparse}"
    )


def _dump_batch(batch: InspectedBatch, settings: LogDumpOptions, left: int | None) -> int | None:
    """Print a batch and its messages, and return how many more items may be printed."""
    _print(settings, _batch_as_json(batch), _batch_as_text(batch))
    if settings.batches_only:
        return None if left is None else left - 1
    if batch.problem is not None or batch.header.control:
        return left
    with suppress(LogFormatError):  # the inspector reports this as a finding
        for record in (each for each in batch.records() or () if each.offset >= settings.offset):
            if left == 0:
                break
            _print(settings, _record_as_json(record, settings), _record_as_text(record, settings))
            left = None if left is None else left - 1
    return left


def _is_decoded(batch: InspectedBatch) -> bool:
    """Return whether the batch's records can be decoded, which fails if it is encrypted or corrupt."""
    try:
        return batch.records() is not None
    except LogFormatError:
        return False


def _batch_as_json(batch: InspectedBatch) -> dict[str, object]:
    header = batch.header
    return {
        "type": "batch",
        "position": batch.position,
        "length": header.length,
        "base_offset": header.base_offset,
        "next_offset": header.next_offset,
        "count": header.count,
        "epoch": header.epoch,
        "base_timestamp": header.base_timestamp,
        "max_timestamp": header.max_timestamp,
        "attributes": header.attributes,
        "codec": header.codec,
        "encrypted": header.encrypted,
        "control": header.control,
        "raw_length": header.raw_length,
        "crc": header.crc,
        "prev_crc": header.prev_crc,
        "producer_id": header.producer_id,
        "producer_epoch": header.producer_epoch,
        "first_sequence": header.first_sequence,
        "unsynced": header.unsynced,
        "checksum": batch.checksum,
        "chain": batch.chain,
        "problem": batch.problem,
        "decoded": batch.problem is None and _is_decoded(batch),
    }


def _batch_as_text(batch: InspectedBatch) -> str:
    header = batch.header
    if batch.problem is not None:
        return f"  batch at byte {batch.position}: BAD, {batch.problem}"
    if header.control:
        begins = f"leader epoch {header.epoch} begins at offset {header.base_offset}"
        return f"  batch at byte {batch.position}: {begins}"
    notes = [] if header.codec == "none" else [header.codec]
    notes += ["encrypted"] if header.encrypted else []
    if not _is_decoded(batch):
        notes.append("not decoded")
    return (
        f"  batch at byte {batch.position}: {_offsets(header.base_offset, header.next_offset)}, "
        f"{counted(header.count, 'message')}, epoch {header.epoch}, {header.length} bytes, "
        f"checksum {batch.checksum}, chain {batch.chain}{''.join(f', {note}' for note in notes)}"
    )


def _record_as_json(record: ParsedLogRecord, settings: LogDumpOptions) -> dict[str, object]:
    document: dict[str, object] = {
        "type": "record",
        "offset": record.offset,
        "timestamp": record.timestamp,
        "subject": _bytes_as_json(record.subject),
        "reply": _bytes_as_json(record.reply),
        "flags": record.flags,
        "expiry": record.expiry,
    }
    if record.producer is not None:
        document |= {"producer": record.producer, "number": record.number}
    if record.continued:
        document["continued"] = True
    if settings.values:
        document |= {
            "key": _bytes_as_json(record.key),
            "value": _bytes_as_json(record.value),
            "headers": [{"name": name, "value": _bytes_as_json(value)} for name, value in record.headers],
        }
    return document


def _record_as_text(record: ParsedLogRecord, settings: LogDumpOptions) -> str:
    parts = [f"{record.offset:>10}", time_as_text(record.timestamp), _subject_as_text(record.subject)]
    if record.reply:
        parts.append(f"reply={_subject_as_text(record.reply)}")
    if record.expiry is not None:
        parts.append(f"expires={time_as_text(record.expiry)}")
    if record.producer is not None:
        parts.append(f"producer={record.producer:016x}/{record.number}")
    if settings.values:
        if record.key is not None:
            parts.append(f"key={bytes_as_text(record.key)}")
        parts += [f"{bytes_as_text(name.encode())}={bytes_as_text(value)}" for name, value in record.headers]
        parts.append("no value" if record.value is None else bytes_as_text(record.value))
    return "  ".join(parts)


def _subject_as_text(data: bytes) -> str:
    """Format a subject, omitting the quotes if it is ordinary text without spaces."""
    quoted = bytes_as_text(data)
    return quoted[1:-1] if data and quoted == f'"{quoted[1:-1]}"' and " " not in quoted else quoted


# ---- indexes ----


def _dump_index(index: InspectedIndex, settings: LogDumpOptions) -> None:
    content = index.content
    document: dict[str, object] = {"type": "index", "file": str(index.path), "state": index.state}
    text = f"index {index.path.name}: {index.state}"
    if content is not None:
        document |= {
            "base_offset": content.base_offset,
            "next_offset": content.next_offset,
            "end": content.end,
            "last_position": content.last_position,
            "count": content.count,
            "first_timestamp": content.first_timestamp,
            "last_timestamp": content.last_timestamp,
            "last_epoch": content.last_epoch,
            "last_crc": content.last_crc,
        }
        last = content.next_offset - 1
        text += f", {counted(content.count, 'message')} up to offset {last}, byte {content.end}"
    _print(settings, document, text)
    if content is None or not settings.index:
        return
    for entry in content.entries():
        offset = content.base_offset + entry.relative
        entry_document: dict[str, object] = {
            "type": "index-entry",
            "offset": offset,
            "position": entry.position,
            "timestamp_before": entry.before,
        }
        before = f"after {time_as_text(entry.before)}" if entry.before else "with nothing before it"
        _print(settings, entry_document, f"  offset {offset} at byte {entry.position}, {before}")


# ---- values ----


def size_as_text(size: int) -> str:
    """Format a byte count with a binary unit."""
    amount = float(size)
    for unit in ("bytes", "KiB", "MiB", "GiB"):
        if amount < 1024 or unit == "GiB":
            break
        amount /= 1024
    return f"{size} bytes" if unit == "bytes" else f"{amount:.1f} {unit}"


def time_as_text(nanoseconds: int) -> str:
    """Format nanoseconds since the epoch as a UTC time, or as a number if it is out of range."""
    seconds, rest = divmod(nanoseconds, 1_000_000_000)
    try:
        moment = datetime.fromtimestamp(seconds, timezone.utc)
    except (OverflowError, ValueError, OSError):
        return f"{nanoseconds} ns"
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{rest:09d}Z"


def bytes_as_text(data: bytes) -> str:
    """Format bytes as quoted text or in hexadecimal, truncating long values."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        half = _MAX_VALUE_CHARACTERS // 2
        return f"0x{data[:half].hex()}" + (f"... ({len(data)} bytes)" if len(data) > half else "")
    return f'"{printable(text[:_MAX_VALUE_CHARACTERS])}"' + (
        f"... ({len(data)} bytes)" if len(text) > _MAX_VALUE_CHARACTERS else ""
    )


def _bytes_as_json(data: bytes | None) -> dict[str, str] | None:
    if data is None:
        return None
    document = {"base64": base64.b64encode(data).decode()}
    with suppress(UnicodeDecodeError):
        document["text"] = data.decode()
    return document


def dump_all(options: argparse.Namespace, directory: OfflineDirectory, partitions: Sequence[Path]) -> int:
    settings = LogDumpOptions(
        options.offset, options.count, options.values, options.batches_only, options.index, options.json
    )
    damaged = False
    for partition in partitions:
        damaged |= dump(partition, directory.has_server, settings)
    return DAMAGED if damaged else INTACT

"""`liftbridge log restore`: publishes the messages in log files to a stream of a running server.

It is for messages whose metadata is lost: directories that a server has kept because its cluster does not
know their stream, and backups. The messages are published as new ones, so any server or cluster can receive
them. They get new offsets and timestamps, and keep their order, partition, key, value and headers. The files
are only read.

An error names the first message that was not stored, so that the command can continue there. Up to a thousand
messages after it may already be stored, and will then be there twice.

Tests: tests/system/clustering/test_identities.py.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from pathlib import Path

from liftbridge import client as lc
from liftbridge.cli.common.exits import CommandError, Exit, explain
from liftbridge.cli.common.output import Output, note, plain
from liftbridge.cli.common.session import run
from liftbridge.client import Outgoing, PublishFuture
from liftbridge.log.batch_codec import BatchCodec
from liftbridge.log.encryption_keys import Keyring, key_of, unwrap
from liftbridge.log.errors import LogError
from liftbridge.log.inspect import LogInspector
from liftbridge.log.inspection_results import Batch, Finding, Segment
from liftbridge.log.layout import HEADER_BLOCK, Record, parse_records

# Messages whose acks are waited for together.
_MESSAGES_AT_ONCE = 1000


def restore(options: argparse.Namespace, partitions: Sequence[Path]) -> int:
    """Publish the logs of some partitions; returns the exit status."""
    return run(options, partial(_restore, partitions))


async def _restore(
    partitions: Sequence[Path], options: argparse.Namespace, client: lc.Client, output: Output
) -> None:
    if len({path.absolute().parent for path in partitions}) > 1:
        raise CommandError(
            f"{options.directory} has several streams; name the directory of one of them", Exit.USAGE
        )
    if options.stream not in (await client.metadata()).streams:
        await _create(options.stream, partitions, client)
    total = 0
    for partition in partitions:
        total += await _restore_partition(options, client, partition)
    output.result(
        f"{total} messages of {options.directory} are in stream {plain(options.stream)}",
        {"stream": options.stream, "messages": total},
    )


async def _create(stream: str, partitions: Sequence[Path], client: lc.Client) -> None:
    """Make a stream for the messages, on the subject on which they came."""
    for partition in partitions:
        for record in read_records(partition, 0):
            number = _number(partition)
            subject = record.subject.decode().removesuffix(f".{number}" if number else "")
            await client.create_stream(stream, subject, partitions=max(map(_number, partitions)) + 1)
            note(f"stream {plain(stream)} is made and records {plain(subject)}")
            return


async def _restore_partition(options: argparse.Namespace, client: lc.Client, partition: Path) -> int:
    """Publish the log of a partition; returns how many messages it has."""
    records = read_records(partition, options.offset)
    stored = 0
    while batch := list(islice(records, _MESSAGES_AT_ONCE)):
        async with client.publisher(options.stream) as publisher:
            futures = await publisher.send_batch([_outgoing(each, _number(partition)) for each in batch])
            for record, future in zip(batch, futures, strict=True):
                await _settled(record, future, partition, options.stream)
        stored += len(batch)
    return stored


async def _settled(record: Record, future: PublishFuture, partition: Path, stream: str) -> None:
    """Wait until a message is stored. Raises CommandError."""
    try:
        await future
    except lc.LiftbridgeError as error:
        status, text = explain(error) or (Exit.FAILED, str(error))
        raise CommandError(
            f"offset {record.offset} of {partition} was not stored: {text}. Go on with "
            f"`liftbridge log restore {partition} {stream} --offset {record.offset}`",
            status,
        ) from error


def _outgoing(record: Record, partition: int) -> Outgoing:
    return Outgoing(record.value or b"", record.key or b"", dict(record.headers), partition)


def _number(partition: Path) -> int:
    return int(partition.absolute().name)


def _tell_damage(finding: Finding) -> None:
    note(f"{finding.path}: {finding.text}; what is damaged is left out")


def read_records(
    partition: Path, offset: int, damaged: Callable[[Finding], None] = _tell_damage
) -> Iterator[Record]:
    """The messages of a partition from an offset on. `damaged` is told what is passed over."""
    inspector = LogInspector(partition, live=True, first_offset=offset)
    codec: BatchCodec | None = None
    for item in inspector.items():
        if isinstance(item, Finding) and item.damage:
            damaged(item)
        elif isinstance(item, Segment):
            codec = None
        elif isinstance(item, Batch) and item.problem is None:
            records = item.records()
            if records is None:
                codec = codec or _codec(inspector, item.path)
                records = _opened(item, codec)
            yield from (record for record in records if record.offset >= offset)


def _codec(inspector: LogInspector, segment: Path) -> BatchCodec:
    """What opens the batches of an encrypted segment."""
    assert inspector.stream_id is not None, "the path of a partition has it"
    assert inspector.partition is not None, "the path of a partition has it"
    try:
        with segment.open("rb") as file:
            key = key_of(file.read(HEADER_BLOCK), segment)
        data_key = None if key is None else unwrap(key, Keyring.load(os.environ), segment)
    except (LogError, ValueError) as error:
        raise CommandError(f"{segment} cannot be read: {error}") from error
    return BatchCodec(inspector.stream_id, inspector.partition, data_key=data_key)


def _opened(batch: Batch, codec: BatchCodec) -> Iterator[Record]:
    header = batch.header
    assert batch.body is not None, "its checksum is good"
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

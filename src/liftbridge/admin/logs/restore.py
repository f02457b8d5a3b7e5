"""Publishes the messages in log files to a stream of a running server (`liftbridge log restore`).

This recovers messages from log files that no cluster has metadata for. Examples are a file-level backup, and
the leftover directory of a stream that the cluster does not know. The messages are published as new ones, so
any cluster can receive them. They get new offsets and timestamps, and keep their order, partition, key, value
and headers. The files are only read.

An error names the first message that was not stored, so that the restore can continue from there. Up to a
thousand later messages may already be stored, and will then be duplicated.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice
from pathlib import Path

from liftbridge import client as lc
from liftbridge.admin.errors import CommandError, ExitStatus, explain
from liftbridge.admin.formatting import plain
from liftbridge.admin.logs.files import read_records
from liftbridge.client import Outgoing, PublishFuture
from liftbridge.log.inspection_results import InspectionFinding
from liftbridge.log.layout import ParsedLogRecord

# The number of messages to publish before waiting for their acks.
_MAX_IN_FLIGHT = 1000


async def restore_logs(
    client: lc.Client, partitions: Sequence[Path], stream: str, offset: int, warn: Callable[[str], None]
) -> int:
    """Publish each log from `offset` on, creating the stream if needed. Return the number of messages."""

    def on_damage(finding: InspectionFinding) -> None:
        warn(f"{finding.path}: {finding.text}; the damaged messages are skipped")

    if stream not in (await client.metadata()).streams:
        # The new stream records the subject on which the first message was received.
        for partition in partitions:
            if first := next(read_records(partition, 0, on_damage), None):
                number = _partition_number(partition)
                subject = first.subject.decode().removesuffix(f".{number}" if number else "")
                await client.create_stream(
                    stream, subject, partitions=max(map(_partition_number, partitions)) + 1
                )
                warn(f"stream {plain(stream)} was created and records {plain(subject)}")
                break
    stored = 0
    for partition in partitions:
        records = read_records(partition, offset, on_damage)
        while batch := list(islice(records, _MAX_IN_FLIGHT)):
            async with client.publisher(stream) as publisher:
                futures = await publisher.send_batch(
                    [_outgoing(each, _partition_number(partition)) for each in batch]
                )
                for record, future in zip(batch, futures, strict=True):
                    await _wait_for_ack(record, future, partition, stream)
            stored += len(batch)
    return stored


async def _wait_for_ack(record: ParsedLogRecord, future: PublishFuture, partition: Path, stream: str) -> None:
    """Wait until a message is stored. Raises CommandError."""
    try:
        await future
    except lc.LiftbridgeError as error:
        status, text = explain(error) or (ExitStatus.FAILED, str(error))
        raise CommandError(
            f"offset {record.offset} of {partition} was not stored: {text}. Continue with "
            f"`liftbridge log restore {partition} {stream} --offset {record.offset}`",
            status,
        ) from error


def _outgoing(record: ParsedLogRecord, partition: int) -> Outgoing:
    return Outgoing(record.value or b"", record.key or b"", dict(record.headers), partition)


def _partition_number(partition: Path) -> int:
    return int(partition.absolute().name)

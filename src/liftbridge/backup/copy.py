"""Copies a stream: an export whose blocks go straight into a restore, in the same cluster or another one.

Invariant: a copy that would be incomplete fails and is deleted.

Tests: tests/cli/streams/test_cli_stream_copy.py.
"""

from __future__ import annotations

import trio

from liftbridge import client as lc
from liftbridge.backup.export import StreamExporter, is_unfinished
from liftbridge.backup.plan import RestoreOptions
from liftbridge.backup.repartition import RepartitioningExporter
from liftbridge.backup.reporting import BackupError, BackupFailureKind, BackupReporter
from liftbridge.backup.restore import StreamRestorer
from liftbridge.core.metadata.validation import MAX_PARTITIONS
from liftbridge.proto import backup_pb2
from liftbridge.protocol.names import RESERVED_NAMES

_WAITING_BLOCKS = 2


async def copy_stream(
    source: lc.Client,
    name: str,
    target: lc.Client,
    choices: RestoreOptions,
    reporter: BackupReporter,
    call_timeout: float | None,
    partitions: int | None = None,
) -> StreamRestorer:
    """Copy a stream, and return the finished restore. Raises BackupError and LiftbridgeError.

    With `partitions`, the messages are distributed over that many by their keys.
    """
    if (partitions or 0) > MAX_PARTITIONS:
        raise BackupError(f"a stream has at most {MAX_PARTITIONS:,} partitions", BackupFailureKind.USAGE)
    await _check_names(source, name, target, choices.name or name)
    sending, blocks = trio.open_memory_channel[backup_pb2.Block](_WAITING_BLOCKS)

    async def pass_on(block: backup_pb2.Block) -> None:
        if not choices.consumers:
            export.lost_positions.clear()
        if fault := export.fault(deletions=True):
            raise fault
        if block.HasField("end"):
            # Any remaining gaps are not errors, and the export has reported them. Do not report them twice.
            del block.end.gaps[:]
        await sending.send(block)

    # The blocks are not stored, and the restore encrypts the copy of an encrypted stream.
    export = (
        StreamExporter(source, [name], pass_on, reporter, choices.what, plain_text=True)
        if partitions is None
        else RepartitioningExporter(source, name, pass_on, reporter, partitions, consumers=choices.consumers)
    )
    restore = StreamRestorer(choices, reporter, target, call_timeout)
    async with trio.open_nursery() as tasks:
        tasks.start_soon(export.run)
        await restore.run(blocks.receive)
    return restore


async def _check_names(source: lc.Client, name: str, target: lc.Client, copy: str) -> None:
    if name in RESERVED_NAMES:
        raise BackupError(
            f"the internal stream {name!r} belongs to the servers, and cannot be copied",
            BackupFailureKind.USAGE,
        )
    original = await source.stream(name)
    existing = (await target.metadata([copy])).streams.get(copy)
    # A restore replaces a stream left by an interrupted restore, but must never replace the source.
    if existing and (
        not is_unfinished(existing) or existing.creation_timestamp == original.creation_timestamp
    ):
        text = f"there is a stream {copy!r}; delete it first, or choose another name for the copy"
        raise BackupError(text, BackupFailureKind.EXISTS)

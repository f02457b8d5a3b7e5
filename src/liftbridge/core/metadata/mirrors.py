"""Applies operations to mirrors.

A mirror is a stream whose leaders copy a stream of another cluster (`broker/mirrors/`). A promotion has two
steps. `StopMirrorOperation` ends the copying, so that the leaders can tell where their partitions end.
`PromoteMirrorOperation` records these offsets, and makes the stream an ordinary one.

Invariants:
- All partitions of a mirror are readonly, and only a promotion changes that.
- A mirror that has stopped never copies again, and neither does a partition that has diverged.
- A setting that is overridden on the mirror is not copied from the source until the override is reset.
- The durability is copied only at creation. Like the replicas, it is a matter of the mirror's own cluster.
- A promotion begins a new leader epoch in each partition. No epoch has both copied and new messages.
"""

from __future__ import annotations

from dataclasses import replace

from liftbridge.core.metadata import stream_changes
from liftbridge.core.metadata.mirror_operations import (
    MirrorOperation,
    PromoteMirrorOperation,
    RecordMirrorCheckOperation,
    StopMirrorOperation,
    SyncMirrorSettingsOperation,
)
from liftbridge.core.metadata.model import (
    OWN_SUBJECTS,
    MirrorDivergenceResult,
    MirrorRecord,
    MirrorSyncState,
    StreamRecord,
    StreamSettings,
)
from liftbridge.core.metadata.pausing import no_such_partition
from liftbridge.core.metadata.stream_operations import EditStreamOperation
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.stream_settings import FIELDS


def created(stream: StreamRecord, mirror: MirrorRecord) -> StreamRecord:
    """Return a newly created stream with its mirror state set and all partitions read-only."""
    partitions = tuple(each._replace(readonly=True) for each in stream.partitions)
    return replace(stream, partitions=partitions, mirror=mirror)


def mirror_of(stream: StreamRecord) -> MirrorRecord:
    """Return a stream's mirror state. Raises MetadataError FAILED_PRECONDITION if it is not a mirror."""
    if stream.mirror is None:
        text = f"stream {stream.name!r} is not a mirror; `liftbridge mirror list` shows all mirrors"
        raise MetadataError(Reason.FAILED_PRECONDITION, text)
    return stream.mirror


def refuse_mirror(stream: StreamRecord, consequence: str) -> None:
    """Raise MetadataError FAILED_PRECONDITION if a stream is a mirror."""
    if stream.mirror is not None:
        raise MetadataError(
            Reason.FAILED_PRECONDITION,
            f"stream {stream.name!r} is a mirror of {stream.mirror.source}, so {consequence}; "
            f"`liftbridge mirror promote {stream.name}` turns it into an ordinary stream",
        )


def check_change(stream: StreamRecord, operation: MirrorOperation) -> None:
    """Raise MetadataError if the operation cannot be applied to this stream."""
    mirror = mirror_of(stream)
    if isinstance(operation, RecordMirrorCheckOperation) and operation.check.partition >= len(
        stream.partitions
    ):
        raise no_such_partition(stream, operation.check.partition)
    if isinstance(operation, SyncMirrorSettingsOperation):
        stream_changes.check_change(stream, edit_for(stream, operation))
    if isinstance(operation, PromoteMirrorOperation):
        epochs = tuple(each.leader_epoch for each in stream.partitions)
        if not mirror.stopped or epochs != operation.leader_epochs:
            text = f"the leaders of mirror {stream.name!r} have changed during the promotion; try again"
            raise MetadataError(Reason.FAILED_PRECONDITION, text)


def changed(index: int, stream: StreamRecord, operation: MirrorOperation, level: int) -> StreamRecord:
    """Return the stream after an operation that has passed `check_change`. `level` is the one in effect."""
    mirror = mirror_of(stream)
    if isinstance(operation, StopMirrorOperation):
        return replace(stream, mirror=replace(mirror, stopped=True))
    if isinstance(operation, RecordMirrorCheckOperation):
        return replace(stream, mirror=_checked(mirror, operation.check))
    if isinstance(operation, SyncMirrorSettingsOperation):
        followed = replace(operation.followed, own=(mirror.followed or operation.followed).own)
        edited = stream_changes.changed(index, stream, edit_for(stream, operation), level)
        return replace(edited, mirror=replace(mirror, followed=followed))
    partitions = tuple(
        each._replace(readonly=False, leader_epoch=index, epoch=index) for each in stream.partitions
    )
    return replace(
        stream,
        partitions=partitions,
        mirror=None,
        promoted_at=operation.next_offsets,
        promoted_state_ns=operation.state_ns,
    )


def edit_for(stream: StreamRecord, operation: SyncMirrorSettingsOperation) -> EditStreamOperation:
    """Return the edit that applies the source's changed settings and subjects to a mirror."""
    before = mirror_of(stream).followed or MirrorSyncState(own=operation.followed.own)
    after = operation.followed
    differing = {
        name: getattr(operation.settings, name)
        for name, setting in FIELDS.items()
        if name not in before.own
        and not setting.fixed
        and name != "durability"
        and getattr(operation.settings, name) != getattr(stream.settings, name)
    }
    added = tuple(each for each in after.subjects if each not in before.subjects)
    removed = tuple(each for each in before.subjects if each not in (stream.subject, *after.subjects))
    if OWN_SUBJECTS in before.own:
        added = removed = ()
    reset = tuple(name for name, value in differing.items() if value is None)
    return EditStreamOperation(
        stream.name,
        stream.stream_id,
        StreamSettings(**differing),
        reset,
        operation.guarantees,
        added,
        removed,
    )


def _checked(mirror: MirrorRecord, new: MirrorDivergenceResult) -> MirrorRecord:
    old = mirror.check_of(new.partition)
    both = MirrorDivergenceResult(
        new.partition,
        max(old.unclean_epoch, new.unclean_epoch),
        old.divergence or new.divergence,
        max(old.clean_at_start, new.clean_at_start),
    )
    others = (each for each in mirror.checks if each.partition != new.partition)
    return replace(mirror, checks=tuple(sorted([*others, both])))

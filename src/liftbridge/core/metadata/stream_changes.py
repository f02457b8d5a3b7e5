"""The effect of editing, purging and erasing on a stream: from one immutable value to the next.

Invariants:
- `purged` of a partition never falls. What it hides is never shown again.
- A replica counts as eligible to lead (`elr`) only while nothing can be committed without it. So a lower
  `min_isr` ends that where it lets the in-sync replicas commit.
"""

from __future__ import annotations

from dataclasses import replace

from liftbridge.core.metadata.elections import with_isr
from liftbridge.core.metadata.erasures import check_room, with_erased
from liftbridge.core.metadata.model import Guarantees, Mirror, Partition, Stream, StreamSettings
from liftbridge.core.metadata.pausing import no_such_partition
from liftbridge.core.metadata.stream_operations import EditStream, EraseMessages, PurgeStream, StreamOperation
from liftbridge.core.metadata.stream_subjects import edited_subjects
from liftbridge.protocol.metadata_errors import MetadataCode, MetadataError, invalid
from liftbridge.protocol.stream_settings import FIELDS


def check_change(stream: Stream, operation: StreamOperation) -> None:
    """Raise the MetadataError with which `changed` would be wrong."""
    if isinstance(operation, EditStream):
        unknown = [name for name in operation.reset if name not in FIELDS]
        if unknown:
            raise invalid(f"there is no setting {unknown[0]!r}")
        edited_subjects(stream, operation.add_subjects, operation.remove_subjects)
        return
    if isinstance(operation, EraseMessages):
        _check_offsets_hold(stream, operation.partition, operation.leader_epoch)
        check_room(stream, operation)
        return
    for purge in operation.partitions:
        _check_offsets_hold(stream, purge.partition, purge.leader_epoch)


def _check_offsets_hold(stream: Stream, partition: int, leader_epoch: int) -> None:
    """Check that the committed offsets of a partition mean the same messages as in a leader epoch."""
    if not 0 <= partition < len(stream.partitions):
        raise no_such_partition(stream, partition)
    if stream.partitions[partition].unclean_epoch > leader_epoch:
        raise MetadataError(
            MetadataCode.FAILED_PRECONDITION,
            f"partition {partition} of stream {stream.name!r} has lost messages in an unclean "
            "election since this was asked, and other ones may have their offsets; ask again",
        )


def changed(index: int, stream: Stream, operation: StreamOperation) -> Stream:
    """The stream as an operation, which has passed its check, makes it."""
    if isinstance(operation, EraseMessages):
        return with_erased(stream, operation)
    if isinstance(operation, PurgeStream):
        partitions = list(stream.partitions)
        for purge in operation.partitions:
            partition = partitions[purge.partition]
            if purge.before > partition.purged:
                partitions[purge.partition] = partition._replace(purged=purge.before)
        return replace(stream, partitions=tuple(partitions))
    guarantees = _guarantees(stream.guarantees, operation)
    return replace(
        stream,
        settings=edited(stream.settings, operation.settings, operation.reset),
        more_subjects=edited_subjects(stream, operation.add_subjects, operation.remove_subjects)[1:],
        guarantees=guarantees,
        partitions=tuple(_with_guarantees(index, each, guarantees) for each in stream.partitions),
        mirror=_with_own_settings(stream.mirror, operation),
    )


def _with_own_settings(mirror: Mirror | None, operation: EditStream) -> Mirror | None:
    """A setting that is edited in a mirror stops following its source, and one that is reset follows
    again."""
    if mirror is None or mirror.followed is None:
        return mirror
    own = mirror.followed.own.union(operation.settings.given()).difference(operation.reset)
    return replace(mirror, followed=replace(mirror.followed, own=own))


def edited(settings: StreamSettings, changes: StreamSettings, reset: tuple[str, ...]) -> StreamSettings:
    """The settings of a stream after an edit."""
    return replace(settings, **{**changes.given(), **dict.fromkeys(reset)})


def _guarantees(before: Guarantees, operation: EditStream) -> Guarantees:
    """The guarantees of a stream. Those that do not follow from an edited setting stay: another edit may have
    changed them in between."""

    def edits(name: str) -> bool:
        return name in operation.reset or getattr(operation.settings, name) is not None

    return replace(
        before,
        min_isr=operation.guarantees.min_isr if edits("min_isr") else before.min_isr,
        synced=operation.guarantees.synced if edits("sync_policy") else before.synced,
    )


def _with_guarantees(index: int, partition: Partition, guarantees: Guarantees) -> Partition:
    after = with_isr(partition, partition.isr, guarantees)
    return partition if after == partition else after._replace(epoch=index)

"""Applies the operations that edit a stream, or purge, erase or skip its messages.

Invariants:
- A partition's `purged` offset never decreases, so purged messages never reappear.
- A replica is eligible to lead (`elr`) only while nothing can be committed without it. Lowering `min_isr`
  therefore ends its eligibility if the ISR can then commit.
"""

from __future__ import annotations

from dataclasses import replace

from liftbridge.core.metadata.deletions import with_agreement
from liftbridge.core.metadata.durability import guarantees_for, wanted_after_edit, with_guarantees
from liftbridge.core.metadata.erasures import check_give_up, check_room, with_erased, with_given_up
from liftbridge.core.metadata.groups import check_ids
from liftbridge.core.metadata.model import (
    DurabilitySettings,
    MirrorRecord,
    StreamRecord,
    StreamSettings,
)
from liftbridge.core.metadata.pausing import no_such_partition
from liftbridge.core.metadata.queue_edits import check_queue_edit, with_queue_edit
from liftbridge.core.metadata.skips import with_skip, without_skips
from liftbridge.core.metadata.stream_operations import (
    AgreeOnDeletionsOperation,
    ClearSkipsOperation,
    EditQueueOperation,
    EditStreamOperation,
    EraseMessagesOperation,
    FenceKeysOperation,
    GiveUpOffsetsOperation,
    PurgeStreamOperation,
    SkipMessageOperation,
    StreamOperation,
)
from liftbridge.core.metadata.stream_subjects import edited_subjects
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.stream_settings import FIELDS, REPLICATED


def check_change(stream: StreamRecord, operation: StreamOperation) -> None:
    """Raise MetadataError if the operation cannot be applied to this stream."""
    if isinstance(operation, EditStreamOperation):
        unknown = [name for name in operation.reset if name not in FIELDS]
        if unknown:
            raise invalid(f"there is no setting {unknown[0]!r}")
        edited_subjects(stream, operation.add_subjects, operation.remove_subjects)
        if operation.key_fence not in (0, stream.key_fence) and not stream.settings.is_keyed:
            raise MetadataError(
                Reason.FAILED_PRECONDITION,
                f"stream {stream.name!r} was not changed, because the check of its keys took too long or "
                "another change came between; repeat the edit",
            )
        return
    if isinstance(operation, EditQueueOperation):
        check_queue_edit(stream, operation)
        return
    if isinstance(operation, FenceKeysOperation | ClearSkipsOperation):
        return
    if isinstance(operation, PurgeStreamOperation):
        for purge in operation.partitions:
            _check_offsets_hold(stream, purge.partition, purge.leader_epoch)
        return
    _check_offsets_hold(stream, operation.partition, operation.leader_epoch)
    if isinstance(operation, EraseMessagesOperation):
        check_room(stream, operation)
    elif isinstance(operation, GiveUpOffsetsOperation):
        check_give_up(stream, operation)
    elif isinstance(operation, SkipMessageOperation):
        check_ids(groupId=operation.group_id)
        if operation.offset < 0:
            raise invalid(f"offset {operation.offset} cannot be skipped, because offsets start at 0")


def _check_offsets_hold(stream: StreamRecord, partition: int, leader_epoch: int) -> None:
    """Check that no unclean election has reused a partition's offsets since `leader_epoch`."""
    if not 0 <= partition < len(stream.partitions):
        raise no_such_partition(stream, partition)
    if stream.partitions[partition].unclean_epoch > leader_epoch:
        raise MetadataError(
            Reason.FAILED_PRECONDITION,
            f"partition {partition} of stream {stream.name!r} has lost messages in an unclean "
            "election since this request was made, and other messages may have their offsets now; try again",
        )


def changed(index: int, stream: StreamRecord, operation: StreamOperation, level: int) -> StreamRecord:
    """Return the stream after an operation that has passed `check_change`. `level` is the one in effect."""
    if isinstance(operation, EditQueueOperation):
        return with_queue_edit(stream, operation)
    if isinstance(operation, EraseMessagesOperation):
        return with_erased(stream, operation)
    if isinstance(operation, GiveUpOffsetsOperation):
        return with_given_up(stream, operation)
    if isinstance(operation, AgreeOnDeletionsOperation):
        return with_agreement(stream, operation)
    if isinstance(operation, SkipMessageOperation):
        return with_skip(stream, operation)
    if isinstance(operation, ClearSkipsOperation):
        return without_skips(stream, operation)
    if isinstance(operation, PurgeStreamOperation):
        partitions = list(stream.partitions)
        for purge in operation.partitions:
            partition = partitions[purge.partition]
            if purge.before > partition.purged:
                partitions[purge.partition] = partition._replace(purged=purge.before)
        return replace(stream, partitions=tuple(partitions))
    if isinstance(operation, FenceKeysOperation):
        if not operation.lifts:
            return replace(stream, key_fence=stream.key_fence or index)
        return replace(stream, key_fence=0) if stream.key_fence == operation.lifts else stream
    settings = edited(stream.settings, operation.settings, operation.reset)
    guarantees = guarantees_for(settings, _guarantees(stream, operation), level)
    return replace(
        with_guarantees(index, stream, guarantees),
        settings=settings,
        more_subjects=edited_subjects(stream, operation.add_subjects, operation.remove_subjects)[1:],
        wanted_replicas=wanted_after_edit(stream, operation.settings, level),
        mirror=_with_own_settings(stream.mirror, operation),
        key_fence=0 if operation.key_fence else stream.key_fence,
    )


def _with_own_settings(mirror: MirrorRecord | None, operation: EditStreamOperation) -> MirrorRecord | None:
    """Update the set of settings that a mirror overrides instead of copying them from its source.

    Settings that the edit sets are added, and settings that it resets are removed.
    """
    if mirror is None or mirror.followed is None:
        return mirror
    own = mirror.followed.own.union(operation.settings.given()).difference(operation.reset)
    return replace(mirror, followed=replace(mirror.followed, own=own))


def edited(settings: StreamSettings, changes: StreamSettings, reset: tuple[str, ...]) -> StreamSettings:
    """Return the settings of a stream after an edit."""
    return replace(settings, **{**changes.given(), **dict.fromkeys(reset)})


def _guarantees(stream: StreamRecord, operation: EditStreamOperation) -> DurabilitySettings:
    """Return the stream's durability settings after an edit.

    Only the values that this edit changes are taken from `operation.guarantees`. The other values there may
    be stale, because another edit may have been applied since this one was proposed.
    """

    def edits(name: str) -> bool:
        return name in operation.reset or getattr(operation.settings, name) is not None

    before = stream.guarantees
    opts_out = stream.settings.durability == REPLICATED and edits("durability")
    opts_out &= operation.settings.durability != REPLICATED
    opts_out |= before.majority and not operation.settings.is_replicated
    return replace(
        before,
        min_isr=operation.guarantees.min_isr if edits("min_isr") or opts_out else before.min_isr,
        synced=operation.guarantees.synced if edits("sync_policy") else before.synced,
    )

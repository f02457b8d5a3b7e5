"""The rules for the subjects of one stream.

Partition 0 records every subject of its stream, and partition N records `<subject>.<N>` for each of them.
The subjects of one partition may overlap, because NATS gives a message to one subscription of a queue group.
Different partitions have different queue groups. So their subjects must not overlap, or both would store the
message.

Invariants:
- The first subject never changes. Servers publish the messages of gRPC clients to it, and a server that had
  not yet applied the change would publish to a subject that is no longer recorded.
- No NATS subject belongs to two partitions of a stream, unless all of them record it and each keeps its own
  keys (`key_from_subject`).
"""

from __future__ import annotations

import uuid
from collections.abc import Collection, Sequence

from liftbridge.core.metadata.model import PartitionRecord, StreamRecord, StreamSettings
from liftbridge.core.metadata.subject_index import SubjectIndex
from liftbridge.core.metadata.validation import MAX_PARTITIONS, check_subject_count, resolve_partitions, shown
from liftbridge.protocol.metadata_errors import invalid

# The limit on a stream's NATS subscriptions. It needs one for each subject of each partition.
MAX_SUBSCRIPTIONS = MAX_PARTITIONS


def check_subjects(subjects: Sequence[str], partitions: int, settings: StreamSettings) -> None:
    """Raise INVALID_ARGUMENT if a stream would have too many subjects, or its partitions would share one."""
    if len(subjects) == 1:
        return
    check_subject_count(subjects)
    if len(subjects) * partitions > MAX_SUBSCRIPTIONS:
        raise invalid(
            f"{len(subjects)} subjects in {partitions} partitions need more than {MAX_SUBSCRIPTIONS} "
            "NATS subscriptions; use wildcards, or fewer partitions"
        )
    if partitions == 1 or settings.key_from_subject:
        return
    index = SubjectIndex()
    for subject in subjects:
        resolve_partitions(partitions, subject)
        index.put(subject, [subject], partitions)
    for subject in subjects:
        for other, partition in index.recorders(subject):
            if partition:
                raise invalid(
                    f"subject {shown(subject)} collides with {shown(f'{other}.{partition}')}, which "
                    f"partition {partition} records for subject {shown(other)}, so two partitions would "
                    "store the same message; leave out one of the subjects, or use one partition"
                )


def unplaced_partitions(count: int) -> tuple[PartitionRecord, ...]:
    """Return partitions for a stream that is only described to check its subjects."""
    return tuple(PartitionRecord(number, (), (), "", 0, 0) for number in range(count))


def unplaced_stream(
    name: str, subjects: Sequence[str], partitions: int, settings: StreamSettings
) -> StreamRecord:
    """Return a stream that does not exist yet, and is only described to check its subjects."""
    unplaced = unplaced_partitions(partitions)
    return StreamRecord(
        name, subjects[0], "", uuid.UUID(int=0), 0, settings, unplaced, more_subjects=tuple(subjects[1:])
    )


def edited_subjects(stream: StreamRecord, added: Sequence[str], removed: Collection[str]) -> tuple[str, ...]:
    """Return the subjects of a stream after an edit. Repeating an edit changes nothing.

    Raises INVALID_ARGUMENT if the edit removes the first subject, adds and removes the same subject, or
    results in subjects that fail `check_subjects`.
    """
    gone = set(removed)
    if stream.subject in gone:
        raise invalid(
            f"{shown(stream.subject)} is the first subject of stream {stream.name!r} and cannot be removed, "
            "because servers publish the messages of gRPC clients to that subject; to use a different first "
            "subject, copy the messages to a new stream with `liftbridge stream copy`"
        )
    for subject in added:
        if subject in gone:
            raise invalid(f"subject {shown(subject)} cannot be added and removed at once")
    subjects = tuple(each for each in dict.fromkeys((*stream.subjects, *added)) if each not in gone)
    check_subjects(subjects, len(stream.partitions), stream.settings)
    return subjects

"""The rules for the settings that operators give to the queues of a stream (`StreamRecord.queues`).

Invariants:
- Two edits of different settings do not undo each other, because an edit has only the changed ones.
- A group without settings has no entry.

Tests: tests/core/metadata/test_queue_edits.py.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.stream_operations import EditQueueOperation
from liftbridge.core.metadata.validation import RESERVED_NAMES, shown
from liftbridge.protocol.metadata_errors import invalid
from liftbridge.protocol.queue_settings import (
    MAX_GROUP_BYTES,
    NO_QUEUE_SETTINGS,
    QUEUE_FIELDS,
    QueueSettings,
    check_delays,
    is_name,
)

# A partition cannot have more queues either.
MAX_EDITED_QUEUES = 1000


def check_queue_edit(stream: StreamRecord, operation: EditQueueOperation) -> None:
    """Raise INVALID_ARGUMENT if the operation cannot be applied to this stream."""
    if stream.name in RESERVED_NAMES:
        raise invalid(f"stream {stream.name!r} is the server's own, and has no queues")
    if not is_name(operation.group):
        raise invalid(
            f"the group is {shown(operation.group)}; it needs 1 to {MAX_GROUP_BYTES} bytes, and no control "
            "characters"
        )
    given = operation.settings.given()
    for name in operation.reset:
        if name not in QUEUE_FIELDS:
            raise invalid(f"queues have no setting {shown(name)}")
        if name in given:
            raise invalid(f"{name} cannot be set and reset at once")
    for name, value in given.items():
        setting = QUEUE_FIELDS[name]
        if setting.kind != "switch" and not 1 <= value <= setting.maximum:
            raise invalid(f"{name} is {value}; it must be from 1 to {setting.maximum}")
    after = with_queue_edit(stream, operation)
    settings = after.queue_settings(operation.group)
    try:
        check_delays(settings.retry_delay_ms, settings.max_retry_delay_ms)
    except ValueError as error:
        raise invalid(str(error)) from None
    if len(after.queues) > MAX_EDITED_QUEUES:
        raise invalid(
            f"stream {stream.name!r} has settings for {MAX_EDITED_QUEUES} queues; reset those that are not "
            "needed with `liftbridge queue edit`"
        )


def with_queue_edit(stream: StreamRecord, operation: EditQueueOperation) -> StreamRecord:
    """Return the stream after an operation that has passed `check_queue_edit`."""
    queues = dict(stream.queues)
    before = queues.pop(operation.group, NO_QUEUE_SETTINGS)
    after = replace(before, **operation.settings.given(), **dict.fromkeys(operation.reset))
    if after.given():
        queues[operation.group] = after
    return replace(stream, queues=tuple(sorted(queues.items())))


def edits_towards(stream: StreamRecord, wanted: Mapping[str, QueueSettings]) -> Iterator[EditQueueOperation]:
    """Yield the operations after which the queues of a stream have exactly these settings."""
    present = dict(stream.queues)
    for group in sorted(present.keys() | wanted.keys(), key=lambda each: (each in wanted, each)):
        settings = wanted.get(group, NO_QUEUE_SETTINGS)
        if settings != present.get(group, NO_QUEUE_SETTINGS):
            reset = tuple(name for name in QUEUE_FIELDS if getattr(settings, name) is None)
            yield EditQueueOperation(stream.name, stream.stream_id, group, settings, reset)

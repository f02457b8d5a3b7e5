"""Checks and clears the messages that operators skip for a consumer group (`core/metadata/skips.py`).

A skip that the group has passed has no effect. The group's next skip removes it.

Tests: tests/virtual/test_virtual_group_operations.py.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from liftbridge.broker.groups.backlogs import ReaderPosition
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.stream_info.lookup import StreamPartition
from liftbridge.broker.stream_info.offsets import OffsetRange
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.stream_operations import ClearSkipsOperation
from liftbridge.core.metadata.validation import shown
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason


def check_skippable(reader: ReaderPosition, offset: int, bounds: OffsetRange | None) -> None:
    """Raise FAILED_PRECONDITION unless `offset` is among those that a group has yet to handle."""
    place = f"partition {reader.where[1]} of stream {shown(reader.where[0])}"
    if bounds is None:
        text = f"the offsets of {place} are not known; see `liftbridge stream info`"
    elif offset >= bounds.next:
        text = f"{place} has no offset {offset} yet; `liftbridge group describe` shows where it ends"
    elif offset <= reader.offset:
        text = (
            f"group {shown(reader.group)} has already passed offset {offset} of {place}, and continues at "
            f"offset {reader.offset + 1}"
        )
    elif offset < bounds.first:
        text = f"offset {offset} needs no skip, because {place} begins at offset {bounds.first}"
    else:
        return
    raise MetadataError(Reason.FAILED_PRECONDITION, text)


async def clear_skips(
    controller: MetadataController, group: str, is_obsolete: Callable[[StreamPartition, int], bool]
) -> None:
    """Remove a group's skips from each partition in which `is_obsolete` holds for all their offsets."""

    def decide(name: str, state: ClusterState) -> ClearSkipsOperation | None:
        if (stream := state.streams.get(name)) is None:
            return None
        skips = [skip for skip in stream.skips if skip.group_id == group]
        kept = {skip.partition for skip in skips if not is_obsolete((name, skip.partition), skip.offset)}
        cleared = tuple(sorted({skip.partition for skip in skips} - kept))
        return ClearSkipsOperation(name, stream.stream_id, group, cleared) if cleared else None

    for name in [name for name, stream in controller.state.streams.items() if stream.skips]:
        if decide(name, controller.state) is not None:
            await controller.change(partial(decide, name))

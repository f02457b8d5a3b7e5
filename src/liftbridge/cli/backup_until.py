"""`liftbridge restore --until`: cuts the blocks of a backup at a time.

A partition ends before its first message that is newer, as a subscription with that stop does. New messages
get the offsets behind it.

Invariant: no position is behind the end of its partition, or its consumer would skip new messages. So the
positions come last, when the ends are known.

Tests: tests/cli/test_object_backups.py.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator

from liftbridge.cli.deferred import api_pb2, backup_pb2


def blocks_until(blocks: Iterable[backup_pb2.Block], until: int) -> Iterator[backup_pb2.Block]:
    """The blocks without messages that are newer than a time in ns."""
    positions: list[backup_pb2.Block] = []
    cuts: dict[tuple[str, int], int] = {}
    taken: dict[tuple[str, int], tuple[int, int]] = {}  # number and checksum
    for block in blocks:
        if block.HasField("cursors"):
            positions.append(block)
            continue
        if block.HasField("messages"):
            place, messages = (block.messages.stream, block.messages.partition), block.messages.messages
            if place in cuts:
                continue
            for index, message in enumerate(map(api_pb2.Message.FromString, messages)):
                if message.timestamp > until:
                    cuts[place] = message.offset
                    del messages[index:]
                    break
            if not messages:
                continue
            count, checksum = taken.get(place, (0, 0))
            taken[place] = count + len(messages), zlib.crc32(b"".join(messages), checksum)
        elif block.HasField("partition_end"):
            end = block.partition_end
            end.messages, end.checksum = taken.get((end.stream, end.partition), (0, 0))
            end.next_offset = cuts.get((end.stream, end.partition), end.next_offset)
        elif block.HasField("end"):
            for each in positions:
                for cursor in each.cursors.cursors:
                    if (cut := cuts.get((each.cursors.stream, cursor.partition))) is not None:
                        cursor.offset = min(cursor.offset, cut - 1)
                yield each
        yield block

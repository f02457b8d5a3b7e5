"""Takes the inventory of a backup file while its blocks are read.

Tests: tests/cli/transfer/test_complete_reads.py.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterator
from dataclasses import replace

from liftbridge.proto import backup_pb2, cluster_pb2
from liftbridge.protocol.coverage import Cause, Inventory, MissingOffsets, TimeMark, marks_of_message
from liftbridge.stream_state.messages import decode_stored, offset_of


def recorded_inventories(stream: backup_pb2.Stream) -> dict[int, Inventory]:
    """Return what the leaders reported just before a backup. Releases before 0.9.0 recorded nothing."""
    reported = cluster_pb2.FetchInventoryResponse.FromString(stream.inventory).partitions
    return {each.partition: Inventory.decode(stream.name, each) for each in reported}


class BackupFileInventory:
    """An observer of the blocks of a backup file, in their order."""

    def __init__(self) -> None:
        self._created = 0
        self._recorded: dict[str, dict[int, Inventory]] = {}
        self._begun: dict[tuple[str, int], Inventory] = {}
        self._ends: dict[tuple[str, int], int] = {}
        self._gaps: list[backup_pb2.Gap] = []

    def add(self, block: backup_pb2.Block) -> None:
        kind = block.WhichOneof("content")
        if kind == "header":
            self._created = block.header.created
        elif kind == "stream":
            self._recorded[block.stream.name] = recorded_inventories(block.stream)
        elif kind == "messages" and block.messages.messages:
            self._add_messages(block.messages)
        elif kind == "partition_end":
            self._add_end(block.partition_end)
        elif kind == "end":
            self._gaps = [gap for gap in block.end.gaps if not gap.positions]

    def _continued(self, content: backup_pb2.Messages | backup_pb2.PartitionEnd, first: int) -> Inventory:
        """Return the inventory of a block's partition, with the offsets that the block lists as removed."""
        place = content.stream, content.partition
        if place not in self._begun:
            inventory = self._begun[place] = self._recorded_for(*place)
            if not self._recorded.get(content.stream):
                # An older file does not tell removed offsets from those that compaction has emptied.
                inventory.missing.append(MissingOffsets(Cause.REMOVED, range(first)))
        inventory = self._begun[place]
        for removed in content.removed:
            if removed.first == 0:
                inventory.missing = [each for each in inventory.missing if each.cause is not Cause.REMOVED]
            cause = Cause.OVERTAKEN if removed.first else Cause.REMOVED
            inventory.missing.append(MissingOffsets(cause, range(removed.first, removed.next)))
        return inventory

    def _recorded_for(self, stream: str, partition: int) -> Inventory:
        inventory = self._recorded.get(stream, {}).get(partition) or Inventory(stream, partition)
        inventory.end = 0
        return inventory

    def _add_messages(self, content: backup_pb2.Messages) -> None:
        messages = content.messages
        inventory = self._continued(content, offset_of(messages[0]))
        indexes = {0, len(messages) - 1}
        for cause, offsets in inventory.missing:
            if cause is Cause.OVERTAKEN and offsets.stop > inventory.end:
                following = bisect_left(messages, offsets.start, key=offset_of)
                indexes |= {max(following - 1, 0), min(following, len(messages) - 1)}
        for index in indexes:
            message = decode_stored(messages[index])
            inventory.marks += marks_of_message(message.offset, message.timestamp)
        inventory.end = offset_of(messages[-1]) + 1

    def _add_end(self, end: backup_pb2.PartitionEnd) -> None:
        inventory = self._continued(end, end.next_offset)
        self._ends[end.stream, end.partition] = end.next_offset
        if not self._recorded.get(end.stream):
            # An older file has no better evidence that the log ended here than the time of the backup.
            inventory.marks.append(TimeMark(end.next_offset, self._created))

    def of_streams(self, names: Collection[str]) -> Iterator[Inventory]:
        """Yield the inventories of the partitions of some streams, or of all if `names` is empty."""
        places = {*self._begun, *((name, number) for name, some in self._recorded.items() for number in some)}
        return (self.of(*place) for place in sorted(places) if not names or place[0] in names)

    def of(self, stream: str, partition: int) -> Inventory:
        """Return the inventory of a partition, as far as the blocks so far show it."""
        place = stream, partition
        inventory = self._begun.get(place) or self._recorded_for(*place)
        if any(gap.stream == stream and partition in (gap.partitions or [partition]) for gap in self._gaps):
            return replace(inventory, beyond_end=Cause.NOT_READ)
        if place in self._ends:
            beyond_end = inventory.beyond_end or Cause.NOT_BACKED_UP
            return replace(inventory, end=self._ends[place], beyond_end=beyond_end)
        return replace(inventory, beyond_end=None)  # the reader has had all that it asked for

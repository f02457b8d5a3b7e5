"""The table of partition fields that `liftbridge stream info` and the console display.

Invariant: scripts identify the columns of piped output by position, which follows the order of this table. A
new column must therefore be added last.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

from liftbridge.admin.formatting import size_text
from liftbridge.admin.streams.contents import (
    PartitionSummary,
    count_cell,
    problem_document,
    problem_of,
    state_of,
)
from liftbridge.util.formatting import time_as_text


class PartitionTableColumn(NamedTuple):
    """A value that is displayed for each partition.

    Attributes:
        name: the JSON key, or empty to omit the field from JSON.
        title: the column heading, or empty if the field has no column.
        get: returns the value, or None if no server could provide it.
        kind: selects how the value is formatted.
        place: the 1-based column position on a terminal, or 0 to show the column only in a pipe.
        page: the column heading in the console, or empty to omit the column there.
    """

    name: str
    title: str
    get: Callable[[PartitionSummary], Any]
    kind: Literal["number", "offset", "size", "text", "time"] = "text"
    place: int = 0
    page: str = ""

    def cell(self, partition: PartitionSummary, *, terminal: bool) -> object:
        """Format the value for a table. A missing offset is `-` on a terminal and -1 in a pipe."""
        value = self.get(partition)
        if self.kind == "text":
            return value or "-"
        if self.kind == "time" and value is not None:
            return time_as_text(value)
        if terminal and self.kind == "size" and value is not None:
            return size_text(value)
        return "-" if terminal and self.kind == "offset" and value == -1 else count_cell(value)


def _of_leader(name: str) -> Callable[[PartitionSummary], Any]:
    """Return a getter for a field of `PartitionContents`."""
    return lambda each: None if each.contents is None else getattr(each.contents, name)


FIELDS = (
    PartitionTableColumn("partition", "PARTITION", lambda each: each.info.id, "number", 1),
    PartitionTableColumn("high_watermark", "COMMITTED", lambda each: each.committed, "offset", 7),
    PartitionTableColumn("newest_offset", "NEWEST", lambda each: each.newest, "offset", 6),
    PartitionTableColumn("paused", "", lambda each: each.info.paused),
    PartitionTableColumn("readonly", "", lambda each: each.info.readonly),
    PartitionTableColumn("", "STATE", lambda each: state_of([each]), "text", 2),
    PartitionTableColumn("leader", "LEADER", lambda each: each.info.leader, "text", 3),
    PartitionTableColumn("replicas", "", lambda each: sorted(each.info.replicas)),
    PartitionTableColumn("isr", "", lambda each: sorted(each.info.isr)),
    PartitionTableColumn(
        "", "IN SYNC", lambda each: f"{len(each.info.isr)}/{len(each.info.replicas)}", "text", 4
    ),
    PartitionTableColumn("last_received", "LAST RECEIVED", lambda each: each.received, "time"),
    PartitionTableColumn("offsets", "OFFSETS", lambda each: each.stored, "number"),
    PartitionTableColumn("messages", "", lambda each: each.total.messages),
    PartitionTableColumn("messages_exact", "", lambda each: each.total.messages_exact),
    PartitionTableColumn("state", "", lambda each: state_of([each])),
    PartitionTableColumn("problem", "", lambda each: each.problem and problem_document(each.problem)),
    PartitionTableColumn("", "PROBLEM", lambda each: problem_of([each]), "text", 11),
    PartitionTableColumn("oldest_offset", "OLDEST", lambda each: each.oldest, "offset", 5),
    PartitionTableColumn("bytes", "BYTES", _of_leader("size_bytes"), "size", 8, page="Size"),
    PartitionTableColumn("oldest_time", "OLDEST TIME", _of_leader("oldest_time"), "time", 9),
    PartitionTableColumn("newest_time", "NEWEST TIME", _of_leader("newest_time"), "time", 10),
    PartitionTableColumn("messages_in", "", _of_leader("messages_in")),
    PartitionTableColumn("bytes_in", "", _of_leader("bytes_in")),
    PartitionTableColumn("messages_out", "", _of_leader("messages_out")),
    PartitionTableColumn("bytes_out", "", _of_leader("bytes_out")),
    PartitionTableColumn("mirror_lag", "", _of_leader("mirror_lag"), "number", page="Lag"),
)


def partition_document(partition: PartitionSummary) -> dict[str, object]:
    return {field.name: field.get(partition) for field in FIELDS if field.name}


def partition_table(
    partitions: Sequence[PartitionSummary], *, terminal: bool
) -> tuple[list[str], list[list[object]]]:
    """Return the headings and rows of a partition table, for a terminal or for a pipe."""
    columns = [field for field in FIELDS if (field.place if terminal else field.title)]
    if terminal:
        columns.sort(key=lambda field: field.place)
    rows = [[field.cell(partition, terminal=terminal) for field in columns] for partition in partitions]
    return [field.title for field in columns], rows

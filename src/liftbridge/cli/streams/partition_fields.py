"""What `liftbridge stream info` and the console show of a partition: one table of fields.

CONTRIBUTING.md tells how to add one.

Invariant: scripts know the columns in a pipe by their place, which follows from the table. So a new column
comes last.

Tests: tests/cli/test_cli_stream_changes.py, tests/console/test_console_api.py.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

from liftbridge.cli.common.output import time_as_text
from liftbridge.cli.streams.contents import Partition, count_cell, problem_document, problem_of, state_of
from liftbridge.cli.streams.settings import size_text


class Field(NamedTuple):
    """A field of a partition.

    Attributes:
        name: in JSON; empty if it is not there.
        title: of its column; empty if it has none.
        get: returns the value; None if no server could tell it.
        kind: how the value is shown.
        place: of the column on a terminal, from the left; 0 if only pipes have it.
        page: title of its column in the console; empty if it has none.
    """

    name: str
    title: str
    get: Callable[[Partition], Any]
    kind: Literal["number", "offset", "size", "text", "time"] = "text"
    place: int = 0
    page: str = ""

    def cell(self, partition: Partition, *, people: bool) -> object:
        """The value in a table. People see `-` where there is no message, programs -1."""
        value = self.get(partition)
        if self.kind == "text":
            return value or "-"
        if self.kind == "time" and value is not None:
            return time_as_text(value)
        if people and self.kind == "size" and value is not None:
            return size_text(value)
        return "-" if people and self.kind == "offset" and value == -1 else count_cell(value)


def _of_leader(name: str) -> Callable[[Partition], Any]:
    """Return a getter for a field of `PartitionContents`."""
    return lambda each: None if each.contents is None else getattr(each.contents, name)


FIELDS = (
    Field("partition", "PARTITION", lambda each: each.info.id, "number", 1),
    Field("high_watermark", "COMMITTED", lambda each: each.committed, "offset", 7),
    Field("newest_offset", "NEWEST", lambda each: each.newest, "offset", 6),
    Field("paused", "", lambda each: each.info.paused),
    Field("readonly", "", lambda each: each.info.readonly),
    Field("", "STATE", lambda each: state_of([each]), "text", 2),
    Field("leader", "LEADER", lambda each: each.info.leader, "text", 3),
    Field("replicas", "", lambda each: sorted(each.info.replicas)),
    Field("isr", "", lambda each: sorted(each.info.isr)),
    Field("", "IN SYNC", lambda each: f"{len(each.info.isr)}/{len(each.info.replicas)}", "text", 4),
    Field("last_received", "LAST RECEIVED", lambda each: each.received, "time"),
    Field("messages", "OFFSETS", lambda each: each.stored, "number"),
    Field("state", "", lambda each: state_of([each])),
    Field("problem", "", lambda each: each.problem and problem_document(each.problem)),
    Field("", "PROBLEM", lambda each: problem_of([each]), "text", 11),
    Field("oldest_offset", "OLDEST", lambda each: each.oldest, "offset", 5),
    Field("bytes", "BYTES", _of_leader("size_bytes"), "size", 8, page="Size"),
    Field("oldest_time", "OLDEST TIME", _of_leader("oldest_time"), "time", 9),
    Field("newest_time", "NEWEST TIME", _of_leader("newest_time"), "time", 10),
    Field("messages_in", "", _of_leader("messages_in")),
    Field("bytes_in", "", _of_leader("bytes_in")),
    Field("messages_out", "", _of_leader("messages_out")),
    Field("bytes_out", "", _of_leader("bytes_out")),
    Field("mirror_lag", "", _of_leader("mirror_lag"), "number", page="Lag"),
)


def partition_document(partition: Partition) -> dict[str, object]:
    return {field.name: field.get(partition) for field in FIELDS if field.name}


def partition_table(partitions: Sequence[Partition], *, people: bool) -> tuple[list[str], list[list[object]]]:
    """The headings and the rows of a table of partitions, for people or for programs."""
    columns = [field for field in FIELDS if (field.place if people else field.title)]
    if people:
        columns.sort(key=lambda field: field.place)
    rows = [[field.cell(partition, people=people) for field in columns] for partition in partitions]
    return [field.title for field in columns], rows

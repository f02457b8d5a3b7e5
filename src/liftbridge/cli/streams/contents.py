"""Collects the offsets and problems of streams, for `liftbridge stream` and `liftbridge top`.

Only the leader of a partition knows its offsets. The asked server collects them from all leaders in one call.
A server of the first version cannot do this. Then the offsets come from its own metadata, which covers only
its own replicas.

Values that no server could provide are unknown: None here, `unknown` in a table, and null in JSON.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, TypeAlias

from liftbridge.cli.common.deferred import lc

if TYPE_CHECKING:
    from liftbridge.client import PartitionContents, PartitionInfo, Problem, StreamInfo

Contents: TypeAlias = "Mapping[tuple[str, int], PartitionContents]"


@cache
def _no_leader() -> Problem:
    return lc.Problem("no_leader", "nobody leads it", "`liftbridge cluster status` tells whom it waits for")


@dataclass(frozen=True)
class Partition:
    """What is known of a partition.

    Attributes:
        committed, newest: offset of its last committed message, and of its last one; -1 when there is none.
        stored: how many offsets it has, from the oldest to the newest.
        received: when the last message came, 0 for never.
        problem: what is wrong with it.
        contents: what its leader has told; None if it was not asked, or did not answer.
    """

    info: PartitionInfo
    committed: int | None
    newest: int | None
    stored: int | None
    received: int
    problem: Problem | None
    contents: PartitionContents | None = None

    @property
    def oldest(self) -> int | None:
        """Offset of its oldest message; -1 when there is none."""
        if self.contents is None or self.stored is None:
            return None
        return self.contents.first_offset if self.stored else -1

    @property
    def fails(self) -> bool:
        """Whether it does not store messages, or cannot be read."""
        return self.problem is not None and not (self.problem.stores and self.problem.reads)


async def fetch(client: lc.Client, streams: Sequence[str] = ()) -> Contents | None:
    """Ask for the contents of streams, all for none; None when the server does not tell them."""
    try:
        return await client.cluster.contents(streams)
    except (lc.UnsupportedError, lc.PermissionDeniedError):
        return None


def partitions_of(stream: StreamInfo, contents: Contents | None) -> list[Partition]:
    """What is known of the partitions of a stream, in their order."""
    return [
        partition_of(partition, contents, (stream.name, number))
        for number, partition in sorted(stream.partitions.items())
    ]


def partition_of(info: PartitionInfo, contents: Contents | None, key: tuple[str, int]) -> Partition:
    """What is known of a partition, by the name of its stream and its number."""
    found = None if contents is None else contents.get(key)
    problem = (None if found is None else found.problem) or (None if info.leader else _no_leader())
    if found is not None and found.stored is not None:
        newest = found.next_offset - 1 if found.stored else -1
        return Partition(
            info, found.high_watermark, newest, found.stored, found.last_received, problem, found
        )
    received, newest = info.received.latest, info.newest_offset
    if contents is not None and newest < 0:
        # It has nothing, or the server that was asked has no replica of it.
        return Partition(info, None, None, None, received, problem)
    return Partition(info, info.high_watermark, newest, newest + 1, received, problem)


def offset_count(partitions: Iterable[Partition]) -> int | None:
    """How many offsets partitions have together."""
    counts = [partition.stored for partition in partitions]
    return None if None in counts else sum(filter(None, counts))


def count_cell(count: int | None) -> int | str:
    return "unknown" if count is None else count


def state_of(partitions: Sequence[Partition]) -> str:
    """What is special about partitions: `offline`, `paused`, `readonly`, several of them, or `open`; `partly`
    if it is not all."""
    words = []
    for word, count in (
        ("offline", sum(partition.fails for partition in partitions)),
        ("paused", sum(partition.info.paused for partition in partitions)),
        ("readonly", sum(partition.info.readonly for partition in partitions)),
    ):
        if count:
            words.append(word if count == len(partitions) else f"partly {word}")
    return ", ".join(words) or "open"


def problem_of(partitions: Sequence[Partition]) -> str:
    """The worst that is wrong with partitions, and with how many something is; "" when nothing is."""
    found = sorted((each for each in partitions if each.problem is not None), key=lambda each: not each.fails)
    if not found:
        return ""
    text = str(found[0].problem)
    return text if len(partitions) == 1 else f"{len(found)} of {len(partitions)} partitions: {text}"


def problem_document(problem: Problem) -> dict[str, object]:
    return {
        "cause": problem.cause,
        "reason": problem.reason,
        "advice": problem.advice or None,
        "stores": problem.stores,
        "reads": problem.reads,
        "since": problem.since or None,
        "broker": problem.broker or None,
    }

"""Collects the offsets and problems of a stream's partitions.

Only a partition's leader knows its offsets, so the contacted server gathers them from all leaders in one
call. If that call is denied, or the server is the original Liftbridge, the offsets come from the server's own
metadata, which covers only its own replicas.

A value that no server could provide is None here, `unknown` in a table, and null in JSON.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from liftbridge.admin.deferred import lc
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.util.concurrency import visit_all

if TYPE_CHECKING:
    from liftbridge.client import PartitionContents, PartitionInfo, Problem, StreamDescription, StreamInfo

Contents: TypeAlias = "Mapping[tuple[str, int], PartitionContents]"


@cache
def _no_leader() -> Problem:
    advice = "`liftbridge cluster status` shows the missing servers"
    return lc.Problem(StatusCondition.NO_LEADER.label, "nobody leads it", advice)


class MessageTotal(NamedTuple):
    """A number of messages, or None if it is unknown. Unless it is exact, there are at most so many.

    The field names are JSON keys.
    """

    messages: int | None
    messages_exact: bool

    def __str__(self) -> str:
        if self.messages is None:
            return "unknown"
        return str(self.messages) if self.messages_exact else f"at most {self.messages}"


def messages_of(contents: PartitionContents | None, offsets: int | None) -> MessageTotal:
    """Return the leader's count of a partition's messages, or else the number of offsets as a bound."""
    if contents is None or contents.messages is None:
        return MessageTotal(offsets, offsets == 0)
    return MessageTotal(contents.messages, bool(contents.messages_exact))


def sum_messages(totals: Iterable[MessageTotal]) -> MessageTotal:
    messages = 0
    is_exact = True
    for total in totals:
        if total.messages is None:
            return total
        messages += total.messages
        is_exact &= total.messages_exact
    return MessageTotal(messages, is_exact)


@dataclass(frozen=True)
class PartitionSummary:
    """The offsets and health of a partition, as far as they are known.

    Attributes:
        committed, newest: the offsets of the last committed message and of the last message; -1 if empty.
        stored: the number of offsets from the oldest message to the newest.
        received: the time at which the last message arrived, or 0 if none has.
        contents: the leader's report, or None if the leader was not asked or did not respond.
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
        """The offset of the oldest message, or -1 if the partition is empty."""
        if self.contents is None or self.stored is None:
            return None
        return self.contents.first_offset if self.stored else -1

    @property
    def total(self) -> MessageTotal:
        return messages_of(self.contents, self.stored)

    @property
    def fails(self) -> bool:
        """Whether the partition cannot store messages or cannot be read."""
        return self.problem is not None and not (self.problem.stores and self.problem.reads)


async def fetch_contents(client: lc.Client, streams: Sequence[str] = ()) -> Contents | None:
    """Fetch the contents of some or all streams. Return None if the call is unsupported or denied."""
    try:
        return await client.cluster.contents(streams)
    except (lc.UnsupportedError, lc.PermissionDeniedError):
        return None


def partitions_of(stream: StreamInfo, contents: Contents | None) -> list[PartitionSummary]:
    """Summarise each partition of a stream, in partition order."""
    return [
        partition_of(partition, contents, (stream.name, number))
        for number, partition in sorted(stream.partitions.items())
    ]


def partition_of(info: PartitionInfo, contents: Contents | None, key: tuple[str, int]) -> PartitionSummary:
    """Summarise one partition. `key` is its stream's name and its number."""
    found = None if contents is None else contents.get(key)
    problem = (None if found is None else found.problem) or (None if info.leader else _no_leader())
    if found is not None and found.stored is not None:
        newest = found.next_offset - 1 if found.stored else -1
        return PartitionSummary(
            info, found.high_watermark, newest, found.stored, found.last_received, problem, found
        )
    received = info.received.latest
    newest = info.newest_offset
    if contents is not None and newest < 0:
        # Either the partition is empty, or the contacted server has no replica of it.
        return PartitionSummary(info, None, None, None, received, problem)
    return PartitionSummary(info, info.high_watermark, newest, newest + 1, received, problem)


def offset_count(partitions: Iterable[PartitionSummary]) -> int | None:
    """Return the total number of stored offsets, or None if it is unknown for some partition."""
    counts = [partition.stored for partition in partitions]
    return None if None in counts else sum(filter(None, counts))


def count_cell(count: int | None) -> int | str:
    return "unknown" if count is None else count


def state_of(partitions: Sequence[PartitionSummary]) -> str:
    """Describe the state of a stream, such as "open", "paused" or "partly offline, readonly".

    "partly" marks a state that only some of the partitions are in.
    """
    words = []
    for word, count in (
        ("offline", sum(partition.fails for partition in partitions)),
        ("paused", sum(partition.info.paused for partition in partitions)),
        ("readonly", sum(partition.info.readonly for partition in partitions)),
    ):
        if count:
            words.append(word if count == len(partitions) else f"partly {word}")
    return ", ".join(words) or "open"


def problem_of(partitions: Sequence[PartitionSummary]) -> str:
    """Describe the worst problem and how many partitions have one. Return an empty string if none has."""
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


async def describe_stream(client: lc.Client, name: str) -> StreamDescription | None:
    """Fetch a stream's description from its leaders. Return None if the call is unsupported or denied."""
    try:
        found = await client.cluster.streams([name])
    except (lc.UnsupportedError, lc.PermissionDeniedError):
        return None
    return found.get(name, lc.StreamDescription(name))


async def query_leaders(client: lc.Client, info: StreamInfo) -> StreamInfo:
    """Refresh each partition's metadata from its leader, keeping the old data where that is not possible."""
    found = dict(info.partitions)

    async def ask(number: int) -> None:
        with suppress(lc.RpcError):
            found[number] = await client.partition(info.name, number)

    await visit_all(ask, [number for number, partition in info.partitions.items() if not partition.paused])
    return replace(info, partitions=found)

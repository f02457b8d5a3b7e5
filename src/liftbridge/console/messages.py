"""Reads a page of filtered messages from one partition or all, forwards or backwards.

Partitions are merged by time, and each contributes up to a page of messages. If a partition was not read to
its end, its unread messages may sort before messages from other partitions. The page therefore ends at the
last message read from that partition, and the next page continues from there.

A filter may have to scan many messages. After a few seconds the page returns what was found and how far the
scan got. Servers apply the filters that they support, and report their position even while nothing matches.

Invariants: a page is returned in bounded time, and long messages in it are truncated. Reading changes
nothing, so a paused partition is skipped and reported instead of being resumed. So is a partition that has no
leader or does not answer, which must not hide the messages of the others.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from operator import itemgetter

import anyio

from liftbridge import client as lc
from liftbridge.client import Message, Progress, StartPosition, StopPosition, Timestamp
from liftbridge.console.message_model import (
    PREVIEW_BYTES,
    MessageFilter,
    MessagePosition,
    message_document,
    uncovered_documents,
)
from liftbridge.console.responses import ApiError, to_api_error
from liftbridge.console.wording import counted
from liftbridge.util.concurrency import visit_all

READ_TIMEOUT = 4.0
MAX_CONCURRENT_READS = 64  # each receives up to a window of messages, even for a short page
MAX_PARTITIONS = 500
"""The maximum number of partitions that one query may read."""
NO_LEADER = "no server leads it, so its messages cannot be read now"


@dataclass(frozen=True)
class MessageQuery:
    """A request for one page of messages.

    Attributes:
        backward: return newer messages first.
        after: the position of the last message of the previous page. It overrides `start`.
        count: the page size.
        leaderless: the partitions that are not asked, because the client would wait for a leader.
    """

    stream: str
    partitions: Sequence[int]
    backward: bool = True
    start: StartPosition = "latest"
    after: MessagePosition | None = None
    count: int = 50
    filter: MessageFilter = field(default_factory=MessageFilter)
    leaderless: Collection[int] = ()

    def __post_init__(self) -> None:
        if self.backward and self.start == "latest_per_key":
            raise ApiError(400, "current values cannot be read backwards")

    def start_in(self, partition: int) -> StartPosition | None:
        """Return the start position in a partition, or None if the partition has nothing left to read."""
        after = self.after
        if after is None or self.start == "latest_per_key":  # `is_in_range` skips the earlier pages
            return self.start
        if partition == after.partition:
            offset = after.offset - 1 if self.backward else after.offset + 1
            return offset if offset >= 0 else None
        # Messages with equal timestamps are ordered by partition.
        return Timestamp(after.time + (partition < after.partition))

    def subscription(self, client: lc.Client, partition: int, start: StartPosition) -> lc.Subscription:
        """Subscribe from `start` to the partition's end (or beginning, if backward), with server filters."""
        stop: StopPosition = None if self.backward else "latest"
        only = self.filter.in_server()
        subscription = client.subscribe(
            self.stream, partition, start=start, stop=stop, reverse=self.backward, **only
        )
        subscription._checks_period = False
        return subscription

    async def uncovered(self, client: lc.Client, partitions: Sequence[int]) -> list[dict[str, object]]:
        """Return what some partitions lack since the start time. Only the first page says that."""
        if self.after is not None or self.backward:
            return []
        return uncovered_documents(await client._report_uncovered(self.stream, partitions, self.start, None))

    def check_partitions(self) -> None:
        """Raise ApiError if the query has too many partitions."""
        if len(self.partitions) > MAX_PARTITIONS:
            raise ApiError(
                400,
                f"{len(self.partitions):,} partitions cannot be read together; the limit is {MAX_PARTITIONS}",
                "Choose one partition.",
            )

    def is_in_range(self, place: MessagePosition) -> bool:
        """Return whether a message position belongs to this page or a later one.

        A subscription that starts at a time may also deliver messages that belong to an earlier page.
        """
        if self.after is not None:
            return place < self.after if self.backward else place > self.after
        if isinstance(self.start, Timestamp):
            return (
                place.time < self.start.nanoseconds if self.backward else place.time >= self.start.nanoseconds
            )
        return True


@dataclass
class _PartitionScanState:
    """The progress and results of reading one partition."""

    found: list[tuple[MessagePosition, dict[str, object]]] = field(default_factory=list)
    last: MessagePosition | None = None
    """The position of the last message read, or None before the first."""
    complete: bool = False
    """Whether the partition was read to its end."""
    scanned: int = 0
    problem: str = ""


async def browse(client: lc.Client, query: MessageQuery) -> dict[str, object]:
    """Read a page of messages. Raises ApiError for too many partitions or an unreadable single partition."""
    query.check_partitions()
    parts = {
        number: _PartitionScanState(complete=query.start_in(number) is None) for number in query.partitions
    }
    with anyio.move_on_after(READ_TIMEOUT):
        await visit_all(
            lambda number: _read(client, query, number, parts[number]), parts, MAX_CONCURRENT_READS
        )
    late = _give_up_on_silent(parts.values())
    page = _merged(query, parts) | {"late": late}
    readable = [number for number, part in parts.items() if not part.problem]
    return page | {"uncovered": await query.uncovered(client, readable)}


def _give_up_on_silent(parts: Collection[_PartitionScanState]) -> int:
    """Report and count the partitions that have not answered at all. Raises ApiError if none has."""
    silent = [part for part in parts if part.last is None and not part.complete]
    if len(silent) == len(parts) > 0:
        raise ApiError(
            504,
            f"{counted(len(silent), 'partition')} did not answer in time",
            "Check the overview, or try again.",
        )
    for part in silent:
        part.problem = "it did not answer in time, so its messages are left out"
        part.complete = True
    return len(silent)


async def _read(client: lc.Client, query: MessageQuery, number: int, part: _PartitionScanState) -> None:
    if (start := query.start_in(number)) is None:
        return
    if number in query.leaderless:
        part.problem, part.complete = NO_LEADER, True
        return
    try:
        async with query.subscription(client, number, start) as subscription:
            while progress := await subscription.progress():
                if _take(query, part, progress):
                    return
    except lc.LiftbridgeError as error:
        part.problem = str(to_api_error(error))
    part.complete = True


def _take(query: MessageQuery, part: _PartitionScanState, progress: Progress) -> bool:
    """Collect the matching messages, and return whether the partition has filled a page."""
    for message in progress.messages:
        part.scanned += 1
        place = _advance(query, part, MessagePosition(message.timestamp, message.partition, message.offset))
        if query.is_in_range(place) and query.filter.matches(message):
            part.found.append((place, message_document(message, PREVIEW_BYTES)))
            if len(part.found) >= query.count:
                return True
    if progress.skipped:
        part.scanned += progress.skipped
        if progress.timestamp:
            _advance(query, part, MessagePosition(progress.timestamp, progress.partition, progress.offset))
    return False


def _advance(query: MessageQuery, part: _PartitionScanState, place: MessagePosition) -> MessagePosition:
    """Record that a partition was read up to `place`, and return the position to sort the message by."""
    # Clamp the time so that a partition stays in offset order even if a server's clock went backwards.
    if part.last is not None:
        time = (min if query.backward else max)(place.time, part.last.time)
        place = MessagePosition(time, place.partition, place.offset)
    part.last = place
    return place


def _merged(query: MessageQuery, parts: dict[int, _PartitionScanState]) -> dict[str, object]:
    problems = {number: part.problem for number, part in parts.items() if part.problem}
    if problems and len(problems) == len(parts) == 1:
        raise ApiError(409, *problems.values())
    open_ends = [part.last for part in parts.values() if part.last is not None and not part.complete]
    found = (each for part in parts.values() for each in part.found)
    every = sorted(found, key=itemgetter(0), reverse=query.backward)
    document: dict[str, object] = {
        "scanned": sum(part.scanned for part in parts.values()),
        "problems": [{"partition": number, "text": text} for number, text in sorted(problems.items())],
    }
    horizon = (max if query.backward else min)(open_ends, default=None)
    if query.start == "latest_per_key" and horizon is not None and not query.is_in_range(horizon):
        text = "the stream has too many keys to search further"
        raise ApiError(504, text, "Filter by key or subject, choose one partition, or export the matches.")
    if horizon is not None:
        every = [each for each in every if (each[0] >= horizon if query.backward else each[0] <= horizon)]
    shown = every[: query.count]
    after = shown[-1][0] if len(every) > len(shown) else horizon
    return document | {
        "messages": [each for _, each in shown],
        "behind": None if after is None else str(after),
        "searched": after is not None and len(shown) < query.count,
    }


async def read_message(client: lc.Client, stream: str, partition: int, offset: int) -> Message:
    """Read the message at `offset`, or the next one if it no longer exists. Raises ApiError."""
    try:
        info = await client.partition(stream, partition)
    except lc.NotFoundError:
        raise
    except lc.RpcError as error:
        known = to_api_error(error)
        raise ApiError(
            known.status, str(known), "If it is paused, resume it to read its messages."
        ) from error
    if offset > info.high_watermark:
        text = f"partition {partition} of stream {stream!r} has no message {offset} yet"
        raise ApiError(
            404, text, f"Its last one is {info.high_watermark}." if info.high_watermark >= 0 else ""
        )
    with anyio.move_on_after(READ_TIMEOUT):
        async with client.subscribe(stream, partition, start=offset, stop=info.high_watermark) as messages:
            async for message in messages:
                return message
        raise ApiError(404, f"message {offset} is gone", "Retention, compaction or a purge has removed it.")
    raise ApiError(504, f"partition {partition} of stream {stream!r} did not answer in time", "Try again.")

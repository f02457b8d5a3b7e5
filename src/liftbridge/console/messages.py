"""Reads messages of one partition or all, forwards or backwards, with a filter.

Several partitions are merged by time. Each gives as many messages as a page has. One that was not read to its
end may have more behind its last one, so the page ends there: what lies behind comes with the next page.

A filter may have to read much. After a few seconds the page has what was found, and says how far that is.
Servers check what they can, and report their position while nothing passes.

Invariants: a page ends in bounded time, and keeps only the beginnings of long messages. Reading changes
nothing, so a paused partition is left out and named.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from operator import itemgetter

import anyio

from liftbridge import client as lc
from liftbridge.client import Message, Progress, StartPosition, StopPosition, Timestamp
from liftbridge.console.answers import RefusedError, explained
from liftbridge.console.shown import PREVIEW, Filter, Place, message_document

SECONDS = 4.0
AT_A_TIME = 16
MAX_PARTITIONS = 500
"""That are read together."""


@dataclass(frozen=True)
class Wanted:
    """What a page is to show.

    Attributes:
        partitions: which ones.
        backward: newer messages first.
        start: where to begin: `earliest`, `latest`, an offset or a time.
        behind: instead of `start`, the place of the last message that was shown.
        count: messages of a page.
        filter: which messages.
    """

    stream: str
    partitions: Sequence[int]
    backward: bool = True
    start: StartPosition = "latest"
    behind: Place | None = None
    count: int = 50
    filter: Filter = field(default_factory=Filter)

    def start_in(self, partition: int) -> StartPosition | None:
        """Where a partition begins; None when nothing is left of it."""
        behind = self.behind
        if behind is None:
            return self.start
        if partition == behind.partition:
            offset = behind.offset - 1 if self.backward else behind.offset + 1
            return offset if offset >= 0 else None
        # Messages of the same time are in the order of their partitions.
        return Timestamp(behind.time + (partition < behind.partition))

    def subscription(self, client: lc.Client, partition: int, start: StartPosition) -> lc.Subscription:
        """Reads a partition to one of its ends. Its server applies what it can of the filter."""
        stop: StopPosition = None if self.backward else "latest"
        only = self.filter.in_server()
        return client.subscribe(self.stream, partition, start=start, stop=stop, reverse=self.backward, **only)

    def check_partitions(self) -> None:
        """Raise RefusedError if they are too many."""
        if len(self.partitions) > MAX_PARTITIONS:
            raise RefusedError(
                400,
                f"{len(self.partitions):,} partitions cannot be read together; {MAX_PARTITIONS} are the most",
                "Choose one partition.",
            )

    def is_behind(self, place: Place) -> bool:
        """Whether a message belongs to this page or a later one: a search by time may begin too early."""
        if self.behind is not None:
            return place < self.behind if self.backward else place > self.behind
        if isinstance(self.start, Timestamp):
            return (
                place.time < self.start.nanoseconds if self.backward else place.time >= self.start.nanoseconds
            )
        return True


@dataclass
class _Part:
    """What was read of a partition."""

    found: list[tuple[Place, dict[str, object]]] = field(default_factory=list)
    last: Place | None = None
    """Of the last message that was read; None before the first."""
    complete: bool = False
    """It was read to its end."""
    scanned: int = 0
    problem: str = ""


async def browse(client: lc.Client, wanted: Wanted) -> dict[str, object]:
    """Read a page. Raises RefusedError for too many partitions, or when the only one cannot be read."""
    wanted.check_partitions()
    parts = {number: _Part() for number in wanted.partitions}
    limit = anyio.CapacityLimiter(AT_A_TIME)
    async with anyio.create_task_group() as tasks:
        deadline = anyio.current_time() + SECONDS
        for number, part in parts.items():
            tasks.start_soon(_read, client, wanted, number, part, limit, deadline)
    return _merged(wanted, parts)


async def _read(
    client: lc.Client, wanted: Wanted, number: int, part: _Part, limit: anyio.CapacityLimiter, deadline: float
) -> None:
    start = wanted.start_in(number)
    if start is None:
        part.complete = True
        return
    subscription = wanted.subscription(client, number, start)
    with anyio.CancelScope(deadline=deadline):
        async with limit:
            try:
                async with subscription:
                    while progress := await subscription.progress():
                        if _take(wanted, part, progress):
                            return
                part.complete = True
            except (lc.InvalidArgumentError, lc.PartitionReadonlyError):
                part.complete = True  # nothing lies between its start and its end
            except lc.LiftbridgeError as error:
                part.problem = str(explained(error))
                part.complete = True


def _take(wanted: Wanted, part: _Part, progress: Progress) -> bool:
    """Keep what fits; returns whether that is enough."""
    for message in progress.messages:
        part.scanned += 1
        place = _move(wanted, part, Place(message.timestamp, message.partition, message.offset))
        if wanted.is_behind(place) and wanted.filter.lets(message):
            part.found.append((place, message_document(message, PREVIEW)))
            if len(part.found) >= wanted.count:
                return True
    if progress.skipped:
        part.scanned += progress.skipped
        if progress.timestamp:
            _move(wanted, part, Place(progress.timestamp, progress.partition, progress.offset))
    return False


def _move(wanted: Wanted, part: _Part, place: Place) -> Place:
    """Note that a partition was read up to a place. Returns the place in the order of the page."""
    # The clock of a server may have gone back. The order of a partition is that of its offsets.
    if part.last is not None:
        time = (min if wanted.backward else max)(place.time, part.last.time)
        place = Place(time, place.partition, place.offset)
    part.last = place
    return place


def _merged(wanted: Wanted, parts: dict[int, _Part]) -> dict[str, object]:
    problems = {number: part.problem for number, part in parts.items() if part.problem}
    if problems and len(problems) == len(parts) == 1:
        raise RefusedError(409, *problems.values())
    open_ends = [part.last for part in parts.values() if not part.complete]
    found = (each for part in parts.values() for each in part.found)
    every = sorted(found, key=itemgetter(0), reverse=wanted.backward)
    document: dict[str, object] = {
        "scanned": sum(part.scanned for part in parts.values()),
        "problems": [{"partition": number, "text": text} for number, text in sorted(problems.items())],
    }
    if None in open_ends:
        # A partition has not answered at all, so nothing is known to come first.
        late = sum(part.last is None and not part.complete for part in parts.values())
        raise RefusedError(
            504, f"{late} of {len(parts)} partitions did not answer in time", "Choose one partition."
        )
    known = [each for each in open_ends if each is not None]
    horizon = (max(known) if wanted.backward else min(known)) if known else None
    if horizon is not None:
        every = [each for each in every if (each[0] >= horizon if wanted.backward else each[0] <= horizon)]
    shown = every[: wanted.count]
    behind = shown[-1][0] if len(every) > len(shown) else horizon
    return document | {
        "messages": [each for _, each in shown],
        "behind": None if behind is None else str(behind),
        "searched": behind is not None and len(shown) < wanted.count,
    }


async def one(client: lc.Client, stream: str, partition: int, offset: int) -> Message:
    """Read the message with an offset, or the next one if that is gone. Raises RefusedError."""
    try:
        info = await client.partition(stream, partition)
    except lc.NotFoundError:
        raise
    except lc.RpcError as error:
        known = explained(error)
        raise RefusedError(
            known.status, str(known), "If it is paused, resume it to read its messages."
        ) from error
    if offset > info.high_watermark:
        text = f"partition {partition} of stream {stream!r} has no message {offset} yet"
        raise RefusedError(
            404, text, f"Its last one is {info.high_watermark}." if info.high_watermark >= 0 else ""
        )
    with anyio.move_on_after(SECONDS):
        async with client.subscribe(stream, partition, start=offset, stop=info.high_watermark) as messages:
            async for message in messages:
                return message
        raise RefusedError(
            404, f"message {offset} is gone", "Retention, compaction or a purge has removed it."
        )
    raise RefusedError(
        504, f"partition {partition} of stream {stream!r} did not answer in time", "Try again."
    )

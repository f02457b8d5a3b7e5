"""Plans the changes that remove messages from a stream, so that a person can confirm them.

The command line and the console show the same sentences, and both carry out only what they have shown:
- A purge removes the messages below the offsets of its plan, however many have arrived since.
- An edit sets a rule, which cannot be limited to offsets. It is planned again just before it is made, and
  refused if it would now remove noticeably more.

Tests: tests/cli/streams/test_cli_removal_questions.py, tests/console/test_console_plans.py.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, TypeAlias

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError
from liftbridge.admin.streams.readers import find_readers
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.util.concurrency import visit_all
from liftbridge.util.formatting import duration_text

PurgeLimit: TypeAlias = "int | datetime | lc.Timestamp | None"
"""The offset or time before which messages are purged, or None for all of them."""
_MAX_LISTED = 10
# The beginnings of the names of the settings that can remove messages.
_REMOVING = ("retention_", "compact_")


class PlanOutdatedError(CommandError):
    """A change was not made, because it would now do something else than the user has confirmed."""

    def __init__(self, what: str) -> None:
        self.cause = f"nothing was changed, because {what}"
        super().__init__(f"{self.cause}; repeat the command to see the new plan")


def has_outgrown(shown: int, now: int) -> bool:
    """Return whether a count that a user has confirmed no longer describes a change.

    A tenth more is accepted, because no count on a busy stream would otherwise last until it is confirmed.
    """
    return now > shown + shown // 10


@dataclass(frozen=True)
class Removal:
    """What a change would remove from a stream. The counts are upper bounds.

    Attributes:
        created: the creation time of the stream, which tells it from a later one of the same name.
        losses: what readers would lose, as a count for each sentence, which has `{}` in its place.
        remarks: further sentences, about what cannot be counted.
        is_uncertain: whether something may be lost that the counts do not include.
    """

    stream: str
    created: int
    messages: int
    losses: Mapping[str, int] = field(default_factory=dict)
    remarks: Sequence[str] = ()
    is_uncertain: bool = False

    @property
    def needs_consent(self) -> bool:
        return bool(self.messages or self.is_uncertain)

    def sentences(self) -> list[str]:
        """Describe the removal. The result is empty if nothing is lost."""
        if not self.needs_consent:
            return []
        found = []
        if self.messages:
            noun = "message" if self.messages == 1 else "messages"
            found.append(
                f"Up to {self.messages:,} {noun} of stream {self.stream!r} would be removed for good."
            )
        largest = sorted(self.losses.items(), key=lambda each: -each[1])
        found += [text.replace("{}", f"{count:,}", 1) for text, count in largest[:_MAX_LISTED]]
        if len(largest) > _MAX_LISTED:
            found.append(f"Of the other readers, {len(largest) - _MAX_LISTED:,} would lose messages too.")
        if self.stream.endswith(DEAD_LETTER_SUFFIX):
            found.append("The job of a removed dead letter can no longer be listed or retried.")
        return [*found, *self.remarks]

    def covers(self, now: Removal) -> bool:
        """Return whether somebody who has confirmed this removal has also confirmed `now`.

        Consent to a loss that could not be counted does not extend to growth in what was counted.
        """
        return not (
            now.created != self.created
            or (now.is_uncertain and not self.is_uncertain)
            or has_outgrown(self.messages, now.messages)
            or any(has_outgrown(self.losses.get(text, 0), count) for text, count in now.losses.items())
        )


@dataclass(frozen=True)
class PurgePlan:
    """A purge whose limit has been converted to offsets."""

    partitions: tuple[lc.PurgedPartition, ...]
    removal: Removal

    async def carry_out(self, client: lc.Client) -> None:
        """Remove the planned messages and no others. Raises PlanOutdatedError."""
        name = self.removal.stream
        await check_same_stream(client, name, self.removal.created)
        offsets = {each.partition: each.first_offset for each in self.partitions if each.removed}
        await client.cluster.purge_stream(name, before_offset=offsets)


async def purge_before(
    client: lc.Client, name: str, before: PurgeLimit, partitions: Sequence[int], *, dry_run: bool
) -> tuple[lc.PurgedPartition, ...]:
    """Purge a stream without a plan, or only return what that would remove."""
    return await client.cluster.purge_stream(
        name,
        before_offset=before if isinstance(before, int) else None,
        before_time=None if isinstance(before, int) else before,
        everything=before is None,
        partitions=partitions,
        dry_run=dry_run,
    )


async def plan_purge(
    client: lc.Client, name: str, before: PurgeLimit, partitions: Sequence[int]
) -> PurgePlan:
    """Return what a purge would remove."""
    created = await creation_time(client, name)
    purged = await purge_before(client, name, before, partitions, dry_run=True)
    parts = [lc.PlannedRemoval(each.partition, each.first_offset, each.removed) for each in purged]
    return PurgePlan(purged, await _with_readers(client, name, created, parts))


async def plan_edit(
    client: lc.Client, name: str, settings: Mapping[str, Any], reset: Collection[str]
) -> Removal:
    """Return what an edit of a stream's settings would remove."""
    if not any(each.startswith(_REMOVING) for each in (*settings, *reset)):
        return Removal(name, 0, 0)
    created = await creation_time(client, name)
    try:
        plan = await client.cluster.plan_stream_edit(name, settings, reset=reset)
    except lc.UnsupportedError:
        text = "This edit may remove messages for good, and the server is too old to count them."
        return Removal(name, created, 0, remarks=[text], is_uncertain=True)
    doubts = [
        f"{text[0].upper()}{text[1:]}."
        for text in await lost_delayed_jobs(client, name, plan.retention_max_age)
    ]
    if created and any(each.startswith(_REMOVING) for each in reset) and (await client.stream(name)).mirror:
        doubts.append(f"Mirror {name!r} would adopt its source's limits, which may remove messages for good.")
    if plan.uncounted:
        numbers = ", ".join(map(str, plan.uncounted[:_MAX_LISTED])) + ", ..." * (
            len(plan.uncounted) > _MAX_LISTED
        )
        doubts.append(
            f"Messages may be removed for good from partitions that are paused or do not answer, and could "
            f"not be counted: {numbers}."
        )
    return await _with_readers(client, name, created, plan.partitions, doubts)


async def check_edit(
    client: lc.Client, shown: Removal, settings: Mapping[str, Any], reset: Collection[str]
) -> None:
    """Raise PlanOutdatedError if an edit would now remove more than was shown."""
    if not shown.covers(await plan_edit(client, shown.stream, settings, reset)):
        raise PlanOutdatedError("the edit would now remove more than was shown")


async def lost_delayed_jobs(client: lc.Client, name: str, retention: timedelta | None) -> list[str]:
    """Describe each queue whose delayed jobs an age limit would remove before they are due."""
    if retention:
        with suppress(lc.RpcError):  # the server may not support queues, or the client may lack permission
            return [
                f"queue {queue.group!r} has jobs with a delay of {duration_text(delay)}, and this retention "
                "removes them before they are due; raise --retention-max-age to keep them"
                for queue in await client.cluster.queues(name)
                if (delay := timedelta(seconds=queue.longest_delay)) > retention
            ]
    return []


async def creation_time(client: lc.Client, name: str) -> int:
    """Return when a stream was created, or 0 if the client may not know. Raises NotFoundError."""
    try:
        return (await client.stream(name)).creation_timestamp
    except lc.PermissionDeniedError:
        return 0


async def check_same_stream(client: lc.Client, name: str, created: int) -> None:
    """Raise PlanOutdatedError if the name now belongs to another stream."""
    if await creation_time(client, name) != created:
        raise PlanOutdatedError(f"stream {name!r} was deleted and created again")


async def _with_readers(
    client: lc.Client, name: str, created: int, parts: Sequence[lc.PlannedRemoval], doubts: Sequence[str] = ()
) -> Removal:
    """Add up the removals of partitions, and find the readers that have not handled these messages."""
    by_partition = {each.partition: each for each in parts if each.removed or each.compacted}
    messages = sum(each.removed + each.compacted for each in parts)
    readers = await find_readers(client, name) if messages else lc.StreamReaders()
    positions = {f"group {group!r}": each.positions for group, each in readers.groups.items()}
    positions |= {f"cursor {cursor!r}": each for cursor, each in readers.cursors.items()}
    losses = {
        f"Up to {{}} of them are unread by {reader}.": sum(
            _unread(at, by_partition[at.partition]) for at in every if at.partition in by_partition
        )
        for reader, every in positions.items()
    }
    busy = [each for each in readers.queues if each.partition in by_partition and each.lag != 0]
    counts = await visit_all(lambda each: _unfinished(client, name, each, by_partition[each.partition]), busy)
    for queue, count in zip(busy, counts, strict=True):
        text = f"Up to {{}} of them are unfinished jobs of queue {queue.group!r}."
        losses[text] = losses.get(text, 0) + count
    unknown = [f"Other readers may lose messages too: {text}." for text in readers.incomplete[:1]]
    losses = {text: count for text, count in losses.items() if count}
    return Removal(name, created, messages, losses, [*doubts, *unknown], is_uncertain=bool(doubts))


def _unread(at: lc.ConsumerPosition, part: lc.PlannedRemoval) -> int:
    following = 0 if at.position is None else at.position + 1
    oldest = min(part.removed, max(0, part.first_offset - following))
    if at.end is None:
        return oldest + part.compacted
    return oldest + min(part.compacted, max(0, at.end + 1 - max(following, part.first_offset)))


async def _unfinished(client: lc.Client, name: str, queue: lc.QueueReader, part: lc.PlannedRemoval) -> int:
    oldest = part.removed
    if oldest:
        with suppress(lc.RpcError):  # without the permission to ask, any of the messages may be a job
            (position,) = await client.cluster.seek_queue(
                name, queue.group, part.first_offset, partitions=[part.partition], dry_run=True
            )
            oldest = position.dropped
    most = oldest + part.compacted
    return most if queue.lag is None else min(most, queue.lag)

"""Reads subscriptions in batches, treating the end of a read-only partition as a normal end."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.util.concurrency import visit_all

if TYPE_CHECKING:
    from liftbridge.client import Message, StreamInfo


@dataclass(frozen=True)
class LastNStartPosition:
    """A start position that selects the newest `count` messages."""

    count: int


def is_time(position: object) -> bool:
    return isinstance(position, datetime) or (
        not isinstance(position, (str, int, LastNStartPosition, type(None)))
        and isinstance(position, lc.Timestamp)
    )


async def newest_offsets(client: lc.Client, info: StreamInfo, partitions: Sequence[int]) -> dict[int, int]:
    """Return each partition's newest offset, or -1 if empty. Raises RpcError if a leader is down."""

    async def newest_offset(number: int) -> int:
        partition = info.partitions[number]
        # Ask the partition's leader. If the partition is paused or the client lacks permission for that call,
        # use the offset in the stream's metadata.
        with suppress(lc.PermissionDeniedError):
            if not partition.paused:
                partition = await client.partition(info.name, number)
        return partition.newest_offset

    # The subscription will report a missing partition.
    numbers = [number for number in partitions if number in info.partitions]
    return dict(zip(numbers, await visit_all(newest_offset, numbers), strict=True))


async def resume_partitions(client: lc.Client, stream: str, partitions: Sequence[int]) -> None:
    """Resume paused partitions. A subscription can do that without publishing a message."""

    async def resume(number: int) -> None:
        async with client.subscribe(stream, number, start="new", resume=True):
            pass

    await visit_all(resume, partitions)


async def batches(
    subscription: lc.Subscription, live: list[lc.Subscription]
) -> AsyncGenerator[list[Message], None]:
    """Yield a subscription's messages in batches. The subscription is in the list `live` while it is open."""
    async with aclosing(progress_steps(subscription, live)) as steps:
        async for step in steps:
            if step.messages:
                yield step.messages


async def progress_steps(
    subscription: lc.Subscription, live: list[lc.Subscription]
) -> AsyncGenerator[lc.Progress, None]:
    """Like `batches`, but yield `Progress` objects, which have no messages if a filter skipped them all."""
    with suppress(lc.PartitionReadonlyError):
        async with subscription:
            live.append(subscription)
            try:
                while step := await subscription.progress():
                    yield step
            finally:
                live.remove(subscription)

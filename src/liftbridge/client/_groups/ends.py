"""The offsets at which a group member stops reading if it has `stop="latest"`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._subscribe.subscription import leader_info
from liftbridge.client.errors import NotFoundError
from liftbridge.client.values import names_of
from liftbridge.util.concurrency import visit_all

PartitionEnd = int | Literal["latest"]
"""The last offset to read, or -1 if there is none. "latest" leaves it to the subscription to find out."""


@dataclass(frozen=True)
class StreamEnds:
    """Where the partitions of a stream ended at some moment."""

    created: int
    by_partition: Mapping[int, PartitionEnd]

    def of(self, partition: int, created: int) -> PartitionEnd:
        """Return the end of a partition. One that was added since, or of a recreated stream, was empty."""
        return self.by_partition.get(partition, -1) if created == self.created else -1


async def fetch_ends(router: RpcRouter, streams: Sequence[str], timeout: float) -> dict[str, StreamEnds]:
    """Ask the leaders for the current end of each partition, and return them by stream. Raises RpcError."""
    names = list(names_of(streams))
    ends = await visit_all(lambda name: _fetch_stream_ends(router, name, timeout), names)
    return dict(zip(names, ends, strict=True))


async def _fetch_stream_ends(router: RpcRouter, stream: str, timeout: float) -> StreamEnds:
    router.forget(stream)
    try:
        info = await router.stream(stream)
    except NotFoundError:
        if stream.endswith("*"):
            raise ValueError(f'stop="latest" needs names of streams, not the pattern {stream!r}') from None
        raise

    async def end_of(number: int) -> PartitionEnd:
        if info.partitions[number].paused:
            return "latest"  # it has no leader to ask, but does not grow until it is resumed
        return await fetch_end(router, stream, number, timeout)

    ends = dict(zip(info.partitions, await visit_all(end_of, info.partitions), strict=True))
    return StreamEnds(info.creation_timestamp, ends)


async def fetch_end(router: RpcRouter, stream: str, partition: int, timeout: float) -> int:
    """Return the last offset that a partition has used, even if that message is gone. Raises RpcError."""
    info = await leader_info(router, stream, partition, timeout)
    return max(info.newest_offset, info.high_watermark)

"""`Cluster.delete_message`, which erases messages from all replicas.

Invariant: a retried call erases nothing more than the first, and never touches a recreated stream.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import anyio

from liftbridge.client._cluster.calls import ClusterMixinBase, dataclass_of
from liftbridge.proto import cluster_pb2
from liftbridge.util.quantities import INT64_MAX


@dataclass(frozen=True, slots=True)
class PendingErasure:
    """A replica that may still have erased messages on disk. It erases them as soon as it can."""

    broker: str
    reason: str
    working: bool
    """Whether the replica is erasing the messages right now."""


@dataclass(frozen=True, slots=True)
class Erasure:
    """The result of `Cluster.delete_message`. Subscribers no longer receive the messages."""

    partition: int
    offsets: tuple[int, ...]
    empty: tuple[int, ...]
    """The requested offsets that already had no message."""
    erased_on: tuple[str, ...]
    """The servers that no longer have any of the messages on disk."""
    pending: tuple[PendingErasure, ...]
    """The replicas that have not finished erasing."""

    @property
    def complete(self) -> bool:
        """Whether the messages are gone from the files of all replicas."""
        return not self.pending


class ClusterErasureMixin(ClusterMixinBase):
    """The erasure method of `Cluster`."""

    async def delete_message(
        self,
        stream: str,
        offset: int | Iterable[int],
        *,
        partition: int | None = None,
        wait: float = 60.0,
        timeout: float | None = None,
    ) -> Erasure:
        """Erase a message from the files of all replicas, leaving its offset empty.

        Each replica rewrites the segment that contains the message. A replica that is down does so when it
        returns. Call this method again to check whether it has.

        Args:
            offset: The offset of the message, or up to 1000 offsets, which is faster than separate calls.
            partition: The partition. Optional if the stream has only one.
            wait: Seconds to wait for replicas that are still erasing.
            timeout: Seconds for each of the underlying calls.

        Raises:
            ValueError: An offset is negative or too large.
            NotFoundError: The stream or partition does not exist, or an offset is not committed yet.
            InvalidArgumentError: `partition` is required, or there are too many offsets.
            RpcError: With FAILED_PRECONDITION, if the leader is unreachable or a server is too old.
        """
        if isinstance(offset, str | bytes | bool):
            raise TypeError(f"an offset must be an integer, not {offset!r}")
        offsets = sorted(set(offset)) if isinstance(offset, Iterable) else [offset]
        if offsets and not 0 <= offsets[0] <= offsets[-1] < INT64_MAX:
            raise ValueError(f"offsets must be between 0 and {INT64_MAX - 1}")
        request = cluster_pb2.DeleteMessagesRequest(stream=stream, partition=partition, offsets=offsets)
        deadline = anyio.current_time() + wait
        first = last = await self._call("DeleteMessages", request, timeout)
        request.stream_id, request.partition = first.stream_id, first.partition
        # No delay is needed here, because the server waits for the replicas before it responds.
        while any(each.working for each in last.pending) and anyio.current_time() < deadline:
            last = await self._call("DeleteMessages", request, timeout)
        pending = tuple(dataclass_of(PendingErasure, each) for each in last.pending)
        return Erasure(first.partition, tuple(offsets), tuple(first.empty), tuple(last.erased_on), pending)

"""`Cluster.delete_message` and `Cluster.erase_key`, which erase messages from all replicas.

Invariant: waiting for the replicas erases nothing more, and never touches a recreated stream.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import anyio

from liftbridge.client._cluster.calls import ClusterMixinBase, dataclass_of
from liftbridge.client._cluster.streams import contents_of
from liftbridge.client.errors import (
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
)
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.util.concurrency import MAX_CONCURRENT_VISITS, visit_all
from liftbridge.util.quantities import INT64_MAX

# A search may read its whole partition, and concurrent searches share the disks. Beyond this size, they could
# make each other miss the timeout that each would keep by itself.
_MAX_BYTES_SEARCHED_TOGETHER = 256 << 20


@dataclass(frozen=True, slots=True)
class PendingErasure:
    """A replica that may still have erased messages on disk. It erases them as soon as it can.

    The messages may also be their dead letters.
    """

    broker: str
    reason: str
    working: bool
    """Whether the replica is erasing the messages right now."""
    needs_repeat: bool = False
    """Whether the erasure has not reached the dead letters, so that only another call erases them."""


@dataclass(frozen=True, slots=True)
class Erasure:
    """The result of an erasure in one partition. Subscribers no longer receive the messages."""

    partition: int
    offsets: tuple[int, ...]
    """The erased offsets. Of a key, only the newest 1000 are listed."""
    empty: tuple[int, ...]
    """The requested offsets that already had no message."""
    erased_on: tuple[str, ...]
    """The servers that no longer have any of the messages on disk."""
    pending: tuple[PendingErasure, ...]
    """The replicas that have not finished erasing."""
    recorded: bool = True
    """Whether backups and mirrors will also erase messages that no replica had any more. For a key, that
    needs room in the cluster's record of erased keys."""
    dead_letters: tuple[int, ...] | None = None
    """The offsets of the copies that this call has found in `<stream>.dead`. None without such a stream."""
    older_dead_letters: tuple[int, ...] = ()
    """The dead letters that were kept because they may be from a deleted stream of the same name."""

    @property
    def complete(self) -> bool:
        """Whether the messages and their dead letters are gone from the files of all replicas."""
        return not self.pending


class ClusterErasureMixin(ClusterMixinBase):
    """The erasure methods of `Cluster`."""

    async def delete_message(
        self,
        stream: str,
        offset: int | Iterable[int],
        *,
        partition: int | None = None,
        wait: float = 60.0,
        timeout: float | None = None,
    ) -> Erasure:
        """Erase a message and its dead letters from the files of all replicas, leaving its offset empty.

        Each replica rewrites the segment that contains the message. A replica that is down does so when it
        returns. Call this method again to check whether it has. In a compacted stream, the newest message of
        a key takes along the ones that it has superseded.

        Args:
            offset: The offset of the message, or up to 1000 offsets, which is faster than separate calls.
            partition: The partition. Optional if the stream has only one.
            wait: Seconds to wait for replicas that are still erasing.
            timeout: Seconds for each of the underlying calls.

        Raises:
            ValueError: An offset is negative or too large.
            NotFoundError: The stream or partition does not exist, or an offset is not committed yet.
            InvalidArgumentError: `partition` is required, or there are too many offsets.
            RpcError: With FAILED_PRECONDITION, if the leader is unreachable.
        """
        if isinstance(offset, str | bytes | bool):
            raise TypeError(f"an offset must be an integer, not {offset!r}")
        offsets = sorted(set(offset)) if isinstance(offset, Iterable) else [offset]
        if offsets and not 0 <= offsets[0] <= offsets[-1] < INT64_MAX:
            raise ValueError(f"offsets must be between 0 and {INT64_MAX - 1}")
        request = cluster_pb2.DeleteMessagesRequest(stream=stream, partition=partition, offsets=offsets)
        deadline = anyio.current_time() + wait
        first = await self._call("DeleteMessages", request, timeout)
        return await self._wait_erased(stream, offsets, first, deadline, timeout)

    async def erase_key(
        self, stream: str, key: bytes, *, wait: float = 60.0, timeout: float | None = None
    ) -> list[Erasure]:
        """Erase all messages that a key has had so far, including superseded, expired and purged ones.

        Their dead letters are erased too. Returns a result for each partition that can have the key. Call
        this method again until all are complete. Subscribers are not told, so publish a tombstone first if
        they keep the key's value.

        Args:
            wait: Seconds to wait for replicas that are still erasing.
            timeout: Seconds for each of the underlying calls, which may have to search a whole partition.
                The default is at least `wait`.

        Raises:
            ValueError: The key is empty.
            NotFoundError: The stream does not exist.
            RpcError: With FAILED_PRECONDITION, if a leader is unreachable.
        """
        if not key:
            raise ValueError("the key to erase must not be empty")
        timeout = timeout or max(wait, self._options.timeout)
        deadline = anyio.current_time() + wait
        stream_id, sizes = await self._partitions_to_search(stream, timeout)

        async def erase(partition: int | None) -> cluster_pb2.DeleteMessagesResponse:
            request = cluster_pb2.DeleteMessagesRequest(
                stream=stream, stream_id=stream_id, partition=partition, key=key
            )
            response: cluster_pb2.DeleteMessagesResponse = await self._call(
                "DeleteMessages", request, timeout
            )
            return response

        async def wait_erased(first: cluster_pb2.DeleteMessagesResponse) -> Erasure:
            erasure = await self._wait_erased(stream, first.offsets, first, deadline, timeout)
            return replace(erasure, recorded=first.key_recorded)

        # The server has the last word on which partitions can have the key.
        responses = []
        numbers: Sequence[int | None] = _searched_together(sizes, 0) if sizes else [None]
        while True:
            # A call that is cancelled may erase anyway, and the audit log could not say whether it has.
            responses += await visit_all(erase, numbers, keep_going=True)
            if not responses[-1].next_partition:
                return await visit_all(wait_erased, responses)
            stream_id = responses[-1].stream_id
            numbers = _searched_together(sizes, responses[-1].next_partition)

    async def _partitions_to_search(self, stream: str, timeout: float) -> tuple[str, dict[int, int]]:
        """Return the UUID of a stream and the known sizes of its partitions, if a key can be in several."""
        # Without this knowledge, the partitions are searched one at a time, which reports any lasting error.
        with suppress(NotFoundError, PermissionDeniedError, InvalidArgumentError):
            info = await self._router.stream(stream, timeout)
            if len(info.partitions) > 1 and not info.keyed:
                request = cluster_pb2.DescribeStreamsRequest(streams=[stream], omit_oldest_time=True)
                found = contents_of(await self._call("DescribeStreams", request, timeout))
                sizes = {
                    number: each.size_bytes
                    for (_, number), each in found.items()
                    if each.size_bytes is not None
                }
                stream_id = max((each.stream_id for each in found.values()), default="")
                return stream_id, sizes if stream_id else {}
        return "", {}

    async def _wait_erased(
        self,
        stream: str,
        offsets: Sequence[int],
        first: cluster_pb2.DeleteMessagesResponse,
        deadline: float,
        timeout: float | None,
    ) -> Erasure:
        # Offsets would make the server search the dead letters again. Without any, it reports on all
        # erasures of the partition and of the dead letters.
        asked = () if first.dead_letters.stream else offsets
        request = cluster_pb2.DeleteMessagesRequest(
            stream=stream, stream_id=first.stream_id, partition=first.partition, offsets=asked
        )
        last = first
        # No delay is needed here, because the server waits for the replicas before it responds.
        while any(each.working for each in last.pending) and anyio.current_time() < deadline:
            last = await self._call("DeleteMessages", request, timeout)
        pending = tuple(dataclass_of(PendingErasure, each) for each in last.pending)
        if not first.HasField("dead_letters") or not last.HasField("dead_letters"):
            pending += await self._unreached_letters(stream, timeout)
        letters = first.dead_letters
        return Erasure(
            first.partition,
            tuple(offsets),
            tuple(first.empty),
            tuple(last.erased_on),
            pending,
            dead_letters=tuple(letters.offsets) if letters.stream else None,
            older_dead_letters=tuple(letters.older),
        )

    async def _unreached_letters(self, stream: str, timeout: float | None) -> tuple[PendingErasure, ...]:
        """Return an entry for the dead letters of a stream, which servers of 0.9.0 do not erase."""
        dead = stream + DEAD_LETTER_SUFFIX
        self._router.forget(dead)
        try:
            broker = (await self._router.stream(dead, timeout or self._options.timeout)).partitions[0].leader
        except (NotFoundError, InvalidArgumentError):
            return ()
        except PermissionDeniedError:
            broker = ""
        reason = (
            f"the dead letters in stream {dead!r} may have copies: the server that was asked runs an older "
            "release, so upgrade it or ask another one"
        )
        return (PendingErasure(broker, reason, working=False, needs_repeat=True),)


def _searched_together(sizes: Mapping[int, int], first: int) -> range:
    """Return the partitions from `first` on to search concurrently. An unknown size counts as large."""
    end = first + 1
    total = sizes.get(first, math.inf)
    while end - first < MAX_CONCURRENT_VISITS:
        if (total := total + sizes.get(end, math.inf)) > _MAX_BYTES_SEARCHED_TOGETHER:
            break
        end += 1
    return range(first, end)

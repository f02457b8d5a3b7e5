"""The call of `client.cluster` that erases messages.

Invariant: a repeated call erases nothing more than the first, and never in a later stream of the same name.

Tests: tests/system/server/test_server_erasures.py.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import anyio

from liftbridge.client._cluster.calls import OperatorCalls, value_of
from liftbridge.proto import cluster_pb2
from liftbridge.util.quantities import INT64_MAX


@dataclass(frozen=True, slots=True)
class PendingErasure:
    """A replica whose files may still have erased messages. It erases them as soon as it can."""

    broker: str
    reason: str
    working: bool
    """Whether it is erasing them now."""


@dataclass(frozen=True, slots=True)
class Erasure:
    """The result of `delete_message`. No subscriber gets the messages any more."""

    partition: int
    offsets: tuple[int, ...]
    empty: tuple[int, ...]
    """Those of the offsets that had no message before the call."""
    erased_on: tuple[str, ...]
    """The servers whose files have none of the messages."""
    pending: tuple[PendingErasure, ...]
    """The other replicas."""

    @property
    def complete(self) -> bool:
        """Whether the messages are in no file of any replica."""
        return not self.pending


class ErasureCalls(OperatorCalls):
    """The rest of `client.cluster` is in `cluster.py`."""

    async def delete_message(
        self,
        stream: str,
        offset: int | Iterable[int],
        *,
        partition: int | None = None,
        wait: float = 60.0,
        timeout: float | None = None,
    ) -> Erasure:
        """Erase a message from the files of all replicas. Its offset stays empty.

        Each replica writes the segment with the message again. A replica that is down does that when it
        returns. Call this again to learn whether it has.

        Args:
            stream: name of the stream.
            offset: of the message, or up to 1000 offsets. That is faster than a call for each.
            partition: may be left out if the stream has only one.
            wait: for how many seconds to wait for replicas that are at work.
            timeout: in seconds, for each of the calls that this takes.

        Raises:
            ValueError: an offset is negative or too large.
            NotFoundError: there is no such stream or partition, or an offset is not committed yet.
            InvalidArgumentError: the partition has to be named, or there are too many offsets.
            RpcError: FAILED_PRECONDITION if the leader cannot be asked, or a server is too old.
        """
        if isinstance(offset, str | bytes | bool):
            raise TypeError(f"an offset is a whole number, not {offset!r}")
        offsets = sorted(set(offset)) if isinstance(offset, Iterable) else [offset]
        if offsets and not 0 <= offsets[0] <= offsets[-1] < INT64_MAX:
            raise ValueError(f"offsets are between 0 and {INT64_MAX - 1}")
        request = cluster_pb2.DeleteMessagesRequest(stream=stream, partition=partition, offsets=offsets)
        deadline = anyio.current_time() + wait
        first = last = await self._call("DeleteMessages", request, timeout)
        request.stream_id, request.partition = first.stream_id, first.partition
        # The server waits for the replicas before it answers.
        while any(each.working for each in last.pending) and anyio.current_time() < deadline:
            last = await self._call("DeleteMessages", request, timeout)
        pending = tuple(value_of(PendingErasure, each) for each in last.pending)
        return Erasure(first.partition, tuple(offsets), tuple(first.empty), tuple(last.erased_on), pending)

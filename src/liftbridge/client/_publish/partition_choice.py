"""The choice of a partition for each message of a publisher that does not name one."""

from __future__ import annotations

from contextlib import suppress

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._publish.ignored_arguments import IgnoredArgumentWarner
from liftbridge.client._publish.partitioners import Partitioner, RoundRobin, by_key, is_offline, partition_for
from liftbridge.client.errors import RpcError
from liftbridge.client.values import StreamInfo
from liftbridge.protocol.keys import partition_of_key

_LEADERS_MAX_AGE = 2.0  # seconds


class PartitionChooser:
    """Applies the partitioner, or the rule of a keyed stream, without a metadata lookup for each message."""

    def __init__(
        self, router: RpcRouter, stream: str, partitioner: Partitioner | None, warnings: IgnoredArgumentWarner
    ) -> None:
        self._router = router
        self._stream = stream
        self._partitioner = partitioner
        self._warnings = warnings
        self._info: StreamInfo | None = None
        self.is_expired = True  # `refresh` has to precede `choose`
        self.skipped: set[int] = set()  # the offline partitions that round robin leaves out
        self._has_fetched_info = False

    def expire(self) -> None:
        """Look the stream up again for the next message."""
        self.is_expired = True

    async def refresh(self) -> None:
        """Look the stream up. Raises RpcError if the partitioner lacks the metadata."""
        await self._look_up_stream()
        self.is_expired = False

    def choose(self, key: bytes, value: bytes) -> int:
        """Return the partition of a message."""
        if self._partitioner is by_key and self._info is not None and isinstance(key, bytes):
            return partition_of_key(key, len(self._info.partitions))  # the usual case needs no checks
        return partition_for(self._info, key, value, self._partitioner)

    def update_skipped(self) -> None:
        """Update `skipped` from the cached metadata, without waiting."""
        if type(self._partitioner) is RoundRobin:
            info = self._router.streams.peek(self._stream, _LEADERS_MAX_AGE)
            partitions = info.partitions.values() if info else ()
            offline = {each.id for each in partitions if is_offline(each)}
            self.skipped = offline if len(offline) < len(partitions) else set()
            self.expire()

    async def _look_up_stream(self) -> None:
        if self._partitioner is not None:
            self._info = await self._router.stream(self._stream)
            return
        if not self._has_fetched_info:
            # The cache may not know yet that the stream is keyed. Messages that are refused for their
            # partition cannot be sent to another one, because later ones could have overtaken them.
            self._has_fetched_info = True
            with suppress(RpcError):  # the messages report it
                await self._router.metadata([self._stream])
        self._info = await self._router.streams.recent(self._stream) or self._info
        self._warnings.check_key(self._info)

"""The choice of a partition for each message of a publisher that does not name one."""

from __future__ import annotations

from contextlib import suppress

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._publish.ignored_arguments import IgnoredArgumentWarner
from liftbridge.client._publish.partitioners import Partitioner, partition_for
from liftbridge.client.errors import RpcError
from liftbridge.client.values import StreamInfo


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
        self._has_info = False
        self._has_fetched_info = False

    def expire(self) -> None:
        """Look the stream up again for the next message."""
        self._has_info = False

    async def choose(self, key: bytes, value: bytes) -> int:
        """Return the partition of a message. Raises RpcError if the partitioner lacks the metadata."""
        if not self._has_info:
            await self._look_up_stream()
            self._has_info = True
        return partition_for(self._info, key, value, self._partitioner)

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

"""Warnings, one for each stream, about arguments of a publish that do not have the expected effect.

Without a partition or partitioner, a message goes to partition 0, as in the official Go client. Kafka users
expect the key to choose the partition, which it does only in keyed streams. An expected offset is checked
only by streams that are set up for it.

Invariant: a check never fails a publish.
"""

from __future__ import annotations

import logging

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client.values import StreamInfo

logger = logging.getLogger("liftbridge.client")


class IgnoredArgumentWarner:
    """The checks that compare the arguments of a publish with the stream's metadata."""

    def __init__(self, router: RpcRouter) -> None:
        self._router = router
        self._warned_of_key: set[str] = set()
        self._warned_of_offset: set[str] = set()

    def check_key(self, info: StreamInfo | None) -> None:
        """Warn if a message with a key, but no partition or partitioner, leaves partitions unused."""
        if info and not info.keyed and len(info.partitions) > 1 and info.name not in self._warned_of_key:
            self._warned_of_key.add(info.name)
            logger.warning(
                "messages to stream %r have keys, but all go to partition 0 of %d. partitioner=by_key "
                "spreads them by key; partition=0 silences this warning",
                info.name,
                len(info.partitions),
            )

    async def check_expected_offset(self, stream: str) -> None:
        """Warn if a stream ignores expected offsets. This is awaited, so that short programs warn too."""
        info = await self._router.streams.current(stream)
        if info is not None and info.ignores_expected_offset and stream not in self._warned_of_offset:
            self._warned_of_offset.add(stream)
            logger.warning(
                "stream %r ignores the expected offset and stores messages at any offset, because it was "
                "created without optimistic_concurrency_control (--optimistic-concurrency-control)",
                stream,
            )

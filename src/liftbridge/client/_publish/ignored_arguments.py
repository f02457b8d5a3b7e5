"""Warnings, one for each stream, about arguments of a publish that do not have the expected effect.

Without a partition or partitioner, a message goes to partition 0, as in the official Go client. Kafka users
expect the key to choose the partition. An expected offset is checked only by streams that are set up for it.

Invariant: a check never fails a publish.
"""

from __future__ import annotations

import logging
import math

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client.options import Options

logger = logging.getLogger("liftbridge.client")


class IgnoredArgumentWarner:
    """The checks that compare the arguments of a publish with the stream's metadata."""

    def __init__(self, router: RpcRouter, options: Options) -> None:
        self._router = router
        self._interval = options.metadata_interval
        self._next_key_check: dict[str, float] = {}
        self._warned_of_offset: set[str] = set()

    def note_key(self, stream: str) -> None:
        """Note that a keyed message defaulted to partition 0, and check the partition count if due."""
        tasks = self._router.tasks
        if (now := tasks.now()) >= self._next_key_check.get(stream, -math.inf):
            tasks.check_loop()
            self._next_key_check[stream] = now + self._interval
            tasks.start_soon(self._check_key, stream)

    async def _check_key(self, stream: str) -> None:
        info = await self._router.streams.current(stream)
        if info is not None and len(info.partitions) > 1 and self._next_key_check[stream] != math.inf:
            self._next_key_check[stream] = math.inf
            logger.warning(
                "messages to stream %r have keys, but all go to partition 0 of %d. partitioner=by_key "
                "spreads them by key; partition=0 silences this warning",
                stream,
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

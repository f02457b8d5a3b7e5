"""Warns once for each stream whose messages have keys and all go to partition 0.

Without a partition or a partitioner, a message goes to partition 0, as in the official Go client. Users of
Kafka expect its key to choose the partition.

Invariant: no publish waits or fails because of this check, which runs in a task of its own.
"""

from __future__ import annotations

import logging
import math

from liftbridge.client._connections.routing import Router
from liftbridge.client.errors import LiftbridgeError
from liftbridge.client.options import Options

logger = logging.getLogger("liftbridge.client")


class KeyWarnings:
    """The checks of one client."""

    def __init__(self, router: Router, options: Options) -> None:
        self._router = router
        # Partitions may be added later. That is rare, and each stream costs a call.
        self._interval = 10 * options.metadata_interval
        self._next_check: dict[str, float] = {}

    def note(self, stream: str) -> None:
        """A message with a key goes to partition 0 by default."""
        tasks = self._router.tasks
        if (now := tasks.now()) >= self._next_check.get(stream, -math.inf):
            tasks.check_loop()
            self._next_check[stream] = now + self._interval
            tasks.start_soon(self._check, stream)

    async def _check(self, stream: str) -> None:
        try:
            info = (await self._router.metadata([stream])).streams.get(stream)
        except LiftbridgeError:  # the publish reports it
            return
        if info is not None and len(info.partitions) > 1 and self._next_check[stream] != math.inf:
            self._next_check[stream] = math.inf
            logger.warning(
                "messages to stream %r have keys, but all go to partition 0 of %d. partitioner=by_key "
                "spreads them by key; partition=0 says that this one is meant",
                stream,
                len(info.partitions),
            )

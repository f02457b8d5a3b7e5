"""A one-time warning for streams whose keyed messages all go to partition 0.

Without a partition or partitioner, a message goes to partition 0, as in the official Go client. Kafka users
expect the key to choose the partition.

Invariant: the check runs in a background task, so it never delays or fails a publish.
"""

from __future__ import annotations

import logging
import math

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client.errors import LiftbridgeError
from liftbridge.client.options import Options

logger = logging.getLogger("liftbridge.client")


class UnpartitionedKeyWarner:
    """A check that warns if keyed messages default to partition 0 of a stream with several partitions."""

    def __init__(self, router: RpcRouter, options: Options) -> None:
        self._router = router
        # Recheck only occasionally: partitions are rarely added, and each check costs a call.
        self._interval = 10 * options.metadata_interval
        self._next_check: dict[str, float] = {}

    def note(self, stream: str) -> None:
        """Note that a keyed message defaulted to partition 0, and check the partition count if due."""
        tasks = self._router.tasks
        if (now := tasks.now()) >= self._next_check.get(stream, -math.inf):
            tasks.check_loop()
            self._next_check[stream] = now + self._interval
            tasks.start_soon(self._check, stream)

    async def _check(self, stream: str) -> None:
        try:
            info = (await self._router.metadata([stream])).streams.get(stream)
        except LiftbridgeError:  # the publish itself reports the error
            return
        if info is not None and len(info.partitions) > 1 and self._next_check[stream] != math.inf:
            self._next_check[stream] = math.inf
            logger.warning(
                "messages to stream %r have keys, but all go to partition 0 of %d. partitioner=by_key "
                "spreads them by key; partition=0 silences this warning",
                stream,
                len(info.partitions),
            )

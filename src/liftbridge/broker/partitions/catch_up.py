"""Tracks how far the replicas of this server that are out of sync have caught up with their leaders."""

from __future__ import annotations

import logging
from collections.abc import Iterable

import trio

from liftbridge.broker.partitions.replica import following
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.time_slices import in_slices
from liftbridge.util.containment import contained

# How often the progress of replicas that are catching up is updated.
CATCH_UP_POLL_INTERVAL = 2.0

logger = logging.getLogger("liftbridge.streams")


class CatchUpProgress:
    """The catch-up progress of this server's replicas that are not in the ISR. The task `run` updates it.

    Attributes:
        replicas: how many replicas are catching up.
        messages: how many messages they have already.
        missing: how many committed messages they lack.
        reason: why all replicas on this server have to be rebuilt, or "" if they do not or are back in sync.
    """

    def __init__(self, partitions: Iterable[PartitionReplica], reason: str) -> None:
        self.replicas = self.messages = self.missing = 0
        self.reason = reason
        self._partitions = partitions

    async def run(self) -> None:
        """Update the catch-up counts periodically, until cancelled."""
        while True:
            await self._update()
            await trio.sleep(CATCH_UP_POLL_INTERVAL)

    async def _update(self) -> None:
        replicas = messages = missing = 0
        async for partition in in_slices(self._partitions):
            with contained("monitoring", partition):
                progress = following.fill_progress(partition)
                if progress is not None:
                    replicas += 1
                    messages += progress[0]
                    missing += progress[1]
        if self.reason and self.replicas and not replicas:
            logger.info("all replicas of this server are in sync again")
            self.reason = ""
        self.replicas = replicas
        self.messages = messages
        self.missing = missing

    def __str__(self) -> str:
        share = 100 * self.messages // max(1, self.messages + self.missing)
        return f"{self.reason}: {self.replicas} replicas are not in sync, and have {share}% of their messages"

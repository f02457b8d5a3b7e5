"""Confirms that this server still leads a partition, before it sends a response that must not be stale.

A leader does not notice at once that it was deposed. It would report an old message as the newest one, or
refuse a message that NATS has also delivered to its successor. Either of two proofs rules that out:

- This server has caught up with the controller, and the metadata still names it.
- Every replica that could have been elected still follows it. This needs no majority, but takes until the
  next heartbeat of the replication links. It holds trivially if there is no such replica.

Invariant: a proof counts only if it was requested after the question arrived. So unlike the lease, it depends
on no clock, and also covers a leader that was replaced while its session lasted.

Tests: tests/virtual/test_virtual_cut_off.py.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Protocol, TypeVar

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.core.metadata.model import PartitionRecord

FOLLOWER_POLL_INTERVAL = 0.1


class ReplicaLog(Protocol):
    """What a confirmation needs of the class of this name in `replica_log.py`."""

    metadata: PartitionRecord

    @property
    def followed_at(self) -> float: ...


Replica = TypeVar("Replica", bound=ReplicaLog)


class LeaderConfirmer:
    """Confirms the leaderships of this server, waiting up to `timeout` seconds for a proof."""

    def __init__(self, controller: MetadataController, timeout: float) -> None:
        self._controller = controller
        self._timeout = timeout

    async def confirm(self, replicas: Collection[Replica], at_most: float = math.inf) -> list[Replica]:
        """Return the replicas that no other server had replaced as the leader when this call began.

        `at_most` shortens the wait for a proof to that many seconds.
        """
        began = trio.current_time()
        is_current = False

        def are_followed() -> bool:
            return all(each.followed_at > began for each in replicas)

        async def poll_followers() -> None:
            while not are_followed():  # noqa: ASYNC110 (an event would add work to every fetch)
                await trio.sleep(FOLLOWER_POLL_INTERVAL)
            nursery.cancel_scope.cancel()

        if are_followed():
            return list(replicas)
        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = began + min(self._timeout, at_most)
            nursery.start_soon(poll_followers)
            await self._controller.wait_current()
            is_current = True
            nursery.cancel_scope.cancel()
        own = self._controller.broker
        return [
            each
            for each in replicas
            if (is_current and each.metadata.leader == own) or each.followed_at > began
        ]

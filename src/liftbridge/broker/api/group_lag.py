"""Keeps the lag of consumer groups up to date for the metrics.

Each server reports the positions that are stored in the partitions of `__cursors` that it leads. Exactly one
server of a cluster therefore reports a group's lag in a given partition, whether or not the group has
members. If the group has no cursor for a stream partition yet, the server that would store that cursor
reports the lag, but only if it stores another of the group's cursors for the same stream.

A metrics scrape must not wait for other servers, so a background task refreshes the values. Idle partitions
of `__cursors` are paused, and the task must not keep resuming them. The positions in a paused partition
cannot change, so the task reuses those that it last read, except after a restart or a leader change.

Tests: tests/system/server/test_server_group_admin.py.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass

import trio

from liftbridge.broker.api.group_admin import with_unread
from liftbridge.broker.api.partition_offsets import PartitionOffsetLookup
from liftbridge.broker.internal_streams.cursor_listing import ClusterCursorLister, StreamPartition
from liftbridge.broker.internal_streams.cursors import partition_of_cursor
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import CURSORS_STREAM
from liftbridge.protocol.names import FROM_OLDEST, GROUP_CURSORS

REFRESH_INTERVAL = 10.0

logger = logging.getLogger("liftbridge.groups")


@dataclass(frozen=True)
class GroupLag:
    """The lag of a group in a partition, in messages."""

    group: str
    stream: str
    partition: int
    lag: int


class GroupLagMonitor:
    """The task that refreshes `current`: the lag of the groups whose cursors this server stores."""

    def __init__(
        self, broker: str, state: ClusterState, listing: ClusterCursorLister, offsets: PartitionOffsetLookup
    ) -> None:
        self.current: tuple[GroupLag, ...] = ()
        self._broker = broker
        self._state = state
        self._listing = listing
        self._offsets = offsets
        self._known: dict[tuple[int, int], Mapping[str, Mapping[StreamPartition, int]]] = {}
        self._problem = ""

    async def run(self) -> None:
        """Refresh the lag values until cancelled."""
        while True:
            await self.refresh()
            await trio.sleep(REFRESH_INTERVAL)

    async def refresh(self) -> None:
        cursors = self._state.streams.get(CURSORS_STREAM)
        led = [
            each for each in (() if cursors is None else cursors.partitions) if each.leader == self._broker
        ]
        self._known = {_key(each): await self._positions(each) for each in led}
        positions: list[tuple[str, StreamPartition, int]] = []
        for group, places in self._by_group().items():
            async for where, offset in in_slices(with_unread(self._state, places).items()):
                if offset is not None:
                    positions.append((group, where, offset))
                elif cursors is not None:
                    number = partition_of_cursor(*where, GROUP_CURSORS + group, len(cursors.partitions))
                    if cursors.partitions[number].leader == self._broker:
                        positions.append((group, where, FROM_OLDEST))
        bounds = await self._offsets.bounds(
            {stream for _, (stream, _), _ in positions} & self._state.streams.keys()
        )
        lags = await self._offsets.lags({(where, offset) for _, where, offset in positions}, bounds)
        self.current = tuple(
            GroupLag(group, *where, lags[where, offset])
            for group, where, offset in positions
            if where in bounds
        )

    def _by_group(self) -> Mapping[str, dict[StreamPartition, int]]:
        """Return the positions that this server stores, by group."""
        found: defaultdict[str, dict[StreamPartition, int]] = defaultdict(dict)
        for known in self._known.values():
            for group, places in known.items():
                found[group].update(places)
        return found

    async def _positions(self, partition: PartitionRecord) -> Mapping[str, Mapping[StreamPartition, int]]:
        known = self._known.get(_key(partition))
        if partition.paused and known is not None:
            return known
        found = await self._listing.of_partition(partition.id)
        if found.problems and found.problems[0] != self._problem:
            self._problem = found.problems[0]
            logger.warning("the metrics lack the lag of some consumer groups: %s", self._problem)
        return found.by_group


def _key(partition: PartitionRecord) -> tuple[int, int]:
    """Return a key that changes whenever the partition gets a new leader."""
    return partition.id, partition.leader_epoch

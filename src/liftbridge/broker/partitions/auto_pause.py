"""Pauses partitions that have received no messages for the time that their stream allows.

One task watches all partitions. They wait in a heap, ordered by the earliest time at which they can be idle.
A message changes nothing there. When a partition is due, the task checks its last activity, and schedules it
for the remaining time. So a busy partition costs one check per period, and an idle one costs nothing until it
is paused. Partitions of a stream that become idle together are paused by one operation.

Times are of the monotonic clock, so a jump of the wall clock pauses nothing.

Invariants:
- A partition is paused only if its last start or message is long enough ago. This is checked again when the
  operation is created.
- The size of the heap is bounded by the number of watched partitions.
"""

from __future__ import annotations

import heapq
import logging
import time
import uuid
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from math import inf

import trio

from liftbridge.broker.partitions.partition import Partition, State
from liftbridge.metadata.errors import MetadataError

# The pause after an error, and the shortest one for partitions that subscribers keep open.
RETRY_SECONDS = 1.0

PauseIdle = Callable[[Sequence[Partition]], Awaitable[None]]
"""Pauses those of the given partitions of one stream that are still idle."""


@dataclass(order=True)
class _Due:
    """When to check a partition, by the monotonic clock."""

    time: float
    partition: Partition = field(compare=False)


def is_idle(partition: Partition) -> bool:
    """Whether a partition should be paused."""
    return (
        partition.state is State.LEADING
        and partition.settings.auto_pause_time > 0
        and not partition.closing
        and not _kept_awake(partition)
        and not partition.model.moving
        and time.monotonic() - partition.data.active_at >= _limit(partition)
    )


class AutoPause:
    """Watches the registered partitions while `run` runs."""

    def __init__(self) -> None:
        self._watched: set[Partition] = set()
        self._heap: list[_Due] = []
        self._wake = trio.Event()
        self._logger = logging.getLogger("liftbridge.autopause")

    def __len__(self) -> int:
        return len(self._watched)

    def add(self, partition: Partition) -> None:
        """Watch a partition, if its stream uses auto-pause."""
        if partition.settings.auto_pause_time:
            self._watched.add(partition)
            self._schedule(partition, partition.data.active_at + _limit(partition))

    def changed(self, partition: Partition) -> None:
        """The settings of a partition have changed. One that is closed is not watched."""
        if partition.closing or not partition.ready.is_set():
            return  # it is added when it is open
        self.discard(partition)
        self.add(partition)

    def discard(self, partition: Partition) -> None:
        """Stop watching a partition."""
        self._watched.discard(partition)
        # An entry may be due only in hours, and must not stay in memory until then.
        if len(self._heap) > 2 * len(self._watched) + 64:
            self._heap = [due for due in self._heap if due.partition in self._watched]
            heapq.heapify(self._heap)

    async def run(self, pause: PauseIdle) -> None:
        """Pause idle partitions until cancelled."""
        while True:
            for partitions in self._take_idle():
                await self._pause(partitions, pause)
            wait = self._heap[0].time - time.monotonic() if self._heap else inf
            with trio.move_on_after(max(wait, 0)):
                await self._wake.wait()

    def _take_idle(self) -> list[list[Partition]]:
        """Return the idle partitions by stream, and schedule the other ones that were due."""
        idle: dict[uuid.UUID, list[Partition]] = {}
        now = time.monotonic()
        while self._heap and self._heap[0].time <= now:
            partition = heapq.heappop(self._heap).partition
            if partition not in self._watched:
                continue
            if is_idle(partition):
                idle.setdefault(partition.stream.stream_id, []).append(partition)
            elif _kept_awake(partition) or partition.state is not State.LEADING:
                self._schedule(partition, now + max(_limit(partition), RETRY_SECONDS))
            else:
                # One that is moving or closing stays although its time is over.
                due = partition.data.active_at + _limit(partition)
                self._schedule(partition, due if due > now else now + RETRY_SECONDS)
        return list(idle.values())

    async def _pause(self, partitions: list[Partition], pause: PauseIdle) -> None:
        try:
            await pause(partitions)
        except MetadataError as error:
            self._logger.warning(
                "%d idle partitions of stream %s were not paused: %s",
                len(partitions),
                partitions[0].stream.name,
                error,
            )
        for partition in partitions:  # some may have become active, or the pause has failed
            if partition in self._watched and partition.state is not State.PAUSED:
                self._schedule(
                    partition,
                    max(partition.data.active_at + _limit(partition), time.monotonic() + RETRY_SECONDS),
                )

    def _schedule(self, partition: Partition, due: float) -> None:
        heapq.heappush(self._heap, _Due(due, partition))
        if self._heap[0].partition is partition:
            self._wake.set()
            self._wake = trio.Event()


def _kept_awake(partition: Partition) -> bool:
    if partition.stream.mirror is not None:
        return True  # no publisher would resume it
    return partition.settings.auto_pause_disable_if_subscribers and partition.subscribers > 0


def _limit(partition: Partition) -> float:
    return partition.settings.auto_pause_time / 1e9

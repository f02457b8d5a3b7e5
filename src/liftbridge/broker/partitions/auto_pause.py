"""Pauses partitions that have received no messages for their stream's auto-pause time.

The task of a partition leader sleeps until the auto-pause time could have elapsed, and messages do not
wake it. A busy partition therefore costs only one check per auto-pause time. Partitions of a stream that
become idle together are paused by one operation. Times come from the monotonic clock, so a jump of the wall
clock pauses nothing.

Invariant: a partition is paused only if the auto-pause time has elapsed since both its start and its last
message. This is checked again when the pause operation is created.
"""

from __future__ import annotations

import logging
import time
import uuid
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from math import inf

import trio

from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.util.containment import contained

# The delay after a pause attempt, and the minimum check interval while subscribers, a reassignment or copies
# for NATS prevent a pause.
RETRY_DELAY = 1.0

PauseIdle = Callable[[Sequence[PartitionReplica]], Awaitable[None]]
"""A function that pauses the given partitions of one stream if they are still idle."""

logger = logging.getLogger("liftbridge.autopause")


def is_idle(partition: PartitionReplica) -> bool:
    """Whether a partition should be paused."""
    return seconds_until_idle(partition) <= 0


def seconds_until_idle(partition: PartitionReplica) -> float:
    """Return the seconds until a partition may become idle, or at most 0 if it is idle now.

    The result holds until the partition's role or settings change.
    """
    settings = partition.settings
    limit = partition.settings.streams.auto_pause_time / 1e9
    if not limit or partition.state is not ReplicaState.LEADING or partition.closing:
        return inf
    if partition.stream.mirror is not None:
        return inf  # a mirror has no publishers that would resume it
    if settings.streams.auto_pause_disable_if_subscribers and partition.subscribers > 0:
        return max(limit, RETRY_DELAY)
    remaining = partition.replica_log.active_at + limit - time.monotonic()
    owes_copies = partition.replica_log.copied <= partition.replica_log.high_watermark
    return max(remaining, RETRY_DELAY) if partition.metadata.moving or owes_copies else remaining


class IdlePartitionPauser:
    """A task (`run`) that pauses idle partitions, with one metadata operation per stream."""

    def __init__(self) -> None:
        self._requests: defaultdict[uuid.UUID, tuple[list[PartitionReplica], trio.Event]]
        self._requests = defaultdict(lambda: ([], trio.Event()))
        self._wakeup = trio.Event()

    async def request(self, partition: PartitionReplica) -> None:
        """Request that an idle partition be paused. Returns RETRY_DELAY seconds after the attempt has
        ended."""
        partitions, done = self._requests[partition.stream.stream_id]
        partitions.append(partition)
        self._wakeup.set()
        await done.wait()
        await trio.sleep(RETRY_DELAY)

    async def run(self, pause: PauseIdle) -> None:
        """Pause idle partitions until cancelled."""
        while True:
            await self._wakeup.wait()
            self._wakeup = trio.Event()
            for stream_id in list(self._requests):
                partitions, done = self._requests.pop(stream_id)
                with contained("auto_pause", partitions[0].stream.name):
                    try:
                        await pause(list(dict.fromkeys(partitions)))
                    except MetadataError as error:
                        text = "%d idle partitions of stream %s were not paused: %s"
                        logger.warning(text, len(partitions), partitions[0].stream.name, error)
                done.set()

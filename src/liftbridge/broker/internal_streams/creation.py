"""Creates the internal streams `__cursors` and `__activity`, and gives access to their partitions.

To the metadata, the log and subscribers, an internal stream is an ordinary stream. It differs in that the
server creates it when the configuration enables it, nothing deletes it, and its settings are fixed. The
configuration can enable it later, but can neither disable it nor change its partition count, which determines
the partition of each cursor.

The first server of a cluster creates the streams with a single replica. They gain replicas as other servers
join (`cluster/members/reassignment.py`), so that cursors survive the loss of any one server.

Tests: tests/virtual/test_virtual_broker_removal.py.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from liftbridge.broker.cluster.members.reassignment import replication_factors
from liftbridge.broker.config import CursorsConfig, ServerConfig
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.readiness import LeaderReadinessWaiter
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.core.metadata.model import StreamSettings
from liftbridge.core.metadata.operations import CreateStreamOperation
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import ACTIVITY_STREAM, CURSORS_STREAM
from liftbridge.protocol.metadata_errors import MetadataError

# At startup the server reads all of `__cursors`. The active segment is never compacted, so small segments
# keep the log short and the startup fast.
CURSORS_SEGMENT_BYTES = 16 << 20

CURSORS_SETTINGS = StreamSettings(
    retention_max_bytes=0,
    retention_max_messages=0,
    retention_max_age_ms=0,
    segment_max_bytes=CURSORS_SEGMENT_BYTES,
    compact_enabled=True,
    auto_pause_disable_if_subscribers=True,
    optimistic_concurrency_control=False,
)
# `__activity` is never auto-paused: pausing it would publish an event to it, which would resume it again.
ACTIVITY_SETTINGS = StreamSettings(auto_pause_time_ms=0, optimistic_concurrency_control=False)

# How long startup waits for the leaders of a new internal stream.
LEADER_TIMEOUT = 5.0
# The limit on attempts to resume a partition that keeps being paused again before it can be used.
RESUME_ATTEMPTS = 10

logger = logging.getLogger("liftbridge")


class InternalStreamError(Exception):
    """An internal stream cannot be created. The message gives the reason and the remedy."""


class NotPartitionLeaderError(Exception):
    """This server does not lead the requested partition of an internal stream."""


async def create_internal_streams(
    config: ServerConfig,
    controller: MetadataController,
    replicas: ReplicaManager,
    readiness: LeaderReadinessWaiter,
) -> None:
    """Create the enabled internal streams that do not exist yet, and wait for their leaders.

    Raises InternalStreamError if the activity stream cannot be created. Cursors are enabled by default, so
    the server starts without them if their stream cannot be created.
    """
    cursors = config.cursors
    factors = replication_factors(config)
    create = partial(_create, controller, replicas, readiness)
    if config.activity.stream_enabled:
        await create(ACTIVITY_STREAM, "activity", 1, factors[ACTIVITY_STREAM], ACTIVITY_SETTINGS)
    existing = controller.state.streams.get(CURSORS_STREAM)
    if existing is not None:
        if cursors.stream_partitions not in (len(existing.partitions), CursorsConfig().stream_partitions):
            logger.warning(
                "cursors.stream.partitions is %d, but stream %s exists with %d partitions and keeps them",
                cursors.stream_partitions,
                CURSORS_STREAM,
                len(existing.partitions),
            )
    elif cursors.stream_partitions:
        try:
            partitions = cursors.stream_partitions
            await create(CURSORS_STREAM, "cursors", partitions, factors[CURSORS_STREAM], CURSORS_SETTINGS)
        except InternalStreamError as error:
            logger.error(  # noqa: TRY400  # a traceback would add nothing
                "%s. Cursors and the positions of consumer groups cannot be stored; the next start of a "
                "server tries again",
                error,
            )


async def _create(
    controller: MetadataController,
    replicas: ReplicaManager,
    readiness: LeaderReadinessWaiter,
    name: str,
    token: str,
    partitions: int,
    replication_factor: int,
    settings: StreamSettings,
) -> None:
    if name in controller.state.streams:
        return
    if lack := replicas.lack_of_room(partitions):
        raise InternalStreamError(f"stream {name} cannot have {partitions} partitions: {lack}")

    def creation(state: ClusterState) -> CreateStreamOperation:
        return controller.catalog.build_creation(
            state,
            name=name,
            subject=f"{controller.namespace}.{token}",
            replication_factor=min(replication_factor, len(controller.catalog.serving_brokers)),
            partitions=partitions,
            settings=settings,
        )

    try:
        created = await controller.catalog.create_if_missing(name, creation)
        stream = controller.state.stream(name)
    except MetadataError as error:
        raise InternalStreamError(f"stream {name} cannot be created: {error.text}") from error
    if created:
        logger.info("created stream %s with %d partitions", name, partitions)
    with trio.move_on_after(LEADER_TIMEOUT):
        await readiness.wait(stream)


Ready = Callable[[str, int], Awaitable[None]]
"""A function that resumes a partition if it is paused. Raises MetadataError."""


class InternalPartitionAccessor:
    """Access to the partitions of the internal streams. `ready` resumes a paused partition."""

    def __init__(self, state: ClusterState, replicas: ReplicaManager, ready: Ready) -> None:
        self._state = state
        self._replicas = replicas
        self._ready = ready

    def find(self, name: str, partition_id: int) -> PartitionReplica | None:
        """Return the replica of a partition on this server, or None."""
        return self._replicas.partition(name, partition_id)

    async def led_partition(self, name: str, partition_id: int) -> PartitionReplica:
        """Wait until a locally led partition receives messages from NATS, resuming it if it is paused.

        Raises LookupError if the partition does not exist, and NotPartitionLeaderError if this server does
        not lead it.
        """
        partition = None
        for _ in range(RESUME_ATTEMPTS):
            try:
                metadata = self._state.partition(name, partition_id)
            except MetadataError as error:
                raise LookupError(error.text) from error
            if metadata.paused:
                try:
                    await self._ready(name, partition_id)
                except MetadataError as error:
                    raise NotPartitionLeaderError(error.text) from error
                continue
            partition = self.find(name, partition_id)
            if partition is None:
                raise NotPartitionLeaderError(
                    f"partition {partition_id} of stream {name} is led by {metadata.leader or 'nobody'}"
                )
            await partition.wait_if_starting_as_leader()
            if partition.state is ReplicaState.LEADING:
                return partition
            if not partition.metadata.paused:
                break
        state = ReplicaState.PAUSED if partition is None else partition.state
        why = f": {partition.offline_reason}" if partition is not None and partition.offline_reason else ""
        raise NotPartitionLeaderError(f"partition {partition_id} of stream {name} is {state.value}{why}")

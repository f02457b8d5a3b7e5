"""Finds the partition that a client's call names, although this server's metadata may be stale.

Invariant: before a stream or partition is reported as missing, the caller catches up with the controller.
"""

from __future__ import annotations

from contextlib import suppress

from liftbridge.broker.cluster.health.monitor import HealthService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.reading.availability import led_elsewhere_error
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.core.metadata.validation import shown
from liftbridge.net.rpc import rpc_error
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

# How long a call about an unknown partition waits for newer metadata from the controller.
REFRESH_TIMEOUT = 1.0

StreamPartition = tuple[str, int]  # name of a stream, and partition id


class PartitionLookup:
    """The checks with which the handlers of clients' calls begin. Methods raise RpcFailedError."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._controller = services[ClusterService].controller
        self._replicas = services[PartitionService].replicas
        self._health = services[HealthService]

    def refuse_if_cut_off(self) -> None:
        """Raise UNAVAILABLE if this server has lost the majority, and so may have been replaced."""
        if self._health.cut_off is not None:
            raise rpc_error(Reason.UNAVAILABLE, str(self._health.cut_off))

    async def catch_up(self) -> None:
        doubt = "this server cannot tell whether the stream or partition exists"
        await self._controller.require_current(doubt, REFRESH_TIMEOUT)

    async def learn(self, stream: str, partition_id: int) -> PartitionRecord | None:
        """Return the metadata of a partition, or None if it does not exist.

        For an unknown partition, catch up with the controller first: a client behind a load balancer may have
        just created it through another server.
        """
        with suppress(MetadataError):
            return self._controller.state.partition(stream, partition_id)
        await self.catch_up()
        with suppress(MetadataError):
            return self._controller.state.partition(stream, partition_id)
        return None

    def replica(self, stream: str, partition_id: int) -> PartitionReplica:
        """Return this server's replica of a partition. Raises WrongServerError if only others have one."""
        partition = self._replicas.partition(stream, partition_id)
        if partition is not None:
            return partition
        metadata = self._controller.state.streams.get(stream)
        if metadata is None:
            raise rpc_error(Reason.STREAM_NOT_FOUND, f"No such partition: there is no stream {shown(stream)}")
        if not 0 <= partition_id < len(metadata.partitions):
            raise rpc_error(
                Reason.PARTITION_NOT_FOUND,
                f"No such partition: stream {shown(stream)} has no partition {partition_id}",
            )
        raise led_elsewhere_error(
            metadata.partitions[partition_id].leader, f"partition {partition_id} of stream {stream!r}"
        )

"""The handler of `FetchMetadata` and `FetchPartitionMetadata`. `metadata_responses.py` builds the responses.

Tests: tests/system/server/test_server_streams.py, tests/system/conformance/test_statuses.py.
"""

from __future__ import annotations

from functools import partial

from liftbridge.broker.cluster.health.monitor import HealthService
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.forwarding import LEADER_OF
from liftbridge.broker.forwarding.callers import metadata_value
from liftbridge.broker.forwarding.errors import not_leader
from liftbridge.broker.forwarding.forwarder import RpcForwarder
from liftbridge.broker.partitions.reading.availability import (
    confirm_leader,
    led_elsewhere_error,
    unavailable_error,
)
from liftbridge.broker.partitions.replica.partition import ReplicaState
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.stream_info.description import removed_until
from liftbridge.broker.stream_info.lookup import PartitionLookup
from liftbridge.broker.stream_info.metadata_responses import MetadataResponseBuilder, describe_partition
from liftbridge.core.metadata.validation import CURSORS_STREAM
from liftbridge.net.rpc import EncodedGrpcMessages, RpcRequest, rpc_error
from liftbridge.proto import api_pb2
from liftbridge.protocol.reasons import Reason


class MetadataHandler:
    """Answers from this server's metadata, or has a call forwarded that only a leader can answer."""

    def __init__(
        self,
        services: ServiceRegistry,
        lookup: PartitionLookup,
        responses: MetadataResponseBuilder,
        forwarder: RpcForwarder,
    ) -> None:
        self._controller = services[ClusterService].controller
        self._replicas = services[PartitionService].replicas
        self._health = services[HealthService]
        self._lookup = lookup
        self._responses = responses
        self._forwarder = forwarder

    async def of_cluster(
        self, message: api_pb2.FetchMetadataRequest, request: RpcRequest
    ) -> EncodedGrpcMessages:
        await self._check_metadata(message)
        number = metadata_value(request.context, LEADER_OF)
        if number is None:
            return await self._responses.of_cluster(message, request.context.authority)
        if len(message.streams) != 1 or not (number.isdecimal() and len(number) <= 10):
            text = f"the metadata {LEADER_OF} needs the number of a partition, and a request for one stream"
            raise rpc_error(Reason.INVALID_ARGUMENT, text)
        local = partial(self._metadata_of_leader, message, int(number), request.context.authority)
        return await self._forwarder.unary(request, message, local)

    async def _check_metadata(self, request: api_pb2.FetchMetadataRequest) -> None:
        """Raise UNAVAILABLE if stale metadata could keep a client here, or deny that a stream exists.

        Clients connect by asking about the cursors or about all streams. That is always answered, so that
        operators can inspect a server without a majority.
        """
        names = [name for name in request.streams if name != CURSORS_STREAM]
        if self._health.cut_off and (request.groups or not all(map(self._serves_stream, names))):
            self._lookup.refuse_if_cut_off()
        if any(name not in self._controller.state.streams for name in names):
            await self._lookup.catch_up()

    def _serves_stream(self, name: str) -> bool:
        """Return whether this server has a replica of a stream that clients may use without a majority."""
        return any(not partition.cut_off for partition in self._replicas.of_stream(name))

    async def _metadata_of_leader(
        self, message: api_pb2.FetchMetadataRequest, number: int, authority: str
    ) -> EncodedGrpcMessages:
        (stream,) = message.streams
        metadata = await self._lookup.learn(stream, number)
        if metadata is not None and metadata.leader not in ("", self._controller.broker):
            raise led_elsewhere_error(metadata.leader, f"partition {number} of stream {stream!r}")
        return await self._responses.of_cluster(message, authority)

    async def of_partition(
        self, message: api_pb2.FetchPartitionMetadataRequest, request: RpcRequest
    ) -> api_pb2.FetchPartitionMetadataResponse | EncodedGrpcMessages:
        metadata = await self._lookup.learn(message.stream, message.partition)
        # Do not wait for a leader if the partition is paused, because the leader would refuse the call too.
        paused = metadata is not None and metadata.paused
        local = partial(self._describe_partition, message, request)
        return await self._forwarder.unary(request, message, local, waits=not paused)

    async def _describe_partition(
        self, message: api_pb2.FetchPartitionMetadataRequest, request: RpcRequest
    ) -> api_pb2.FetchPartitionMetadataResponse:
        partition = self._lookup.replica(message.stream, message.partition)
        await confirm_leader(partition, established=True)
        if partition.state is not ReplicaState.LEADING:
            status = unavailable_error(partition)
            if partition.state not in (ReplicaState.FOLLOWING, ReplicaState.MOVED):
                status = not_leader(partition.metadata.leader, status.status.status_message)
            raise status
        response = api_pb2.FetchPartitionMetadataResponse()
        describe_partition(response.metadata, partition)
        # The response message has no fields for these values, so they are sent as trailing metadata.
        request.trailing = (
            ("liftbridge-written-offset", str(partition.replica_log.written_offset)),
            ("liftbridge-synced-offset", str(partition.replica_log.synced_offset)),
            ("liftbridge-unsynced-bytes", str(partition.replica_log.unsynced_bytes)),
        )
        if message.withRemovedUntil:
            response.removedUntil = await removed_until(partition)
        return response

"""The handler of `FetchKey`, which reads the messages of one key (`partitions/reading/key_reads.py`).

Tests: tests/system/server/test_server_keys.py.
"""

from __future__ import annotations

from functools import partial

from google.protobuf.message import DecodeError

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.reading import key_reads
from liftbridge.broker.partitions.replica.partition import ReplicaState
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.quotas.service import QuotaService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.stream_info.lookup import PartitionLookup
from liftbridge.log import LogError
from liftbridge.net.rpc import (
    AdmissionPendingException,
    EncodedGrpcMessages,
    InlineUnaryCall,
    RpcRequest,
    rpc_error,
)
from liftbridge.net.rpc.call import Guard
from liftbridge.proto import api_pb2
from liftbridge.protocol.keys import MAX_KEY_BYTES, partition_of_key
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason


class KeyFetcher:
    """Reads keys from the partitions that this server leads. `guard` authorizes the calls served inline."""

    def __init__(self, services: ServiceRegistry, lookup: PartitionLookup, guard: Guard | None) -> None:
        self._controller = services[ClusterService].controller
        self._replicas = services[PartitionService].replicas
        self._quotas = services[QuotaService]
        self._lookup = lookup
        self._guard = guard

    def fetch_inline(self, request: bytes, rpc: InlineUnaryCall) -> bool:
        """Try to serve a `FetchKey` inline. That is possible if nothing has to be confirmed or awaited."""
        try:
            message = api_pb2.FetchKeyRequest.FromString(request)
            number = partition_of_key(
                message.key, len(self._controller.state.stream(message.stream).partitions)
            )
            partition = self._replicas.partition(message.stream, number)
            if (
                partition is None
                or self._quotas.limits_reads
                or not key_reads.needs_no_checks(partition, message)
            ):
                return False
            offset = key_reads.newest_offset(partition, message)
            if offset > partition.replica_log.high_watermark:
                return False
            read = partial(key_reads.read_page, partition, message, offset, key_reads.PAGE_BYTES)
            page = read(nowait=True)
            if self._guard is not None:
                self._guard(rpc.context, message, rpc.abort)
        except (DecodeError, MetadataError, OSError, LogError, AdmissionPendingException):
            return False  # the handler waits, or reports the error once the caller is authorized
        response = key_reads.response_of(partition, page, read)
        rpc.respond(bytes(response.data), response.reread)
        return True

    async def fetch(self, message: api_pb2.FetchKeyRequest, request: RpcRequest) -> EncodedGrpcMessages:
        """Return a page of a key's messages. Raises RpcFailedError and MetadataError."""
        name = message.stream
        state = self._controller.state
        if name not in state.streams or not state.stream(name).settings.is_keyed:
            await self._lookup.catch_up()
        key_reads.check_keyed(state.stream(name))
        if not 0 < len(message.key) <= MAX_KEY_BYTES:
            raise rpc_error(Reason.INVALID_ARGUMENT, f"give a key of 1 to {MAX_KEY_BYTES} bytes")
        number = partition_of_key(message.key, len(state.stream(name).partitions))
        partition = self._lookup.replica(name, number)
        if partition.state is ReplicaState.OPENING:
            await partition.wait_if_starting_as_leader()
        if (throttle := self._quotas.reader(request)) is None:
            return await key_reads.fetch_key(partition, message)
        return await throttle.delay(await key_reads.fetch_key(partition, message, throttle.page_bytes))

"""The handler of `Subscribe` and `SubscribeBatches`, through which `Consume` reads local partitions too.

It checks a subscription, resolves its range, and takes its messages from `deliver`
(`partitions/reading/subscriptions.py`). Once a subscription has caught up, each commit sends the new messages
straight to its outlet, which is the client's call or else a `MemberReader`.

Tests: tests/system/server/test_server_streams.py, tests/system/conformance/test_statuses.py.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, nullcontext
from dataclasses import replace
from typing import Protocol

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.forwarding.callers import FORWARDED, metadata_value
from liftbridge.broker.forwarding.errors import CutOffError, WrongServerError
from liftbridge.broker.forwarding.forwarder import RpcForwarder
from liftbridge.broker.forwarding.relay import ResponseRelay
from liftbridge.broker.partitions.reading.availability import confirm_leader, unavailable_error
from liftbridge.broker.partitions.reading.current_values import current_values, resolve_current
from liftbridge.broker.partitions.reading.frame_cache import EncodedMessageCache
from liftbridge.broker.partitions.reading.positions import resolve
from liftbridge.broker.partitions.reading.resumption import response_headers, with_reader_state
from liftbridge.broker.partitions.reading.subscriptions import (
    Delivery,
    SubscriptionRange,
    deliver,
    refuse_paused,
)
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.quotas.service import QuotaService
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.stream_info.lookup import PartitionLookup
from liftbridge.broker.subscriptions.follower_reads import MEMBER_HEADER, FollowerReads
from liftbridge.broker.subscriptions.group_fencing import GroupSubscriptionFencer, learn_epoch
from liftbridge.broker.subscriptions.heartbeats import SubscriptionHeartbeats
from liftbridge.broker.subscriptions.registry import SubscriptionRegistry
from liftbridge.core.metadata.groups import check_ids
from liftbridge.log.reader import Framing
from liftbridge.native._replication import DeferredReaders
from liftbridge.net.rpc import (
    CallContext,
    EncodedGrpcMessages,
    Metadata,
    NonblockingResponseSender,
    RpcRequest,
    rpc_error,
)
from liftbridge.proto import api_pb2
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.names import GAPS_HEADER, UNREACHABLE
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.record_batches import SUBSCRIBE_BATCHES, max_batch_bytes


class MemberReader(NonblockingResponseSender, Protocol):
    """Gets the batches of a subscription instead of the client.

    `PartitionFeed` in `groups/consume/feed.py` is the only implementation.
    """

    @property
    def deferred_readers(self) -> DeferredReaders | None:
        """The readers that wait for room in the member's window."""

    async def read_local(self, headers: Metadata, batches: AsyncIterator[EncodedGrpcMessages], /) -> None:
        """Take the response headers, and the batches that no commit passes to `send_at_once`."""

    async def read_remote(self, relay: ResponseRelay, /) -> None:
        """Take the responses of a subscription that another server serves."""


class SubscriptionHandler:
    """Serves subscriptions. Its methods raise RpcFailedError and MetadataError."""

    def __init__(
        self,
        services: ServiceRegistry,
        tasks: trio.Nursery,
        lookup: PartitionLookup,
        registry: SubscriptionRegistry,
        fences: GroupSubscriptionFencer,
        forwarder: RpcForwarder,
    ) -> None:
        self._controller = services[ClusterService].controller
        self._replicas = services[PartitionService].replicas
        self._pausing = services[PartitionService].pausing
        self._erasures = services[PartitionService].erasure_guard
        self._quotas = services[QuotaService]
        self.followers = FollowerReads(services[ClusterService].cluster, self._replicas, self._erasures)
        self._tasks = tasks
        self._lookup = lookup
        self._registry = registry
        self._fences = fences
        self._forwarder = forwarder
        self._frame_cache = EncodedMessageCache(services.config.streams.read_cache_max_bytes)

    async def subscribe(self, message: api_pb2.SubscribeRequest, request: RpcRequest) -> None:
        """Serve a client's subscription here, or forward it to a nearer follower or to the leader."""
        is_first_refusal = True

        async def local() -> None:
            nonlocal is_first_refusal
            try:
                await self.read(message, request)
            except WrongServerError as refusal:
                if is_first_refusal and not isinstance(refusal, CutOffError):
                    refusal.server = self._follower_for(message, request.context) or refusal.server
                is_first_refusal = False  # the leader gets all further attempts
                raise

        await self._forwarder.subscription(request, message, local, (message.stream, message.partition))

    def _follower_for(self, message: api_pb2.SubscribeRequest, context: CallContext) -> str | None:
        """Return the follower on another server to which a subscription is forwarded, if any."""
        is_routed = any(metadata_value(context, name) is not None for name in (FORWARDED, UNREACHABLE))
        stream = self._controller.state.streams.get(message.stream)
        if not message.readISRReplica or message.consumer.groupId or is_routed or stream is None:
            return None
        candidates = self.followers.candidates(stream.partitions[message.partition])
        return next((broker for broker in candidates if broker != self._controller.broker), None)

    async def read(
        self,
        message: api_pb2.SubscribeRequest,
        request: RpcRequest,
        reader: MemberReader | None = None,
        context: CallContext | None = None,
    ) -> None:
        """Serve a subscription from this server's log.

        A `reader` gets its batches instead of the client, and is shown to operators as `context`.
        """
        consumer = message.consumer
        if consumer.groupId:
            check_ids(groupId=consumer.groupId, consumerId=consumer.consumerId)
            await learn_epoch(self._controller, consumer.groupId, consumer.groupEpoch)
        await self._lookup.learn(message.stream, message.partition)
        partition = self._lookup.replica(message.stream, message.partition)
        is_remote_member = reader is None and _is_for_member(request.context)
        if is_remote_member and not await self.followers.prepare(partition, message.startOffset):
            raise rpc_error(Reason.UNAVAILABLE, f"{partition} has to be read from its leader now")
        is_consume = reader is not None or is_remote_member
        reads_paused = message.keepPaused and partition.metadata.paused
        async with self._replicas.runner.reading_paused(partition) if reads_paused else nullcontext():
            if message.resume and not reads_paused:
                await self._resume_to_read(message.stream, message.partition)
            partition = self._lookup.replica(message.stream, message.partition)
            await self._wait_until_current(partition, message)
            if partition.state is ReplicaState.PAUSED and not (
                message.keepPaused and partition.serves_as_leader
            ):
                if reader is not None:
                    raise unavailable_error(partition)
                async for frames in refuse_paused(partition):
                    await request.send(frames)
            self._check_reader(partition, message, is_consume=is_consume)
            epoch = partition.metadata.leader_epoch
            report_gaps = reader is not None or metadata_value(request.context, GAPS_HEADER) is not None
            subscription = await _resolve_range(partition, message, report_gaps=report_gaps)
            if is_consume and message.readISRReplica:
                subscription = replace(subscription, followed_epoch=epoch)
            with self._registry.listed(partition, subscription, message, context or request.context):
                if reader is None:
                    await self._send_range(partition, subscription, message, request)
                    return
                batches = self._responses(partition, subscription, message, request, reader)
                async with aclosing(batches):
                    await reader.read_local(response_headers(partition, message, subscription), batches)

    async def _wait_until_current(
        self, partition: PartitionReplica, message: api_pb2.SubscribeRequest
    ) -> None:
        """Wait until the replica knows its role, and has the messages that the request may refer to."""
        if partition.state is ReplicaState.OPENING:
            await partition.wait_if_starting_as_leader()
        if (
            partition.state is ReplicaState.LEADING
            and message.startPosition == api_pb2.OFFSET
            and message.startOffset > partition.log.next_offset
        ):
            # The client may have published without waiting for acks. Let those messages arrive before
            # checking the offset.
            await self._replicas.wait_received()
        await confirm_leader(partition, established=message.reverse)

    def _check_reader(
        self, partition: PartitionReplica, message: api_pb2.SubscribeRequest, *, is_consume: bool
    ) -> None:
        """Raise RpcFailedError unless this replica may serve this subscriber. `Consume` may use followers."""
        if not (partition.readable if message.readISRReplica else partition.serves_as_leader):
            raise unavailable_error(partition)
        if message.consumer.groupId:
            if partition.state is not ReplicaState.LEADING and not is_consume:
                raise rpc_error(
                    Reason.INVALID_ARGUMENT,
                    "a consumer of a group reads from the leader, and cannot use readISRReplica",
                )
            self._fences.check(partition, message.consumer)

    async def _send_range(
        self,
        partition: PartitionReplica,
        subscription: SubscriptionRange,
        message: api_pb2.SubscribeRequest,
        request: RpcRequest,
    ) -> None:
        """Send the response headers, and then messages and heartbeats until the subscription ends."""
        heartbeats = SubscriptionHeartbeats(request, self._tasks)
        filtered = () if subscription.scan is None else subscription.scan.CONFIRMATION
        if headers := heartbeats.confirmation + filtered + response_headers(partition, message, subscription):
            request.begin_response(headers)
        async with aclosing(self._responses(partition, subscription, message, request)) as responses:
            try:
                with heartbeats:
                    async for frames in responses:
                        await request.send(frames)
            finally:
                if not partition.serves_as_leader:
                    where = message.stream, message.partition
                    self._forwarder.redirects.record_interruption(request.context, where)

    def _responses(
        self,
        partition: PartitionReplica,
        subscription: SubscriptionRange,
        message: api_pb2.SubscribeRequest,
        request: RpcRequest,
        outlet: MemberReader | None = None,
    ) -> AsyncGenerator[EncodedGrpcMessages, None]:
        """Return the responses for a range, subject to the client's quota and its consumer group.

        Commits send new messages to the client directly, or as batches to `outlet`.
        """
        throttle = self._quotas.reader(request)
        framing: Framing = partition.prefix
        if request.context.method == SUBSCRIBE_BATCHES or outlet is not None:
            limit = max_batch_bytes(message.maxBatchBytes)
            framing = limit if throttle is None else min(limit, throttle.slice_bytes)
        if throttle is not None:
            throttle.outlet = outlet or request.outlet
        delivery = Delivery(
            framing,
            throttle or outlet or request.outlet,
            self._frame_cache,
            self._tasks,
            self._erasures,
            None if outlet is None else outlet.deferred_readers,
        )
        is_per_key = message.startPosition == api_pb2.LATEST_PER_KEY
        values = current_values(partition, message, subscription, delivery) if is_per_key else None
        responses = deliver(partition, subscription, delivery, values)
        if throttle is not None:
            responses = throttle.paced(responses)
        if message.consumer.groupId:
            responses = self._fences.deliver_until_replaced(partition, message.consumer, responses)
        return responses

    async def _resume_to_read(self, stream: str, partition_id: int) -> None:
        try:
            await self._pausing.resumed(stream, partition_id)
        except MetadataError as error:
            if error.code is not Reason.RESOURCE_EXHAUSTED:
                raise
            # Clients of the original Liftbridge would take that code for the normal end.
            raise rpc_error(Reason.INTERNAL, error.text) from error


def _is_for_member(context: CallContext) -> bool:
    """Return whether another server has made a subscription in order to read from a follower for a member."""
    return all(metadata_value(context, name) is not None for name in (FORWARDED, MEMBER_HEADER))


async def _resolve_range(
    partition: PartitionReplica, message: api_pb2.SubscribeRequest, *, report_gaps: bool
) -> SubscriptionRange:
    """Return the offsets that a subscription delivers. Raises RpcFailedError."""
    if message.startPosition == api_pb2.LATEST_PER_KEY:
        subscription = resolve_current(partition, message, report_gaps=report_gaps)
    else:
        subscription = await resolve(partition, message, report_gaps=report_gaps)
    return await with_reader_state(partition, message, subscription)

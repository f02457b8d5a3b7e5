"""The registry of open subscriptions on this server, for `DescribeReaders`.

Entries are cheap, because they only reference objects that the `Subscribe` call already holds. Client names
and lag are computed on request.

Invariant: an entry exists exactly as long as its call delivers messages.

Tests: tests/system/server/test_server_readers.py.
"""

from __future__ import annotations

import heapq
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

from liftbridge.broker.authz.authorizer import RpcAuthorizer, identity_of
from liftbridge.broker.partitions.reading.subscriptions import SubscriptionRange
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.requests import PeerRequest
from liftbridge.broker.subscriptions.group_losses import GroupLossCounter
from liftbridge.broker.time_slices import in_slices
from liftbridge.net.rpc import CallContext
from liftbridge.proto import api_pb2, cluster_pb2

SUBSCRIPTIONS = PeerRequest(
    "subscriptions.list", cluster_pb2.DescribeReadersRequest, cluster_pb2.DescribeReadersResponse
)
# The maximum number of subscriptions that one server lists.
MAX_SUBSCRIPTIONS = 10_000


@dataclass(eq=False, slots=True)
class _OpenSubscription:
    """One subscription that is currently delivering messages."""

    partition: PartitionReplica
    subscription: SubscriptionRange
    consumer: api_pb2.Consumer
    context: CallContext
    since: int

    @property
    def next_offset(self) -> int:
        return self.subscription.position.next_offset(self.subscription.start)

    @property
    def lag(self) -> int:
        """The number of committed offsets that are still to be sent."""
        replica_log = self.partition.replica_log
        stop = self.subscription.stop
        if not replica_log.is_open:
            return 0  # the call ends as soon as the client has read what was already sent
        if self.subscription.reverse:
            return max(0, self.next_offset + 1 - max(stop or 0, replica_log.start_offset))
        last = replica_log.high_watermark if stop is None else min(stop, replica_log.high_watermark)
        return max(0, last + 1 - max(self.next_offset, replica_log.start_offset))


class SubscriptionRegistry:
    """The registry of the subscriptions that are open on this server."""

    def __init__(self, broker: str, authorizer: RpcAuthorizer | None, losses: GroupLossCounter) -> None:
        self._losses = losses
        self._broker = broker
        self._client_of = identity_of if authorizer is None else authorizer.client_of
        self._by_stream: dict[str, set[_OpenSubscription]] = {}

    @contextmanager
    def listed(
        self,
        partition: PartitionReplica,
        subscription: SubscriptionRange,
        request: api_pb2.SubscribeRequest,
        context: CallContext,
    ) -> Iterator[None]:
        """Register a subscription for the duration of the block, and record what its group loses."""
        consumer = request.consumer
        if consumer.groupId and not subscription.reverse:
            on_gap = subscription.position.on_gap = partial(
                self._losses.record_gap, consumer.groupId, partition
            )
            if request.startPosition == api_pb2.OFFSET:
                on_gap(request.startOffset, subscription.start)
            elif request.startPosition == api_pb2.EARLIEST and subscription.due is not None:
                # Members that ask for gap reports have a stored start, so this one is at FROM_OLDEST.
                on_gap(0, subscription.start)
        name = partition.stream.name
        entry = _OpenSubscription(partition, subscription, consumer, context, time.time_ns())
        entries = self._by_stream.setdefault(name, set())
        entries.add(entry)
        try:
            yield
        finally:
            entries.remove(entry)
            if not entries:
                del self._by_stream[name]

    async def describe(
        self, request: cluster_pb2.DescribeReadersRequest
    ) -> cluster_pb2.DescribeReadersResponse:
        """Return the subscriptions to a stream. If there are too many, return those with the greatest lag."""
        partitions = frozenset(request.partitions)
        found = [
            each
            for each in self._by_stream.get(request.stream, ())
            # A stalled client can keep its call open after the stream was deleted and recreated.
            if each.partition.state is not ReplicaState.DELETED
            and (not partitions or each.partition.metadata.id in partitions)
        ]
        response = cluster_pb2.DescribeReadersResponse()
        if len(found) > MAX_SUBSCRIPTIONS:
            response.incomplete.append(
                f"{self._broker} has {len(found)} subscriptions, and lists the {MAX_SUBSCRIPTIONS} with the "
                "greatest lag; ask for single partitions"
            )
            found = heapq.nlargest(MAX_SUBSCRIPTIONS, found, key=lambda each: each.lag)
        async for each in in_slices(found):
            response.subscriptions.append(self._describe(each))
        return response

    def _describe(self, entry: _OpenSubscription) -> cluster_pb2.SubscriptionDescription:
        group = entry.consumer.groupId
        return cluster_pb2.SubscriptionDescription(
            broker=self._broker,
            partition=entry.partition.metadata.id,
            address=entry.context.address,
            client=self._client_of(entry.context),
            agent=entry.context.agent,
            group=group,
            # Outside a group, the consumer id is unvalidated client input, so omit it.
            consumer=entry.consumer.consumerId if group else "",
            since=entry.since,
            next=entry.next_offset,
            lag=entry.lag,
            reverse=entry.subscription.reverse,
            filtered=entry.subscription.scan is not None,
        )

"""Lets followers serve the readers of this server in place of a more distant leader.

`core/metadata/read_sources.py` orders the followers. The member of a `Consume` call reads from the first that
confirms that it can serve it, on this server or through a forwarded subscription with `MEMBER_HEADER`.

The follower catches up with the controller before a member begins there, so that it lacks no reset of the
group's skips. From then on, `partitions/reading/erasure_guard.py` keeps it from delivering removed messages.

Tests: tests/virtual/test_virtual_follower_reads.py, tests/virtual/test_virtual_zone_reads.py.
"""

from __future__ import annotations

import trio

from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.partitions.reading.availability import serves_member
from liftbridge.broker.partitions.reading.erasure_guard import ErasureGuard
from liftbridge.broker.partitions.reading.subscriptions import FOLLOWER_TIMEOUT
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.broker.requests import Codec, PeerRequest
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord
from liftbridge.core.metadata.operation_format import decode_key, encode_key
from liftbridge.core.metadata.read_sources import preferred_followers
from liftbridge.proto.internal_pb2 import ReplicaPosition

# Marks the subscription with which another server reads from a follower for a member.
MEMBER_HEADER = "liftbridge-member-read"
# Whether a follower can serve a member from `next_offset` on.
SERVES_MEMBER = PeerRequest(
    "streams.serves_member", ReplicaPosition, Codec[bool](lambda yes: b"1" * yes, bool)
)


class FollowerReads:
    """Finds followers for the readers of this server, and tells whether its own can serve a member."""

    def __init__(self, cluster: ClusterMember, replicas: ReplicaManager, guard: ErasureGuard) -> None:
        self._cluster = cluster
        self._controller = cluster.controller
        self._replicas = replicas
        self._guard = guard
        cluster.requests.serve(SERVES_MEMBER, self._answer)

    def candidates(self, partition: PartitionRecord, source: str | None = None) -> list[str]:
        """Return the `preferred_followers` of this server, without those that it cannot call."""
        own = self._controller.broker
        peers = self._cluster.peers
        return [
            broker
            for broker in preferred_followers(partition, self._controller.state.brokers, own, source)
            if broker == own or (broker in peers.linked and broker not in peers.unreachable)
        ]

    async def find(self, key: PartitionKey, next_offset: int, source: str | None) -> str | None:
        """Return the first of the `candidates` that can serve a member from an offset on, if any."""
        if (stream := self._controller.state.stream_by_id(key[0])) is None:
            return None
        question = ReplicaPosition(replica=encode_key(key), next_offset=next_offset)
        for broker in self.candidates(stream.partitions[key[1]], source):
            if await self._cluster.requests.ask(broker, SERVES_MEMBER, question, FOLLOWER_TIMEOUT) is True:
                return broker
        return None

    async def _answer(self, question: ReplicaPosition) -> bool:
        partition = self._replicas.replica(decode_key(question.replica))
        return partition is not None and await self.prepare(partition, question.next_offset)

    async def prepare(self, partition: PartitionReplica, next_offset: int) -> bool:
        """Return whether a follower can serve a member, and knows all erasures, purges and skips so far."""
        return serves_member(partition, next_offset) and await self._refresh_metadata()

    async def confirm_removals(self, key: PartitionKey, *, follows: bool) -> None:
        """Confirm that this server has missed no removal of records that it holds. Raises RpcFailedError.

        `follows` is true if the records come from a follower, and only the controller can then confirm. For
        the records of a leader, its own answer is enough, so that members can read without a controller.
        """
        if follows:
            await self._guard.confirm_metadata()
        else:
            await self._guard.confirm_partition(key)

    @property
    def knows_removals(self) -> bool:
        """Whether `confirm_removals` would return at once."""
        return self._guard.has_lease

    async def _refresh_metadata(self) -> bool:
        with trio.move_on_after(FOLLOWER_TIMEOUT):
            await self._controller.wait_current()
            return True
        return False

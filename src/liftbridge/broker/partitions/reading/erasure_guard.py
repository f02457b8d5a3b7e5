"""Keeps a server that has missed a removal from delivering the removed messages.

A removal is an erasure, a purge, or a skip for a group. Readers omit what the local metadata lists as
removed. A server that was stalled has old metadata, and cannot tell that by itself. It therefore delivers
what it has read only while it has a recent proof:

| proof | valid for | used |
|---|---|---|
| its lease (`core/replication/lease.py`) | the lease | nearly always, and it costs nothing |
| it has just caught up with the controller | `PROOF_SECONDS` | after a stall |
| its leader knows of no further removal | `PROOF_SECONDS` | by a follower or a relay without a controller |
| its followers still follow it | the lease | by a leader that has no controller |
| it has just confirmed that it leads (`availability.py`) | `PROOF_SECONDS` | by a leader without a lease |

The other half is `wait_hidden`: a removal returns only after each server has applied it, or its proofs from
before the removal have expired. That includes servers without a replica, which hold records for the members
of groups. The exception is a leader that does not answer, which may go on without a controller, so the result
of the removal names it. Commits deliver messages directly only under the first proof
(`native/replication/delivery.pxi`).

Invariant: a proof counts from the time of its request, so a stall while it is on its way voids it.

Tests: tests/virtual/test_virtual_erasures.py, tests/virtual/test_virtual_follower_reads.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.reading.availability import confirm_leader
from liftbridge.broker.partitions.ready_request import READY, about_partitions
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.requests import NoResponse, PeerRequest
from liftbridge.broker.requests.router import RequestRouter
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.metadata.erasures import revision
from liftbridge.core.metadata.model import PartitionKey, SkippedMessage, StreamRecord
from liftbridge.core.metadata.operation_format import decode_stream_id
from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.net.rpc import rpc_error
from liftbridge.proto import internal_pb2
from liftbridge.protocol.reasons import Reason

ERASURE_COUNT = PeerRequest("streams.erasure_count", internal_pb2.ErasureQuestion, internal_pb2.ErasureCount)
PROOF_SECONDS = 0.5
SILENT_LEADER_RISK = "if it runs, it may deliver the messages until it reaches the controller"
# Allows for a clock that runs slower on the server whose proof has to expire.
_DRIFT_FACTOR = 1.1


class ErasureGuard:
    """Both halves of the rule on one server. `replica` returns its replica of a partition."""

    def __init__(
        self,
        controller: MetadataController,
        requests: RequestRouter,
        lease: PartitionLeaderLease,
        timeouts: FailureDetectionTimeouts,
        replica: Callable[[PartitionKey], PartitionReplica | None],
    ) -> None:
        self._controller = controller
        self._requests = requests
        self._lease = lease
        self._timeouts = timeouts
        self._replica = replica
        requests.serve(ERASURE_COUNT, self._answer)

    # -- for readers

    @property
    def has_lease(self) -> bool:
        """Whether the local metadata is known to have all removals that have returned."""
        return trio.current_time() < self._lease.until

    async def confirm(self, partition: PartitionReplica) -> None:
        """Return when the replica hides all messages whose removal has returned. Raises RpcFailedError."""
        if self.has_lease:
            return
        if partition.serves_as_leader:
            began = trio.current_time()
            if self._lease.is_valid(began, [partition.replica_log.followed_at]):
                return
            await confirm_leader(partition)
            if partition.serves_as_leader and self._is_recent(began, partition):
                return
        await self._confirm_with_others((partition.stream.stream_id, partition.metadata.id), str(partition))

    def _is_recent(self, asked_at: float, leader: PartitionReplica) -> bool:
        now = trio.current_time()
        return now < asked_at + PROOF_SECONDS or self._lease.is_valid(now, [leader.replica_log.followed_at])

    async def confirm_partition(self, key: PartitionKey) -> None:
        """Like `confirm`, for a server that may have no replica of the partition."""
        if self.has_lease:
            return
        if (partition := self._replica(key)) is not None:
            await self.confirm(partition)
        else:
            await self._confirm_with_others(key, f"partition {key[1]}")

    async def _confirm_with_others(self, key: PartitionKey, name: str) -> None:
        with trio.move_on_after(self._timeouts.cut_off):
            while not await self._prove(key):
                pass
            return
        text = f"this server cannot confirm that it knows all removals from {name}; try again"
        raise rpc_error(Reason.UNAVAILABLE, text)

    async def confirm_metadata(self) -> None:
        """Return when the local metadata has all removals that have returned. Raises RpcFailedError."""
        if self.has_lease:
            return
        with trio.move_on_after(PROOF_SECONDS) as proof:
            await self._controller.wait_current()
        if trio.current_time() >= proof.deadline and not self.has_lease:
            raise rpc_error(Reason.UNAVAILABLE, "this server cannot confirm that it knows all removals")

    async def _prove(self, key: PartitionKey) -> bool:
        """Ask the controller and the leader at once. This fails only after `PROOF_SECONDS`."""
        expiry = trio.current_time() + PROOF_SECONDS
        stream_id, number = key

        async def ask_leader() -> None:
            if (stream := self._controller.state.stream_by_id(stream_id)) is None:
                return
            leader = stream.partitions[number].leader
            question = internal_pb2.ErasureQuestion(stream_id=stream_id.bytes, partition=number)
            answer = await self._requests.ask(leader, ERASURE_COUNT, question)
            stream = self._controller.state.stream_by_id(stream_id)
            if isinstance(answer, NoResponse) or stream is None:
                return
            if answer.leads and _knows_all(stream, number, answer):
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = expiry
            nursery.start_soon(ask_leader)
            await self._controller.wait_current()
            nursery.cancel_scope.cancel()
        now = trio.current_time()
        return now < expiry or now < self._lease.until

    async def _answer(self, question: internal_pb2.ErasureQuestion) -> internal_pb2.ErasureCount:
        partition = self._replica((decode_stream_id(question.stream_id), question.partition))
        if partition is None:
            return internal_pb2.ErasureCount()
        is_followed = self._lease.is_valid(trio.current_time(), [partition.replica_log.followed_at])
        return internal_pb2.ErasureCount(
            leads=partition.serves_as_leader and is_followed,
            count=revision(partition.metadata.erasures),
            purged=partition.metadata.purged,
            skips=[
                internal_pb2.SkippedMessage(**skip._asdict())
                for skip in partition.stream.skips
                if skip.partition == question.partition
            ],
        )

    # -- for removals

    async def wait_hidden(self, stream: StreamRecord, partition_ids: Iterable[int]) -> list[str]:
        """Wait until no server delivers what the local metadata lists as removed from these partitions.

        Returns a warning for each of their leaders that has not answered, and so may still deliver it.
        """
        state = self._controller.state
        partitions = [stream.partitions[number] for number in partition_ids]
        leaders = {partition.leader for partition in partitions if partition.leader}
        servers = {name for name, broker in state.brokers.items() if not broker.health.is_removed}
        followers = {
            each for partition in partitions for each in partition.replicas if each != partition.leader
        }
        # A server is fenced only after its lease has expired, and any later lease includes the removal.
        leased = set(filter(state.registry.alive, state.brokers))
        leases_end = trio.current_time() + _DRIFT_FACTOR * self._timeouts.lease
        question = about_partitions(state, stream, [])
        applied: set[str] = set()

        async def outwait(broker: str) -> None:
            """Wait until a server has applied the removal, or the proofs that it has now have expired."""
            expiry = trio.current_time() + _DRIFT_FACTOR * PROOF_SECONDS
            if broker in leased:
                expiry = max(expiry, leases_end)
            answer = await self._requests.ask(broker, READY, question, expiry - trio.current_time())
            if isinstance(answer, NoResponse) and not answer.declined:  # it serves nobody while it starts
                await trio.sleep_until(expiry)
            else:
                applied.add(broker)

        async def outwait_all(brokers: set[str]) -> None:
            async with trio.open_nursery() as nursery:
                for broker in sorted(brokers):
                    nursery.start_soon(outwait, broker)

        # The leaders come first, because they give proofs until they have applied the removal.
        await outwait_all(leaders)
        await outwait_all((followers | (servers - leaders)) - applied)
        return [
            f"the change is committed, but the leader {broker} has not confirmed it; {SILENT_LEADER_RISK}"
            for broker in sorted(leaders - applied)
        ]


def _knows_all(stream: StreamRecord, number: int, removals: internal_pb2.ErasureCount) -> bool:
    """Return whether `stream` has the removals that the leader of its partition `number` reports."""
    partition = stream.partitions[number]
    skips = {
        SkippedMessage(skip.group_id, skip.partition, skip.offset, skip.leader_epoch)
        for skip in removals.skips
    }
    return (
        removals.count <= revision(partition.erasures)
        and removals.purged <= partition.purged
        and skips.issubset(stream.skips)
    )

"""Keeps a server that has missed an erasure from delivering the erased messages.

A log hides what the local metadata lists as erased. A server that was stalled has old metadata, and cannot
tell that by itself. It therefore delivers what it has read only while it has a recent proof:

| proof | valid for | used |
|---|---|---|
| its lease (`core/replication/lease.py`) | the lease | nearly always, and it costs nothing |
| it has just caught up with the controller | `PROOF_SECONDS` | after a stall |
| its leader knows of no further erasure | `PROOF_SECONDS` | by a follower that has no controller |
| it still leads (`availability.py`) | the lease | by a leader that has no controller |

The other half is `wait_hidden`: an erasure returns only after each replica has applied it, or its proofs from
before the erasure have expired. Commits deliver messages directly only under the first proof
(`native/replication/delivery.pxi`).

A leader of a release before 0.9.0 gives no proofs. Its followers deliver as they did with that release, so
that a cluster without a controller stays readable during an upgrade.

Invariant: a proof counts from the time of its request, so a stall while it is on its way voids it.

Tests: tests/virtual/test_virtual_erasures.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.partitions.reading.availability import confirm_leader
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.requests import NoResponse, PeerRequest
from liftbridge.broker.requests.router import RequestRouter
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.metadata.erasures import revision
from liftbridge.core.metadata.model import PartitionKey, PartitionRecord, StreamRecord
from liftbridge.core.metadata.operation_format import decode_stream_id
from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.net.rpc import rpc_error
from liftbridge.proto import internal_pb2
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.reasons import Reason

ERASURE_COUNT = PeerRequest("streams.erasure_count", internal_pb2.ErasureQuestion, internal_pb2.ErasureCount)
PROOF_SECONDS = 0.5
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

    async def confirm(self, partition: PartitionReplica) -> None:
        """Return when the replica hides all messages whose erasure has returned. Raises RpcFailedError."""
        now = trio.current_time()
        if now < self._lease.until:
            return
        if partition.serves_as_leader:
            if not self._lease.is_valid(now, [partition.replica_log.followed_at]):
                await confirm_leader(partition)
            return
        with trio.move_on_after(self._timeouts.cut_off):
            while not await self._prove(partition):
                pass
            return
        text = f"this server cannot confirm that it knows all erasures of {partition}; try again"
        raise rpc_error(Reason.UNAVAILABLE, text)

    async def _prove(self, partition: PartitionReplica) -> bool:
        """Ask the controller and the leader at once. This fails only after `PROOF_SECONDS`."""
        expiry = trio.current_time() + PROOF_SECONDS

        async def ask_leader() -> None:
            leader = partition.metadata.leader
            question = _question(partition.stream, partition.metadata, 0)
            answer = await self._requests.ask(leader, ERASURE_COUNT, question)
            if isinstance(answer, NoResponse):
                is_proof = answer.declined and self._is_older(leader)
            else:
                is_proof = answer.leads and answer.count <= revision(partition.metadata.erasures)
            if is_proof:
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = expiry
            nursery.start_soon(ask_leader)
            await self._controller.wait_current()
            nursery.cancel_scope.cancel()
        now = trio.current_time()
        return now < expiry or now < self._lease.until

    def _is_older(self, broker: str) -> bool:
        record = self._controller.state.brokers.get(broker)
        return record is not None and record.feature_level < FeatureLevel.ERASURE_HISTORY

    async def _answer(self, question: internal_pb2.ErasureQuestion) -> internal_pb2.ErasureCount:
        await self._controller.consensus.wait_applied(question.applied)
        partition = self._replica((decode_stream_id(question.stream_id), question.partition))
        if partition is None:
            return internal_pb2.ErasureCount()
        is_followed = self._lease.is_valid(trio.current_time(), [partition.replica_log.followed_at])
        return internal_pb2.ErasureCount(
            leads=partition.serves_as_leader and is_followed, count=revision(partition.metadata.erasures)
        )

    # -- for erasures

    async def wait_hidden(self, stream: StreamRecord, metadata: PartitionRecord) -> None:
        """Wait until no replica delivers a message that the local metadata lists as erased."""
        question = _question(stream, metadata, self._controller.state.applied_index)
        # The leader comes first, because it gives proofs until it has applied the erasure.
        await self._outwait(filter(None, [metadata.leader]), question)
        await self._outwait((each for each in metadata.replicas if each != metadata.leader), question)

    async def _outwait(self, brokers: Iterable[str], question: internal_pb2.ErasureQuestion) -> None:
        """Wait until each broker has answered, or the proofs that it has now have expired."""
        registry = self._controller.state.registry
        began = trio.current_time()

        async def outwait(broker: str) -> None:
            # A broker is fenced only after its lease has expired.
            seconds = _DRIFT_FACTOR * (self._timeouts.lease if registry.alive(broker) else PROOF_SECONDS)
            answer = await self._requests.ask(broker, ERASURE_COUNT, question, seconds)
            if isinstance(answer, NoResponse) and not answer.declined:  # older versions need no proofs
                await trio.sleep_until(began + seconds)

        async with trio.open_nursery() as nursery:
            for broker in brokers:
                nursery.start_soon(outwait, broker)


def _question(stream: StreamRecord, metadata: PartitionRecord, applied: int) -> internal_pb2.ErasureQuestion:
    return internal_pb2.ErasureQuestion(
        stream_id=stream.stream_id.bytes, partition=metadata.id, applied=applied
    )

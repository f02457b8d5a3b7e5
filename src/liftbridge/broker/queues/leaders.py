"""Sends requests to partition leaders, on this server or another, and lets leaders append their own records.

Queues store their state and dead letters without going through NATS, so no other stream can record the data.
The leader of the target partition validates a request and appends its records atomically, so a delayed or
repeated request cannot overwrite the effect of a newer one.

Tests: tests/virtual/test_virtual_consumers.py.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable

import trio

from liftbridge._log import RecordFilter
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.partitions.reading.availability import (
    led_elsewhere_error,
    unavailable_error,
    wait_established,
)
from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.broker.partitions.reading.subscriptions import READ_BYTES
from liftbridge.broker.partitions.replica.leader_role import LeaderRole
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.requests import Answer, Codec, NoResponse, PeerRequest, Question
from liftbridge.broker.services import ServiceRegistry
from liftbridge.log import BatchBuilder, CorruptBatchError, LogClosedError, LogError
from liftbridge.net.rpc import RpcFailedError, Status, StatusCode, rpc_error
from liftbridge.net.rpc.errors import reason_of, relayed_error, status_of
from liftbridge.proto import api_pb2
from liftbridge.proto import queue_state_pb2 as pb
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

# How long a request is retried while there is no leader. An election takes a few seconds.
REQUEST_TIMEOUT = 10.0


def error_status(error: RpcFailedError | MetadataError) -> Status:
    """Return the gRPC status of either kind of error."""
    status = status_of(error)
    assert status is not None, "both kinds have a status"
    return status


def is_final(answer: object) -> bool:
    """Return whether an answer stands, as opposed to an error that the next leader may not have."""
    if not isinstance(answer, Status):
        return True
    return answer.status_code is not StatusCode.UNAVAILABLE and reason_of(answer) != Reason.NOT_LEADER


def or_status(kind: type[Answer] | Codec[Answer]) -> Codec[Answer | Status]:
    """Return the encoding of an answer about queues, which is either of this kind or an error."""
    codec = Codec.of(kind)

    def encode(answer: Answer | Status) -> bytes:
        if isinstance(answer, Status):
            code = answer.status_code.value
            text = answer.status_message
            return pb.Envelope(code=code, reason=reason_of(answer), text=text).SerializeToString()
        return pb.Envelope(answer=codec.encode(answer)).SerializeToString()

    def decode(data: bytes) -> Answer | Status:
        envelope = pb.Envelope.FromString(data)
        if envelope.code:
            return relayed_error(envelope.code, envelope.text, envelope.reason).status
        return codec.decode(envelope.answer)

    return Codec(encode, decode)


class PartitionLeaderClient:
    """Request routing to partition leaders, with retries. Methods raise RpcFailedError and MetadataError."""

    def __init__(self, services: ServiceRegistry) -> None:
        self.controller = services[ClusterService].controller
        self.state = self.controller.state
        self.replicas = services[PartitionService].replicas
        self.requests = services[ClusterService].cluster.requests
        self._pausing = services[PartitionService].pausing

    def serve(
        self, kind: PeerRequest[Question, Answer | Status], handler: Callable[[Question], Awaitable[Answer]]
    ) -> None:
        """Register the handler for one kind of request. Its errors become its answer."""

        async def answer(question: Question) -> Answer | Status:
            try:
                return await handler(question)
            except (RpcFailedError, MetadataError) as error:
                return error_status(error)

        self.requests.serve(kind, answer)

    async def ask(
        self,
        where: tuple[str, int],
        kind: PeerRequest[Question, Answer | Status],
        question: Question,
        seconds: float = REQUEST_TIMEOUT,
    ) -> Answer:
        """Send an idempotent request to the leader of a partition, and retry until a leader responds."""
        response = await self.requests.ask_leader(*where, kind, question, seconds, is_final=is_final)
        if isinstance(response, NoResponse):
            problem = (
                "it does not answer, or too few replicas are in sync" if response.late else response.reason
            )
        elif not isinstance(response, Status):
            return response
        elif is_final(response):
            raise RpcFailedError(response)
        else:
            problem = response.status_message
        text = f"no answer from the leader of partition {where[1]} of stream {where[0]!r} in {seconds:g} s"
        raise rpc_error(Reason.UNAVAILABLE, f"{text}: {problem}")

    async def led_partition(self, name: str, number: int) -> tuple[PartitionReplica, LeaderRole]:
        """Return a partition that this server leads, and its leader role. A paused partition is resumed."""
        if name not in self.state.streams or number >= len(self.state.streams[name].partitions):
            await self.refresh()  # the partition may have just been created
        partition = self.replicas.partition(name, number)
        if partition is None or partition.state is not ReplicaState.LEADING:
            self.state.partition(name, number)
            await self._pausing.resumed(name, number)
            partition = self.replicas.partition(name, number)
        if partition is None:
            leader = self.state.partition(name, number).leader
            raise led_elsewhere_error(leader, f"partition {number} of stream {name!r}")
        await wait_established(partition)
        if partition.cut_off or partition.state in (
            ReplicaState.OPENING,
            ReplicaState.FOLLOWING,
            ReplicaState.MOVED,
            ReplicaState.DELETED,
        ):
            raise unavailable_error(partition)
        if partition.state is not ReplicaState.LEADING or partition.leader_role is None:
            raise rpc_error(Reason.UNAVAILABLE, unavailable_error(partition).status.status_message)
        return partition, partition.leader_role

    async def refresh(self) -> None:
        """Apply all metadata operations that were committed before the call."""
        doubt = "this server cannot tell which streams and partitions exist"
        await self.controller.require_current(doubt, reason=Reason.NO_CONTROLLER)


def deposed(partition: PartitionReplica) -> RpcFailedError:
    """Return the error for a request that was interrupted by a leader change."""
    return rpc_error(Reason.UNAVAILABLE, f"the leader of {partition} has changed; call again")


def append(partition: PartitionReplica, leader_role: LeaderRole, builder: BatchBuilder) -> None:
    """Append records that the server itself has produced. Raises RpcFailedError if that fails."""
    try:
        if not leader_role.append_own(builder):
            raise deposed(partition)
    except (OSError, LogError) as error:
        raise rpc_error(Reason.UNAVAILABLE, f"{partition} cannot store messages: {error}") from error


async def committed(partition: PartitionReplica, leader_role: LeaderRole) -> int:
    """Wait until the current contents of the log are committed, and return the offset after them."""
    end = 0 if leader_role.ended else partition.log.next_offset
    while not leader_role.ended and partition.replica_log.high_watermark + 1 < end:
        await partition.waiters.wait()
    if leader_role.ended:
        raise deposed(partition)
    return end


async def scan(
    partition: PartitionReplica, offset: int, limit: int, only: RecordFilter | None = None
) -> AsyncGenerator[api_pb2.Message, None]:
    """Yield the messages in an offset range that match a filter, including uncommitted ones."""
    while offset < limit:
        try:
            frames, offset = await trio.to_thread.run_sync(
                partition.log.reader.read_frames, offset, limit, b"", READ_BYTES, False, only
            )
        except CorruptBatchError as error:
            if not await partition.repaired(max(offset, error.first_offset), "reader"):
                failure = rpc_error(Reason.DATA_LOSS, f"the log of {partition} is damaged: {error}")
                if error.first_offset >= 0:
                    failure.status.damaged_offsets = error.first_offset, error.next_offset - 1
                raise failure from error
            continue
        except LogClosedError as error:
            raise deposed(partition) from error
        except (OSError, LogError) as error:
            raise rpc_error(Reason.INTERNAL, f"{partition} cannot be read: {error}") from error
        for message in messages_in(frames):
            yield message
        limit = min(
            limit, partition.replica_log.written_offset + 1
        )  # the log may have been truncated meanwhile

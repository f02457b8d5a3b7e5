"""Sends requests to partition leaders, on this server or another, and lets leaders append their own records.

Queues store their state and dead letters without going through NATS, so no other stream can record the data.
The leader of the target partition validates a request and appends its records atomically, so a delayed or
repeated request cannot overwrite the effect of a newer one.

Tests: tests/system/clustering/test_queue_cluster.py.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, TypeVar

import trio
from google.protobuf.message import Message

from liftbridge._log import RecordFilter
from liftbridge.broker.cluster.service import MetadataService
from liftbridge.broker.internal_streams.creation import messages_in
from liftbridge.broker.metadata.forwarding import NoResponseError
from liftbridge.broker.partitions.leader_role import LeaderRole
from liftbridge.broker.partitions.partition import PartitionReplica, ReplicaState
from liftbridge.broker.partitions.pausing import PartitionLimitError
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.partitions.subscriptions import READ_BYTES, ended, led_elsewhere
from liftbridge.broker.services import ServiceRegistry
from liftbridge.core.metadata.operation_format import decode_message
from liftbridge.log import BatchBuilder, CorruptBatchError, LogClosedError, LogError
from liftbridge.net.rpc import RpcFailedError, Status, StatusCode, rpc_error
from liftbridge.net.rpc.errors import reason_of, relayed_error, status_of
from liftbridge.proto import api_pb2
from liftbridge.proto import queue_state_pb2 as pb
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

# How long a request is retried while there is no leader. An election takes a few seconds.
REQUEST_TIMEOUT = 10.0
RETRY_DELAY = 0.05

Answer = TypeVar("Answer", bound=Message)
Handler = Callable[[Any], Awaitable[Message]]


def error_status(error: RpcFailedError | MetadataError) -> Status:
    """Return the gRPC status of either kind of error."""
    status = status_of(error)
    assert status is not None, "both kinds have a status"
    return status


def is_temporary(error: RpcFailedError) -> bool:
    """Return whether a failed request may succeed at the next leader."""
    status = error.status
    return status.status_code is StatusCode.UNAVAILABLE or reason_of(status) == Reason.NOT_LEADER


class PartitionLeaderClient:
    """Request routing to partition leaders, with retries. Methods raise RpcFailedError and MetadataError."""

    def __init__(self, services: ServiceRegistry) -> None:
        self.controller = services[MetadataService].controller
        self.state = self.controller.state
        self.streams = services[PartitionService].streams
        self._cluster = services[MetadataService].cluster
        self._pausing = services[PartitionService].pausing
        self._handlers: dict[str, Handler] = {}

    def serve(self, kind: str, request_type: type[Message], handler: Handler) -> None:
        """Register the handler for one kind of request."""

        async def answer(payload: bytes) -> bytes:
            try:
                result = await handler(decode_message(request_type, payload, "a request about queues"))
            except (RpcFailedError, MetadataError) as error:
                status = error_status(error)
                return pb.Envelope(
                    code=status.status_code.value, reason=reason_of(status), text=status.status_message
                ).SerializeToString()
            return pb.Envelope(answer=result.SerializeToString()).SerializeToString()

        self._handlers[kind] = handler
        self._cluster.answers[kind] = answer

    async def ask(
        self,
        where: tuple[str, int],
        kind: str,
        request: Message,
        answer_type: type[Answer],
        seconds: float = REQUEST_TIMEOUT,
    ) -> Answer:
        """Send an idempotent request to the leader of a partition, and retry until a leader responds."""
        problem = "it does not answer, or too few replicas are in sync"
        with trio.move_on_after(seconds):
            while True:
                try:
                    return await self._ask_once(where, kind, request, answer_type)
                except RpcFailedError as error:
                    if not is_temporary(error):
                        raise
                    problem = error.status.status_message
                await trio.sleep(RETRY_DELAY)
        text = f"no answer from the leader of partition {where[1]} of stream {where[0]!r} in {seconds:g} s"
        raise rpc_error(Reason.UNAVAILABLE, f"{text}: {problem}")

    async def _ask_once(
        self, where: tuple[str, int], kind: str, request: Message, answer_type: type[Answer]
    ) -> Answer:
        leader = self.state.partition(*where).leader
        # Try the local handler if there is no leader: a server that is shutting down may still lead the
        # partition after the metadata has stopped naming it.
        if not leader or leader == self.controller.broker:
            answer = await self._handlers[kind](request)
            assert isinstance(answer, answer_type), f"{kind} has another answer"
            return answer
        try:
            payload = await self._cluster.ask_broker(leader, kind, request.SerializeToString())
        except NoResponseError as error:
            raise rpc_error(Reason.UNAVAILABLE, f"{leader} cannot be reached: {error}") from error
        envelope = pb.Envelope.FromString(payload)
        if envelope.code:
            raise relayed_error(envelope.code, envelope.text, envelope.reason)
        return answer_type.FromString(envelope.answer)

    async def leading(self, name: str, number: int) -> tuple[PartitionReplica, LeaderRole]:
        """Return a partition that this server leads, and its leader role. A paused partition is resumed."""
        if name not in self.state.streams or number >= len(self.state.streams[name].partitions):
            await self.refresh()  # the partition may have just been created
        partition = self.streams.partition(name, number)
        if partition is None or partition.state is not ReplicaState.LEADING:
            self.state.partition(name, number)
            try:
                await self._pausing.resumed(name, number)
            except PartitionLimitError as error:
                raise rpc_error(Reason.RESOURCE_EXHAUSTED, str(error)) from error
            partition = self.streams.partition(name, number)
        if partition is None:
            leader = self.state.partition(name, number).leader
            raise led_elsewhere(leader, f"partition {number} of stream {name!r}")
        while partition.state is ReplicaState.LEADING and not (partition.established or partition.cut_off):
            await partition.waiters.wait()
        if partition.cut_off or partition.state in (
            ReplicaState.FOLLOWING,
            ReplicaState.MOVED,
            ReplicaState.DELETED,
        ):
            raise ended(partition)
        if partition.state is not ReplicaState.LEADING or partition.leading is None:
            raise rpc_error(Reason.UNAVAILABLE, ended(partition).status.status_message)
        return partition, partition.leading

    async def refresh(self) -> None:
        """Apply all metadata operations that were committed before the call."""
        try:
            await self.controller.refresh()
        except MetadataError as error:
            raise rpc_error(Reason.NO_CONTROLLER, error.text, Reason.UNAVAILABLE) from error


def deposed(partition: PartitionReplica) -> RpcFailedError:
    """Return the error for a request that was interrupted by a leader change."""
    return rpc_error(Reason.UNAVAILABLE, f"the leader of {partition} has changed; call again")


def append(partition: PartitionReplica, leading: LeaderRole, builder: BatchBuilder) -> None:
    """Append records that the server itself has produced. Raises RpcFailedError if that fails."""
    try:
        if not leading.append_own(builder):
            raise deposed(partition)
    except (OSError, LogError) as error:
        raise rpc_error(Reason.UNAVAILABLE, f"{partition} cannot store messages: {error}") from error


async def committed(partition: PartitionReplica, leading: LeaderRole) -> int:
    """Wait until the current contents of the log are committed, and return the offset after them."""
    end = 0 if leading.ended else partition.data.log.next_offset
    while not leading.ended and partition.data.high_watermark + 1 < end:
        await partition.waiters.wait()
    if leading.ended:
        raise deposed(partition)
    return end


async def scan(
    partition: PartitionReplica, offset: int, limit: int, only: RecordFilter | None = None
) -> AsyncGenerator[api_pb2.Message, None]:
    """Yield the messages in an offset range that match a filter, including uncommitted ones."""
    while offset < limit:
        try:
            frames, offset = await trio.to_thread.run_sync(
                partition.data.log.reader.read_frames, offset, limit, b"", READ_BYTES, False, only
            )
        except CorruptBatchError as error:
            if not await partition.repaired(max(offset, error.first_offset), "reader"):
                raise rpc_error(Reason.DATA_LOSS, f"the log of {partition} is damaged: {error}") from error
            continue
        except LogClosedError as error:
            raise deposed(partition) from error
        except (OSError, LogError) as error:
            raise rpc_error(Reason.INTERNAL, f"{partition} cannot be read: {error}") from error
        for message in messages_in(frames):
            yield message
        limit = min(limit, partition.data.written_offset + 1)  # the log may have been truncated meanwhile

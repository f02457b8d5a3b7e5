"""Waits until the leaders of partitions, on any server, are ready to receive messages.

A stream is created or resumed as soon as the operation is committed, but messages published
before the leader has subscribed to NATS are lost. The client therefore gets its response only
when the leaders have subscribed or failed. Each remote leader receives one request, and responds
when it is ready. The caller sets the timeout.

Tests: tests/system/server/test_server_streams.py, tests/system/clustering/test_cluster.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

import trio

from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.metadata.forwarding import NoResponseError
from liftbridge.broker.partitions.streams import ReplicaManager
from liftbridge.broker.replication.replica import AskBroker
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.operation_format import decode_message, decode_stream_id
from liftbridge.proto import internal_pb2

READY = "partitions.settled"

logger = logging.getLogger("liftbridge.cluster")


def ready_request(stream: StreamRecord, partition_ids: list[int], applied: int) -> bytes:
    """Encode a `READY` request. The receiver first applies the metadata up to the index `applied`."""
    request = internal_pb2.AwaitPartitions(
        stream_id=stream.stream_id.bytes, partitions=partition_ids, applied=applied
    )
    return request.SerializeToString()


class LeaderReadinessWaiter:
    """A helper that waits until local and remote partition leaders are ready to receive messages.

    Arguments:
        ask: sends a request to another broker.
        linked: whether another broker is connected.
        propagation_timeout: how long to wait for a stream's metadata to reach the other servers.
    """

    def __init__(
        self,
        controller: MetadataController,
        streams: ReplicaManager,
        ask: AskBroker,
        linked: Callable[[str], bool],
        propagation_timeout: float,
    ) -> None:
        self._controller = controller
        self._streams = streams
        self._ask = ask
        self._linked = linked
        self._propagation_timeout = propagation_timeout

    async def wait_led(self, name: str, partition_id: int, until: float) -> bool:
        """Wait until a partition has a leader or the deadline `until` passes, and return whether it has one.

        Raises MetadataError if the partition no longer exists.
        """
        state, consensus = self._controller.state, self._controller.consensus
        with trio.move_on_at(until):
            while not state.partition(name, partition_id).leader:
                # Use the Raft index, since the state's index does not count entries without an operation.
                await consensus.wait_applied(consensus.applied + 1)
        return bool(state.partition(name, partition_id).leader)

    async def wait(self, stream: StreamRecord, partition_ids: Iterable[int] | None = None) -> list[str]:
        """Wait until the given partitions (by default, all) are ready to receive messages or have failed.

        This also waits briefly until the other servers know the stream, so that the client can use any of
        them. Returns the leaders' warnings for the user; see `ReplicaManager.zero_subject_warnings`.
        """
        ids = range(len(stream.partitions)) if partition_ids is None else partition_ids
        elsewhere: dict[str, list[int]] = {}
        warnings: list[str] = []

        async def ask_leader(broker: str, theirs: list[int]) -> None:
            warnings.extend(await self._wait_elsewhere(broker, stream, theirs))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._wait_known, stream)
            for partition_id in ids:
                leader = stream.partitions[partition_id].leader
                if leader not in ("", self._controller.broker):
                    elsewhere.setdefault(leader, []).append(partition_id)
            for broker, theirs in elsewhere.items():
                nursery.start_soon(ask_leader, broker, theirs)
            for partition_id in ids:
                await self._streams.wait_replica_ready(stream.stream_id, partition_id)
        return [*warnings, *self._streams.zero_subject_warnings([stream])]

    async def _wait_known(self, stream: StreamRecord) -> None:
        with trio.move_on_after(self._propagation_timeout):
            async with trio.open_nursery() as nursery:
                for broker in self._controller.state.brokers.values():
                    if broker.alive and self._linked(broker.id):
                        nursery.start_soon(self._wait_elsewhere, broker.id, stream, [])

    async def _wait_elsewhere(self, broker: str, stream: StreamRecord, partition_ids: list[int]) -> list[str]:
        request = ready_request(stream, partition_ids, self._controller.state.applied_index)
        try:
            response = await self._ask(broker, READY, request)
        except NoResponseError:
            # Stop waiting for this server. If it is down, publishers will get their own errors.
            logger.info("%s does not confirm that it knows stream %s", broker, stream.name)
            return []
        return [line.decode(errors="replace") for line in response.splitlines()]

    async def answer(self, payload: bytes) -> bytes:
        """Handle another server's request to wait for local partitions, and return warnings, one per line.

        Earlier releases send an empty response and ignore its content. Raises OperationError for
        an invalid payload.
        """
        message = decode_message(internal_pb2.AwaitPartitions, payload, "a request for partitions")
        await self._controller.consensus.wait_applied(message.applied)
        stream_id = decode_stream_id(message.stream_id)
        for partition_id in message.partitions:
            await self._streams.wait_replica_ready(stream_id, partition_id)
        stream = self._controller.state.stream_by_id(stream_id)
        return "\n".join(self._streams.zero_subject_warnings([stream] if stream else [])).encode()

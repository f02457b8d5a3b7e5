"""Waits until partitions receive messages, on any server.

A stream exists, and a paused partition is resumed, when the operation is committed. But messages that are
published before the leader subscribes at NATS are lost. So the client gets its answer when the leaders are
subscribed, or have failed. Leaders on other servers are asked once, and answer when they are ready. The
caller sets the time limit.

Tests: tests/system/server/test_server_streams.py, tests/system/clustering/test_cluster.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

import trio

from liftbridge.broker.metadata.controller import Controller
from liftbridge.broker.metadata.forwarding import NoAnswerError
from liftbridge.broker.partitions.streams import Streams
from liftbridge.broker.replication.replica import AskBroker
from liftbridge.core.metadata.model import Stream
from liftbridge.core.metadata.operation_format import decode_message, decode_stream_id
from liftbridge.proto import internal_pb2

READY = "partitions.settled"
# How long to wait until other servers know a stream.
KNOWN_SECONDS = 1.0
# How long to wait for the leader of a resumed partition. A comparison of logs takes up to 6 s.
ELECTION_SECONDS = 8.0

logger = logging.getLogger("liftbridge.cluster")


class Readiness:
    """Waits for partitions here and on other servers.

    Arguments:
        ask: sends a request to another broker.
        linked: whether another broker is connected.
    """

    def __init__(
        self, controller: Controller, streams: Streams, ask: AskBroker, linked: Callable[[str], bool]
    ) -> None:
        self._controller = controller
        self._streams = streams
        self._ask = ask
        self._linked = linked

    async def wait_led(self, name: str, partition_id: int) -> None:
        """Wait until a partition that runs again has a leader: the controller may compare the logs first.

        Raises MetadataError if the partition does not exist any more.
        """
        await self.wait_led_until(name, partition_id, trio.current_time() + ELECTION_SECONDS)

    async def wait_led_until(self, name: str, partition_id: int, until: float) -> bool:
        """Wait until a partition has a leader, or until a time. Returns whether it has one. Raises
        MetadataError if the partition does not exist any more."""
        state, consensus = self._controller.state, self._controller.consensus
        with trio.move_on_at(until):
            while not state.partition(name, partition_id).leader:
                # The index of the state is lower if the last entries have no operation.
                await consensus.wait_applied(consensus.applied + 1)
        return bool(state.partition(name, partition_id).leader)

    async def wait(self, stream: Stream, partition_ids: Iterable[int] | None = None) -> None:
        """Wait until partitions of a stream, or all for None, receive messages or have failed.

        Also wait until the other servers know the stream, so that the client can ask any of them for it. That
        takes milliseconds, and has a short time limit.
        """
        ids = range(len(stream.partitions)) if partition_ids is None else partition_ids
        elsewhere: dict[str, list[int]] = {}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._wait_known, stream)
            for partition_id in ids:
                leader = stream.partitions[partition_id].leader
                if leader not in ("", self._controller.broker):
                    elsewhere.setdefault(leader, []).append(partition_id)
            for broker, theirs in elsewhere.items():
                nursery.start_soon(self._wait_elsewhere, broker, stream, theirs)
            for partition_id in ids:
                await self._streams.wait_replica_ready(stream.stream_id, partition_id)

    async def _wait_known(self, stream: Stream) -> None:
        with trio.move_on_after(KNOWN_SECONDS):
            async with trio.open_nursery() as nursery:
                for broker in self._controller.state.brokers.values():
                    if broker.alive and self._linked(broker.id):
                        nursery.start_soon(self._wait_elsewhere, broker.id, stream, [])

    async def _wait_elsewhere(self, broker: str, stream: Stream, partition_ids: list[int]) -> None:
        question = internal_pb2.AwaitPartitions(
            stream_id=stream.stream_id.bytes,
            partitions=partition_ids,
            applied=self._controller.state.applied_index,
        )
        try:
            await self._ask(broker, READY, question.SerializeToString())
        except NoAnswerError:
            # Publishers notice a missing leader, and there is nothing else to wait for.
            logger.info("%s does not confirm that it knows stream %s", broker, stream.name)

    async def answer(self, payload: bytes) -> bytes:
        """Answer another broker that waits for partitions of this server. The answer is empty.

        Raises OperationError if the payload is invalid.
        """
        message = decode_message(internal_pb2.AwaitPartitions, payload, "a request for partitions")
        await self._controller.consensus.wait_applied(message.applied)
        stream_id = decode_stream_id(message.stream_id)
        for partition_id in message.partitions:
            await self._streams.wait_replica_ready(stream_id, partition_id)
        return b""

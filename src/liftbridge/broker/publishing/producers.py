"""Finds the messages that a producer has stored before partitions were added to their stream.

Adding partitions moves keys, so a resent message could be stored a second time in another partition. Before a
call publishes numbered messages by key to such a stream, it therefore asks the leaders for the producer's
next sequence number under each earlier partition count. Messages below these numbers go to their former
partitions, which recognize them as duplicates (`native/wire/routing.pxi`).

Invariant: an answer is final. It covers only committed messages, and a leader that knows the new count stores
no further message under an earlier one (`native/wire/part_receiver.pxi`).

Tests: tests/virtual/test_virtual_forwarded_publishes.py.
"""

from __future__ import annotations

import uuid

from liftbridge.broker.partitions.reading.availability import wait_committed
from liftbridge.broker.partitions.replica.partition import PartitionReplica
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.requests import NoResponse, PeerRequest, RequestRouter
from liftbridge.core.metadata.state import ClusterState
from liftbridge.native._wire import stored_producer
from liftbridge.net.rpc import RpcFailedError
from liftbridge.proto.internal_pb2 import ProducerAnswer, ProducerQuestion
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

PRODUCER_NUMBERS = PeerRequest("publish.producer", ProducerQuestion, ProducerAnswer)


class ProducerLookup:
    """Sends these lookups, and answers those for this server's partitions. `timeout` is in seconds."""

    def __init__(
        self, state: ClusterState, partitions: PartitionService, requests: RequestRouter, timeout: float
    ) -> None:
        self._state = state
        self._partitions = partitions
        self._requests = requests
        self._timeout = timeout
        requests.serve(PRODUCER_NUMBERS, self._answer)

    async def next_numbers(self, stream_id: bytes, count: int, producer: int) -> list[list[int]]:
        """Return the argument of `ProducerUnplaced.resume`. Raises MetadataError."""
        stream = self._state.stream_by_id(uuid.UUID(bytes=stream_id))
        if stream is None:
            return []
        former = stream.partitions[: stream.earlier_counts[-1]]
        for partition in former:
            if not (partition.leader or partition.paused):  # waiting would delay the call's other streams
                raise _unknown(partition.id, "it has no leader")
        await self._partitions.pausing.resume_paused(stream.name, range(len(former)))
        responses = await self._requests.ask_leaders(
            stream.name,
            range(len(former)),
            PRODUCER_NUMBERS,
            lambda led: ProducerQuestion(stream_id=stream_id, count=count, producer=producer, partitions=led),
            self._timeout,
            is_final=lambda _, answer: not answer.problem
            or self._state.stream_by_id(stream.stream_id) is None,
        )
        for number, response in responses.pending.items():
            problem = response if isinstance(response, NoResponse) else response.problem
            raise _unknown(number, problem)
        positions = [position for answer in responses.answers for position in answer.positions]
        numbers = {earlier: [0] * earlier for earlier in sorted({position.count for position in positions})}
        for position in positions:
            numbers[position.count][position.partition] = position.next_number
        return list(numbers.values())

    async def _answer(self, question: ProducerQuestion) -> ProducerAnswer:
        stream_id = uuid.UUID(bytes=question.stream_id)
        stream = self._state.stream_by_id(stream_id)
        route = None if stream is None else self._partitions.publisher.routes.get(stream.name.encode())
        if stream is None or route is None or route.partitions < question.count:
            return ProducerAnswer(problem="its leader does not know the new partitions yet")
        counts = [count for count in stream.earlier_counts if count < question.count]
        answer = ProducerAnswer()
        roles = {}
        for number in question.partitions:
            replica = self._partitions.replicas.replica((stream_id, number))
            if replica is None or (role := replica.leader_role) is None or not replica.established:
                return ProducerAnswer(problem="it has no established leader")
            roles[replica.replica_log] = role
            role.append_received()
            try:
                answer.positions.extend(await _committed_positions(replica, counts, question.producer))
            except RpcFailedError as error:
                return ProducerAnswer(problem=error.status.status_message)
        confirmed = await self._partitions.confirmer.confirm(roles)
        if len(confirmed) < len(roles) or any(role.ended for role in roles.values()):
            return ProducerAnswer(problem="its leader has changed")
        return answer


def _unknown(partition: int, cause: object) -> MetadataError:
    text = f"partition {partition} cannot tell which messages of the producer it has: {cause}"
    return MetadataError(Reason.UNAVAILABLE, text)


async def _committed_positions(
    replica: PartitionReplica, counts: list[int], producer: int
) -> list[ProducerAnswer.Position]:
    partition = replica.metadata.id
    positions = []
    for count in counts:
        stored = stored_producer(producer, replica.stream.stream_id.bytes, count, partition)
        if partition < count and (next_number := replica.log.deduplication.next_number(stored)):
            positions.append(
                ProducerAnswer.Position(count=count, partition=partition, next_number=next_number)
            )
    if positions:
        await wait_committed(replica, replica.log.next_offset - 1, replica=False)
    return positions

"""Transfers ranges of offsets between the replicas of a partition, for the repair of damaged logs.

A replica serves only committed, undamaged offsets, and only if it is in sync and its leader epoch matches
that of the request. It also reports which parts of the range are damaged in its own log.

Responses are limited to about `RESPONSE_BYTES`. A much larger batch is split over several responses, and the
batch's checksum verifies that the fragments were reassembled correctly.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import trio

from liftbridge.broker.replication.replica import RepairableReplica, key_of
from liftbridge.broker.requests import NoResponse, PeerRequest, RequestRouter
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.operation_format import decode_key, encode_key
from liftbridge.log import LogError, RepairDataChunk, read_range
from liftbridge.proto import internal_pb2

READ_RANGE = PeerRequest("replicas.read_range", internal_pb2.ReadRange, internal_pb2.RangeAnswer)
REQUEST_TIMEOUT = 10.0
RESPONSE_BYTES = 2 << 20


class RangeRequestRefusedError(Exception):
    """A replica refused a range request, or gave no usable response. The message gives the reason."""


class LogRepairRequestHandler:
    """Serves ranges of the local logs to replicas that are repairing theirs.

    Arguments:
        broker: the id of this server.
        find: returns the local replica of a partition, or None.
        damaged: called with the offset of any damage that a read finds.
    """

    def __init__(
        self,
        broker: str,
        find: Callable[[PartitionKey], RepairableReplica | None],
        damaged: Callable[[RepairableReplica, int], None],
    ) -> None:
        self._broker = broker
        self._find = find
        self._damaged = damaged

    async def answer(self, question: internal_pb2.ReadRange) -> internal_pb2.RangeAnswer:
        """Handle a `READ_RANGE` request."""
        try:
            replica = asked_replica(question, self._broker, self._find)
            following = min(question.next, replica.data.high_watermark + 1)
            read = partial(read_range, replica.data.log, question.first, following, RESPONSE_BYTES)
            pieces = await trio.to_thread.run_sync(read)
        except RangeRequestRefusedError as error:
            return internal_pb2.RangeAnswer(refusal=str(error))
        except (OSError, LogError) as error:
            return internal_pb2.RangeAnswer(
                refusal=f"{self._broker} cannot read the requested offsets: {error}"
            )
        for piece in pieces:
            if piece.damaged:
                self._damaged(replica, piece.first)
        return _encode(pieces, question.skip)


def asked_replica(
    question: internal_pb2.ReadRange | internal_pb2.CompareRange,
    broker: str,
    find: Callable[[PartitionKey], RepairableReplica | None],
) -> RepairableReplica:
    """Return the local replica that can serve a range request. Raises RangeRequestRefusedError."""
    replica = find(decode_key(question.partition))
    if replica is None:
        raise RangeRequestRefusedError(f"{broker} has no replica of the partition")
    model, committed = replica.model, replica.data.high_watermark
    if model.leader_epoch != question.leader_epoch:
        raise RangeRequestRefusedError(
            f"{broker} is in leader epoch {model.leader_epoch}, not {question.leader_epoch}"
        )
    if not replica.readable or broker not in model.isr:
        raise RangeRequestRefusedError(f"{broker} is not in sync")
    if question.first > committed or question.next < question.first:
        raise RangeRequestRefusedError(
            f"{broker} knows only that offsets up to {committed} are committed, so it cannot serve the range"
        )
    start = replica.data.log.start_offset
    if replica.leader_start <= question.first < start and model.leader != broker:
        raise RangeRequestRefusedError(f"{broker} has no offsets below {start}")
    return replica


def _encode(pieces: list[RepairDataChunk], skip: int) -> internal_pb2.RangeAnswer:
    answer = internal_pb2.RangeAnswer()
    first = pieces[0]
    if len(first.batches) > 2 * RESPONSE_BYTES:
        answer.size = len(first.batches)
        part = first.batches[skip : skip + RESPONSE_BYTES]
        answer.pieces.add(first=first.first, next=first.next_offset, batches=part)
        return answer
    for piece in pieces:
        answer.pieces.add(
            first=piece.first, next=piece.next_offset, batches=piece.batches, damaged=piece.damaged
        )
    return answer


async def ask_range(
    requests: RequestRouter, broker: str, replica: RepairableReplica, first: int, following: int
) -> list[RepairDataChunk]:
    """Request the offsets from `first` up to `following` from a broker. The result may be only a prefix.

    Raises RangeRequestRefusedError.
    """
    question = internal_pb2.ReadRange(
        partition=encode_key(key_of(replica)),
        leader_epoch=replica.model.leader_epoch,
        first=first,
        next=following,
    )
    begun = b""
    while True:
        question.skip = len(begun)
        answer = await requests.ask(broker, READ_RANGE, question, REQUEST_TIMEOUT)
        if isinstance(answer, NoResponse):
            raise RangeRequestRefusedError(answer.reason)
        if answer.refusal:
            raise RangeRequestRefusedError(answer.refusal)
        pieces = [
            RepairDataChunk(each.first, each.next, each.batches, each.damaged) for each in answer.pieces
        ]
        _check(broker, pieces, first, following)
        if not answer.size:
            return pieces
        begun += pieces[0].batches
        if len(begun) >= answer.size:
            return [RepairDataChunk(first, pieces[0].next_offset, begun)]
        if not pieces[0].batches:
            raise RangeRequestRefusedError(
                f"the answer of {broker} ends after {len(begun)} of {answer.size} bytes"
            )


def _check(broker: str, pieces: list[RepairDataChunk], first: int, following: int) -> None:
    """Raise RangeRequestRefusedError unless `pieces` form a contiguous prefix of the requested range."""
    place = first
    for piece in pieces:
        if piece.first != place or not place <= piece.next_offset <= following:
            raise RangeRequestRefusedError(
                f"the response of {broker} does not cover the offsets {first} to {following - 1}"
            )
        place = piece.next_offset
    if not pieces or (place == first < following):
        raise RangeRequestRefusedError(f"the answer of {broker} is empty")

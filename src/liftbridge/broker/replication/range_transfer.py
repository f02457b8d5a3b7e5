"""Transfers ranges of offsets between the replicas of a partition, for the repair of damaged logs.

Any replica with an open log answers, even if it is paused or out of sync. It supplies the messages that
belong in the hole (`core/replication/verdict.py`), and reports which parts of the range it lacks.

A response has about the size that its request names. A much larger batch is split over several responses, and
the batch's checksum verifies that the fragments were reassembled correctly.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Generic, TypeVar

import trio

from liftbridge.broker.replication.replica import PartitionReplica, RangeSource, key_of
from liftbridge.broker.requests import NoResponse, PeerRequest, RequestRouter
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.operation_format import decode_key, encode_key
from liftbridge.core.offset_ranges import overlap
from liftbridge.core.replication.verdict import HoleIdentity, suppliable_end
from liftbridge.log import LogError, RepairDataChunk, read_range
from liftbridge.log.erasure import read_completed
from liftbridge.proto import internal_pb2

READ_RANGE = PeerRequest(
    "replicas.read_range", internal_pb2.ReadRange, internal_pb2.RangeAnswer, is_bulk=True
)
READ_DEPARTING = PeerRequest(
    "replicas.read_departing", internal_pb2.ReadRange, internal_pb2.RangeAnswer, is_bulk=True
)
REQUEST_TIMEOUT = 10.0
RESPONSE_BYTES = 2 << 20  # unless the request names a size
MAX_RESPONSE_BYTES = 16 << 20

_Source = TypeVar("_Source", bound=RangeSource)


class RangeRequestRefusedError(Exception):
    """A replica refused a range request, or gave no usable response. The message gives the reason."""


class LogRepairRequestHandler(Generic[_Source]):
    """Serves ranges of the local logs to replicas that are repairing theirs.

    Arguments:
        find: returns the local replica of a partition, or None.
        damaged: called with the offset of any damage that a read finds.
    """

    def __init__(
        self,
        find: Callable[[PartitionKey], _Source | None],
        damaged: Callable[[_Source, int], None],
    ) -> None:
        self._find = find
        self._damaged = damaged

    async def answer(self, question: internal_pb2.ReadRange) -> internal_pb2.RangeAnswer:
        """Handle a `READ_RANGE` or `READ_DEPARTING` request."""
        replica = self._find(decode_key(question.partition))
        if replica is None:
            return internal_pb2.RangeAnswer(refusal="it has no replica of the partition")
        if question.next < question.first:
            return internal_pb2.RangeAnswer(refusal="the range is invalid")
        try:
            log = replica.log
            if replica.replica_log.may_have_missed_deletions or await _may_have_erased_messages(replica):
                return internal_pb2.RangeAnswer(
                    refusal="its log may have messages that were erased or deleted"
                )
            end = suppliable_end_for(replica, question)
            replacements = log.replacements
            if end <= question.first < question.next or end < question.first:
                return self._lacking(replica, question)
            max_bytes = min(question.max_bytes or RESPONSE_BYTES, MAX_RESPONSE_BYTES)
            read = partial(read_range, log, question.first, min(question.next, end), max_bytes)
            pieces = await trio.to_thread.run_sync(read)
        except (OSError, LogError) as error:
            return internal_pb2.RangeAnswer(refusal=f"it cannot read the requested offsets: {error}")
        if log.replacements != replacements:
            return internal_pb2.RangeAnswer(refusal="its log has changed during the read")
        for piece in pieces:
            if piece.damaged:
                self._damaged(replica, piece.first)
        answer = _encode(pieces, question.skip, max(max_bytes, RESPONSE_BYTES))
        answer.log_start = log.start_offset
        return answer

    def _lacking(self, replica: RangeSource, question: internal_pb2.ReadRange) -> internal_pb2.RangeAnswer:
        """Answer a request of which this replica can supply nothing."""
        is_there = replica.matches_leader and question.first < replica.log.next_offset
        if is_there and not question.same_epochs_only:
            return internal_pb2.RangeAnswer(
                refusal="it does not know yet whether these offsets are committed"
            )
        return _encode([RepairDataChunk(question.first, question.next, damaged=True)], 0, RESPONSE_BYTES)


async def _may_have_erased_messages(replica: RangeSource) -> bool:
    """Whether a log is an old copy that lacks erasures which the metadata no longer lists."""
    forgotten = replica.metadata.erasures.forgotten
    if forgotten <= replica.replica_log.erasures_before:
        return False
    return await trio.to_thread.run_sync(read_completed, replica.log.directory) < forgotten


def suppliable_end_for(replica: RangeSource, question: internal_pb2.ReadRange) -> int:
    """Return the offset below which this replica's messages are the ones that the requester is missing."""
    log = replica.log
    ends = tuple((each.epoch, each.end) for each in question.epochs)
    unclean_epoch = max(question.unclean_epoch, replica.metadata.unclean_epoch)
    hole = HoleIdentity(ends, question.same_epochs_only, unclean_epoch)
    return suppliable_end(log, log.epoch_ends, replica.replica_log.high_watermark + 1, hole)


def _encode(pieces: list[RepairDataChunk], skip: int, max_bytes: int) -> internal_pb2.RangeAnswer:
    answer = internal_pb2.RangeAnswer()
    first = pieces[0]
    if len(first.batches) > max_bytes + RESPONSE_BYTES:
        answer.size = len(first.batches)
        part = first.batches[skip : skip + max_bytes]
        answer.pieces.add(first=first.first, next=first.next_offset, batches=part)
        return answer
    for piece in pieces:
        answer.pieces.add(
            first=piece.first, next=piece.next_offset, batches=piece.batches, damaged=piece.damaged
        )
    return answer


async def ask_range(
    requests: RequestRouter,
    broker: str,
    replica: PartitionReplica,
    first: int,
    next_offset: int,
    max_bytes: int = RESPONSE_BYTES,
) -> tuple[list[RepairDataChunk], int]:
    """Request the offsets from `first` up to `next_offset` from a server. The result may be only a prefix.

    Also returns where that server's log starts. Raises RangeRequestRefusedError.
    """
    log = replica.log
    is_unrecorded = bool(overlap(log.unrecorded_holes, [(first, next_offset)]))
    question = internal_pb2.ReadRange(
        partition=encode_key(key_of(replica)),
        first=first,
        next=next_offset,
        epochs=[{"epoch": epoch, "end": end} for epoch, end in log.epoch_ends if end >= first],
        same_epochs_only=not (is_unrecorded and replica.matches_leader),
        unclean_epoch=replica.metadata.unclean_epoch,
        max_bytes=max_bytes,
    )
    kind = READ_RANGE if broker in replica.metadata.replicas else READ_DEPARTING
    return await _request_range(requests, broker, kind, question)


async def _request_range(
    requests: RequestRouter,
    broker: str,
    kind: PeerRequest[internal_pb2.ReadRange, internal_pb2.RangeAnswer],
    question: internal_pb2.ReadRange,
) -> tuple[list[RepairDataChunk], int]:
    """Send a prepared request, with the results and errors of `ask_range`."""
    first = question.first
    begun = b""
    while True:
        question.skip = len(begun)
        answer = await requests.ask(broker, kind, question, REQUEST_TIMEOUT)
        if isinstance(answer, NoResponse):
            raise RangeRequestRefusedError(answer.reason)
        if answer.refusal:
            raise RangeRequestRefusedError(answer.refusal)
        pieces = [
            RepairDataChunk(each.first, each.next, each.batches, each.damaged) for each in answer.pieces
        ]
        _check(broker, pieces, first, question.next)
        if not answer.size:
            return pieces, answer.log_start
        begun += pieces[0].batches
        if len(begun) >= answer.size:
            return [RepairDataChunk(first, pieces[0].next_offset, begun)], answer.log_start
        if not pieces[0].batches:
            raise RangeRequestRefusedError(
                f"the answer of {broker} ends after {len(begun)} of {answer.size} bytes"
            )


def _check(broker: str, pieces: list[RepairDataChunk], first: int, next_offset: int) -> None:
    """Raise RangeRequestRefusedError unless `pieces` form a contiguous prefix of the requested range."""
    place = first
    for piece in pieces:
        if piece.first != place or not place <= piece.next_offset <= next_offset:
            raise RangeRequestRefusedError(
                f"the response of {broker} does not cover the offsets {first} to {next_offset - 1}"
            )
        place = piece.next_offset
    if not pieces or (place == first < next_offset):
        raise RangeRequestRefusedError(f"the answer of {broker} is empty")

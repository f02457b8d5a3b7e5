"""Compares the messages of replicas, to find differences that no checksum shows.

The leader sends each in-sync replica a digest of a range of committed messages. If the replica's digest
matches, it only confirms that. Otherwise it returns a digest per message, and the leader compares the
messages that both have. Messages that retention or compaction has removed on one side do not count as a
difference. The files cannot be compared directly, because each server encrypts, syncs and compacts its own.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial

import trio

from liftbridge.broker.replication.range_transfer import RangeRequestRefusedError
from liftbridge.broker.replication.replica import PartitionReplica, key_of
from liftbridge.broker.requests import NoResponse, PeerRequest, RequestRouter
from liftbridge.core.metadata.model import PartitionKey
from liftbridge.core.metadata.operation_format import decode_key, encode_key
from liftbridge.log import CorruptBatchError, Log, LogError, differing_digests, xxh64
from liftbridge.proto import internal_pb2
from liftbridge.util.concurrency import visit_all

COMPARE_RANGE = PeerRequest(
    "replicas.compare_range", internal_pb2.CompareRange, internal_pb2.ComparedRange, is_bulk=True
)
# How many bytes of the leader's log are compared in one request. The size doubles while a comparison takes
# less than RANGE_SECONDS, so that round trips matter little, and a low rate of reading causes no timeout.
RANGE_BYTES = 1 << 20
MAX_RANGE_BYTES = 16 << 20
RANGE_SECONDS = 1.0
# The maximum size of the digests in a response. A replica may have far more messages in a range than the
# leader, for example if it has not compacted them yet.
MAX_RESPONSE_BYTES = 8 << 20
REQUEST_TIMEOUT = 60.0

# Called in a worker thread with the number of bytes read. It may block to limit the rate.
Spend = Callable[[int], None]


@dataclass
class ReplicaDifference:
    """A range of offsets where replicas differ. The replicas within each group have the same messages."""

    first: int
    last: int
    groups: tuple[tuple[str, ...], ...]

    def __str__(self) -> str:
        where = (
            f"offset {self.first}" if self.first == self.last else f"the offsets {self.first} to {self.last}"
        )
        sides = " and ".join(f"those of {', '.join(group)}" for group in self.groups)
        return f"replicas have different messages at {where}: {sides}"


class ReplicaRangeComparator:
    """Compares ranges of the partitions that this server leads, and answers other leaders.

    Arguments:
        find: returns the local replica of a partition, or None.
        spend: limits the rate of reading.
        damaged: called with the offset of any damage that a read finds.
    """

    def __init__(
        self,
        requests: RequestRouter,
        find: Callable[[PartitionKey], PartitionReplica | None],
        spend: Spend,
        damaged: Callable[[PartitionReplica, int], None],
    ) -> None:
        self._broker = requests.own
        self._find = find
        self._requests = requests
        self._spend = spend
        self._damaged = damaged
        requests.serve(COMPARE_RANGE, self._answer)

    def _asked_replica(self, question: internal_pb2.CompareRange) -> PartitionReplica:
        """Return the local replica if it can be compared with the leader. Raises RangeRequestRefusedError."""
        broker = self._broker
        replica = self._find(decode_key(question.partition))
        if replica is None:
            raise RangeRequestRefusedError(f"{broker} has no replica of the partition")
        metadata = replica.metadata
        committed = replica.replica_log.high_watermark
        if metadata.leader_epoch != question.leader_epoch:
            raise RangeRequestRefusedError(
                f"{broker} is in leader epoch {metadata.leader_epoch}, not {question.leader_epoch}"
            )
        if not replica.readable or broker not in metadata.isr:
            raise RangeRequestRefusedError(f"{broker} is not in sync")
        if question.first > committed or question.next < question.first:
            raise RangeRequestRefusedError(
                f"{broker} knows only that offsets up to {committed} are committed"
            )
        start = replica.log.start_offset
        if replica.leader_start <= question.first < start and metadata.leader != broker:
            raise RangeRequestRefusedError(f"{broker} has no offsets below {start}")
        return replica

    async def _answer(self, question: internal_pb2.CompareRange) -> internal_pb2.ComparedRange:
        try:
            replica = self._asked_replica(question)
        except RangeRequestRefusedError as error:
            return internal_pb2.ComparedRange(refusal=str(error))
        answer = internal_pb2.ComparedRange()
        next_offset = min(question.next, replica.replica_log.high_watermark + 1)
        read = partial(self._read, replica.log, question.first, next_offset, MAX_RESPONSE_BYTES)
        try:
            digests, answer.next = await trio.to_thread.run_sync(read)
        except CorruptBatchError as error:
            self._damaged(replica, max(question.first, error.first_offset))
            answer.refusal = f"{self._broker} has damaged messages in that range"
        except (OSError, LogError) as error:
            answer.refusal = f"{self._broker} cannot read the requested offsets: {error}"
        else:
            answer.equal = answer.next == question.next and xxh64(digests) == question.digest
            answer.digests = b"" if answer.equal else digests
        return answer

    def _read(
        self, log: Log, first: int, next_offset: int, max_bytes: int, max_read: float = math.inf
    ) -> tuple[bytes, int]:
        """Return the message digests of an offset range, and the offset after the last one read.

        Reading stops early once the digests reach `max_bytes`, or the bytes that were read `max_read`.
        This does blocking I/O.
        """
        parts = []
        place = first
        size = 0
        while place < next_offset and size < max_bytes and max_read > 0:
            digests, place, read = log.reader.digests(place, next_offset, RANGE_BYTES)
            self._spend(read)
            max_read -= read
            parts.append(digests)
            size += len(digests)
        return b"".join(parts), place

    async def compare(
        self, replica: PartitionReplica, first: int, next_offset: int
    ) -> list[ReplicaDifference]:
        """Compare a range with all in-sync replicas. Returns the differences.

        Replicas that do not respond are skipped. Raises OSError, LogError.
        """
        differences: list[ReplicaDifference] = []
        next_offset = min(next_offset, replica.replica_log.high_watermark + 1)
        size = RANGE_BYTES
        while first < next_offset:
            began = trio.current_time()
            # A replica's digests of this range should fit into a response, even if it has more messages.
            read = partial(self._read, replica.log, first, next_offset, MAX_RESPONSE_BYTES // 8, size)
            digests, reached = await trio.to_thread.run_sync(read)
            results = _ReplicaComparisonResults(self._broker)
            others = [each for each in replica.metadata.isr if each != self._broker]
            compare_with = partial(self._compare_with, replica, first, reached, digests, results)
            first = min(await visit_all(compare_with, others), default=reached)
            results.add_to(differences, others, first)
            is_quick = trio.current_time() - began < RANGE_SECONDS
            size = min(2 * size, MAX_RANGE_BYTES) if is_quick else max(size // 2, RANGE_BYTES)
        return differences

    async def _compare_with(
        self,
        replica: PartitionReplica,
        first: int,
        next_offset: int,
        digests: bytes,
        results: _ReplicaComparisonResults,
        broker: str,
    ) -> int:
        """Compare a range with one replica. Returns the offset at which the comparison ended."""
        question = internal_pb2.CompareRange(
            partition=encode_key(key_of(replica)),
            leader_epoch=replica.metadata.leader_epoch,
            first=first,
            next=next_offset,
            digest=xxh64(digests),
        )
        answer = await self._requests.ask(broker, COMPARE_RANGE, question, REQUEST_TIMEOUT)
        if isinstance(answer, NoResponse) or answer.refusal:
            results.silent.add(broker)
            return next_offset
        if answer.equal:
            return next_offset
        results.answers[broker] = answer.digests
        for offset, own, other in differing_digests(digests, answer.digests):
            results.own[offset] = own
            results.others[offset][broker] = other
        return min(next_offset, answer.next) if answer.next > first else next_offset


@dataclass
class _ReplicaComparisonResults:
    """The results of comparing one offset range of the leader's log with the other replicas.

    Attributes:
        answers: the digests of the replicas that do not have the same messages as the leader.
        silent: the replicas that have not answered.
    """

    leader: str
    answers: dict[str, bytes] = field(default_factory=dict)
    own: dict[int, int] = field(default_factory=dict)
    others: defaultdict[int, dict[str, int]] = field(default_factory=lambda: defaultdict(dict))
    silent: set[str] = field(default_factory=set)

    def add_to(self, differences: list[ReplicaDifference], brokers: list[str], next_offset: int) -> None:
        """Append the mismatches at offsets below `next_offset` to `differences`, merging adjacent ones."""
        answering = [each for each in brokers if each not in self.silent]
        for offset in sorted(each for each in self.own if each < next_offset):
            groups = self._groups(offset, answering, self.others[offset])
            last = differences[-1] if differences else None
            if last is not None and (last.last + 1, last.groups) == (offset, groups):
                last.last = offset
            else:
                differences.append(ReplicaDifference(offset, offset, groups))

    def _groups(
        self, offset: int, answering: list[str], differing_digests: Mapping[str, int]
    ) -> tuple[tuple[str, ...], ...]:
        """Group the replicas by which message they have at `offset`, the largest group first."""
        groups: defaultdict[int, list[str]] = defaultdict(list)
        groups[self.own[offset]].append(self.leader)
        for broker in answering:
            if broker not in self.answers or _has(self.answers[broker], offset):
                groups[differing_digests.get(broker, self.own[offset])].append(broker)
        return tuple(sorted((tuple(group) for group in groups.values()), key=len, reverse=True))


def _has(digests: bytes, offset: int) -> bool:
    """Whether `digests` has an entry for `offset`."""
    offsets = memoryview(digests).cast("q")[::2]
    at = bisect_left(offsets, offset)
    return at < len(offsets) and offsets[at] == offset

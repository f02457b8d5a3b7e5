"""Fetches the messages of a log's holes from the other replicas, for one attempt of a repair.

The leader is asked first, then the in-sync replicas, and then the rest. Each is asked only for what the
earlier ones lack, so replicas with different damage complement each other.

Only a response shows where the next request has to begin, so each one costs a round trip. Several holes are
therefore fetched at a time, and a distant replica is asked for as much as it sends in `RESPONSE_SECONDS`. The
link keeps such responses from delaying other messages (`peers/control.py`).

Invariant: an attempt fetches little more than `MAX_FETCHED_BYTES`, however large the holes are.

Tests: tests/broker/replication/test_repairer.py.
"""

from __future__ import annotations

from collections.abc import Sequence

import trio

from liftbridge.broker.replication.range_transfer import (
    MAX_RESPONSE_BYTES,
    RESPONSE_BYTES,
    RangeRequestRefusedError,
    ask_range,
)
from liftbridge.broker.replication.replica import PartitionReplica
from liftbridge.broker.requests import RequestRouter
from liftbridge.core.offset_ranges import OffsetRanges, joined, without
from liftbridge.log import DamagedLogRange, ReceivedBatches, ReplicaBatchRange
from liftbridge.util.concurrency import visit_all

MAX_FETCHED_BYTES = 64 << 20
MAX_CONCURRENT_HOLES = 16
RESPONSE_SECONDS = 1.0
# A replica that responds this fast is near. Larger responses would only occupy both servers for longer.
_NEAR_SECONDS = 0.03


class HoleFetcher:
    """One attempt to fetch damaged ranges. Call `fetch`.

    Attributes:
        copied: the fetched ranges.
        sources: the servers that supplied them.
        unanswered: the replicas that may have the missing offsets but did not supply them, with the reasons.
    """

    def __init__(self, requests: RequestRouter, replica: PartitionReplica) -> None:
        self._requests = requests
        self._replica = replica
        self._size = 0
        self._concurrency = 1
        self._log_start = 0  # the highest log start among the replicas that have responded
        self.copied: list[ReplicaBatchRange] = []
        self.sources: dict[str, None] = {}
        self.unanswered: dict[str, str] = {}

    @property
    def has_asked_for_all(self) -> bool:
        """Whether the attempt has stayed below `MAX_FETCHED_BYTES`, and so has skipped no range."""
        return self._size < MAX_FETCHED_BYTES

    @property
    def ranges(self) -> OffsetRanges:
        """The offsets that were fetched."""
        return joined((each.first, each.next_offset) for each in self.copied)

    async def fetch(
        self, damage: Sequence[DamagedLogRange], given_up: OffsetRanges, departing: Sequence[str]
    ) -> None:
        """Fetch damaged ranges, except for the offsets that are given up.

        `departing` are the servers that have offered the copy of a former replica.
        """
        metadata = self._replica.metadata
        others = [
            each for each in dict.fromkeys((*metadata.replicas, *departing)) if each != self._requests.own
        ]
        sources = sorted(others, key=lambda each: (each != metadata.leader, each not in metadata.isr))

        async def fetch_hole(damaged: DamagedLogRange) -> list[ReplicaBatchRange]:
            copied: list[ReplicaBatchRange] = []
            missing = [(damaged.first_offset, damaged.next_offset)]
            if damaged.first_offset < damaged.next_offset:  # otherwise only an epoch's marker is missing
                missing = list(without(missing, given_up))
            for source in sources:
                if source not in self.unanswered:
                    missing = [rest for part in missing for rest in await self._read(source, *part, copied)]
            return copied

        self._concurrency = min(len(damage), MAX_CONCURRENT_HOLES)
        for copied in await visit_all(fetch_hole, damage, MAX_CONCURRENT_HOLES):
            self.copied += copied

    async def _read(
        self, source: str, place: int, next_offset: int, copied: list[ReplicaBatchRange]
    ) -> list[tuple[int, int]]:
        """Fetch a range from one replica into `copied`. Returns the parts that it does not have."""
        missing = []
        size = RESPONSE_BYTES // self._concurrency
        while self.has_asked_for_all:
            began = trio.current_time()
            try:
                pieces, log_start = await ask_range(
                    self._requests, source, self._replica, place, next_offset, size
                )
                self._log_start = max(self._log_start, log_start)
                for piece in pieces:
                    if piece.damaged:
                        missing.append((piece.first, piece.next_offset))
                        continue
                    batches = ReceivedBatches(piece.batches, piece.first) if piece.batches else None
                    copied.append(ReplicaBatchRange(piece.first, piece.next_offset, batches))
                    self.sources[source] = None
                    self._size += len(piece.batches)
            except (RangeRequestRefusedError, ValueError) as error:
                self.unanswered[source] = str(error)
                break
            place = pieces[-1].next_offset
            if place >= next_offset:
                return missing
            size = self._next_size(sum(len(piece.batches) for piece in pieces), trio.current_time() - began)
        return [*missing, (place, next_offset)]

    def _next_size(self, received: int, seconds: float) -> int:
        """Return how many bytes to ask for, after a response of `received` bytes that has taken `seconds`."""
        wanted = int(received * RESPONSE_SECONDS / seconds) if seconds > _NEAR_SECONDS else 0
        most = min(MAX_RESPONSE_BYTES, MAX_FETCHED_BYTES - self._size)
        return max(min(wanted, most // self._concurrency), RESPONSE_BYTES // self._concurrency)

    def decided_start(self, holes: OffsetRanges) -> int:
        """Return the offset below which a hole at the log's start is due to retention or a purge, or 0."""
        log = self._replica.log
        if not holes or holes[0][0] != log.start_offset:
            return 0
        start, end = holes[0]
        answers = [each for each in self.copied if each.first < end]
        has_nobody_any = all(each.batches is None for each in answers) and (answers or not self.unanswered)
        if log.doubtful_end and has_nobody_any:
            return end
        return min(self._log_start, end) if self._log_start > start else 0

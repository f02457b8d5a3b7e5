"""Asks the partition leaders what readers have yet to handle, and what they have lost.

A difference of offsets overstates the lag, because compaction and expiry leave gaps. The partition leader
therefore counts the messages. It knows the number of messages in each segment, and has to read only segments
that start before the position and have gaps, or that contain expiring messages. For a group that lags, it
also reads the oldest unhandled message.

If the partition is paused, or its leader is too old or does not respond, the figures are differences of
offsets, and the oldest message is unknown.

Tests: tests/system/server/test_server_group_admin.py, tests/virtual/test_virtual_group_operations.py.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import trio

from liftbridge.broker.cursors.store import NO_POSITION
from liftbridge.broker.partitions.reading.decoding import messages_in
from liftbridge.broker.partitions.replica.partition import ReplicaState
from liftbridge.broker.partitions.replicas import ReplicaManager
from liftbridge.broker.requests import NOTHING, NoResponse, PeerRequest, RequestRouter
from liftbridge.broker.stream_info.lookup import StreamPartition
from liftbridge.broker.stream_info.offsets import OffsetRange
from liftbridge.broker.subscriptions.group_losses import GroupLossCounter, count_unskipped
from liftbridge.broker.time_slices import in_slices
from liftbridge.core.metadata.state import ClusterState
from liftbridge.log import Log, LogError
from liftbridge.log.counting import READ_BYTES, count_messages
from liftbridge.proto import positions_pb2

COUNT = PeerRequest("partitions.count", positions_pb2.BacklogQuery, positions_pb2.Backlogs)
FORGET_LOSSES = PeerRequest("partitions.forget-losses", positions_pb2.ForgetLosses, NOTHING)
REQUEST_TIMEOUT = 3.0
POSITIONS_PER_REQUEST = 2_000


class ReaderPosition(NamedTuple):
    """The offset of the last message that a reader has handled in a partition, or NO_POSITION."""

    where: StreamPartition
    offset: int
    group: str = ""


class Backlog(NamedTuple):
    """The messages after a position. `oldest_ns` is 0 if the first of them is unknown, or there is none."""

    messages: int
    lost: int = 0
    oldest_offset: int = 0
    oldest_ns: int = 0

    def seconds(self) -> float | None:
        """Return the age of the oldest message: 0 if there is none, and None if it is unknown."""
        if not self.messages:
            return 0.0
        return round(max(0, time.time_ns() - self.oldest_ns) / 1e9, 3) if self.oldest_ns else None


class BacklogLookup:
    """Cluster-wide queries for the backlogs of groups and cursors."""

    def __init__(
        self, state: ClusterState, replicas: ReplicaManager, losses: GroupLossCounter, requests: RequestRouter
    ) -> None:
        self._state = state
        self._replicas = replicas
        self._losses = losses
        self._requests = requests
        requests.serve(COUNT, self._answer_count)
        requests.serve(FORGET_LOSSES, self._forget_own)

    async def after(
        self, positions: Iterable[ReaderPosition], bounds: Mapping[StreamPartition, OffsetRange]
    ) -> dict[ReaderPosition, Backlog]:
        """Return the backlog after each position, for the partitions in `bounds`."""
        backlogs: dict[ReaderPosition, Backlog] = {}
        asked = []
        async for position in in_slices(positions):
            if (offsets := bounds.get(position.where)) is None:
                continue
            skipped = self._state.skipped_offsets(position.group, *position.where)
            lost = count_unskipped(_removed(position.offset, offsets.first), skipped) if position.group else 0
            unhandled = range(max(offsets.first, position.offset + 1), offsets.next)
            backlogs[position] = Backlog(count_unskipped(unhandled, skipped), lost)
            if unhandled or (position.group and offsets.first):
                asked.append(position)

        async def ask(leader: str, part: list[ReaderPosition]) -> bool:
            query = positions_pb2.BacklogQuery(positions=map(_encode, part))
            answer = await self._requests.ask(leader, COUNT, query, REQUEST_TIMEOUT)
            if isinstance(answer, NoResponse):
                return False
            for position, backlog in zip(part, answer.backlogs, strict=True):
                estimate = backlogs[position]
                messages = backlog.messages if backlog.messages >= 0 else estimate.messages
                lost = max(backlog.lost, estimate.lost)
                backlogs[position] = Backlog(messages, lost, backlog.oldest_offset, backlog.oldest_time)
            return True

        await self._for_leaders(asked, ask)
        return backlogs

    async def forget_losses(self, group: str, partitions: Iterable[StreamPartition]) -> None:
        """End the report of a group's past losses. At a leader that does not respond, it expires later."""

        async def ask(leader: str, part: list[ReaderPosition]) -> bool:
            request = positions_pb2.ForgetLosses(positions=map(_encode, part))
            answer = await self._requests.ask(leader, FORGET_LOSSES, request, REQUEST_TIMEOUT)
            return not isinstance(answer, NoResponse)

        await self._for_leaders([ReaderPosition(where, NO_POSITION, group) for where in partitions], ask)

    async def _for_leaders(
        self, positions: list[ReaderPosition], ask: Callable[[str, list[ReaderPosition]], Awaitable[bool]]
    ) -> None:
        """Call `ask` with the positions of each leader, in parts, until it returns False for that leader."""
        by_leader: defaultdict[str, list[ReaderPosition]] = defaultdict(list)
        async for position in in_slices(positions):
            name, number = position.where
            stream = self._state.streams.get(name)
            if stream is not None and 0 <= number < len(stream.partitions):
                by_leader[stream.partitions[number].leader].append(position)

        async def ask_in_parts(leader: str) -> None:
            for first in range(0, len(by_leader[leader]), POSITIONS_PER_REQUEST):
                if not await ask(leader, by_leader[leader][first : first + POSITIONS_PER_REQUEST]):
                    return

        async with trio.open_nursery() as nursery:
            for leader in filter(None, by_leader):
                nursery.start_soon(ask_in_parts, leader)

    # -- the leader's side -------------------------------------------------------------------------------

    async def _forget_own(self, request: positions_pb2.ForgetLosses) -> None:
        for position in request.positions:
            if (partition := self._replicas.partition(position.stream, position.partition)) is not None:
                self._losses.forget(position.group, partition)

    async def _answer_count(self, query: positions_pb2.BacklogQuery) -> positions_pb2.Backlogs:
        answer = positions_pb2.Backlogs()
        reads: list[Callable[[], None]] = []
        async for position in in_slices(query.positions):
            backlog = answer.backlogs.add(messages=-1)
            partition = self._replicas.partition(position.stream, position.partition)
            if partition is None or (bounds := partition.replica_log.bounds) is None:
                continue
            if position.group:
                backlog.lost = self._losses.count(
                    position.group, partition, _removed(position.offset, bounds[0])
                )
            offsets = range(max(bounds[0], position.offset + 1), partition.replica_log.high_watermark + 1)
            if offsets and partition.state is ReplicaState.LEADING and partition.replica_log.is_open:
                skipped = self._state.skipped_offsets(position.group, position.stream, position.partition)
                reads.append(partial(_count, backlog, partition.log, offsets, skipped))
                if position.group:
                    reads.append(partial(_find_oldest, backlog, partition.log, offsets, skipped))

        def read_all() -> None:
            for read in reads:
                with suppress(OSError, LogError):  # the figure stays unknown
                    read()

        if reads:
            await trio.to_thread.run_sync(read_all)
        return answer


def _count(backlog: positions_pb2.Backlog, log: Log, offsets: range, skipped: Collection[int]) -> None:
    """Set the number of messages in `backlog`. Blocks."""
    if (count := count_messages(log, offsets.start, offsets.stop)) is not None:
        omitted = sum(count_messages(log, offset, offset + 1) or 0 for offset in skipped if offset in offsets)
        backlog.messages = max(0, count - omitted)


def _find_oldest(backlog: positions_pb2.Backlog, log: Log, offsets: range, skipped: Collection[int]) -> None:
    """Set the first message in `backlog` that its group would receive. Blocks."""
    offset = offsets.start
    read_bytes = 1
    while backlog.messages:
        frames, next_offset = log.reader.read_frames(offset, offsets.stop, b"", read_bytes)
        for message in messages_in(frames):
            if message.offset not in skipped:
                backlog.oldest_offset = message.offset
                backlog.oldest_time = message.timestamp
                return
        if not offset < next_offset < offsets.stop:
            backlog.messages = 0  # the count includes erased messages that are still in the files
        offset = next_offset
        read_bytes = READ_BYTES  # many expired messages may follow


def _removed(position: int, start_offset: int) -> range:
    """Return the offsets between a position and the start of its log."""
    return range(0) if position == NO_POSITION else range(max(0, position + 1), start_offset)


def _encode(position: ReaderPosition) -> positions_pb2.ReaderPosition:
    (stream, partition), offset, group = position
    return positions_pb2.ReaderPosition(stream=stream, partition=partition, offset=offset, group=group)

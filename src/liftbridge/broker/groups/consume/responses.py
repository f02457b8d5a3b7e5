"""The numbered responses of a `Consume` call, from their sending to their commit.

Invariants:
- A position advances only over records that the client has committed, by their response or by `positions`.
- Records that were given back are no longer among the responses, so no later commit covers them.
- Only `send_all` waits for the client's connection, so a revocation never cancels a response halfway.
- Records are added only when all earlier responses are sent, so at most one response with records waits.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Container, Iterable, Set
from typing import NamedTuple

import trio

from liftbridge.core.metadata.validation import shown
from liftbridge.native._replication import ResponseQueueBase, UncommittedResponse
from liftbridge.net.rpc import EncodedGrpcMessages, RpcRequest
from liftbridge.proto.api_pb2 import ConsumeRequest, ConsumeResponse
from liftbridge.protocol.group_member import Member
from liftbridge.protocol.group_partitions import OwnedPartition, Position
from liftbridge.protocol.group_window import WorkWindow
from liftbridge.protocol.grpc_messages import EMPTY_MESSAGE, message_frame
from liftbridge.protocol.metadata_errors import invalid
from liftbridge.util.wakeup import Wakeup

VERSION = 1  # see `ConsumeResponse.version`


class HeldBatch(NamedTuple):
    """The offsets of records that a member has got and not finished, and since when, on Trio's clock."""

    first: int
    last: int
    since: float


class ResponseQueue(ResponseQueueBase):
    """The responses that a client has yet to commit.

    The base class (`native/replication/consume.pxi`) sends responses and applies commits.

    Attributes:
        records: how many records they have.
        turn: lets the tasks of partitions take turns. Hold it from `wait_for_room` to `send`.
        assembly: held by the one partition that has a message in memory that no budget counts.
        advanced: set when a position has changed.
        room: set when `has_room` may have become true.
        is_draining: whether no more records may be sent.
    """

    __slots__ = ("_is_closed", "_progressed_at", "_queued", "_request", "assembly", "turn")

    window: WorkWindow
    advanced: Wakeup
    room: Wakeup
    _unsent: deque[EncodedGrpcMessages]

    def __init__(self, request: RpcRequest, member: Member, window: WorkWindow, handlers: int) -> None:
        now = trio.lowlevel.current_clock().current_time
        super().__init__(request.outlet, member, window, handlers, now, Wakeup(), Wakeup())
        self.turn = trio.StrictFIFOLock()
        self.assembly = trio.Lock()
        self._request = request
        self._is_closed = False
        self._progressed_at = -math.inf  # when a part of the oldest response was last committed
        self._queued = Wakeup()

    @property
    def waiting_since(self) -> float | None:
        """Since when the client has made no progress although it has responses, or None if it has none."""
        if not self._uncommitted:
            return None
        return max(self._committed_at, self._progressed_at, self._uncommitted[0].sent_at)

    @property
    def unsent(self) -> int:
        return len(self._unsent)

    def describe_oldest(self) -> str:
        oldest = self._uncommitted[0]
        header = ConsumeResponse.FromString(oldest.fields)
        if not oldest.records:
            return f"a {ConsumeResponse.Kind.Name(header.kind)} response"
        return (
            f"a response with {oldest.records} record(s) up to offset {oldest.last} "
            f"of partition {header.partition} of stream {shown(header.stream)}"
        )

    def oldest_batches(self) -> dict[tuple[str, int], HeldBatch]:
        """Return what is left of the oldest uncommitted response of each partition."""
        return {
            each.feed._owned.key: HeldBatch(
                max(each.after, each.position.handled, -1) + 1, each.last, each.sent_at
            )
            for each in reversed(self._uncommitted)
            if each.feed is not None
        }

    # Sending.

    def add(self, notice: ConsumeResponse) -> UncommittedResponse:
        """Send a response without records."""
        notice.version = VERSION
        return self.send(notice.SerializeToString(), EMPTY_MESSAGE, 0)

    def answer(self, response: ConsumeResponse) -> None:
        """Send the answer to a request, which has no id and needs no commit."""
        response.version = VERSION
        self._write(message_frame(response.SerializeToString()))

    def _send_later(self, frame: bytes) -> None:
        self._unsent.append(EncodedGrpcMessages(frame))
        self._queued.set()

    async def announce(self, kind: ConsumeResponse.Kind, owned: OwnedPartition) -> int | None:
        """Send a notice and wait for its commit. Return the start offset if the client supplies one."""
        response = self.add(header_of(kind, owned))
        committed = response.committed = trio.Event()
        await committed.wait()
        return response.start

    async def wait_for_room(self) -> int:
        """Wait until records may be sent, and return how many fit into the response."""
        self.has_waiting_task = True
        try:
            while not self.has_room():
                await self.room.wait()
        finally:
            self.has_waiting_task = False
        return self.window.batch_records

    async def send_all(self) -> None:
        """Send what the connection could not take at once, until `close`."""
        while not self._is_closed:
            if self._unsent:
                await self._request.send(self._unsent[0])
                self._unsent.popleft()
                self.room.set()
            else:
                await self._queued.wait()

    def close(self) -> None:
        """Let `send_all` return after the response that it has begun."""
        self._is_closed = True
        self._queued.set()

    # Commits.

    def commit(self, request: ConsumeRequest) -> None:
        """Apply a request that `take_commits` has left. Raises MetadataError if it is invalid."""
        if request.commit > self._last_id:
            raise invalid(
                f"commit is {request.commit}, but the last response of this call has the id {self._last_id}"
            )
        ids = set(request.notices)
        notices = (
            {each for each in self._uncommitted if each.id in ids and not each.records} if ids else set()
        )
        if request.starts:
            committed = (each for each in self._uncommitted if each.id <= request.commit or each in notices)
            _record_starts(request, committed)
        if request.positions:
            self._commit_positions(request)
        self._apply([request.commit])
        self._remove({each for each in notices if each.id > request.commit})

    def _commit_positions(self, request: ConsumeRequest) -> None:
        """Advance partitions within their uncommitted responses, and remove those that are done."""
        offsets = {(each.stream, each.partition): each.offset for each in request.positions}
        handled: dict[Position, int] = {}
        done = set()
        first_positions: dict[tuple[str, int], Position] = {}
        for response in self._uncommitted:
            if response.feed is None or (key := response.feed._owned.key) not in offsets:
                continue
            # After a log has lost messages, its offsets repeat with another `Position`.
            is_meant = first_positions.setdefault(key, response.position) is response.position
            last = min(offsets[key] - 1, response.last)
            if not is_meant or last <= max(response.after, -1):
                continue
            handled[response.position] = last
            if response is self._uncommitted[0] and last > response.position.handled:
                self._progressed_at = trio.current_time()
            if last == response.last and response.id > request.commit:
                done.add(response)
        for position, last in handled.items():
            position.handled = max(position.handled, last)
            self.advanced.set()
        self._forget_progress(lambda position, offset: position in handled and offset <= handled[position])
        for response in done:
            self._measure_alone(response)
        self._remove(done)

    def give_back(self, keys: Container[tuple[str, int]]) -> dict[tuple[str, int], int]:
        """Remove the uncommitted records of partitions. Return the offset after which each continues."""
        returned = [each for each in self._uncommitted if each.feed and each.feed._owned.key in keys]
        continues_after: dict[tuple[str, int], int] = {}
        kept: dict[Position, int] = {}
        for response in returned:
            assert response.feed is not None
            if response.position not in kept:
                is_begun = response.position.handled > max(response.after, -1)
                kept[response.position] = response.position.handled if is_begun else response.after
                if response.position is response.feed._owned.position:
                    continues_after[response.feed._owned.key] = kept[response.position]
        self._forget_progress(lambda position, offset: position in kept and offset > kept[position])
        self._remove(set(returned))
        return continues_after

    def forget(self, position: Position) -> None:
        """Let no later commit move a position, whose partition another member may read meanwhile."""
        self._forget_progress(lambda each, _: each is position)

    def _forget_progress(self, is_void: Callable[[Position, int], bool]) -> None:
        for response in self._uncommitted:
            for position in [each for each, offset in response.progress.items() if is_void(each, offset)]:
                del response.progress[position]

    def _remove(self, removed: Set[UncommittedResponse]) -> None:
        """Remove responses out of order. What filters have skipped after them then waits for earlier ones."""
        if not removed:
            return
        if self._uncommitted[0] in removed:
            self._committed_at = trio.current_time()
        responses = list(self._uncommitted)
        self._uncommitted.clear()
        for response in responses:
            if response in removed:
                if response.records:
                    self._release(response)
                if response.committed is not None:
                    response.committed.set()
                for position, offset in response.progress.items():
                    self.advance(position, offset)
            else:
                self._uncommitted.append(response)
        self.use_room()


def _record_starts(request: ConsumeRequest, committed: Iterable[UncommittedResponse]) -> None:
    headers = ((ConsumeResponse.FromString(response.fields), response) for response in committed)
    assigned = {
        (header.stream, header.partition): response
        for header, response in headers
        if header.kind == ConsumeResponse.ASSIGNED
    }
    for start in request.starts:
        name = f"the start of partition {start.partition} of stream {shown(start.stream)}"
        if start.offset < 0:
            raise invalid(f"{name} is negative; omit it to start at the group's position")
        if (assignment := assigned.pop((start.stream, start.partition), None)) is None:
            raise invalid(f"{name} must come once, with the commit of its ASSIGNED response")
        assignment.start = start.offset


def header_of(kind: ConsumeResponse.Kind, owned: OwnedPartition) -> ConsumeResponse:
    return ConsumeResponse(kind=kind, stream=owned.stream, partition=owned.partition)

"""The numbered responses of a `Consume` call, from their sending to their commit.

Invariants:
- A position advances only when the client has committed that response.
- Only `send_all` waits for the client's connection, so a revocation never cancels a response halfway.
- Records are added only when all earlier responses are sent, so at most one response with records waits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import takewhile

import trio

from liftbridge.broker.events import AutoResetEvent
from liftbridge.core.metadata.validation import shown
from liftbridge.net.rpc import EncodedGrpcMessages, RpcRequest
from liftbridge.proto.api_pb2 import ConsumeRequest, ConsumeResponse
from liftbridge.protocol.group_member import Member
from liftbridge.protocol.group_partitions import OwnedPartition, Position
from liftbridge.protocol.group_window import WorkWindow
from liftbridge.protocol.grpc_messages import message_prefix
from liftbridge.protocol.metadata_errors import invalid


@dataclass(eq=False, slots=True)
class UncommittedResponse:
    """A response, and the positions that its commit advances."""

    header: ConsumeResponse
    sent_at: float
    records: int
    progress: dict[Position, int] = field(default_factory=dict)
    start: int | None = None  # the client's answer to an assignment
    committed: trio.Event | None = None


class ResponseQueue:
    """The responses that a client has yet to commit.

    Attributes:
        records: how many records they have.
        turn: lets the partitions take turns. Hold it from `wait_for_room` to `add`.
        assembly: held by the one partition that has a message in memory that no budget counts.
        advanced: set when a position has changed.
        room: set when `has_room` may have become true.
        is_draining: whether no more records may be sent.
    """

    def __init__(self, request: RpcRequest, member: Member, window: WorkWindow) -> None:
        self.records = 0
        self.turn = trio.StrictFIFOLock()
        self.assembly = trio.Lock()
        self.advanced = AutoResetEvent()
        self.is_draining = False
        self._request = request
        self._member = member
        self.window = window
        self._last_id = 0
        self._batches = 0  # uncommitted responses with records
        self._committed_at = 0.0
        self._uncommitted: deque[UncommittedResponse] = deque()
        self._unsent: deque[EncodedGrpcMessages] = deque()  # the first is being sent
        self._is_closed = False
        self._queued = AutoResetEvent()
        self.room = AutoResetEvent()

    @property
    def waiting_since(self) -> float | None:
        """Since when the client has made no progress although it has responses, or None if it has none."""
        return max(self._committed_at, self._uncommitted[0].sent_at) if self._uncommitted else None

    def describe_oldest(self) -> str:
        oldest = self._uncommitted[0]
        header = oldest.header
        if not oldest.records:
            return f"a {ConsumeResponse.Kind.Name(header.kind)} response"
        return (
            f"a response with {oldest.records} record(s) up to offset {next(iter(oldest.progress.values()))} "
            f"of partition {header.partition} of stream {shown(header.stream)}"
        )

    # Sending.

    def add(
        self, header: ConsumeResponse, pieces: Sequence[memoryview] = (), records: int = 0
    ) -> UncommittedResponse:
        """Send a response, whose field `records` is encoded in `pieces`."""
        self._last_id += 1
        header.id = self._last_id
        response = UncommittedResponse(header, trio.current_time(), records)
        self._uncommitted.append(response)
        self.records += records
        self._batches += records > 0
        encoded = header.SerializeToString()
        frame = b"".join([message_prefix(len(encoded) + sum(map(len, pieces))), encoded, *pieces])
        outlet = self._request.outlet
        if self._unsent or not (outlet.responding and outlet.send_at_once(frame)):
            self._unsent.append(EncodedGrpcMessages(frame))
            self._queued.set()
        return response

    async def announce(self, kind: ConsumeResponse.Kind, owned: OwnedPartition) -> int | None:
        """Send a notice and wait for its commit. Return the start offset if the client supplies one."""
        response = self.add(header_of(kind, owned))
        response.committed = trio.Event()
        await response.committed.wait()
        return response.start

    def advance(self, position: Position, offset: int) -> None:
        """Count a partition as handled up to `offset`, once all responses so far are committed."""
        if self._uncommitted:
            self._uncommitted[-1].progress[position] = offset
        else:
            position.handled = offset
            self.advanced.set()

    async def wait_for_room(self) -> int:
        """Wait until records may be sent, and return how many fit into the response."""
        while not self.has_room:
            await self.room.wait()
        return self.window.batch_records

    @property
    def has_room(self) -> bool:
        is_full = self.records >= self.window.max_records or self._batches >= self.window.max_batches
        return not (is_full or self._unsent or self.is_draining) and self._member.has_lease(
            trio.current_time()
        )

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
        """Apply a request of the client. Raises MetadataError if it is invalid."""
        if request.HasField("open"):
            raise invalid("only the first request of Consume has `open`")
        if request.commit > self._last_id:
            raise invalid(
                f"commit is {request.commit}, but the last response of this call has the id {self._last_id}"
            )
        committed = list(takewhile(lambda response: response.header.id <= request.commit, self._uncommitted))
        if request.starts:
            _record_starts(request, committed)
        if not committed:
            return
        records = batches = 0
        for response in committed:
            self._uncommitted.popleft()
            records += response.records
            batches += response.records > 0
            for position, offset in response.progress.items():
                position.handled = offset
                self.advanced.set()
            if response.committed is not None:
                response.committed.set()
        now = trio.current_time()
        seconds = now - max(self._committed_at, committed[0].sent_at)
        self.window.on_commit(records, batches, seconds, has_more=self._batches > batches)
        self._committed_at = now
        self.records -= records
        self._batches -= batches
        self.room.set()


def _record_starts(request: ConsumeRequest, committed: list[UncommittedResponse]) -> None:
    assigned = {
        (response.header.stream, response.header.partition): response
        for response in committed
        if response.header.kind == ConsumeResponse.ASSIGNED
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

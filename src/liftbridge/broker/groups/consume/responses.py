"""The numbered responses of a `Consume` call, from their sending to their commit.

Invariants:
- A position advances only when the client has committed that response.
- Only `send_all` waits for the client's connection, so a revocation never cancels a response halfway.
- Records are added only when all earlier responses are sent, so at most one response with records waits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import takewhile

import trio

from liftbridge.core.metadata.validation import shown
from liftbridge.native._replication import ResponseQueueBase, UncommittedResponse
from liftbridge.net.rpc import EncodedGrpcMessages, RpcRequest
from liftbridge.proto.api_pb2 import ConsumeRequest, ConsumeResponse
from liftbridge.protocol.group_member import Member
from liftbridge.protocol.group_partitions import OwnedPartition
from liftbridge.protocol.group_window import WorkWindow
from liftbridge.protocol.grpc_messages import EMPTY_MESSAGE
from liftbridge.protocol.metadata_errors import invalid
from liftbridge.util.wakeup import Wakeup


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

    window: WorkWindow
    advanced: Wakeup
    room: Wakeup
    _unsent: deque[EncodedGrpcMessages]

    def __init__(self, request: RpcRequest, member: Member, window: WorkWindow) -> None:
        now = trio.lowlevel.current_clock().current_time
        super().__init__(request.outlet, member, window, now, Wakeup(), Wakeup())
        self.turn = trio.StrictFIFOLock()
        self.assembly = trio.Lock()
        self._request = request
        self._is_closed = False
        self._queued = Wakeup()

    @property
    def waiting_since(self) -> float | None:
        """Since when the client has made no progress although it has responses, or None if it has none."""
        return max(self._committed_at, self._uncommitted[0].sent_at) if self._uncommitted else None

    def describe_oldest(self) -> str:
        oldest = self._uncommitted[0]
        header = ConsumeResponse.FromString(oldest.fields)
        if not oldest.records:
            return f"a {ConsumeResponse.Kind.Name(header.kind)} response"
        return (
            f"a response with {oldest.records} record(s) up to offset {next(iter(oldest.progress.values()))} "
            f"of partition {header.partition} of stream {shown(header.stream)}"
        )

    # Sending.

    def add(self, notice: ConsumeResponse) -> UncommittedResponse:
        """Send a response without records."""
        return self.send(notice.SerializeToString(), EMPTY_MESSAGE, 0)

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
        if request.HasField("open"):
            raise invalid("only the first request of Consume has `open`")
        if request.commit > self._last_id:
            raise invalid(
                f"commit is {request.commit}, but the last response of this call has the id {self._last_id}"
            )
        if request.starts:
            _record_starts(
                request, takewhile(lambda response: response.id <= request.commit, self._uncommitted)
            )
        self._apply([request.commit])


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

"""The responses and partitions of a session (`session.py`), whose client sends credit instead of commits.

Invariant: sending a response advances no position. Only the client's `positions` do.
"""

from __future__ import annotations

from typing import Any

import trio

from liftbridge.broker.groups.consume.cluster_calls import is_temporary
from liftbridge.broker.groups.consume.feed import FAILURES_BEFORE_WARNING, PartitionFeed, deleted_error
from liftbridge.broker.groups.consume.responses import ResponseQueue, header_of
from liftbridge.native._replication import BatchCutter, UncommittedResponse
from liftbridge.net.rpc import Metadata, RpcFailedError, StatusCode, rpc_error
from liftbridge.net.rpc.errors import reason_of
from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import ConsumeResponse, PartitionRead
from liftbridge.protocol.coverage import LATEST
from liftbridge.protocol.group_partitions import RESPONSE_OVERHEAD, cursor_before
from liftbridge.protocol.grpc_messages import PREFIX_SIZE
from liftbridge.protocol.reader_state import DELETIONS_REMOVED_HEADER
from liftbridge.protocol.reasons import Reason
from liftbridge.util.wakeup import Wakeup

_END_REASONS = (Reason.STOP_REACHED, Reason.END_OF_READONLY, Reason.EMPTY_RANGE)


class SessionResponses(ResponseQueue):
    """A queue that keeps no response for a commit.

    Attributes:
        credit: how many bytes of records may be sent. The last response may exceed that.
    """

    credit = 0

    def has_room(self) -> bool:
        return self.credit > 0 and not (self._unsent or self.is_draining)

    def send(self, fields: bytes, batch: bytes, records: int) -> UncommittedResponse:
        response = super().send(fields, batch, records)
        self._uncommitted.clear()
        return response


class SessionFeed(PartitionFeed):
    """The reader of one partition, and what the client has said about it.

    Attributes:
        read: the client's answer to the assignment, or None if it has not answered yet.
        answered: woken by an answer of the client, and by the loss of the partition.
        truncation: why the partition is revoked, if it has lost messages.
    """

    _responses: SessionResponses

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.read: PartitionRead | None = None
        self.answered = Wakeup()
        self.is_released = False
        self.truncation = ""
        self._header = header_of(ConsumeResponse.RECORDS, self._owned).SerializeToString()
        self._assignment_id = 0
        self.max_position = LATEST

    @property
    def deferred_readers(self) -> None:
        """Live readers are deferred until a commit frees the window, and a session has no commits."""
        return None

    def hold(self, read: PartitionRead) -> None:
        """Continue where an earlier call of the session has ended."""
        self.is_announced = True
        self._assignment_id = read.id
        self._reader_state = read.readerState
        self.on_read(read)

    def on_read(self, read: PartitionRead) -> None:
        """Apply the answer to the assignment, or set where a paused partition continues."""
        if read.id == self._assignment_id and self.is_announced:
            self.read = read
            self._owned.has_own_start = read.ownStart
            self.go_back(read.after)
            self.answered.wake()

    def on_release(self) -> None:
        if self._owned.revoked:
            self.is_released = True
            self.answered.wake()

    def on_position(self, next_offset: int) -> None:
        if self.read is not None:  # otherwise it belongs to an earlier assignment
            self._owned.position.handled = min(cursor_before(max(next_offset, 0)), self.max_position)
            self._responses.advanced.set()

    async def _open(self) -> None:
        if self.read is None:
            await super()._open()
            return
        controller = self._cluster.controller
        await controller.wait_current()
        stream = controller.state.streams.get(self._owned.stream)
        if stream is None or stream.creation_ns != self._owned.position.created:
            raise deleted_error(self._owned)
        self._stream = stream

    async def _announce(self) -> None:
        notice = header_of(ConsumeResponse.ASSIGNED, self._owned)
        notice.offset = self._last
        notice.created = self._stream.creation_ns
        self._assignment_id = self._responses.add(notice).id
        while self.read is None:
            await self.answered.wait()

    def _rewind(self, next_offset: int) -> None:
        """Revoke the partition, so that the client begins again at the rewound position."""
        owned = self._owned
        earlier = owned.position.handled if owned.position.handled != -1 else owned.position.stored
        explanation = self._member.rewind(owned, next_offset)
        if owned.has_own_start:
            raise rpc_error(Reason.OFFSETS_REUSED, explanation)
        self.truncation = explanation
        self.max_position = owned.position.handled
        if earlier != -1:
            owned.position.handled = min(earlier, self.max_position)
        self._responses.advanced.set()
        owned.revoke()

    # The stop.

    @property
    def _stop_offset(self) -> int | None:
        read = self.read
        return read.stopOffset if read is not None and read.stopPosition == api_pb2.STOP_OFFSET else None

    async def _subscribe(self) -> None:
        if (stop := self._stop_offset) is not None and stop <= max(self._last, -1):
            if stop < self._last:  # another member may have read on, unless the log has lost messages
                await self._rewind_if_beyond_end()
            await self._finish()
        await super()._subscribe()

    async def _rewind_if_beyond_end(self) -> None:
        inventories = await self._cluster.inventories(self._owned.stream, [self._owned.partition])
        if not inventories:
            raise rpc_error(Reason.UNAVAILABLE, "the partition's leader does not answer")
        if self._last >= inventories[0].next:
            self._rewind(inventories[0].next)
            await trio.sleep_forever()

    async def _recover(self, error: RpcFailedError) -> None:
        reason = reason_of(error.status)
        if self.read is None or not self.read.stopPosition or reason not in _END_REASONS:
            await super()._recover(error)
            self._explain_delay(error)
            return
        await trio.lowlevel.checkpoint_if_cancelled()  # a pause has made the end outdated
        stop = self._stop_offset
        if reason == Reason.EMPTY_RANGE and stop is not None and 0 <= self._last < stop:
            self._send_gap(stop + 1)  # the log now begins after the stop
        await self._finish()

    def _explain_delay(self, error: RpcFailedError) -> None:
        """Tell the client of a failure that is no failover, or lasts longer than one."""
        is_failover = error.status.status_code in (StatusCode.UNAVAILABLE, StatusCode.FAILED_PRECONDITION)
        if is_temporary(error) and self._failures == (FAILURES_BEFORE_WARNING if is_failover else 1):
            notice = header_of(ConsumeResponse.RETRYING, self._owned)
            notice.text = error.status.status_message
            self._responses.add(notice)

    async def _finish(self) -> None:
        """Report the stop, which may lie behind messages that were compacted, erased or expired."""
        stop = self._stop_offset
        self._report(ConsumeResponse.FINISHED, self._last if stop is None or stop < 0 else stop)
        await trio.sleep_forever()

    def _request(self) -> api_pb2.SubscribeRequest:
        request = super()._request()
        if self.read is not None and self.read.stopPosition:
            request.stopPosition = api_pb2.STOP_LATEST if self._stop_offset is None else api_pb2.STOP_OFFSET
            request.stopOffset = self.read.stopOffset
        return request

    # Responses.

    def _on_headers(self, headers: Metadata) -> None:
        super()._on_headers(headers)
        notice = header_of(ConsumeResponse.SUBSCRIBED, self._owned)
        notice.readerState = self._reader_state
        notice.deletionsRemoved = DELETIONS_REMOVED_HEADER in dict(headers)
        self._responses.add(notice)

    def _send_records(self, batch: bytes, cutter: BatchCutter) -> None:
        if not self.truncation:
            self._responses.credit -= len(batch) - PREFIX_SIZE + RESPONSE_OVERHEAD
            self._responses.send(self._header, batch, cutter.count)
            self._last = cutter.last_offset

    def _skip_to(self, offset: int) -> None:
        if not self.truncation:
            self._report(ConsumeResponse.SKIPPED, offset)

    def _report(self, kind: ConsumeResponse.Kind, offset: int) -> None:
        notice = header_of(kind, self._owned)
        notice.offset = offset
        self._responses.credit -= RESPONSE_OVERHEAD
        self._responses.add(notice)

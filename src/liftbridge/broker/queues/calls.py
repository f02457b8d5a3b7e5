"""The sending side of a `Work` call: encodes responses, and keeps what the worker does not read yet.

A response usually leaves in the turn that has caused it. Only if the worker has no room does the task of the
call send it. Meanwhile the worker gets no more jobs, and other news wait in its `Call`, where they merge.

Jobs never wait for a read quota, because their leases run. A worker that has used up its quota gets no more
jobs for a while instead, and other news as usual.

Tests: tests/system/server/test_server_queues.py.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from liftbridge.broker.partitions.publisher import Signal
from liftbridge.broker.quotas.reading import PacedReader
from liftbridge.core.queues.state import Call
from liftbridge.net.rpc import Frames, Request, RpcFailedError
from liftbridge.proto import queue_pb2 as pb
from liftbridge.protocol.grpc_messages import message_frame


class Sender:
    """Sends the responses of a call.

    Attributes:
        opened, limit: for the next response, if they are not None.
        last: the sequence whose confirmation ends the call, after the worker has left.
        above_quota: whether the worker has to wait for more jobs.
    """

    def __init__(self, call: Call, request: Request, opened: pb.Opened, reader: PacedReader | None) -> None:
        self.call = call
        self.opened: pb.Opened | None = opened
        self.limit: str | None = None
        self.last: int | None = None
        self._request = request
        self._waiting: list[bytes] = []
        self._error: RpcFailedError | None = None
        self._news = Signal()
        self._reader = reader
        self._spent = Signal()
        self.above_quota = False
        self._charge(0)

    @property
    def has_room(self) -> bool:
        """Whether no response waits for the worker."""
        return not self._waiting

    def _charge(self, size: int) -> None:
        if self._reader is not None and not self._reader.charge(size):
            self.above_quota = True
            self._spent.set()

    async def pace(self, drained: Callable[[], None]) -> None:
        """End the waits for the quota, until cancelled."""
        while self._reader is not None:
            await self._spent.wait()
            await self._reader.wait(0)
            self.above_quota = False
            drained()

    @property
    def failed(self) -> bool:
        """Whether the call ends with an error."""
        return self._error is not None

    def send_news(self, *, leased: bool) -> bool:
        """Send all news. Returns False if the worker has no room, so that they wait.

        Arguments:
            leased: whether no other server can lead. Only then may the worker go on with its reserve.
        """
        return self._send(self._encode_news((), leased), awaited=False)

    def send_jobs(self, jobs: bytes, deliveries: Sequence[int], *, with_news: bool, awaited: bool) -> bool:
        """Send the encoded field `jobs`, while no other server can lead. Returns the same as `send_news`.

        Arguments:
            with_news: whether the worker is owed a response anyway.
            awaited: whether the worker has no other jobs. Then these leave before the turn ends.
        """
        news = self._encode_news(deliveries, leased=True) if with_news or deliveries else b""
        sent = self._send(jobs + news, awaited=awaited)
        self._charge(len(jobs))
        return sent

    def _send(self, response: bytes, *, awaited: bool) -> bool:
        frame, outlet = message_frame(response), self._request.outlet
        sent = not self._waiting and outlet.send_at_once(frame)
        if not sent:
            self._waiting.append(frame)
        elif awaited:
            outlet.flush()
        if not sent or self.last is not None:
            self._news.set()
        return sent

    def _encode_news(self, deliveries: Sequence[int], leased: bool) -> bytes:
        call = self.call
        response = pb.WorkResponse(
            received=call.received if leased else 0,
            confirmed=call.confirmed,
            deliveries=deliveries,
            opened=self.opened,
            limit=self.limit,
        )
        self.opened = self.limit = None
        if call.lost:
            response.lost.extend(sorted(call.lost))
            call.lost.clear()
        return response.SerializeToString()

    def fail(self, error: RpcFailedError) -> None:
        """End the call."""
        self._error = self._error or error
        self._news.set()

    async def run(self, drained: Callable[[], None]) -> None:
        """Send what waits, until the call ends. Raises its error."""
        while self._error is None:
            if self._waiting:
                await self._request.send(Frames(self._waiting[0]))
                del self._waiting[0]
                if not self._waiting:
                    drained()
            elif self.last is not None and self.call.confirmed >= self.last:
                return
            else:
                await self._news.wait()
        raise self._error.with_traceback(None)  # all calls of a queue may share it

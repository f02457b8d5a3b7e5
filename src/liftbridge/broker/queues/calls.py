"""The sending side of a `Work` call: encodes responses, and buffers those that the worker has not read.

A response is normally sent inline, in the read cycle that caused it. If the worker's flow-control window is
full, the response is buffered for the call's task to send. While it is buffered, the worker gets no more
jobs, and status updates (confirmations and lost jobs) accumulate in its `WorkerCallState`.

Jobs are never held back for a read quota once they are assigned, because their leases are already running.
Instead, a worker that has exceeded its quota gets no further jobs for a while, but still gets status updates.

Tests: tests/system/server/test_server_queues.py.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from liftbridge.broker.quotas.reading import ReadThrottle
from liftbridge.core.queues.state import WorkerCallState
from liftbridge.net.rpc import EncodedGrpcMessages, RpcFailedError, RpcRequest
from liftbridge.net.rpc.budget import WaitingResponse
from liftbridge.proto import queue_pb2 as pb
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.util.wakeup import Wakeup


class WorkResponseSender:
    """The sender of the responses of one `Work` call.

    Attributes:
        opened, limit: values for the fields of these names in the next response, or None to omit them.
        last: the sequence number of the worker's final request, or None while it may send more. The call ends
            when that request is confirmed.
        above_quota: whether the worker must wait for its read quota before it gets more jobs.
    """

    def __init__(
        self, call: WorkerCallState, request: RpcRequest, opened: pb.Opened, reader: ReadThrottle | None
    ) -> None:
        self.call = call
        self.opened: pb.Opened | None = opened
        self.limit: str | None = None
        self.last: int | None = None
        self._request = request
        self._waiting: list[WaitingResponse] = []
        self._error: RpcFailedError | None = None
        self._wakeup = Wakeup()
        self._reader = reader
        self._spent = Wakeup()
        self.above_quota = False
        self._charge(0)

    @property
    def has_room(self) -> bool:
        """Whether all earlier responses have been sent."""
        return not self._waiting

    def _charge(self, size: int) -> None:
        if self._reader is not None and not self._reader.charge(size):
            self.above_quota = True
            self._spent.set()

    async def pace(self, drained: Callable[[], None]) -> None:
        """Call `drained` whenever the worker is back within its read quota. Runs until cancelled."""
        while self._reader is not None:
            await self._spent.wait()
            await self._reader.wait(0)
            self.above_quota = False
            drained()

    @property
    def failed(self) -> bool:
        return self._error is not None

    def send_status(self, *, leased: bool) -> bool:
        """Send a status update. Returns False if it had to be buffered.

        `leased` is whether this server holds the leader lease. Only then does the update allow the worker to
        keep starting the jobs that it has prefetched.
        """
        return self._send(self._encode_status((), leased), awaited=False)

    def send_jobs(self, jobs: bytes, deliveries: Sequence[int], *, with_status: bool, awaited: bool) -> bool:
        """Send encoded jobs. Returns False if they were buffered. The caller must hold the leader lease.

        Arguments:
            with_status: whether to include a status update that is due anyway.
            awaited: whether the worker is idle, in which case the jobs are flushed without waiting for the
                end of the read cycle.
        """
        updates = self._encode_status(deliveries, leased=True) if with_status or deliveries else b""
        sent = self._send(jobs + updates, awaited=awaited)
        self._charge(len(jobs))
        return sent

    def _send(self, response: bytes, *, awaited: bool) -> bool:
        frame = message_frame(response)
        outlet = self._request.outlet
        sent = not self._waiting and outlet.send_at_once(frame)
        if not sent:
            # One commit can serve many workers, so the budget must apply before their tasks run.
            self._waiting.append(outlet.charge_until_sent(EncodedGrpcMessages(frame)))
        elif awaited:
            outlet.flush()
        if not sent or self.last is not None:
            self._wakeup.set()
        return sent

    def _encode_status(self, deliveries: Sequence[int], leased: bool) -> bytes:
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
        """End the call with an error."""
        self._error = self._error or error
        self._wakeup.set()

    def close(self) -> None:
        """Free the responses that were not sent."""
        for response in self._waiting:
            response.release()

    async def run(self, drained: Callable[[], None]) -> None:
        """Send buffered responses until the call ends. Raises the error that was passed to `fail`."""
        while self._error is None:
            if self._waiting:
                await self._request.outlet.send_charged(self._waiting[0])
                del self._waiting[0]
                if not self._waiting:
                    drained()
            elif self.last is not None and self.call.confirmed >= self.last:
                return
            else:
                await self._wakeup.wait()
        raise self._error.with_traceback(None)  # all calls of a queue may share this exception

"""The streaming calls of a publisher: a main call to any server, and one call to each partition leader.

A call uses `PublishBatches` where that works, and otherwise `PublishAsync`. Batches are tried without asking
first, because behind a proxy each call may reach a different release. If the peer turns them down, the call
ends, and its connection uses `PublishAsync` from then on.

Sending directly to a leader is only an optimization, so a message never fails just because such a call ends.
The publisher resends the unacknowledged messages through any server, and its other calls continue.

Invariants:
- Only messages with sequence numbers are batched, because only they can be resent however a call ends.
- A batch holds what is queued at the moment, and never waits for more.
- Timeouts, results and resends concern single messages. A resent message may join a different batch.
- The `leave` callback runs for every call to a leader that ends. The exception is a failure of the main call,
  which ends all leader calls and requeues their messages.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from itertools import chain

import anyio.abc

from liftbridge.client._connections.call import GrpcClientCall
from liftbridge.client._connections.connection import GrpcClientConnection
from liftbridge.client._connections.uplink import Upload
from liftbridge.client._publish.encoding import RequestEncoder
from liftbridge.client._publish.future import PublishFuture
from liftbridge.client._publish.producers import PartitionSendQueue
from liftbridge.client._publish.timeouts import REPORT_DELAYS
from liftbridge.client._util.background import protected
from liftbridge.client.errors import Reason, RpcError, StatusCode

_BATCH_METHOD = "PublishBatches"


class PublishCall:
    """A call that publishes on `connection`. Messages can be encoded for it before it is open."""

    rpc: GrpcClientCall
    """Exists once the call is open."""

    def __init__(
        self, connection: GrpcClientConnection, encoder: RequestEncoder, *, numbered: bool, to_leader: bool
    ) -> None:
        self.connection = connection
        self.to_leader = to_leader
        self.is_open = False
        self.has_batches = numbered and _BATCH_METHOD not in connection.unsupported
        self.unanswered = OrderedDict[str, list[PublishFuture]]()  # batches by correlation id
        self._encoder = encoder
        self._batch_count = 0

    async def open(self) -> None:
        """Begin the call, without waiting for the server. Raises RpcError."""
        method = _BATCH_METHOD if self.has_batches else "PublishAsync"
        self.rpc = await self.connection.call(method, metadata=REPORT_DELAYS)
        self.is_open = True

    def encode(
        self, queue: PartitionSendQueue, futures: list[PublishFuture], now: float, batch_size: int
    ) -> list[bytes]:
        """Number messages of one partition, and return the parts of their requests."""
        if not self.has_batches:
            return self._encoder.singly(futures, [queue.fields(future, now) for future in futures])
        parts: list[bytes] = []
        for batch, fields in queue.batches(futures, now, batch_size):
            self._batch_count += 1
            self.unanswered[str(self._batch_count)] = batch
            parts += self._encoder.batch(self._batch_count, batch, fields)
        return parts

    def forget_settled(self) -> None:
        """Drop old batches whose messages have their results. After a lost ack, no response ever comes."""
        while self.unanswered and all(future.done for future in next(iter(self.unanswered.values()))):
            self.unanswered.popitem(last=False)

    def fall_back(self, error: RpcError) -> bool:
        """Stop using batches on the connection if they may have caused `error`, and return whether they may.

        The original Liftbridge server has no batches, a server may have a low limit for requests, and a proxy
        may admit only certain methods.
        """
        if not self.has_batches or not self.is_open:
            return False
        is_denied = error.code is StatusCode.PERMISSION_DENIED and not self.rpc.leading
        if error.code is StatusCode.UNIMPLEMENTED or is_denied:
            # Nothing was stored, so this attempt must not cast doubt on the outcome of the next one.
            for future in chain.from_iterable(self.unanswered.values()):
                if not future.may_be_stored:
                    future.refused = True
                    future.sent = None
        elif error.reason != Reason.MESSAGE_TOO_LARGE:
            return False
        self.connection.unsupported.add(_BATCH_METHOD)
        return True


@dataclass(slots=True)
class MainCallState:
    """The state of a publisher's current call to any server. Calls to leaders end together with it."""

    is_open: bool = False
    is_ending: bool = False  # `flush` has requested a clean end
    is_renewing: bool = False  # it must end because its token has expired
    lacks_nats: bool = False  # its server has refused a message for that reason
    has_response: bool = False  # on this call, or on a call to a leader
    has_ack: bool = False  # likewise
    responded_at: float = -math.inf  # when a main call last received a response


class LeaderPublishCallPool:
    """A publisher's calls to partition leaders, which are opened on demand.

    Args:
        queues: The publisher's send queues by partition.
        receive: Handles the responses of a call, and raises RpcError when the call ends.
        leave: Resends the messages that a leader has not acknowledged, and is told whether it is at fault.
    """

    def __init__(
        self,
        queues: Mapping[int, PartitionSendQueue],
        encoder: RequestEncoder,
        receive: Callable[[PublishCall], Awaitable[None]],
        leave: Callable[[GrpcClientConnection, bool], None],
    ) -> None:
        self._queues = queues
        self._encoder = encoder
        self._receive = receive
        self._leave = leave
        self._calls: dict[GrpcClientConnection, PublishCall] = {}
        self._tasks: anyio.abc.TaskGroup | None = None

    def begin(self, tasks: anyio.abc.TaskGroup) -> None:
        """Set the task group in which new calls run. All calls of the previous task group have ended."""
        self._tasks = tasks
        self._calls.clear()

    def call_to(self, leader: GrpcClientConnection) -> PublishCall:
        """Return the call to a leader, which `send` opens if it is new."""
        call = self._calls.get(leader)
        if call is None:
            call = self._calls[leader] = PublishCall(leader, self._encoder, numbered=True, to_leader=True)
        return call

    async def send(self, call: PublishCall, data: bytes, upload: Upload) -> None:
        """Send encoded messages on a call, unless it has ended and they are resent anyway."""
        try:
            if not call.is_open and self._is_current(call):
                await self._open(call)
            if self._is_current(call):
                await call.rpc.send(data, upload=upload)
        except RpcError as error:
            self._on_error(call, error)

    def end(self, leader: GrpcClientConnection, *, is_at_fault: bool = True) -> None:
        """Cancel the call to a leader, and have its unacknowledged messages resent."""
        call = self._calls.pop(leader, None)
        if call is not None and call.is_open:
            call.rpc.cancel()
        self._leave(leader, is_at_fault)

    def end_retired(self) -> None:
        """End the unused calls that keep retired connections open."""
        for leader in [each for each in self._calls if each.draining]:
            if not any(queue.leader is leader for queue in self._queues.values()):
                self.end(leader, is_at_fault=False)

    def _is_current(self, call: PublishCall) -> bool:
        return self._calls.get(call.connection) is call

    async def _open(self, call: PublishCall) -> None:
        assert self._tasks is not None
        await call.open()
        queues = self._queues.values()
        call.rpc.is_idle = lambda: all(each.settled for each in queues if each.leader is call.connection)
        self._tasks.start_soon(protected(self._serve), call)

    async def _serve(self, call: PublishCall) -> None:
        try:
            with call.rpc:
                if self._is_current(call):  # it may have been ended while it was being opened
                    await self._receive(call)
        except RpcError as error:
            self._on_error(call, error)

    def _on_error(self, call: PublishCall, error: RpcError) -> None:
        # No message fails here. It is resent through another server, which reports any lasting error.
        if self._is_current(call):
            self.end(call.connection, is_at_fault=not call.fall_back(error))

"""A publisher's calls to partition leaders, one for each server.

Sending directly to a leader is only an optimization, so a message never fails just because such a call ends.
The publisher resends the unacknowledged messages through any server, and its other calls continue.

Invariant: the `leave` callback runs for every call that ends. The exception is a failure of the publisher's
main call, which ends all leader calls and requeues their messages.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

import anyio.abc

from liftbridge.client._connections.connection import GrpcClientConnection
from liftbridge.client._connections.uplink import Upload
from liftbridge.client._publish.calls import PublishCall
from liftbridge.client._publish.encoding import RequestEncoder
from liftbridge.client._publish.producers import PartitionSendQueue
from liftbridge.client._util.background import protected
from liftbridge.client.errors import RpcError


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

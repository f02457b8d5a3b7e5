"""A publisher's PublishAsync calls to partition leaders, one for each server.

Sending directly to a leader is only an optimization, so a message never fails just because such a call ends.
The publisher resends the unacknowledged messages through any server, and its other calls continue.

Invariant: the `leave` callback runs for every call that ends. The exception is a failure of the publisher's
main call, which ends all leader calls and requeues their messages.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

import anyio.abc

from liftbridge.client._connections.connection import GrpcClientCall, GrpcClientConnection
from liftbridge.client._publish.producers import PartitionSendQueue
from liftbridge.client._publish.quota_delays import REPORT_DELAYS
from liftbridge.client._util.background import protected
from liftbridge.client.errors import RpcError


class LeaderPublishCallPool:
    """A publisher's calls to partition leaders, which are opened on demand.

    Args:
        queues: The publisher's send queues by partition.
        receive: Handles the responses of a call, and raises RpcError when the call ends.
        leave: Resends the messages that a leader has not acknowledged.
    """

    def __init__(
        self,
        queues: Mapping[int, PartitionSendQueue],
        receive: Callable[[GrpcClientCall], Awaitable[None]],
        leave: Callable[[GrpcClientConnection], None],
    ) -> None:
        self._queues = queues
        self._receive = receive
        self._leave = leave
        self._calls: dict[GrpcClientConnection, GrpcClientCall] = {}
        self._tasks: anyio.abc.TaskGroup | None = None

    def begin(self, tasks: anyio.abc.TaskGroup) -> None:
        """Set the task group in which new calls run. All calls of the previous task group have ended."""
        self._tasks = tasks
        self._calls.clear()

    async def send(self, leader: GrpcClientConnection, data: bytes) -> None:
        """Send encoded messages to a leader, opening its call if necessary."""
        try:
            call = self._calls.get(leader) or await self._open(leader)
            # While the call was being opened, the send queues may have switched to another server.
            if any(queue.leader is leader for queue in self._queues.values()):
                await call.send(data)
        except RpcError:
            self.end(leader)

    def end(self, leader: GrpcClientConnection) -> None:
        """Cancel the call to a leader, and have its unacknowledged messages resent."""
        call = self._calls.pop(leader, None)
        if call is not None:
            call.cancel()
        self._leave(leader)

    async def _open(self, leader: GrpcClientConnection) -> GrpcClientCall:
        assert self._tasks is not None
        call = self._calls[leader] = await leader.call("PublishAsync", metadata=REPORT_DELAYS)
        call.is_idle = lambda: all(each.settled for each in self._queues.values() if each.leader is leader)
        self._tasks.start_soon(protected(self._serve), leader, call)
        return call

    async def _serve(self, leader: GrpcClientConnection, call: GrpcClientCall) -> None:
        # Ignore errors: the messages are resent through another server, which reports any lasting error.
        with call, suppress(RpcError):
            await self._receive(call)
        if self._calls.get(leader) is call:
            self.end(leader)

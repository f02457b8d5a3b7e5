"""The calls of a publisher to the leaders of its partitions, one for each server.

They are shortcuts (`leaders.py`). Whatever ends one of them is no error of a message: the publisher sends
those without an ack through any server, and its other calls go on.

Invariant: when a call has ended, `leave` was called for it, or the publisher has lost all its calls.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

import anyio.abc

from liftbridge.client._connections.connection import Call, Connection
from liftbridge.client._publish.numbering import PartitionQueue
from liftbridge.client._publish.quota_delays import TELL_DELAYS
from liftbridge.client._util.background import protected
from liftbridge.client.errors import RpcError


class LeaderCalls:
    """Opens calls to leaders when they are needed.

    Args:
        queues: those of the publisher, by partition.
        receive: handles the answers of a call, and raises RpcError at its end.
        leave: sends again what has no ack from a leader.
    """

    def __init__(
        self,
        queues: Mapping[int, PartitionQueue],
        receive: Callable[[Call], Awaitable[None]],
        leave: Callable[[Connection], None],
    ) -> None:
        self._queues = queues
        self._receive = receive
        self._leave = leave
        self._calls: dict[Connection, Call] = {}
        self._tasks: anyio.abc.TaskGroup | None = None

    def __contains__(self, call: Call) -> bool:
        return call.is_idle is not None

    def begin(self, tasks: anyio.abc.TaskGroup) -> None:
        """The calls from now on end with these tasks. The earlier ones have ended."""
        self._tasks = tasks
        self._calls.clear()

    async def send(self, leader: Connection, data: bytes) -> None:
        """Send messages of the queues that have this leader."""
        try:
            call = self._calls.get(leader) or await self._open(leader)
            # While the publisher waited for another call, this leader may have been left.
            if any(queue.leader is leader for queue in self._queues.values()):
                await call.send(data)
        except RpcError:
            self.end(leader)

    def end(self, leader: Connection) -> None:
        """Give up the call to a leader."""
        call = self._calls.pop(leader, None)
        if call is not None:
            call.cancel()
        self._leave(leader)

    async def _open(self, leader: Connection) -> Call:
        assert self._tasks is not None
        call = self._calls[leader] = await leader.call("PublishAsync", metadata=TELL_DELAYS)
        call.is_idle = lambda: all(each.settled for each in self._queues.values() if each.leader is leader)
        self._tasks.start_soon(protected(self._serve), leader, call)
        return call

    async def _serve(self, leader: Connection, call: Call) -> None:
        with call, suppress(RpcError):  # if the cause is not this server, the next one reports it
            await self._receive(call)
        if self._calls.get(leader) is call:
            self.end(leader)

"""The calls that wait for memory for their next request, and what the server takes back for them.

`RequestBudgetBase` (native/wire/read_cycle.pxi) has the rules by which clients get windows. When the budget
is used up, calls wait in the order of their arrival, and their connections take turns.

Memory does not return by itself from a client that has stopped sending, or from a call whose handler is
stuck. While it is short, the server therefore checks once per `RpcLimits.stall_timeout` which connections
have made progress. Idle ones lose their windows, and stalled ones the calls that hold memory.

Invariant: a call is ended only if another one waits and nothing else has made room for a whole period.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection
from typing import Protocol

import trio

from liftbridge.native._wire import ConnectionFlowControl, Http2MessageStreamBase, RequestBudgetBase

from .limits import KIB, RpcLimits

# Per period. A client that trickles its requests would otherwise keep its reservations for ever.
_MIN_PROGRESS_BYTES = 16 * KIB


class RequestHolder(Protocol):
    """A connection whose requests count towards the budget."""

    flow: ConnectionFlowControl

    @property
    def budget(self) -> RequestBudget: ...
    def reset_progress(self) -> None: ...
    def end_stalled_calls(self) -> None: ...


class RequestBudget(RequestBudgetBase):
    """The budget for the requests on `connections`. A task has to call `watch`.

    The base class (`native/wire/read_cycle.pxi`) counts the bytes, and this class has the calls that wait.
    """

    def __init__(self, limits: RpcLimits, connections: Collection[RequestHolder] = ()) -> None:
        super().__init__(limits.max_held, limits.max_unsent // 4, limits.write_buffer)
        self._connections = connections
        self._stall_timeout = limits.stall_timeout
        self._waiters: OrderedDict[ConnectionFlowControl, OrderedDict[Http2MessageStreamBase, None]] = (
            OrderedDict()
        )
        self._shortage = trio.Event()

    def enqueue(self, stream: Http2MessageStreamBase) -> None:
        self._waiters.setdefault(stream.flow, OrderedDict())[stream] = None
        self.serve_waiters()
        if self.has_waiters:
            self.on_shortage()

    def dequeue(self, stream: Http2MessageStreamBase) -> None:
        self.remove_waiter(stream)
        self.serve_waiters()

    def remove_waiter(self, stream: Http2MessageStreamBase) -> None:
        """Remove a call from the queue, without serving the others."""
        del self._waiters[stream.flow][stream]
        if not self._waiters[stream.flow]:
            del self._waiters[stream.flow]

    def serve_waiters(self) -> None:
        skipped = 0
        while skipped < len(self._waiters):
            flow, streams = next(iter(self._waiters.items()))
            stream = next(iter(streams))
            if not flow.may_reserve(stream.wanted):
                self._waiters.move_to_end(flow)
                skipped += 1
            elif self.has_room(stream.wanted - stream.held):
                self._waiters.move_to_end(flow)
                self.remove_waiter(stream)
                stream.grant()
                skipped = 0
            else:
                break  # if smaller requests could pass, this one might never fit
        self.has_waiters = bool(self._waiters)

    def on_shortage(self) -> None:
        self.is_watched = True
        self._shortage.set()

    async def watch(self) -> None:
        """Take memory back from idle and stalled connections whenever it is short. Runs until cancelled."""
        while True:
            if not self.has_waiters:
                await self._shortage.wait()
            self._shortage = trio.Event()
            self.is_watched = False
            self.has_granted = not self.has_waiters  # a later waiter gets a period of its own
            holders = [connection for connection in self._connections if connection.budget is self]
            for connection in holders:
                connection.reset_progress()
            await trio.sleep(self._stall_timeout)
            self.serve_waiters()
            for connection in holders:
                if connection in self._connections and connection.budget is self:
                    self._reclaim(connection)

    def _reclaim(self, connection: RequestHolder) -> None:
        flow = connection.flow
        if not flow.has_used_window:
            flow.narrow()
        blocks_all = self.has_waiters and not self.has_granted
        blocks_itself = flow in self._waiters and not flow.may_reserve(next(iter(self._waiters[flow])).wanted)
        if flow.progress < _MIN_PROGRESS_BYTES and (blocks_all or blocks_itself):
            connection.end_stalled_calls()

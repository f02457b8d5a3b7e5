"""Lets the calls that wait for room in a lane (`native/wire/shares.pxi`) take turns.

Invariants:
- Connections get equal amounts, however many calls each has and however large their requests are.
- A call waits only behind calls for the same lane.
"""

from __future__ import annotations

import math
from weakref import WeakKeyDictionary

import trio

from liftbridge.native._wire import LaneShare, ShareTable
from liftbridge.util.wakeup import Wakeup

MIB = 1 << 20
MAX_IN_FLIGHT = 64 * MIB
# The credit that a connection receives in one turn. A larger request takes several turns.
QUANTUM = MIB // 4


class _Turns:
    """The calls that wait for one share."""

    def __init__(self) -> None:
        self.calls = 0
        self.room = Wakeup()
        self.among_connections = trio.StrictFIFOLock()
        self.within_connection = WeakKeyDictionary[object, trio.StrictFIFOLock]()


class AdmissionQueue:
    """The waiting calls of one server. `budget` is its memory for requests, in bytes."""

    def __init__(self, shares: ShareTable, budget: int) -> None:
        self._shares = shares
        self._turns: dict[LaneShare, _Turns] = {}
        shares.max_cost = min(MAX_IN_FLIGHT, budget // 4)

    @property
    def waiting_calls(self) -> int:
        return sum(turns.calls for turns in self._turns.values())

    async def wait_for_credit(self, share: LaneShare, connection: object, cost: int) -> int:
        """Wait until a request may be published, and return the credit that its call has earned."""
        if (turns := self._turns.get(share)) is None:
            turns = self._turns[share] = _Turns()
            share.on_room = turns.room.set
        count = math.ceil(cost / QUANTUM)
        turns.calls += 1
        try:
            async with turns.within_connection.setdefault(connection, trio.StrictFIFOLock()):
                for _ in range(count):
                    async with turns.among_connections:
                        while not self._shares.has_room(share):
                            await turns.room.wait()
        finally:
            turns.calls -= 1
            if not turns.calls:
                del self._turns[share]
                share.on_room = None
        return count * QUANTUM

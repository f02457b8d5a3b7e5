"""Limits the messages in flight to what can be acked in time, and shares that fairly among connections.

The window is the amount that the leaders acknowledge within `TARGET_DELAY` at their current rate, so under
overload a message waits about that long. Further requests stay unread, and flow control slows their clients
down. A call with little in flight does not wait for the window (`LaneTable.admits`).
"""

from __future__ import annotations

import math
from weakref import WeakKeyDictionary

import trio

from liftbridge.broker.events import AutoResetEvent
from liftbridge.native._wire import LaneTable

MIB = 1 << 20
TARGET_DELAY = 0.25
# Acks can take longer than the target without any overload, for example between regions. The window therefore
# shrinks below `FIRST_WINDOW` only as far as necessary to keep the delay below this limit.
MAX_DELAY = 2.0
MIN_WINDOW = MIB
FIRST_WINDOW = 4 * MIB
MAX_WINDOW = 32 * MIB
# The credit that a connection receives in one turn. A larger request takes several turns.
QUANTUM = MIB // 4


class AdmissionWindow:
    """The window of one server. `budget` is its memory for requests, in bytes."""

    def __init__(self, lanes: LaneTable, budget: int) -> None:
        self._lanes = lanes
        # This limit applies separately to the window, to the calls that bypass it, and to the parked parts.
        lanes.max_window = min(MAX_WINDOW, budget // 8)
        lanes.window = min(FIRST_WINDOW, lanes.max_window)
        self._turn = trio.StrictFIFOLock()
        self._turns_within = WeakKeyDictionary[object, trio.StrictFIFOLock]()  # by connection
        self._room = AutoResetEvent()
        self._answered_cost = 0

    async def wait_for_credit(self, connection: object, cost: int) -> int:
        """Wait until a request may be published, and return the credit that its call has earned."""
        lanes = self._lanes
        turns = math.ceil(cost / QUANTUM)
        lanes.waiting_calls += 1
        try:
            async with self._turns_within.setdefault(connection, trio.StrictFIFOLock()):
                for _ in range(turns):
                    async with self._turn:
                        while lanes.active_cost >= lanes.window:
                            await self._room.wait()
        finally:
            lanes.waiting_calls -= 1
        return turns * QUANTUM

    def on_room(self) -> None:
        self._room.set()

    def adjust(self, seconds: float) -> None:
        """Adapt the window to the rate since the last call, which was `seconds` ago."""
        lanes = self._lanes
        rate = (lanes.answered_cost - self._answered_cost) / seconds
        fitting = int(max(rate * TARGET_DELAY, min(rate * MAX_DELAY, FIRST_WINDOW)))
        self._answered_cost = lanes.answered_cost
        # A low rate says nothing about the capacity unless calls are waiting.
        kept = (lanes.window + fitting) // 2 if lanes.waiting_calls else lanes.window
        lanes.window = min(max(kept, fitting, MIN_WINDOW), lanes.max_window)
        self.on_room()

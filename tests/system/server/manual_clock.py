"""A clock that only the test advances, for timeouts of a server that must not expire on a busy machine."""

import os
from pathlib import Path

_GROUPS = """
import types, trio
import liftbridge.broker.partitions.consumer_groups as groups

async def sleep_until(due):
    while milliseconds() / 1000 < due:
        await trio.sleep(0.02)

replaced = {"current_time": lambda: milliseconds() / 1000, "sleep_until": sleep_until}
groups.trio = types.SimpleNamespace(**{**vars(trio), **replaced})
"""

_QUEUES = """
import time
import liftbridge.broker.queues.running as running

reading, began = running.ClockReading, time.monotonic_ns()
running.ClockReading = lambda steady, wall: reading(began + milliseconds() * 10**6, wall)
"""


class ManualClock:
    """The time in milliseconds is the size of a file, which changes atomically.

    Attributes:
        for_groups, for_queues: code for `Server(prepare=...)` that makes the timeouts of group members, or
            the leases of workers, use this clock.
    """

    def __init__(self, file: Path) -> None:
        file.touch()
        self._file = file
        reader = f"import os\nmilliseconds = lambda: os.path.getsize({str(file)!r})\n"
        self.for_groups, self.for_queues = reader + _GROUPS, reader + _QUEUES

    def advance(self, milliseconds: int) -> None:
        os.truncate(self._file, self._file.stat().st_size + milliseconds)

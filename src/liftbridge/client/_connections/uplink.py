"""How much a connection may upload, which call goes next, and whether requests are still moving.

The connection puts PINGs between its DATA frames, as the probes of `protocol/send_window.py`. Their answers
limit the upload to what fills the link, so that a bulk call delays the others by about one round trip. They
also show progress, so that a slow link is not mistaken for a dead one.

HTTP/2 proxies and the original server get no probes, because they may close a connection that pings often.
Only their flow control windows limit the upload. These are usually small, so there the writes show the
progress.

Invariants:
- Calls wait here only while a probe is unanswered, or a call that has got its turn is about to run.
- Data that was written after an upload never counts as its progress, so every wait is finite.

Tests: tests/virtual/test_virtual_publisher.py, tests/virtual/test_virtual_bulk_publishers.py.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from liftbridge.protocol.send_window import Probe, SendWindow
from liftbridge.util.fair_queue import FairQueue
from liftbridge.util.wakeup import Wakeup

PROBE_PING = b"liftsent"


@dataclass(slots=True)
class _Turn:
    size: int
    is_granted: bool = False
    ended: Wakeup = field(default_factory=Wakeup)


class Uplink:
    """The probes of one connection, and the calls that wait for their answers."""

    def __init__(self, window: SendWindow) -> None:
        self.window = window
        self.last_probe = Probe(0, -math.inf, answered_at=-math.inf)
        self.answered_at = -math.inf
        self._turns: dict[int, _Turn] = {}  # by call id
        self._queue = FairQueue[int]()
        self._granted = 0  # the bytes of the turns whose tasks have yet to run

    @property
    def room(self) -> int:
        """The bytes that a call may send without waiting for its turn."""
        return self.window.room - self._granted

    async def wait_for_turn(self, call_id: int, size: int) -> int:
        """Wait until a call may send some of `size` bytes or has ended, and return how many."""
        turn = self._turns[call_id] = _Turn(min(size, self.window.spacing))
        self._queue.add(call_id, turn.size)
        try:
            await turn.ended.wait()
        finally:
            del self._turns[call_id]
            self._queue.discard(call_id)
            if turn.is_granted:
                self._granted -= turn.size
                if not self.window.awaits_answer:  # this call may send nothing, and then cause no answer
                    self._grant_turns()
        return turn.size

    def dismiss(self, call_id: int) -> None:
        """End the wait of a call that has ended."""
        if (turn := self._turns.get(call_id)) is not None:
            turn.ended.wake()

    def add_probe(self, now: float) -> None:
        self.last_probe = self.window.add_probe(now)

    def on_answer(self, now: float) -> None:
        if self.window.awaits_answer:
            self.answered_at = now
            self.window.on_answer(now)
            self._grant_turns()

    def _grant_turns(self) -> None:
        while self._queue and self.room > 0:
            turn = self._turns[self._queue.pop()]
            turn.size = min(turn.size, self.room)
            turn.is_granted = True
            self._granted += turn.size
            turn.ended.wake()


class Upload:
    """Requests that are sent together, on one or more connections."""

    __slots__ = ("_probes", "moved_at")

    def __init__(self, now: float) -> None:
        self.moved_at = now
        """When a part was last written. The owner sets this too if it sees other progress."""
        self._probes: dict[Uplink, Probe] = {}

    def extend(self, uplink: Uplink, now: float) -> None:
        """Record that the upload has to wait for all that a connection has written so far."""
        self.moved_at = now
        self._probes[uplink] = uplink.last_probe

    def last_progress(self) -> float:
        """Return when these requests, or the data ahead of them, last moved."""
        latest = self.moved_at
        for uplink, probe in self._probes.items():
            latest = max(latest, min(probe.answered_at, uplink.answered_at))
        return latest

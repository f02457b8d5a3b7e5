"""What one stream has waiting for a paced NATS connection (`pacing.py`), and what its turns have shown.

nats-server lets a publisher's connection sleep for 2 ms after each message to a subscriber that is behind,
and for at most 10 ms for each 64 KiB that it reads (`stalledWait` in its `server/client.go`). A turn that
takes about that long counts as stalled. A single one proves little, because either process may have been
descheduled, so a stream is *held back* only after many. Nor does a small turn that is quick prove anything,
because earlier turns in the same read may have used up the 10 ms.

This module does no I/O.

Tests: tests/net/nats/test_nats_backlog.py.
"""

from __future__ import annotations

import enum
import math
from collections import deque
from typing import Protocol

MIN_STALL_SECONDS = 0.0015  # for each message
# In bytes per second. Small messages pass a stall at 6.5 MB/s, and large ones faster.
STALLED_RATE = 16e6
UNSTALLED_RATE = 128e6

TURN_SECONDS = 0.01
UNSTALLED_TURN_SECONDS = 0.04
MIN_TURN_BYTES = 56 << 10  # NATS reads this at once, and a smaller turn would take as long
MAX_TURN_BYTES = 4 << 20
# A stall can return at any moment, and would delay all streams for the whole of a large turn. This is the
# rate in bytes per second from which the turns of a suspected stream are sized.
RELAPSE_RATE = 64e6
SUSPECTED_SECONDS = 60.0

HELD_BACK_TURNS = 8
# NATS disconnects a slow subscriber, which usually reconnects and falls behind again. A stream remains held
# back for this long after its last stalled turn, so that the status does not flap.
HELD_BACK_SECONDS = 15.0


class Traffic(enum.Enum):
    """What a server publishes on NATS for a stream."""

    COPIES = "copies"
    MESSAGES = "messages"  # those that reach their stream through NATS
    ACKS = "acks"


class Speed(enum.Enum):
    """How NATS is expected to take the next turn of a stream."""

    SLOW = enum.auto()
    UNKNOWN = enum.auto()
    FAST = enum.auto()


class Waiting(Protocol):
    """`WaitingPart` or `WaitingCommands` of `native/wire`, which document the members."""

    @property
    def size(self) -> int: ...
    @property
    def is_finished(self) -> bool: ...
    def send(self, limit: int) -> tuple[int, int]: ...


def is_stalled(size: int, count: int, seconds: float) -> bool:
    """Return whether NATS was stalled if it took `seconds` for `count` messages of `size` bytes in total."""
    stall = min(count * MIN_STALL_SECONDS, size / STALLED_RATE)
    return count > 0 and seconds >= max(stall, MIN_STALL_SECONDS, size / UNSTALLED_RATE)


class Backlog:
    """One kind of traffic of one stream. `stream` is "" for the subjects that no stream records.

    Attributes:
        size: the memory of what is waiting, in bytes.
        turn_size: how many bytes the next turn may send.
        in_flight: the bytes of the turns that NATS has not finished.
        used: the time that NATS has spent on stalled turns. The stream with the least is next.
        held_back_at, active_at: when it last had a stalled turn while held back, and any turn.
        suspected_at: when it last was held back, or may have caused a long stall.
        refused: how often something did not fit.
    """

    def __init__(self, traffic: Traffic, stream: str) -> None:
        self.traffic = traffic
        self.stream = stream
        self.size = 0
        self.turn_size = MIN_TURN_BYTES
        self.in_flight = 0
        self.used = 0.0
        self.held_back_at = self.active_at = self.suspected_at = -math.inf
        self.refused = 0
        self._waiting: deque[Waiting] = deque()
        self._stalls = 0  # each stalled turn adds one, and each other turn halves it

    @property
    def speed(self) -> Speed:
        if self._stalls:
            return Speed.SLOW
        return Speed.FAST if self.turn_size > MIN_TURN_BYTES else Speed.UNKNOWN

    @property
    def newest(self) -> Waiting:
        """The last of what is waiting. The backlog must not be empty."""
        return self._waiting[-1]

    def is_held_back(self, now: float) -> bool:
        return now < self.held_back_at + HELD_BACK_SECONDS

    def add(self, waiting: Waiting) -> None:
        self._waiting.append(waiting)
        self.size += waiting.size

    def send(self, limit: int) -> tuple[int, int]:
        """Send the oldest messages until they reach `limit` bytes, and return their size and their number."""
        size = count = 0
        while self._waiting and size < limit:
            oldest = self._waiting[0]
            sent, messages = oldest.send(limit - size)
            size += sent
            count += messages
            if oldest.is_finished:
                self.size -= self._waiting.popleft().size
        return size, count

    def record_turn(self, size: int, count: int, seconds: float, *, round_trip: float, now: float) -> bool:
        """Learn from the time that NATS has taken for a turn, and return whether that was stalled."""
        self.active_at = now
        if stalled := is_stalled(size, count, seconds):
            self.used += seconds
            self._stalls = min(self._stalls + 1, 2 * HELD_BACK_TURNS)
            if self._stalls >= HELD_BACK_TURNS:
                self.held_back_at = self.suspected_at = now
        elif count:
            self._stalls //= 2
        target = max(TURN_SECONDS if stalled else UNSTALLED_TURN_SECONDS, round_trip)
        if stalled or seconds > target:
            self.turn_size = int(size * target / seconds)
        elif self.size and 2 * size >= self.turn_size:
            self.turn_size *= 2
        if now < self.suspected_at + SUSPECTED_SECONDS:
            self.turn_size = min(self.turn_size, int(RELAPSE_RATE * max(TURN_SECONDS, round_trip)))
        self.turn_size = max(min(self.turn_size, MAX_TURN_BYTES), MIN_TURN_BYTES)
        return stalled

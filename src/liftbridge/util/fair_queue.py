"""Orders the senders that wait for a link, so that they share its rate and small requests go first.

This is fair queueing. The queue's clock counts the bytes that each sender would have got if all had sent at
the same time, and a sender is due when the clock has advanced by the size of its request.

Invariants:
- Requests of the same size are served in the order of their arrival.
- A stream of small requests advances the clock too, so a large one is served in the end.

Tests: tests/util/test_fair_queue.py.
"""

from __future__ import annotations

import heapq
from collections.abc import Hashable
from typing import Generic, TypeVar

Sender = TypeVar("Sender", bound=Hashable)


class FairQueue(Generic[Sender]):
    """The waiting senders. Each has one request, and joins again for its next one."""

    def __init__(self) -> None:
        self._clock = 0.0
        self._arrivals = 0
        # The due time, arrival, size and sender of each request. Withdrawn ones are removed later.
        self._heap: list[tuple[float, int, int, Sender]] = []
        self._waiting: dict[Sender, int] = {}  # the arrival of the valid request of each sender

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, sender: Sender, size: int) -> None:
        """Let a sender wait with a request of a positive size, which replaces any earlier one."""
        self._arrivals += 1
        self._waiting[sender] = self._arrivals
        heapq.heappush(self._heap, (self._clock + size, self._arrivals, size, sender))

    def discard(self, sender: Sender) -> None:
        self._waiting.pop(sender, None)
        if len(self._heap) > 2 * len(self._waiting):
            self._heap = [entry for entry in self._heap if self._waiting.get(entry[3]) == entry[1]]
            heapq.heapify(self._heap)

    def pop(self) -> Sender:
        """Remove and return the sender that is due first. Raises IndexError if none waits."""
        while True:
            _, arrival, size, sender = heapq.heappop(self._heap)
            if self._waiting.get(sender) == arrival:
                self._clock += size / len(self._waiting)
                del self._waiting[sender]
                return sender

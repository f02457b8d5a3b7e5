"""Exponential backoff for retry loops. The caller does the waiting, so this works with any event loop."""

from __future__ import annotations


class ExponentialBackoff:
    """A sequence of delays, in seconds, that doubles from `first` up to `maximum`."""

    __slots__ = ("_first", "_maximum", "_next")

    def __init__(self, first: float, maximum: float) -> None:
        self._first = self._next = first
        self._maximum = maximum

    def next_delay(self) -> float:
        """Return the delay before the next attempt."""
        delay = self._next
        self._next = min(2 * delay, self._maximum)
        return delay

    def reset(self) -> None:
        """Start again with the first delay, after a success."""
        self._next = self._first

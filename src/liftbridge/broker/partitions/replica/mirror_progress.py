"""Tracks how far a mirror partition lags behind its source. `broker/mirrors/copier.py` updates it.

Invariant: the lag is unknown while copying is interrupted, and it is 0 only if the source has just confirmed
that. A stale lag of 0 would hide an interruption.

Tests: tests/system/server/test_server_mirrors.py.
"""

from __future__ import annotations

import time

# A lag of 0 is reported only for this long after the source's last response. The source is polled every
# second.
MAX_CONFIRMATION_AGE_NS = 5 * 10**9


class MirrorProgress:
    """The progress of a mirror partition during one leadership. Times are in ns since the epoch.

    Attributes:
        source_end: the end of the source's committed offsets in its last response, or -1 before the first.
        complete_ns: the mirror has everything that the source had at this time. Initially the timestamp of
            the last message, or 0 for an empty log.
        copying: whether the source is reachable and its log has not diverged from the mirror's.
        state_ns: for partition 0, when this leader last copied the consumer state, or 0 if it has not yet.
    """

    __slots__ = ("_goal", "_seen_ns", "complete_ns", "copying", "source_end", "state_ns")

    def __init__(self, complete_ns: int) -> None:
        self.source_end = -1
        self.complete_ns = complete_ns
        self.copying = False
        self.state_ns = 0
        self._seen_ns = 0  # when `source_end` was observed
        # An end offset of the source and the time when it was observed. Once the mirror has copied up to
        # that offset, `complete_ns` advances to that time.
        self._goal: tuple[int, int] | None = None

    def update(self, source_end: int, seen_ns: int, high_watermark: int) -> None:
        """Record the source's end offset as seen at `seen_ns`, and the mirror's current high watermark."""
        self.copying = True
        self.source_end = source_end
        self._seen_ns = seen_ns
        if source_end <= high_watermark + 1:
            self.complete_ns = seen_ns
            self._goal = None
        elif self._goal is None:
            self._goal = source_end, seen_ns
        elif self._goal[0] <= high_watermark + 1:
            self.complete_ns = self._goal[1]
            self._goal = (source_end, seen_ns)

    def lag(self, high_watermark: int) -> int | None:
        """Return the number of offsets that the source has committed and the mirror has not, if known."""
        lag = max(0, self.source_end - high_watermark - 1)
        is_recent = time.time_ns() - self._seen_ns <= MAX_CONFIRMATION_AGE_NS
        return lag if self.copying and (lag or is_recent) else None

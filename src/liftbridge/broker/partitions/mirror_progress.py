"""How far a partition of a mirror is behind its source. `broker/mirrors/copier.py` tells it what it sees.

Invariant: the lag is unknown while nothing is copied. An old lag of 0 would hide that.

Tests: tests/system/server/test_server_mirrors.py.
"""

from __future__ import annotations


class MirrorProgress:
    """The progress during one leadership. Times are ns since the epoch.

    Attributes:
        source_end: the source had committed everything below this offset when it answered last. -1 before.
        complete_ns: the mirror has everything that the source had at this time. It begins as the time of the
            last message, which is 0 without any.
        copying: whether the source answers, and has the same history.
        state_ns: in partition 0, the time of the consumer state that this leader has copied. 0 before.
    """

    __slots__ = ("_goal", "complete_ns", "copying", "source_end", "state_ns")

    def __init__(self, complete_ns: int) -> None:
        self.source_end = -1
        self.complete_ns = complete_ns
        self.copying = False
        self.state_ns = 0
        self._goal: tuple[int, int] | None = None  # an end of the source that is not reached, and its time

    def note(self, source_end: int, seen_ns: int, high_watermark: int) -> None:
        """The source had this end at a time, and the mirror has this high watermark now."""
        self.copying, self.source_end = True, source_end
        if source_end <= high_watermark + 1:
            self.complete_ns, self._goal = seen_ns, None
        elif self._goal is None:
            self._goal = source_end, seen_ns
        elif self._goal[0] <= high_watermark + 1:
            self.complete_ns, self._goal = self._goal[1], (source_end, seen_ns)

    def lag(self, high_watermark: int) -> int | None:
        """Return the number of offsets that the source has committed and the mirror has not, if known."""
        return max(0, self.source_end - high_watermark - 1) if self.copying else None

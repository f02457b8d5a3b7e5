"""Detects, from the view of one follower, that a leader does not make progress.

A broker that is dead or disconnected loses its session, and other brokers soon lead. But a broker may keep
its session and still be useless: it does not reach this follower, does not answer it, or its disk is stalled,
so that it commits nothing. In the last case the high watermark does not move, although this follower has more
on its disk.

A single follower may be wrong, because the fault can be its own or that of a third broker. So it only reports
what it observes, and the controller counts the reports (`core/metadata/stalled.py`).
"""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass(slots=True)
class LeaderProgress:
    """The progress of a leader, as one follower observes it.

    Attributes:
        well: when the leader last made progress; initially the start.
        committed: the last observed high watermark.
        answered: when the leader was last connected and answered.
    """

    well: float
    committed: int = -1
    answered: float = -math.inf

    def look(self, now: float, *, answers: bool, waits: bool, committed: int, patience: float = 0.0) -> float:
        """Observe the leader. Returns the time since it last made progress.

        Arguments:
            now: the time.
            answers: whether it is connected and has accepted this follower in the current session.
            waits: whether this follower has records that are not committed but could be.
            committed: the high watermark that the leader has sent.
            patience: how long another follower may hold back the high watermark before the leader removes it
                from the ISR. This time is not the leader's fault.
        """
        self.answered = now if answers else max(self.answered, self.well)
        if answers and (not waits or committed > self.committed):
            self.well = now
        self.committed = committed
        return max(now - self.answered, now - self.well - patience)

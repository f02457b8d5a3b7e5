"""Detects, from the view of one follower, that a leader does not make progress.

A broker that is dead or disconnected loses its session, and other brokers soon take over. But a broker can
keep its session and still be useless as a leader: it cannot reach this follower, does not respond to it, or
has a stalled disk. In the last case the high watermark stops although this follower has newer records.

A single follower may be wrong, because the fault can be its own or a third broker's. It therefore only
reports what it observes, and the controller counts the reports (`core/metadata/stalled.py`).
"""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass(slots=True)
class LeaderStallTimer:
    """The progress of a leader, as one follower observes it.

    Attributes:
        progressed_at: when the leader last made progress; initially when the follower started.
        committed: the last observed high watermark.
        answered: when the leader was last connected and answered.
    """

    progressed_at: float
    committed: int = -1
    answered: float = -math.inf

    def observe(
        self, now: float, *, answers: bool, waits: bool, committed: int, patience: float = 0.0
    ) -> float:
        """Record the leader's current state and return for how long it has been stalled.

        Arguments:
            answers: whether the leader is connected and has accepted this follower in the current session.
            waits: whether this follower has records that are not committed but could be.
            committed: the high watermark that the leader has sent.
            patience: how long another follower may hold back the high watermark before the leader removes it
                from the ISR. This time is not the leader's fault.
        """
        self.answered = now if answers else max(self.answered, self.progressed_at)
        if answers and (not waits or committed > self.committed):
            self.progressed_at = now
        self.committed = committed
        return max(now - self.answered, now - self.progressed_at - patience)

"""Aligns the periodic checks of a server, so that they run together.

Waking the process costs more than most of these checks. Each check is therefore due at the multiples of its
interval, so that all with intervals of 0.5 or 1 second share two wakeups per second. A task that needs a
minimum pause uses `trio.sleep` instead.

Invariant: missed checks are not made up.
"""

from __future__ import annotations

import math

import trio

# A multiple that is closer than this share of the interval is skipped, so that no check repeats immediately.
_MIN_PAUSE = 0.1


def next_check(interval: float) -> float:
    """Return the time of the next check on Trio's clock, between 0.1 and 1.1 intervals from now."""
    return math.ceil(trio.current_time() / interval + _MIN_PAUSE) * interval

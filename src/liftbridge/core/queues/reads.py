"""The reads of the log that a queue asks its caller for.

`QueueStateMachine.plan_next_read` chooses one, and `offer` takes its result. The queue may change in between,
so a plan says what a read is for, but does not promise that it is still needed.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

# Jobs are fetched in one read if their offsets are at most this far apart.
MAX_READ_GAP = 64


class ReadKind(Enum):
    """The purpose of a read, in order of priority."""

    OPEN_JOB_KEYS = auto()  # learn the keys of open jobs, without which an ordered queue delivers nothing
    REMOVAL_SEARCH = auto()  # find waiting jobs whose messages are gone (`removals.py`)
    SUSPECTS = auto()  # give jobs that may crash their worker to an isolated one (`isolation.py`)
    READY_JOBS = auto()  # deliver open jobs, such as retries and those whose key has become free
    BACKLOG_KEYS = auto()  # rebuild the lines of an ordered queue (`order.py`), and deliver their first jobs
    DELAYED_SPAN = auto()  # open the jobs of a span that are due soon (`spans.py`)
    NEW_JOBS = auto()  # continue at the queue's position in the log


class ReadPlan(NamedTuple):
    """A read of the offsets from `first` up to, but not including, `stop`. It may end earlier."""

    kind: ReadKind
    first: int
    stop: int

    @classmethod
    def covering(cls, kind: ReadKind, offsets: Sequence[int]) -> ReadPlan:
        """Return a read of the sorted `offsets` up to the first gap above `MAX_READ_GAP`."""
        last = offsets[0]
        for offset in offsets[1:]:
            if offset - last > MAX_READ_GAP:
                break
            last = offset
        return cls(kind, offsets[0], last + 1)

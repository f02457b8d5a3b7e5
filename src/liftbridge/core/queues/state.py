"""The state of a queue in one partition: its position, jobs, workers and counters.

`core.py` changes it, and `stored.py` encodes it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from liftbridge.core.queues.delays import LongestDelays
from liftbridge.core.queues.jobs import OpenJobs
from liftbridge.core.queues.spans import Spans

MILLISECOND = 1_000_000
MAX_RESERVE_MS = 3000


class Time(NamedTuple):
    """A moment, in ns. Leases use `steady`, which never jumps. Delays use `wall`, the time since 1970."""

    steady: int
    wall: int


@dataclass
class Settings:
    """What the workers of a queue have chosen; see `Open` in proto/queue.proto."""

    max_deliver: int = 5
    retry_delay_ms: int = 1000
    max_retry_delay_ms: int = 300_000


@dataclass
class Counts:
    """The counters of `QueuePartition` in proto/queue.proto."""

    done: int = 0
    deliveries: int = 0
    redeliveries: int = 0
    removed: int = 0
    purged: int = 0
    dead_letters: int = 0
    dead: int = 0
    lost: int = 0


@dataclass
class Letters:
    """Where the dead letters of a queue are.

    Attributes:
        stream_id: the UUID of their stream. Empty before the first.
        first, until: the letters of the jobs that are dead now are between these offsets.
        settled: the letters between them whose jobs were retried or dropped one by one.
        recent: the jobs that died last. A late `done` for one of them must not be confirmed.
        unknown_below: other jobs below this offset may have died, too.
        origin: in a restored or mirrored queue, the UUID of the stream that its letters name.
    """

    stream_id: bytes = b""
    first: int = 0
    until: int = 0
    settled: set[int] = field(default_factory=set)
    recent: dict[int, None] = field(default_factory=dict)
    unknown_below: int = 0
    origin: bytes = b""


@dataclass(eq=False, slots=True)
class Worker:
    """A worker, which may outlive its calls.

    Attributes:
        heard: the steady time of its last sign of life. Its lease counts from there.
        asked: the same for requests in a call. Its reserve counts from there.
        active: whether it may start jobs of a reserve, of this leader or an earlier one.
        inherited: whether it may have a reserve of an earlier leader.
        known_from: the number of the write that stores that it is active.
        flagged: jobs that it got with `deliveries`. A worker reports their start at once; that of other jobs
            may wait a moment, if they are very short.
        lost_reserve: whether it fell silent with such other jobs in its reserve. It may have started one.
    """

    id: str
    lease_ms: int
    heard: int
    asked: int
    active: bool = False
    inherited: bool = False
    known_from: int = 0
    flagged: set[int] = field(default_factory=set)
    lost_reserve: bool = False
    reserve: set[int] = field(default_factory=set)
    started: set[int] = field(default_factory=set)
    call: Call | None = None

    @property
    def reserve_ms(self) -> int:
        """How long after a request it may start jobs of its reserve. The leader waits a third longer."""
        return min(MAX_RESERVE_MS, self.lease_ms * 3 // 4)

    @property
    def held(self) -> int:
        """How many jobs it has."""
        return len(self.reserve) + len(self.started)

    @property
    def room(self) -> int:
        """How many more jobs it asks for and would read."""
        return 0 if self.call is None or self.call.blocked else max(0, self.call.credit - self.held)

    def is_known(self, written: int) -> bool:
        """Whether the state says that it is active, after the write `written`. Only then may it get jobs."""
        return self.active and self.known_from <= written


@dataclass(eq=False, slots=True)
class Call:
    """A call of a worker. The fields of the same names in proto/queue.proto explain the others.

    Attributes:
        lost: what the next response has to report.
        blocked: whether the worker does not read its responses now.
        ended: why the queue has ended the call. Empty if it has not.
    """

    worker: Worker
    credit: int = 0
    received: int = 0
    confirmed: int = 0
    lost: set[int] = field(default_factory=set)
    blocked: bool = False
    ended: str = ""


@dataclass
class QueueState:
    """All that is stored of a queue.

    Attributes:
        next: the first offset that was not read.
        copied_end: in a restored or mirrored queue, the offset from which the copy lacks what was read.
        absent: how many offsets from `next` on had no message when the queue was created.
        ahead: offsets from `next` on that an earlier leader has delivered. They are open or finished.
        log_epoch: no message that was read has a later leader epoch.
        lost_at: when retention last removed one of its jobs, in ns since the epoch.
    """

    next: int = 0
    copied_end: int | None = None
    absent: int = 0
    log_epoch: int = 0
    paused: bool = False
    lost_at: int = 0
    ahead: set[int] = field(default_factory=set)
    jobs: OpenJobs = field(default_factory=OpenJobs)
    spans: Spans = field(default_factory=Spans)
    longest_delays: LongestDelays = field(default_factory=LongestDelays)
    workers: dict[str, Worker] = field(default_factory=dict)
    settings: Settings = field(default_factory=Settings)
    counts: Counts = field(default_factory=Counts)
    letters: Letters = field(default_factory=Letters)

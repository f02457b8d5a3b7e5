"""The state of a queue in one partition: its position, jobs, workers and counters.

`leases.py` and `core.py` change it, and `stored.py` encodes it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from liftbridge.core.queues.delays import LongestJobDelayTracker
from liftbridge.core.queues.jobs import OpenJobTable
from liftbridge.core.queues.order import KeyOrder
from liftbridge.core.queues.spans import DelayedJobRangeIndex
from liftbridge.protocol.queue_settings import NO_QUEUE_SETTINGS, QueueSettings

MILLISECOND = 1_000_000
MAX_RESERVE_MS = 3000


class ClockReading(NamedTuple):
    """A reading of the monotonic clock (`steady`, for leases) and Unix time (`wall`), in ns."""

    steady: int
    wall: int


@dataclass
class RetrySettings:
    """The retry settings that the workers of a queue have chosen; see `Open` in proto/queue.proto."""

    max_deliver: int = 5
    retry_delay_ms: int = 1000
    max_retry_delay_ms: int = 300_000

    def overridden_by(self, declared: QueueSettings) -> RetrySettings:
        """Return the settings in effect, since those of an operator take precedence."""
        return RetrySettings(
            declared.max_deliver or self.max_deliver,
            declared.retry_delay_ms or self.retry_delay_ms,
            # A maximum that the operator has not chosen must not shorten the operator's delay.
            declared.max_retry_delay_ms or max(self.max_retry_delay_ms, declared.retry_delay_ms or 0),
        )


@dataclass
class QueueCounters:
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
class DeadLetterRange:
    """The location of a queue's dead letters in the dead-letter stream.

    Attributes:
        stream_id: the UUID of that stream. Empty before the first dead letter.
        first, until: the offset range that contains the dead letters of all currently dead jobs.
        settled: the dead letters in that range whose jobs were retried or dropped individually.
        recent: the most recently dead jobs. A late `done` for one of them must not be confirmed.
        unknown_below: jobs below this offset may be dead without being in `recent`.
        origin: in a restored or mirrored queue, the UUID of the original stream, which its dead letters name.
    """

    stream_id: bytes = b""
    first: int = 0
    until: int = 0
    settled: set[int] = field(default_factory=set)
    recent: dict[int, None] = field(default_factory=dict)
    unknown_below: int = 0
    origin: bytes = b""


@dataclass(eq=False, slots=True)
class WorkerState:
    """The leader's record of a worker, which may outlive the worker's calls.

    Attributes:
        reserve: its prefetched jobs, which it has received but not started.
        heard: the monotonic time of its last request of any kind. Its lease runs from this time.
        asked: the monotonic time of its last request on a `Work` call. `reserve_ms` runs from this time.
        active: whether it may still start prefetched jobs, including those sent by an earlier leader.
        inherited: whether it may still hold prefetched jobs from an earlier leader.
        known_from: the number of the queue state write that records it as active.
        attempt: the `attempt` of its latest call.
        flagged: prefetched jobs that were sent as redeliveries. The worker reports their start at once,
            whereas it may briefly delay that report for other jobs, in case they finish quickly.
        lost_reserve: whether it timed out with prefetched jobs that it may have started without reporting it.
    """

    id: str
    lease_ms: int
    heard: int
    asked: int
    active: bool = False
    inherited: bool = False
    known_from: int = 0
    attempt: int = 0
    flagged: set[int] = field(default_factory=set)
    lost_reserve: bool = False
    reserve: set[int] = field(default_factory=set)
    started: set[int] = field(default_factory=set)
    call: WorkerCallState | None = None

    @property
    def reserve_ms(self) -> int:
        """For how long after its last request the worker may start the jobs that it has prefetched.

        The leader waits a third longer before it takes those jobs back.
        """
        return min(MAX_RESERVE_MS, self.lease_ms * 3 // 4)

    @property
    def held(self) -> int:
        """The number of jobs that the worker holds."""
        return len(self.reserve) + len(self.started)

    @property
    def room(self) -> int:
        """The number of additional jobs that the worker can take now."""
        return 0 if self.call is None or self.call.blocked else max(0, self.call.credit - self.held)

    def is_known(self, written: int) -> bool:
        """Whether the worker's active status is already stored, which it must be before it gets jobs.

        `written` is the number of the last completed write of the queue state.
        """
        return self.active and self.known_from <= written


@dataclass(eq=False, slots=True)
class WorkerCallState:
    """One `Work` call of a worker. The fields not listed here are described in proto/queue.proto.

    Attributes:
        lost: the jobs that the next response has to report as lost.
        blocked: whether the worker is currently not reading its responses.
        ended: why the queue has ended the call. Empty while it is open.
    """

    worker: WorkerState
    credit: int = 0
    received: int = 0
    confirmed: int = 0
    lost: set[int] = field(default_factory=set)
    blocked: bool = False
    ended: str = ""


@dataclass
class QueueState:
    """The persistent state of a queue in one partition.

    Attributes:
        next: the first offset that has not been read.
        copied_end: in a restored or mirrored queue, the first offset that the original had read but the copy
            did not receive.
        absent: how many offsets from `next` on had no message when the queue was created.
        ahead: offsets from `next` on that an earlier leader has delivered. They are open or finished.
        log_epoch: an upper bound on the leader epochs of the messages that were read.
        ordered: whether the jobs of each key run one at a time, in offset order. After an operator has
            turned that off, it stays set until no job waits for its key any more.
        declared: the settings that an operator has given the queue. The metadata stores them.
        lost_at: when retention last removed one of the queue's jobs, in ns since the epoch.
        earlier_deaths: how many jobs had died when the last one was done. It is not stored, and is None
            until a job is done after the state was loaded.
    """

    next: int = 0
    copied_end: int | None = None
    absent: int = 0
    log_epoch: int = 0
    paused: bool = False
    ordered: bool = False
    lost_at: int = 0
    ahead: set[int] = field(default_factory=set)
    jobs: OpenJobTable = field(default_factory=OpenJobTable)
    spans: DelayedJobRangeIndex = field(default_factory=DelayedJobRangeIndex)
    order: KeyOrder = field(default_factory=KeyOrder)
    longest_delays: LongestJobDelayTracker = field(default_factory=LongestJobDelayTracker)
    workers: dict[str, WorkerState] = field(default_factory=dict)
    settings: RetrySettings = field(default_factory=RetrySettings)
    counts: QueueCounters = field(default_factory=QueueCounters)
    letters: DeadLetterRange = field(default_factory=DeadLetterRange)
    earlier_deaths: int | None = field(default=None, compare=False)
    declared: QueueSettings = field(default=NO_QUEUE_SETTINGS, compare=False)

    @property
    def retries(self) -> RetrySettings:
        """The retry settings in effect."""
        return self.settings.overridden_by(self.declared)

    @property
    def keeps_order(self) -> bool:
        """Whether the jobs of each key run one at a time from now on."""
        return self.ordered if self.declared.ordered is None else self.declared.ordered

"""Types of the C core of replication. The files in `replication/` document the functions."""

import uuid
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, Protocol, TypeAlias

from liftbridge._log import FilterIndex, RecordFilter

NEVER: Final[float]
REPORT_OFFSETS: Final[int]

@dataclass
class FetchPosition:
    broker: str
    broker_epoch: int
    leader_epoch: int
    session: int
    next_offset: int
    last_epoch: int
    synced_offset: int
    log_start: int
    leader_time: float = ...

@dataclass
class FetchAcceptedResponse:
    leader_epoch: int
    session: int
    high_watermark: int

@dataclass(frozen=True)
class LogDivergedResponse:
    leader_epoch: int
    session: int
    epoch: int
    end_offset: int

@dataclass(frozen=True)
class LogStartAheadResponse:
    leader_epoch: int
    session: int
    log_start: int

class FenceReason(Enum):
    OLD_LEADER_EPOCH = ...
    UNKNOWN_LEADER_EPOCH = ...
    NOT_A_REPLICA = ...
    OLD_BROKER_EPOCH = ...
    OLD_SESSION = ...
    NOT_LEADING = ...

@dataclass(frozen=True)
class FetchFencedResponse:
    leader_epoch: int
    session: int
    reason: FenceReason

@dataclass
class BatchInfo:
    first: int
    next_offset: int
    epoch: int
    size: int

@dataclass
class ReplicationDataMessage:
    leader_epoch: int
    session: int
    batches: tuple[BatchInfo, ...]
    high_watermark: int
    log_start: int
    sent: float = ...

_Answer: TypeAlias = FetchAcceptedResponse | LogDivergedResponse | LogStartAheadResponse | FetchFencedResponse
_Turn: TypeAlias = tuple[Any, int]

class LinkedPartition:
    key: Final[tuple[uuid.UUID, int]]
    receiver: Any
    is_declared: Final[bool]
    def __init__(self, key: tuple[uuid.UUID, int], receiver: object = None) -> None: ...

class CreditScheduler:
    credit: Final[int]
    def offer(self, key: Hashable) -> int: ...
    def remove(self, key: Hashable) -> int: ...
    def sent(self, key: Hashable, size: int, more: bool) -> int: ...

class FollowerProgress:
    broker_epoch: int
    session: int
    next_offset: int
    synced_offset: int
    log_start: int
    sent_offset: int
    sent_epoch: int
    verified: bool
    last_fetch: float
    followed_at: float
    last_caught_up: float
    left_isr_at: float
    def __init__(self, last_caught_up: float = ...) -> None: ...
    def position(self, durable: bool) -> int: ...
    def renewed(self, fetch: FetchPosition) -> bool: ...
    def followed(self, since: float, end: int, durable: bool) -> None: ...

@dataclass
class HighestAckableOffsets:
    leader: int = -1
    all: int = -1

class AckLimitTracker:
    @property
    def leader(self) -> int: ...
    def __init__(self, unclean: bool) -> None: ...
    def close(self) -> None: ...

class LeaderStateMachineBase:
    broker: str
    epoch: int
    epoch_start: int
    high_watermark: int
    retired: bool
    under_min_isr: bool
    may_be_replaced: bool
    _handovers: int
    broker_epochs: Mapping[str, int]
    followers: dict[str, FollowerProgress]
    _replicas: tuple[str, ...]
    _durable: bool
    _acks: AckLimitTracker
    def handle_fetch(self, fetch: FetchPosition, now: float) -> _Answer: ...
    def has_more(self, broker: str) -> bool: ...
    def data(
        self, broker: str, session: int, batches: Iterable[BatchInfo] = (), now: float = ...
    ) -> ReplicationDataMessage | None: ...
    def commit(self) -> int: ...
    def acks(self, lease: object, now: float) -> HighestAckableOffsets: ...
    def has_lease(self, lease: object, now: float) -> bool: ...
    def _verified(self, broker: str) -> FollowerProgress | None: ...
    def _end(self) -> int: ...
    def _add_follower(self, broker: str) -> FollowerProgress: ...
    def _refusal(self, fetch: FetchPosition, progress: FollowerProgress) -> _Answer | None: ...
    def followed_at(self, brokers: Iterable[str]) -> list[float]: ...

@dataclass
class AppendBatchesAction:
    count: int

class NoAction: ...

NOTHING: Final[NoAction]

class FollowerStateMachineBase:
    epoch: int
    leader_start: int
    damaged: bool
    _broker: str
    _broker_epoch: int
    _high_watermark: int
    _leader_committed: int
    _answered: bool
    _session: int | None
    def changed_position(self) -> FetchPosition | None: ...
    def position(self) -> FetchPosition | None: ...
    def receive(self, message: _Answer | ReplicationDataMessage) -> Any: ...
    def on_appended(self) -> int: ...
    def advance_high_watermark(self) -> None: ...
    def _report(self) -> FetchPosition: ...
    def _handle_fenced(self, message: FetchFencedResponse) -> object: ...
    def _handle_deposed_leader(self) -> object: ...
    def _handle_answer(self, message: Any) -> object: ...
    def _check_batch(self, batch: BatchInfo, end: int, epoch: int, *, may_repeat: bool) -> object: ...

class LinkOutput:
    queue: Final[deque[bytes]]
    def __init__(
        self,
        send_at_once: Callable[[bytes], bool],
        wake: Callable[[], None],
        lose: Callable[[str], None],
        read_cycle: object,
        max_queued: float,
    ) -> None: ...
    def add_message(self, message: bytes) -> None: ...
    def flush(self) -> None: ...
    def remove_sent(self) -> None: ...
    def close(self) -> None: ...

class LinkToLeaderBase:
    def __init__(self, output: LinkOutput, window: int, max_payload: int) -> None: ...
    def send(self, partition: LinkedPartition, fetch: FetchPosition) -> None: ...
    def forget(self, partition: LinkedPartition) -> None: ...
    def return_credit(self) -> None: ...

class _FetchReceiver(Protocol):
    def on_fetch(self, partition: LinkedPartition, fetch: FetchPosition) -> None: ...
    def on_forgotten(self, partition: LinkedPartition) -> None: ...
    def on_room(self) -> None: ...

class LinkToFollowerBase:
    broker: Final[str]
    receiver: _FetchReceiver
    turns: Final[CreditScheduler]
    followed_at: Final[float]
    sent_clock: Final[float]
    def __init__(self, output: LinkOutput, broker: str, window: int, quantum: int) -> None: ...
    def send(self, partition: LinkedPartition, answer: _Answer) -> None: ...
    def send_clock(self, now: float) -> None: ...

class FetchSession:
    followers: Final[Any]
    sender: Final[Any]
    partition: Final[LinkedPartition]
    number: Final[int]

class LedPartitionRegistryBase:
    lease: Any
    read_cycle: Any
    now: Callable[[], float]
    appended_bytes: int
    def check_isr(self, followers: Any) -> None: ...

class BatchSenderBase:
    held_back: Final[dict[LinkedPartition, None]]
    task_sleeps: bool
    def __init__(self, link: LinkToFollowerBase, led: LedPartitionRegistryBase) -> None: ...
    def on_fetch(self, partition: LinkedPartition, fetch: FetchPosition) -> None: ...
    def on_room(self) -> None: ...
    def can_send(self) -> bool: ...
    def send_ready(self, reads: dict[object, object]) -> _Turn | None: ...
    def wake_task(self) -> None: ...
    def is_catch_up_due(self) -> bool: ...
    def on_first_fetch(self, partition: LinkedPartition, fetch: FetchPosition) -> None: ...
    def on_forgotten(self, partition: LinkedPartition) -> None: ...

class PartitionFollowerTrackerBase:
    _sessions: Final[dict[Any, FetchSession]]
    def __init__(
        self, led: LedPartitionRegistryBase, partition: object, key: object, machine: LeaderStateMachineBase
    ) -> None: ...
    def offer(self) -> None: ...
    def has_more(self, session: FetchSession) -> bool: ...
    def send_batches(
        self, session: FetchSession, payload: bytes, described: list[tuple[int, int, int, int]]
    ) -> int: ...
    def on_fetch(self, sender: BatchSenderBase, partition: LinkedPartition, fetch: FetchPosition) -> None: ...
    def end_session(self, sender: BatchSenderBase) -> FetchSession | None: ...
    def _moved(self, before: int, now: float) -> None: ...
    def record_live_links(self) -> None: ...

class ReplicaFetcherBase:
    link: LinkToLeaderBase | None
    _linked: Any  # a LinkedPartition while there is a link
    _stopped: bool
    _asked_removals_end: int
    def __init__(
        self, server: object, partition: object, listener: object, machine: FollowerStateMachineBase
    ) -> None: ...
    def synced(self, offset: int) -> None: ...
    def _act(self, action: Any, message: Any) -> None: ...
    def _reject(self, reason: str) -> None: ...
    def _report_failed_append(self, error: Exception) -> None: ...
    def _copy_producers(self) -> None: ...

def may_be_read(partition: object, replica: bool) -> bool: ...

class FilteredScanBase:
    only: RecordFilter
    reports: bool
    slow: bool
    _skipped: int
    _offset: int
    _timestamp: int
    def record_read(self, offset: int, next_offset: int, size: int, sent: object) -> None: ...

class LiveReaderBase:
    number: Final[int]
    def __init__(
        self,
        readers: LiveReaderSetBase,
        outlet: object,
        framing: bytes | int,
        scan: FilteredScanBase | None,
        *,
        replica: bool,
    ) -> None: ...
    @property
    def offset(self) -> int: ...
    def advance_to_shared(self) -> None: ...

class LiveReaderSetBase:
    unindexed: Final[dict[LiveReaderBase, Any]]
    watchers: Final[dict[LiveReaderBase, Any]]
    index: FilterIndex | None
    wants_reports: bool
    def __init__(self, partition: object, lease: object, now: Callable[[], float]) -> None: ...
    def add_sleeping(
        self, reader: LiveReaderBase, task: object, offset: int, end: int, is_watcher: bool
    ) -> None: ...
    def wake_all(self) -> None: ...

class CommitWaitersBase:
    readers: LiveReaderSetBase | None
    def committed(self) -> None: ...
    def _wake_task(self, task: Any, result: Any) -> None: ...

class BatchCutter:
    position: int
    count: int
    first_offset: int
    last_offset: int
    def take(self, frames: bytes | memoryview, max_records: int, max_bytes: int) -> bytes: ...

class UncommittedResponse:
    id: Final[int]
    records: Final[int]
    sent_at: Final[float]
    fields: Final[bytes]
    progress: Final[dict[object, int]]
    start: int | None
    committed: object

class ResponseQueueBase:
    records: Final[int]
    is_draining: bool
    _last_id: Final[int]
    _committed_at: Final[float]
    _uncommitted: Final[deque[UncommittedResponse]]
    def __init__(
        self,
        outlet: object,
        member: object,
        window: object,
        now: Callable[[], float],
        advanced: object,
        room: object,
    ) -> None: ...
    def has_room(self) -> bool: ...
    def send(self, fields: bytes, batch: bytes, records: int) -> UncommittedResponse: ...
    def advance(self, position: object, offset: int) -> None: ...
    def take_commits(self, messages: bytes) -> int: ...
    def _apply(self, commits: list[int]) -> None: ...

class PartitionFeedBase:
    _last: int
    def __init__(
        self, responses: ResponseQueueBase, owned: object, fields: bytes, max_bytes: int
    ) -> None: ...
    @property
    def room(self) -> int: ...
    def _may_send(self) -> bool: ...
    def send_at_once(self, data: bytes) -> bool: ...
    def _send_records(self, batch: bytes, cutter: BatchCutter) -> None: ...

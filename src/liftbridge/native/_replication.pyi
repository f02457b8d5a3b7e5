"""Types of the C core of replication. The files in `replication/` document the functions."""

import uuid
from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeAlias, final, type_check_only

from trio import Event

from liftbridge._log import FilterIndex, RecordEncoder, RecordFilter
from liftbridge.native._wire import ReadCycle, TrafficMeter
from liftbridge.protocol.group_member import Member
from liftbridge.protocol.group_partitions import OwnedPartition, Position
from liftbridge.protocol.group_window import WorkWindow
from liftbridge.util.wakeup import Wakeup

# The classes that Cython calls. The condition lets mypy break the import cycles here.
if TYPE_CHECKING:
    from liftbridge.broker.partitions.replica.partition import PartitionReplica
    from liftbridge.broker.replication.fetcher import PartitionReplicator, ReplicaFetcher
    from liftbridge.broker.replication.fill_rate import CatchUpWindow
    from liftbridge.broker.replication.followers import BatchSender
    from liftbridge.broker.replication.replica import NatsIntake, ReplicaLog
    from liftbridge.core.replication.isr import IsrTracker
    from liftbridge.core.replication.lease import PartitionLeaderLease
    from liftbridge.core.replication.messages import LogView
    from liftbridge.log.reader import LogReader
    from liftbridge.net.rpc.message_stream import Http2MessageStream
    from liftbridge.net.rpc.request import NonblockingResponseSender

NEVER: Final[float]
REPORT_OFFSETS: Final[int]

@type_check_only
class LeaderMessage(Protocol):
    """A `ReplicationDataMessage`, or one of the responses to a fetch position below."""

    @property
    def leader_epoch(self) -> int: ...
    @property
    def session(self) -> int: ...

@final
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

@final
@dataclass
class FetchAcceptedResponse:
    leader_epoch: int
    session: int
    high_watermark: int

@final
@dataclass(frozen=True)
class LogDivergedResponse:
    leader_epoch: int
    session: int
    epoch: int
    end_offset: int

@final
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

@final
@dataclass(frozen=True)
class FetchFencedResponse:
    leader_epoch: int
    session: int
    reason: FenceReason

@final
@dataclass
class BatchInfo:
    first: int
    next_offset: int
    epoch: int
    size: int

@final
@dataclass
class ReplicationDataMessage:
    leader_epoch: int
    session: int
    batches: tuple[BatchInfo, ...]
    high_watermark: int
    log_start: int
    sent: float = ...
    copied: int = ...

_Answer: TypeAlias = FetchAcceptedResponse | LogDivergedResponse | LogStartAheadResponse | FetchFencedResponse
_Key: TypeAlias = tuple[uuid.UUID, int]

@final
class LinkedPartition:
    key: Final[_Key]
    fetch_session: Final[FetchSession | None]
    is_declared: Final[bool]
    def __init__(self, key: _Key, receiver: ReplicaFetcher | None = None) -> None: ...

BACKLOG: Final[object]

@final
class CreditScheduler:
    credit: Final[int]
    quantum: int
    has_backlog: Final[bool]
    def grant(self, size: int) -> int: ...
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

@final
@dataclass
class HighestAckableOffsets:
    leader: int = -1
    all: int = -1

@final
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
    isr: IsrTracker
    _log: LogView
    _replicas: tuple[str, ...]
    _durable: bool
    _acks: AckLimitTracker
    def handle_fetch(self, fetch: FetchPosition, now: float) -> _Answer: ...
    def has_more(self, broker: str) -> bool: ...
    def data(
        self, broker: str, session: int, batches: Iterable[BatchInfo] = (), now: float = ...
    ) -> ReplicationDataMessage | None: ...
    def commit(self) -> int: ...
    def acks(self, lease: PartitionLeaderLease, now: float) -> HighestAckableOffsets: ...
    def has_lease(self, lease: PartitionLeaderLease, now: float) -> bool: ...
    def _verified(self, broker: str) -> FollowerProgress | None: ...
    def _end(self) -> int: ...
    @abstractmethod
    def _add_follower(self, broker: str) -> FollowerProgress: ...
    @abstractmethod
    def _refusal(self, fetch: FetchPosition, progress: FollowerProgress) -> _Answer | None: ...
    @abstractmethod
    def followed_at(self, brokers: Iterable[str]) -> list[float]: ...

@final
@dataclass
class AppendBatchesAction:
    count: int

class NoAction: ...

NOTHING: Final[NoAction]

class FollowerStateMachineBase:
    epoch: int
    leader_start: int
    damaged: bool
    _log: LogView
    _broker: str
    _broker_epoch: int
    _high_watermark: int
    _leader_committed: int
    _answered: bool
    _session: int | None
    def changed_position(self) -> FetchPosition | None: ...
    def position(self) -> FetchPosition | None: ...
    def receive(self, message: LeaderMessage) -> Any: ...
    def on_appended(self) -> int: ...
    def advance_high_watermark(self) -> None: ...
    def _report(self) -> FetchPosition: ...
    @abstractmethod
    def _handle_fenced(self, message: FetchFencedResponse) -> object: ...
    @abstractmethod
    def _handle_deposed_leader(self) -> object: ...
    @abstractmethod
    def _handle_answer(self, message: Any) -> object: ...
    @abstractmethod
    def _check_batch(self, batch: BatchInfo, end: int, epoch: int, *, may_repeat: bool) -> object: ...

@final
class LinkOutput:
    queue: Final[deque[bytes]]
    def __init__(
        self,
        send_at_once: Callable[[bytes], bool],
        wake: Callable[[], None],
        lose: Callable[[str], None],
        read_cycle: ReadCycle,
        max_queued: float,
    ) -> None: ...
    def add_message(self, message: bytes) -> None: ...
    def flush(self) -> None: ...
    def remove_sent(self) -> None: ...
    def close(self) -> None: ...

class LinkToLeaderBase:
    def __init__(self, output: LinkOutput, max_payload: int) -> None: ...
    def send(self, partition: LinkedPartition, fetch: FetchPosition) -> None: ...
    def forget(self, partition: LinkedPartition) -> None: ...

class LinkToFollowerBase:
    broker: Final[str]
    receiver: BatchSender
    turns: Final[CreditScheduler]
    followed_at: Final[float]
    sent_clock: Final[float]
    position: Final[int]
    marked: Final[int]
    mark_step: int
    max_whole: int
    sends_copied: bool
    round_trip: float
    def __init__(self, output: LinkOutput, broker: str, credit: int, quantum: int) -> None: ...
    def send(self, partition: LinkedPartition, answer: LeaderMessage) -> None: ...
    def send_clock(self, now: float, mark: float) -> None: ...
    @abstractmethod
    def send_mark(self) -> None: ...
    @abstractmethod
    def on_echo(self, mark: float) -> None: ...

@final
class FetchSession:
    followers: Final[Any]
    sender: Final[Any]
    partition: Final[LinkedPartition]
    number: Final[int]

class LedPartitionRegistryBase:
    now: Final[Callable[[], float]]
    appended_bytes: int
    def __init__(
        self, lease: PartitionLeaderLease, read_cycle: ReadCycle, now: Callable[[], float]
    ) -> None: ...
    @abstractmethod
    def check_isr(self, followers: Any) -> None: ...

class BatchSenderBase:
    held_back: Final[dict[LinkedPartition, None]]
    task_sleeps: bool
    def __init__(
        self, link: LinkToFollowerBase, led: LedPartitionRegistryBase, window: CatchUpWindow
    ) -> None: ...
    def on_fetch(self, partition: LinkedPartition, fetch: FetchPosition) -> None: ...
    def send_soon(self) -> None: ...
    def can_send(self) -> bool: ...
    def send_ready(self, reads: dict[object, object]) -> tuple[object, int] | None: ...
    def is_splitting(self, session: FetchSession) -> bool: ...
    @abstractmethod
    def wake_task(self) -> None: ...
    @abstractmethod
    def is_catch_up_due(self) -> bool: ...
    @abstractmethod
    def on_first_fetch(self, partition: LinkedPartition, fetch: FetchPosition) -> None: ...
    @abstractmethod
    def on_forgotten(self, partition: LinkedPartition) -> None: ...

class PartitionFollowerTrackerBase:
    _sessions: Final[dict[Any, FetchSession]]
    def __init__(
        self,
        led: LedPartitionRegistryBase,
        partition: ReplicaLog,
        reader: LogReader,
        key: _Key,
        machine: LeaderStateMachineBase,
    ) -> None: ...
    def appended(self, size: int) -> None: ...
    def commit(self) -> HighestAckableOffsets: ...
    def round_trip(self) -> float: ...
    def offer(self) -> None: ...
    def has_more(self, session: FetchSession) -> bool: ...
    def send_batches(
        self, session: FetchSession, payload: bytes, described: list[tuple[int, int, int, int]]
    ) -> int: ...
    def on_fetch(self, sender: BatchSenderBase, partition: LinkedPartition, fetch: FetchPosition) -> None: ...
    def end_session(self, sender: BatchSenderBase) -> FetchSession | None: ...
    def _moved(self, before: int, now: float) -> None: ...
    @abstractmethod
    def record_live_links(self) -> None: ...

class ReplicaFetcherBase:
    link: LinkToLeaderBase | None
    _linked: LinkedPartition | None
    _stopped: bool
    _asked_removals_end: int
    def __init__(
        self,
        server: PartitionReplicator,
        partition: ReplicaLog,
        intake: NatsIntake,
        machine: FollowerStateMachineBase,
    ) -> None: ...
    def receive(self, message: LeaderMessage, payload: bytes) -> None: ...
    def _send(self, fetch: FetchPosition | None) -> None: ...
    def synced(self, offset: int) -> None: ...
    @abstractmethod
    def _act(self, action: Any, message: Any) -> None: ...
    @abstractmethod
    def _reject(self, reason: str) -> None: ...
    @abstractmethod
    def _report_failed_append(self, error: Exception) -> None: ...
    @abstractmethod
    def _copy_producers(self) -> None: ...

def may_be_read(partition: PartitionReplica, replica: bool) -> bool: ...

class FilteredScanBase:
    only: RecordFilter
    reports: bool
    slow: bool
    _skipped: int
    _offset: int
    _timestamp: int
    def record_read(self, offset: int, next_offset: int, size: int, sent: TrafficMeter) -> None: ...

class LiveReaderBase:
    number: Final[int]
    def __init__(
        self,
        readers: LiveReaderSetBase,
        outlet: NonblockingResponseSender,
        framing: bytes | int | RecordEncoder,
        scan: FilteredScanBase | None,
        *,
        replica: bool,
        deferred: DeferredReaders | None,
    ) -> None: ...
    @property
    def offset(self) -> int: ...
    def end_deferral(self) -> None: ...
    def advance_to_shared(self) -> None: ...

class LiveReaderSetBase:
    unindexed: Final[dict[LiveReaderBase, Any]]
    watchers: Final[dict[LiveReaderBase, Any]]
    index: FilterIndex | None
    wants_reports: bool
    def __init__(
        self, partition: PartitionReplica, lease: PartitionLeaderLease, now: Callable[[], float]
    ) -> None: ...
    def add_sleeping(
        self, reader: LiveReaderBase, task: object, offset: int, end: int, is_watcher: bool
    ) -> None: ...
    def wake_all(self) -> None: ...
    @abstractmethod
    def wake(self, reader: Any, error: Exception | None = None) -> None: ...
    @abstractmethod
    def schedule_reports(self) -> None: ...

class DeferredReaders:
    has_waiting_task: bool
    def serve_deferred(self) -> None: ...

class CommitWaitersBase:
    readers: LiveReaderSetBase | None
    def committed(self) -> None: ...
    @abstractmethod
    def _wake_task(self, task: Any, result: Any) -> None: ...

@final
class BatchCutter:
    position: int
    count: int
    first_offset: int
    last_offset: int
    def take(self, frames: bytes | memoryview, max_records: int, max_bytes: int) -> bytes: ...

@final
class UncommittedResponse:
    id: Final[int]
    records: Final[int]
    sent_at: Final[float]
    fields: Final[bytes]
    progress: Final[dict[Position, int]]
    feed: Final[PartitionFeedBase | None]
    position: Final[Position]
    after: Final[int]
    last: Final[int]
    start: int | None
    committed: Event | None

class ResponseQueueBase(DeferredReaders):
    records: Final[int]
    is_draining: bool
    _last_id: Final[int]
    _committed_at: float
    _uncommitted: Final[deque[UncommittedResponse]]
    def __init__(
        self,
        outlet: Http2MessageStream,
        member: Member,
        window: WorkWindow,
        handlers: int,
        now: Callable[[], float],
        advanced: Wakeup,
        room: Wakeup,
    ) -> None: ...
    def has_room(self) -> bool: ...
    def send(self, fields: bytes, batch: bytes, records: int) -> UncommittedResponse: ...
    def advance(self, position: Position, offset: int) -> None: ...
    def take_commits(self, messages: bytes) -> int: ...
    def _apply(self, commits: list[int]) -> None: ...
    def _write(self, frame: bytes) -> None: ...
    def _release(self, response: UncommittedResponse) -> None: ...
    def _measure_alone(self, response: UncommittedResponse) -> None: ...
    def use_room(self) -> None: ...
    @abstractmethod
    def _send_later(self, frame: bytes) -> None: ...

class PartitionFeedBase:
    changed: Final[Wakeup]
    _owned: OwnedPartition
    _last: int
    _is_interrupted: bool
    def __init__(
        self,
        responses: ResponseQueueBase,
        owned: OwnedPartition,
        granted: Enum,
        fields: bytes,
        max_bytes: int,
        changed: Wakeup,
    ) -> None: ...
    @property
    def room(self) -> int: ...
    def _has_its_share(self) -> bool: ...
    def _may_send(self) -> bool: ...
    def send_at_once(self, data: bytes) -> bool: ...
    def _send_records(self, batch: bytes, cutter: BatchCutter) -> None: ...

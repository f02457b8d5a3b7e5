from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class JobState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    FINISHED: _ClassVar[JobState]
    WAITING: _ClassVar[JobState]
    IN_PROGRESS: _ClassVar[JobState]
    DELAYED: _ClassVar[JobState]
    DEAD: _ClassVar[JobState]
FINISHED: JobState
WAITING: JobState
IN_PROGRESS: JobState
DELAYED: JobState
DEAD: JobState

class WorkRequest(_message.Message):
    __slots__ = ("sequence", "open", "start", "done", "retry", "reject", "release", "credit", "extend", "unhurried")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    OPEN_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    RETRY_FIELD_NUMBER: _ClassVar[int]
    REJECT_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    CREDIT_FIELD_NUMBER: _ClassVar[int]
    EXTEND_FIELD_NUMBER: _ClassVar[int]
    UNHURRIED_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    open: Open
    start: _containers.RepeatedScalarFieldContainer[int]
    done: _containers.RepeatedScalarFieldContainer[int]
    retry: _containers.RepeatedCompositeFieldContainer[Failure]
    reject: _containers.RepeatedCompositeFieldContainer[Failure]
    release: _containers.RepeatedScalarFieldContainer[int]
    credit: int
    extend: bool
    unhurried: bool
    def __init__(self, sequence: _Optional[int] = ..., open: _Optional[_Union[Open, _Mapping]] = ..., start: _Optional[_Iterable[int]] = ..., done: _Optional[_Iterable[int]] = ..., retry: _Optional[_Iterable[_Union[Failure, _Mapping]]] = ..., reject: _Optional[_Iterable[_Union[Failure, _Mapping]]] = ..., release: _Optional[_Iterable[int]] = ..., credit: _Optional[int] = ..., extend: bool = ..., unhurried: bool = ...) -> None: ...

class Open(_message.Message):
    __slots__ = ("stream", "partition", "group", "worker", "lease_ms", "working", "max_deliver", "retry_delay_ms", "max_retry_delay_ms", "new_only", "ordered", "attempt")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    WORKING_FIELD_NUMBER: _ClassVar[int]
    MAX_DELIVER_FIELD_NUMBER: _ClassVar[int]
    RETRY_DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    MAX_RETRY_DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    NEW_ONLY_FIELD_NUMBER: _ClassVar[int]
    ORDERED_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    group: str
    worker: str
    lease_ms: int
    working: _containers.RepeatedCompositeFieldContainer[Started]
    max_deliver: int
    retry_delay_ms: int
    max_retry_delay_ms: int
    new_only: bool
    ordered: bool
    attempt: int
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., group: _Optional[str] = ..., worker: _Optional[str] = ..., lease_ms: _Optional[int] = ..., working: _Optional[_Iterable[_Union[Started, _Mapping]]] = ..., max_deliver: _Optional[int] = ..., retry_delay_ms: _Optional[int] = ..., max_retry_delay_ms: _Optional[int] = ..., new_only: bool = ..., ordered: bool = ..., attempt: _Optional[int] = ...) -> None: ...

class Started(_message.Message):
    __slots__ = ("offset", "delivery")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    DELIVERY_FIELD_NUMBER: _ClassVar[int]
    offset: int
    delivery: int
    def __init__(self, offset: _Optional[int] = ..., delivery: _Optional[int] = ...) -> None: ...

class Failure(_message.Message):
    __slots__ = ("offset", "reason", "after_ms")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    offset: int
    reason: str
    after_ms: int
    def __init__(self, offset: _Optional[int] = ..., reason: _Optional[str] = ..., after_ms: _Optional[int] = ...) -> None: ...

class WorkResponse(_message.Message):
    __slots__ = ("jobs", "deliveries", "opened", "received", "confirmed", "lost", "limit")
    JOBS_FIELD_NUMBER: _ClassVar[int]
    DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    OPENED_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_FIELD_NUMBER: _ClassVar[int]
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    jobs: _containers.RepeatedCompositeFieldContainer[Job]
    deliveries: _containers.RepeatedScalarFieldContainer[int]
    opened: Opened
    received: int
    confirmed: int
    lost: _containers.RepeatedScalarFieldContainer[int]
    limit: str
    def __init__(self, jobs: _Optional[_Iterable[_Union[Job, _Mapping]]] = ..., deliveries: _Optional[_Iterable[int]] = ..., opened: _Optional[_Union[Opened, _Mapping]] = ..., received: _Optional[int] = ..., confirmed: _Optional[int] = ..., lost: _Optional[_Iterable[int]] = ..., limit: _Optional[str] = ...) -> None: ...

class Opened(_message.Message):
    __slots__ = ("lease_ms", "reserve_ms", "max_deliver", "ordered")
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    RESERVE_MS_FIELD_NUMBER: _ClassVar[int]
    MAX_DELIVER_FIELD_NUMBER: _ClassVar[int]
    ORDERED_FIELD_NUMBER: _ClassVar[int]
    lease_ms: int
    reserve_ms: int
    max_deliver: int
    ordered: bool
    def __init__(self, lease_ms: _Optional[int] = ..., reserve_ms: _Optional[int] = ..., max_deliver: _Optional[int] = ..., ordered: bool = ...) -> None: ...

class Job(_message.Message):
    __slots__ = ("offset", "key", "value", "timestamp", "stream", "partition", "subject", "replySubject", "headers")
    class HeadersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    REPLYSUBJECT_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    offset: int
    key: bytes
    value: bytes
    timestamp: int
    stream: str
    partition: int
    subject: str
    replySubject: str
    headers: _containers.ScalarMap[str, bytes]
    def __init__(self, offset: _Optional[int] = ..., key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., timestamp: _Optional[int] = ..., stream: _Optional[str] = ..., partition: _Optional[int] = ..., subject: _Optional[str] = ..., replySubject: _Optional[str] = ..., headers: _Optional[_Mapping[str, bytes]] = ...) -> None: ...

class ExtendRequest(_message.Message):
    __slots__ = ("stream", "partition", "group", "worker", "lease_ms", "working")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    WORKING_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    group: str
    worker: str
    lease_ms: int
    working: _containers.RepeatedCompositeFieldContainer[Started]
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., group: _Optional[str] = ..., worker: _Optional[str] = ..., lease_ms: _Optional[int] = ..., working: _Optional[_Iterable[_Union[Started, _Mapping]]] = ...) -> None: ...

class ExtendResponse(_message.Message):
    __slots__ = ("lost",)
    LOST_FIELD_NUMBER: _ClassVar[int]
    lost: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, lost: _Optional[_Iterable[int]] = ...) -> None: ...

class ListQueuesRequest(_message.Message):
    __slots__ = ("stream",)
    STREAM_FIELD_NUMBER: _ClassVar[int]
    stream: str
    def __init__(self, stream: _Optional[str] = ...) -> None: ...

class QueueName(_message.Message):
    __slots__ = ("stream", "group")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    stream: str
    group: str
    def __init__(self, stream: _Optional[str] = ..., group: _Optional[str] = ...) -> None: ...

class ListQueuesResponse(_message.Message):
    __slots__ = ("queues",)
    QUEUES_FIELD_NUMBER: _ClassVar[int]
    queues: _containers.RepeatedCompositeFieldContainer[QueueName]
    def __init__(self, queues: _Optional[_Iterable[_Union[QueueName, _Mapping]]] = ...) -> None: ...

class DescribeQueuesRequest(_message.Message):
    __slots__ = ("stream", "group")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    stream: str
    group: str
    def __init__(self, stream: _Optional[str] = ..., group: _Optional[str] = ...) -> None: ...

class DescribeQueuesResponse(_message.Message):
    __slots__ = ("queues",)
    QUEUES_FIELD_NUMBER: _ClassVar[int]
    queues: _containers.RepeatedCompositeFieldContainer[QueueDescription]
    def __init__(self, queues: _Optional[_Iterable[_Union[QueueDescription, _Mapping]]] = ...) -> None: ...

class QueueDescription(_message.Message):
    __slots__ = ("stream", "group", "partitions", "max_deliver", "retry_delay_ms", "max_retry_delay_ms", "dead_stream")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    MAX_DELIVER_FIELD_NUMBER: _ClassVar[int]
    RETRY_DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    MAX_RETRY_DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    DEAD_STREAM_FIELD_NUMBER: _ClassVar[int]
    stream: str
    group: str
    partitions: _containers.RepeatedCompositeFieldContainer[QueuePartition]
    max_deliver: int
    retry_delay_ms: int
    max_retry_delay_ms: int
    dead_stream: str
    def __init__(self, stream: _Optional[str] = ..., group: _Optional[str] = ..., partitions: _Optional[_Iterable[_Union[QueuePartition, _Mapping]]] = ..., max_deliver: _Optional[int] = ..., retry_delay_ms: _Optional[int] = ..., max_retry_delay_ms: _Optional[int] = ..., dead_stream: _Optional[str] = ...) -> None: ...

class QueuePartition(_message.Message):
    __slots__ = ("partition", "leader", "error", "waiting", "in_progress", "delayed", "dead", "oldest_timestamp", "workers", "limit", "done", "deliveries", "redeliveries", "removed", "purged", "dead_letters", "open_jobs", "paused", "suspects", "lost", "longest_delay_ms", "ordered")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    IN_PROGRESS_FIELD_NUMBER: _ClassVar[int]
    DELAYED_FIELD_NUMBER: _ClassVar[int]
    DEAD_FIELD_NUMBER: _ClassVar[int]
    OLDEST_TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    REDELIVERIES_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    PURGED_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTERS_FIELD_NUMBER: _ClassVar[int]
    OPEN_JOBS_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    SUSPECTS_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    LONGEST_DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    ORDERED_FIELD_NUMBER: _ClassVar[int]
    partition: int
    leader: str
    error: str
    waiting: int
    in_progress: int
    delayed: int
    dead: int
    oldest_timestamp: int
    workers: _containers.RepeatedScalarFieldContainer[str]
    limit: str
    done: int
    deliveries: int
    redeliveries: int
    removed: int
    purged: int
    dead_letters: int
    open_jobs: _containers.RepeatedCompositeFieldContainer[OpenJob]
    paused: bool
    suspects: int
    lost: int
    longest_delay_ms: int
    ordered: bool
    def __init__(self, partition: _Optional[int] = ..., leader: _Optional[str] = ..., error: _Optional[str] = ..., waiting: _Optional[int] = ..., in_progress: _Optional[int] = ..., delayed: _Optional[int] = ..., dead: _Optional[int] = ..., oldest_timestamp: _Optional[int] = ..., workers: _Optional[_Iterable[str]] = ..., limit: _Optional[str] = ..., done: _Optional[int] = ..., deliveries: _Optional[int] = ..., redeliveries: _Optional[int] = ..., removed: _Optional[int] = ..., purged: _Optional[int] = ..., dead_letters: _Optional[int] = ..., open_jobs: _Optional[_Iterable[_Union[OpenJob, _Mapping]]] = ..., paused: bool = ..., suspects: _Optional[int] = ..., lost: _Optional[int] = ..., longest_delay_ms: _Optional[int] = ..., ordered: bool = ...) -> None: ...

class OpenJob(_message.Message):
    __slots__ = ("offset", "deliveries", "worker", "due")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    DUE_FIELD_NUMBER: _ClassVar[int]
    offset: int
    deliveries: int
    worker: str
    due: int
    def __init__(self, offset: _Optional[int] = ..., deliveries: _Optional[int] = ..., worker: _Optional[str] = ..., due: _Optional[int] = ...) -> None: ...

class RetryDeadJobsRequest(_message.Message):
    __slots__ = ("stream", "group")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    stream: str
    group: str
    def __init__(self, stream: _Optional[str] = ..., group: _Optional[str] = ...) -> None: ...

class RetryDeadJobsResponse(_message.Message):
    __slots__ = ("retried", "remaining", "missing")
    RETRIED_FIELD_NUMBER: _ClassVar[int]
    REMAINING_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    retried: int
    remaining: int
    missing: int
    def __init__(self, retried: _Optional[int] = ..., remaining: _Optional[int] = ..., missing: _Optional[int] = ...) -> None: ...

class PurgeQueueRequest(_message.Message):
    __slots__ = ("stream", "group", "what")
    class What(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        OPEN: _ClassVar[PurgeQueueRequest.What]
        DEAD: _ClassVar[PurgeQueueRequest.What]
        QUEUE: _ClassVar[PurgeQueueRequest.What]
        LOST: _ClassVar[PurgeQueueRequest.What]
    OPEN: PurgeQueueRequest.What
    DEAD: PurgeQueueRequest.What
    QUEUE: PurgeQueueRequest.What
    LOST: PurgeQueueRequest.What
    STREAM_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    WHAT_FIELD_NUMBER: _ClassVar[int]
    stream: str
    group: str
    what: PurgeQueueRequest.What
    def __init__(self, stream: _Optional[str] = ..., group: _Optional[str] = ..., what: _Optional[_Union[PurgeQueueRequest.What, str]] = ...) -> None: ...

class PurgeQueueResponse(_message.Message):
    __slots__ = ("purged",)
    PURGED_FIELD_NUMBER: _ClassVar[int]
    purged: int
    def __init__(self, purged: _Optional[int] = ...) -> None: ...

class ListDeadJobsRequest(_message.Message):
    __slots__ = ("stream", "group", "limit", "start")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    stream: str
    group: str
    limit: int
    start: int
    def __init__(self, stream: _Optional[str] = ..., group: _Optional[str] = ..., limit: _Optional[int] = ..., start: _Optional[int] = ...) -> None: ...

class ListDeadJobsResponse(_message.Message):
    __slots__ = ("jobs", "next")
    JOBS_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    jobs: _containers.RepeatedCompositeFieldContainer[DeadJob]
    next: int
    def __init__(self, jobs: _Optional[_Iterable[_Union[DeadJob, _Mapping]]] = ..., next: _Optional[int] = ...) -> None: ...

class DeadJob(_message.Message):
    __slots__ = ("partition", "offset", "reason", "deliveries", "died", "letter")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    DIED_FIELD_NUMBER: _ClassVar[int]
    LETTER_FIELD_NUMBER: _ClassVar[int]
    partition: int
    offset: int
    reason: str
    deliveries: int
    died: int
    letter: int
    def __init__(self, partition: _Optional[int] = ..., offset: _Optional[int] = ..., reason: _Optional[str] = ..., deliveries: _Optional[int] = ..., died: _Optional[int] = ..., letter: _Optional[int] = ...) -> None: ...

class RetryJobRequest(_message.Message):
    __slots__ = ("stream", "group", "partition", "offset")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    stream: str
    group: str
    partition: int
    offset: int
    def __init__(self, stream: _Optional[str] = ..., group: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class RetryJobResponse(_message.Message):
    __slots__ = ("before",)
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    before: JobState
    def __init__(self, before: _Optional[_Union[JobState, str]] = ...) -> None: ...

class DropJobRequest(_message.Message):
    __slots__ = ("stream", "group", "partition", "offset")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    stream: str
    group: str
    partition: int
    offset: int
    def __init__(self, stream: _Optional[str] = ..., group: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class DropJobResponse(_message.Message):
    __slots__ = ("before",)
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    before: JobState
    def __init__(self, before: _Optional[_Union[JobState, str]] = ...) -> None: ...

class SetQueuePausedRequest(_message.Message):
    __slots__ = ("stream", "group", "paused")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    stream: str
    group: str
    paused: bool
    def __init__(self, stream: _Optional[str] = ..., group: _Optional[str] = ..., paused: bool = ...) -> None: ...

class SetQueuePausedResponse(_message.Message):
    __slots__ = ("held",)
    HELD_FIELD_NUMBER: _ClassVar[int]
    held: int
    def __init__(self, held: _Optional[int] = ...) -> None: ...

class SeekQueueRequest(_message.Message):
    __slots__ = ("stream", "group", "partitions", "earliest", "latest", "offset", "time", "dry_run")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    EARLIEST_FIELD_NUMBER: _ClassVar[int]
    LATEST_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    stream: str
    group: str
    partitions: _containers.RepeatedScalarFieldContainer[int]
    earliest: bool
    latest: bool
    offset: int
    time: int
    dry_run: bool
    def __init__(self, stream: _Optional[str] = ..., group: _Optional[str] = ..., partitions: _Optional[_Iterable[int]] = ..., earliest: bool = ..., latest: bool = ..., offset: _Optional[int] = ..., time: _Optional[int] = ..., dry_run: bool = ...) -> None: ...

class SeekQueueResponse(_message.Message):
    __slots__ = ("positions",)
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    positions: _containers.RepeatedCompositeFieldContainer[QueuePosition]
    def __init__(self, positions: _Optional[_Iterable[_Union[QueuePosition, _Mapping]]] = ...) -> None: ...

class QueuePosition(_message.Message):
    __slots__ = ("partition", "offset", "dropped", "jobs")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    DROPPED_FIELD_NUMBER: _ClassVar[int]
    JOBS_FIELD_NUMBER: _ClassVar[int]
    partition: int
    offset: int
    dropped: int
    jobs: int
    def __init__(self, partition: _Optional[int] = ..., offset: _Optional[int] = ..., dropped: _Optional[int] = ..., jobs: _Optional[int] = ...) -> None: ...

from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Name(_message.Message):
    __slots__ = ("stream", "partition", "group")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    group: str
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., group: _Optional[str] = ...) -> None: ...

class Fence(_message.Message):
    __slots__ = ("name", "stream_id", "epoch", "run", "number", "partitions")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    name: Name
    stream_id: bytes
    epoch: int
    run: int
    number: int
    partitions: int
    def __init__(self, name: _Optional[_Union[Name, _Mapping]] = ..., stream_id: _Optional[bytes] = ..., epoch: _Optional[int] = ..., run: _Optional[int] = ..., number: _Optional[int] = ..., partitions: _Optional[int] = ...) -> None: ...

class Head(_message.Message):
    __slots__ = ("next", "plain", "ahead", "started", "max_deliver", "retry_delay_ms", "max_retry_delay_ms", "absent", "origin", "copied_end", "dead_stream_id", "dead_from", "dead_until", "done", "deliveries", "redeliveries", "removed", "purged", "dead_letters", "dead", "log_epoch", "paused", "lost", "lost_at", "longest_delays", "ordered")
    NEXT_FIELD_NUMBER: _ClassVar[int]
    PLAIN_FIELD_NUMBER: _ClassVar[int]
    AHEAD_FIELD_NUMBER: _ClassVar[int]
    STARTED_FIELD_NUMBER: _ClassVar[int]
    MAX_DELIVER_FIELD_NUMBER: _ClassVar[int]
    RETRY_DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    MAX_RETRY_DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    ABSENT_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    COPIED_END_FIELD_NUMBER: _ClassVar[int]
    DEAD_STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    DEAD_FROM_FIELD_NUMBER: _ClassVar[int]
    DEAD_UNTIL_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    REDELIVERIES_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    PURGED_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTERS_FIELD_NUMBER: _ClassVar[int]
    DEAD_FIELD_NUMBER: _ClassVar[int]
    LOG_EPOCH_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    LOST_AT_FIELD_NUMBER: _ClassVar[int]
    LONGEST_DELAYS_FIELD_NUMBER: _ClassVar[int]
    ORDERED_FIELD_NUMBER: _ClassVar[int]
    next: int
    plain: _containers.RepeatedScalarFieldContainer[int]
    ahead: _containers.RepeatedScalarFieldContainer[int]
    started: _containers.RepeatedCompositeFieldContainer[Held]
    max_deliver: int
    retry_delay_ms: int
    max_retry_delay_ms: int
    absent: int
    origin: bytes
    copied_end: int
    dead_stream_id: bytes
    dead_from: int
    dead_until: int
    done: int
    deliveries: int
    redeliveries: int
    removed: int
    purged: int
    dead_letters: int
    dead: int
    log_epoch: int
    paused: bool
    lost: int
    lost_at: int
    longest_delays: _containers.RepeatedScalarFieldContainer[int]
    ordered: bool
    def __init__(self, next: _Optional[int] = ..., plain: _Optional[_Iterable[int]] = ..., ahead: _Optional[_Iterable[int]] = ..., started: _Optional[_Iterable[_Union[Held, _Mapping]]] = ..., max_deliver: _Optional[int] = ..., retry_delay_ms: _Optional[int] = ..., max_retry_delay_ms: _Optional[int] = ..., absent: _Optional[int] = ..., origin: _Optional[bytes] = ..., copied_end: _Optional[int] = ..., dead_stream_id: _Optional[bytes] = ..., dead_from: _Optional[int] = ..., dead_until: _Optional[int] = ..., done: _Optional[int] = ..., deliveries: _Optional[int] = ..., redeliveries: _Optional[int] = ..., removed: _Optional[int] = ..., purged: _Optional[int] = ..., dead_letters: _Optional[int] = ..., dead: _Optional[int] = ..., log_epoch: _Optional[int] = ..., paused: bool = ..., lost: _Optional[int] = ..., lost_at: _Optional[int] = ..., longest_delays: _Optional[_Iterable[int]] = ..., ordered: bool = ...) -> None: ...

class Held(_message.Message):
    __slots__ = ("worker", "offsets")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    worker: int
    offsets: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, worker: _Optional[int] = ..., offsets: _Optional[_Iterable[int]] = ...) -> None: ...

class Workers(_message.Message):
    __slots__ = ("ids", "lease_ms", "active")
    IDS_FIELD_NUMBER: _ClassVar[int]
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    ACTIVE_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[str]
    lease_ms: _containers.RepeatedScalarFieldContainer[int]
    active: _containers.RepeatedScalarFieldContainer[bool]
    def __init__(self, ids: _Optional[_Iterable[str]] = ..., lease_ms: _Optional[_Iterable[int]] = ..., active: _Optional[_Iterable[bool]] = ...) -> None: ...

class RecentlyDead(_message.Message):
    __slots__ = ("offsets", "unknown_below", "settled")
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_BELOW_FIELD_NUMBER: _ClassVar[int]
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    offsets: _containers.RepeatedScalarFieldContainer[int]
    unknown_below: int
    settled: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, offsets: _Optional[_Iterable[int]] = ..., unknown_below: _Optional[int] = ..., settled: _Optional[_Iterable[int]] = ...) -> None: ...

class Page(_message.Message):
    __slots__ = ("offsets", "failures", "due", "letters", "dying", "troubled")
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    DUE_FIELD_NUMBER: _ClassVar[int]
    LETTERS_FIELD_NUMBER: _ClassVar[int]
    DYING_FIELD_NUMBER: _ClassVar[int]
    TROUBLED_FIELD_NUMBER: _ClassVar[int]
    offsets: _containers.RepeatedScalarFieldContainer[int]
    failures: _containers.RepeatedScalarFieldContainer[int]
    due: _containers.RepeatedScalarFieldContainer[int]
    letters: _containers.RepeatedScalarFieldContainer[int]
    dying: _containers.RepeatedCompositeFieldContainer[Dying]
    troubled: _containers.RepeatedCompositeFieldContainer[Troubled]
    def __init__(self, offsets: _Optional[_Iterable[int]] = ..., failures: _Optional[_Iterable[int]] = ..., due: _Optional[_Iterable[int]] = ..., letters: _Optional[_Iterable[int]] = ..., dying: _Optional[_Iterable[_Union[Dying, _Mapping]]] = ..., troubled: _Optional[_Iterable[_Union[Troubled, _Mapping]]] = ...) -> None: ...

class Troubled(_message.Message):
    __slots__ = ("offset", "crashes", "batch", "releases")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    CRASHES_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    RELEASES_FIELD_NUMBER: _ClassVar[int]
    offset: int
    crashes: int
    batch: int
    releases: int
    def __init__(self, offset: _Optional[int] = ..., crashes: _Optional[int] = ..., batch: _Optional[int] = ..., releases: _Optional[int] = ...) -> None: ...

class Spans(_message.Message):
    __slots__ = ("spans",)
    SPANS_FIELD_NUMBER: _ClassVar[int]
    spans: _containers.RepeatedCompositeFieldContainer[Span]
    def __init__(self, spans: _Optional[_Iterable[_Union[Span, _Mapping]]] = ...) -> None: ...

class Span(_message.Message):
    __slots__ = ("first", "end", "count", "after", "earliest", "latest")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    EARLIEST_FIELD_NUMBER: _ClassVar[int]
    LATEST_FIELD_NUMBER: _ClassVar[int]
    first: int
    end: int
    count: int
    after: int
    earliest: int
    latest: int
    def __init__(self, first: _Optional[int] = ..., end: _Optional[int] = ..., count: _Optional[int] = ..., after: _Optional[int] = ..., earliest: _Optional[int] = ..., latest: _Optional[int] = ...) -> None: ...

class Backlog(_message.Message):
    __slots__ = ("words", "bits")
    WORDS_FIELD_NUMBER: _ClassVar[int]
    BITS_FIELD_NUMBER: _ClassVar[int]
    words: _containers.RepeatedScalarFieldContainer[int]
    bits: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, words: _Optional[_Iterable[int]] = ..., bits: _Optional[_Iterable[int]] = ...) -> None: ...

class Dying(_message.Message):
    __slots__ = ("offset", "reason", "since")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    offset: int
    reason: str
    since: int
    def __init__(self, offset: _Optional[int] = ..., reason: _Optional[str] = ..., since: _Optional[int] = ...) -> None: ...

class StoreRequest(_message.Message):
    __slots__ = ("kind", "fence", "parts", "cursors_partition")
    class Kind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        LIST: _ClassVar[StoreRequest.Kind]
        READ: _ClassVar[StoreRequest.Kind]
        OPEN: _ClassVar[StoreRequest.Kind]
        CREATE: _ClassVar[StoreRequest.Kind]
        WRITE: _ClassVar[StoreRequest.Kind]
        DELETE: _ClassVar[StoreRequest.Kind]
        COPY: _ClassVar[StoreRequest.Kind]
        COPY_MORE: _ClassVar[StoreRequest.Kind]
    LIST: StoreRequest.Kind
    READ: StoreRequest.Kind
    OPEN: StoreRequest.Kind
    CREATE: StoreRequest.Kind
    WRITE: StoreRequest.Kind
    DELETE: StoreRequest.Kind
    COPY: StoreRequest.Kind
    COPY_MORE: StoreRequest.Kind
    class PartsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    KIND_FIELD_NUMBER: _ClassVar[int]
    FENCE_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    CURSORS_PARTITION_FIELD_NUMBER: _ClassVar[int]
    kind: StoreRequest.Kind
    fence: Fence
    parts: _containers.ScalarMap[str, bytes]
    cursors_partition: int
    def __init__(self, kind: _Optional[_Union[StoreRequest.Kind, str]] = ..., fence: _Optional[_Union[Fence, _Mapping]] = ..., parts: _Optional[_Mapping[str, bytes]] = ..., cursors_partition: _Optional[int] = ...) -> None: ...

class StoreAnswer(_message.Message):
    __slots__ = ("outcome", "parts", "names", "added")
    class Outcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        OK: _ClassVar[StoreAnswer.Outcome]
        MISSING: _ClassVar[StoreAnswer.Outcome]
        FENCED: _ClassVar[StoreAnswer.Outcome]
        TOO_MANY: _ClassVar[StoreAnswer.Outcome]
    OK: StoreAnswer.Outcome
    MISSING: StoreAnswer.Outcome
    FENCED: StoreAnswer.Outcome
    TOO_MANY: StoreAnswer.Outcome
    class PartsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    NAMES_FIELD_NUMBER: _ClassVar[int]
    ADDED_FIELD_NUMBER: _ClassVar[int]
    outcome: StoreAnswer.Outcome
    parts: _containers.ScalarMap[str, bytes]
    names: _containers.RepeatedCompositeFieldContainer[Name]
    added: bool
    def __init__(self, outcome: _Optional[_Union[StoreAnswer.Outcome, str]] = ..., parts: _Optional[_Mapping[str, bytes]] = ..., names: _Optional[_Iterable[_Union[Name, _Mapping]]] = ..., added: bool = ...) -> None: ...

class LettersRequest(_message.Message):
    __slots__ = ("stream", "stream_id", "queue", "since", "until", "most", "letters", "offsets", "job", "more")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    UNTIL_FIELD_NUMBER: _ClassVar[int]
    MOST_FIELD_NUMBER: _ClassVar[int]
    LETTERS_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    JOB_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    stream: str
    stream_id: bytes
    queue: str
    since: int
    until: int
    most: int
    letters: _containers.RepeatedScalarFieldContainer[bytes]
    offsets: _containers.RepeatedScalarFieldContainer[int]
    job: _containers.RepeatedScalarFieldContainer[int]
    more: bool
    def __init__(self, stream: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., queue: _Optional[str] = ..., since: _Optional[int] = ..., until: _Optional[int] = ..., most: _Optional[int] = ..., letters: _Optional[_Iterable[bytes]] = ..., offsets: _Optional[_Iterable[int]] = ..., job: _Optional[_Iterable[int]] = ..., more: bool = ...) -> None: ...

class LettersAnswer(_message.Message):
    __slots__ = ("next", "offsets", "jobs", "letters", "reasons", "deliveries", "timestamps")
    NEXT_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    JOBS_FIELD_NUMBER: _ClassVar[int]
    LETTERS_FIELD_NUMBER: _ClassVar[int]
    REASONS_FIELD_NUMBER: _ClassVar[int]
    DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMPS_FIELD_NUMBER: _ClassVar[int]
    next: int
    offsets: _containers.RepeatedScalarFieldContainer[int]
    jobs: _containers.RepeatedScalarFieldContainer[int]
    letters: _containers.RepeatedScalarFieldContainer[bytes]
    reasons: _containers.RepeatedScalarFieldContainer[str]
    deliveries: _containers.RepeatedScalarFieldContainer[int]
    timestamps: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, next: _Optional[int] = ..., offsets: _Optional[_Iterable[int]] = ..., jobs: _Optional[_Iterable[int]] = ..., letters: _Optional[_Iterable[bytes]] = ..., reasons: _Optional[_Iterable[str]] = ..., deliveries: _Optional[_Iterable[int]] = ..., timestamps: _Optional[_Iterable[int]] = ...) -> None: ...

class PartitionRequest(_message.Message):
    __slots__ = ("kind", "name", "request")
    class Kind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        DESCRIBE: _ClassVar[PartitionRequest.Kind]
        RETRY: _ClassVar[PartitionRequest.Kind]
        PURGE_OPEN: _ClassVar[PartitionRequest.Kind]
        PURGE_DEAD: _ClassVar[PartitionRequest.Kind]
        DELETE: _ClassVar[PartitionRequest.Kind]
        FORGET_LOST: _ClassVar[PartitionRequest.Kind]
        LIST_DEAD: _ClassVar[PartitionRequest.Kind]
        RETRY_JOB: _ClassVar[PartitionRequest.Kind]
        DROP_JOB: _ClassVar[PartitionRequest.Kind]
        PAUSE: _ClassVar[PartitionRequest.Kind]
        RESUME: _ClassVar[PartitionRequest.Kind]
        SEEK: _ClassVar[PartitionRequest.Kind]
    DESCRIBE: PartitionRequest.Kind
    RETRY: PartitionRequest.Kind
    PURGE_OPEN: PartitionRequest.Kind
    PURGE_DEAD: PartitionRequest.Kind
    DELETE: PartitionRequest.Kind
    FORGET_LOST: PartitionRequest.Kind
    LIST_DEAD: PartitionRequest.Kind
    RETRY_JOB: PartitionRequest.Kind
    DROP_JOB: PartitionRequest.Kind
    PAUSE: PartitionRequest.Kind
    RESUME: PartitionRequest.Kind
    SEEK: PartitionRequest.Kind
    KIND_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    kind: PartitionRequest.Kind
    name: Name
    request: bytes
    def __init__(self, kind: _Optional[_Union[PartitionRequest.Kind, str]] = ..., name: _Optional[_Union[Name, _Mapping]] = ..., request: _Optional[bytes] = ...) -> None: ...

class Changed(_message.Message):
    __slots__ = ("jobs", "remaining", "missing")
    JOBS_FIELD_NUMBER: _ClassVar[int]
    REMAINING_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    jobs: int
    remaining: int
    missing: int
    def __init__(self, jobs: _Optional[int] = ..., remaining: _Optional[int] = ..., missing: _Optional[int] = ...) -> None: ...

class IsolationPoll(_message.Message):
    __slots__ = ("name", "workers", "partitions")
    class WorkersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bool
        def __init__(self, key: _Optional[str] = ..., value: bool = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    name: Name
    workers: _containers.ScalarMap[str, bool]
    partitions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, name: _Optional[_Union[Name, _Mapping]] = ..., workers: _Optional[_Mapping[str, bool]] = ..., partitions: _Optional[_Iterable[int]] = ...) -> None: ...

class IsolationAnswer(_message.Message):
    __slots__ = ("busy",)
    BUSY_FIELD_NUMBER: _ClassVar[int]
    busy: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, busy: _Optional[_Iterable[str]] = ...) -> None: ...

class Envelope(_message.Message):
    __slots__ = ("code", "text", "answer", "reason")
    CODE_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    code: int
    text: str
    answer: bytes
    reason: str
    def __init__(self, code: _Optional[int] = ..., text: _Optional[str] = ..., answer: _Optional[bytes] = ..., reason: _Optional[str] = ...) -> None: ...

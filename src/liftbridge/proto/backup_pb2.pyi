from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Block(_message.Message):
    __slots__ = ("header", "stream", "cursors", "messages", "partition_end", "end", "states", "summary", "stored_partition", "erased")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    CURSORS_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    PARTITION_END_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    STATES_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    STORED_PARTITION_FIELD_NUMBER: _ClassVar[int]
    ERASED_FIELD_NUMBER: _ClassVar[int]
    header: Header
    stream: Stream
    cursors: Cursors
    messages: Messages
    partition_end: PartitionEnd
    end: End
    states: States
    summary: Summary
    stored_partition: StoredPartition
    erased: ErasedInStream
    def __init__(self, header: _Optional[_Union[Header, _Mapping]] = ..., stream: _Optional[_Union[Stream, _Mapping]] = ..., cursors: _Optional[_Union[Cursors, _Mapping]] = ..., messages: _Optional[_Union[Messages, _Mapping]] = ..., partition_end: _Optional[_Union[PartitionEnd, _Mapping]] = ..., end: _Optional[_Union[End, _Mapping]] = ..., states: _Optional[_Union[States, _Mapping]] = ..., summary: _Optional[_Union[Summary, _Mapping]] = ..., stored_partition: _Optional[_Union[StoredPartition, _Mapping]] = ..., erased: _Optional[_Union[ErasedInStream, _Mapping]] = ...) -> None: ...

class Header(_message.Message):
    __slots__ = ("created", "cluster_id", "streams", "access")
    CREATED_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    ACCESS_FIELD_NUMBER: _ClassVar[int]
    created: int
    cluster_id: str
    streams: _containers.RepeatedScalarFieldContainer[str]
    access: bytes
    def __init__(self, created: _Optional[int] = ..., cluster_id: _Optional[str] = ..., streams: _Optional[_Iterable[str]] = ..., access: _Optional[bytes] = ...) -> None: ...

class Stream(_message.Message):
    __slots__ = ("name", "definition", "readonly", "created", "in_effect", "has_all_state", "state_time", "inventory", "limits_are_chosen", "queues")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DEFINITION_FIELD_NUMBER: _ClassVar[int]
    READONLY_FIELD_NUMBER: _ClassVar[int]
    CREATED_FIELD_NUMBER: _ClassVar[int]
    IN_EFFECT_FIELD_NUMBER: _ClassVar[int]
    HAS_ALL_STATE_FIELD_NUMBER: _ClassVar[int]
    STATE_TIME_FIELD_NUMBER: _ClassVar[int]
    INVENTORY_FIELD_NUMBER: _ClassVar[int]
    LIMITS_ARE_CHOSEN_FIELD_NUMBER: _ClassVar[int]
    QUEUES_FIELD_NUMBER: _ClassVar[int]
    name: str
    definition: bytes
    readonly: _containers.RepeatedScalarFieldContainer[int]
    created: int
    in_effect: bytes
    has_all_state: bool
    state_time: int
    inventory: bytes
    limits_are_chosen: bool
    queues: _containers.RepeatedCompositeFieldContainer[QueueSettings]
    def __init__(self, name: _Optional[str] = ..., definition: _Optional[bytes] = ..., readonly: _Optional[_Iterable[int]] = ..., created: _Optional[int] = ..., in_effect: _Optional[bytes] = ..., has_all_state: bool = ..., state_time: _Optional[int] = ..., inventory: _Optional[bytes] = ..., limits_are_chosen: bool = ..., queues: _Optional[_Iterable[_Union[QueueSettings, _Mapping]]] = ...) -> None: ...

class QueueSettings(_message.Message):
    __slots__ = ("group", "max_deliver", "retry_delay_ms", "max_retry_delay_ms", "ordered")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    MAX_DELIVER_FIELD_NUMBER: _ClassVar[int]
    RETRY_DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    MAX_RETRY_DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    ORDERED_FIELD_NUMBER: _ClassVar[int]
    group: str
    max_deliver: int
    retry_delay_ms: int
    max_retry_delay_ms: int
    ordered: bool
    def __init__(self, group: _Optional[str] = ..., max_deliver: _Optional[int] = ..., retry_delay_ms: _Optional[int] = ..., max_retry_delay_ms: _Optional[int] = ..., ordered: bool = ...) -> None: ...

class State(_message.Message):
    __slots__ = ("partition", "name", "cursor", "queue", "erasures", "ordered_queue", "erasure_history")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    ERASURES_FIELD_NUMBER: _ClassVar[int]
    ORDERED_QUEUE_FIELD_NUMBER: _ClassVar[int]
    ERASURE_HISTORY_FIELD_NUMBER: _ClassVar[int]
    partition: int
    name: str
    cursor: int
    queue: Queue
    erasures: Erasures
    ordered_queue: Queue
    erasure_history: ErasureHistory
    def __init__(self, partition: _Optional[int] = ..., name: _Optional[str] = ..., cursor: _Optional[int] = ..., queue: _Optional[_Union[Queue, _Mapping]] = ..., erasures: _Optional[_Union[Erasures, _Mapping]] = ..., ordered_queue: _Optional[_Union[Queue, _Mapping]] = ..., erasure_history: _Optional[_Union[ErasureHistory, _Mapping]] = ...) -> None: ...

class States(_message.Message):
    __slots__ = ("stream", "items")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    stream: str
    items: _containers.RepeatedCompositeFieldContainer[State]
    def __init__(self, stream: _Optional[str] = ..., items: _Optional[_Iterable[_Union[State, _Mapping]]] = ...) -> None: ...

class Queue(_message.Message):
    __slots__ = ("parts", "partitions", "reach", "has_letters", "letters_end", "continues", "ordered")
    class PartsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    PARTS_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    REACH_FIELD_NUMBER: _ClassVar[int]
    HAS_LETTERS_FIELD_NUMBER: _ClassVar[int]
    LETTERS_END_FIELD_NUMBER: _ClassVar[int]
    CONTINUES_FIELD_NUMBER: _ClassVar[int]
    ORDERED_FIELD_NUMBER: _ClassVar[int]
    parts: _containers.ScalarMap[str, bytes]
    partitions: int
    reach: int
    has_letters: bool
    letters_end: int
    continues: bool
    ordered: bool
    def __init__(self, parts: _Optional[_Mapping[str, bytes]] = ..., partitions: _Optional[int] = ..., reach: _Optional[int] = ..., has_letters: bool = ..., letters_end: _Optional[int] = ..., continues: bool = ..., ordered: bool = ...) -> None: ...

class Erasures(_message.Message):
    __slots__ = ("offsets", "forgotten", "ids", "keys")
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    FORGOTTEN_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    offsets: _containers.RepeatedScalarFieldContainer[int]
    forgotten: int
    ids: _containers.RepeatedScalarFieldContainer[bytes]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, offsets: _Optional[_Iterable[int]] = ..., forgotten: _Optional[int] = ..., ids: _Optional[_Iterable[bytes]] = ..., keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ErasureHistory(_message.Message):
    __slots__ = ("first", "offsets", "keys", "inherited")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    INHERITED_FIELD_NUMBER: _ClassVar[int]
    first: int
    offsets: bytes
    keys: bytes
    inherited: bytes
    def __init__(self, first: _Optional[int] = ..., offsets: _Optional[bytes] = ..., keys: _Optional[bytes] = ..., inherited: _Optional[bytes] = ...) -> None: ...

class Cursor(_message.Message):
    __slots__ = ("cursor_id", "partition", "offset")
    CURSOR_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    cursor_id: str
    partition: int
    offset: int
    def __init__(self, cursor_id: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class Cursors(_message.Message):
    __slots__ = ("stream", "cursors")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    CURSORS_FIELD_NUMBER: _ClassVar[int]
    stream: str
    cursors: _containers.RepeatedCompositeFieldContainer[Cursor]
    def __init__(self, stream: _Optional[str] = ..., cursors: _Optional[_Iterable[_Union[Cursor, _Mapping]]] = ...) -> None: ...

class Messages(_message.Message):
    __slots__ = ("stream", "partition", "messages", "removed")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    messages: _containers.RepeatedScalarFieldContainer[bytes]
    removed: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., messages: _Optional[_Iterable[bytes]] = ..., removed: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ...) -> None: ...

class PartitionEnd(_message.Message):
    __slots__ = ("stream", "partition", "messages", "next_offset", "checksum", "removed", "cut")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    CUT_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    messages: int
    next_offset: int
    checksum: int
    removed: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    cut: bool
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., messages: _Optional[int] = ..., next_offset: _Optional[int] = ..., checksum: _Optional[int] = ..., removed: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ..., cut: bool = ...) -> None: ...

class End(_message.Message):
    __slots__ = ("messages", "gaps")
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    GAPS_FIELD_NUMBER: _ClassVar[int]
    messages: int
    gaps: _containers.RepeatedCompositeFieldContainer[Gap]
    def __init__(self, messages: _Optional[int] = ..., gaps: _Optional[_Iterable[_Union[Gap, _Mapping]]] = ...) -> None: ...

class Gap(_message.Message):
    __slots__ = ("stream", "partitions", "reason", "deleted", "positions", "denied")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    DENIED_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partitions: _containers.RepeatedScalarFieldContainer[int]
    reason: str
    deleted: bool
    positions: bool
    denied: bool
    def __init__(self, stream: _Optional[str] = ..., partitions: _Optional[_Iterable[int]] = ..., reason: _Optional[str] = ..., deleted: bool = ..., positions: bool = ..., denied: bool = ...) -> None: ...

class Summary(_message.Message):
    __slots__ = ("number", "created", "cluster_id", "run", "parent_run", "complete", "streams", "messages", "bytes", "new_bytes", "has_all_erasures")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    CREATED_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    PARENT_RUN_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    NEW_BYTES_FIELD_NUMBER: _ClassVar[int]
    HAS_ALL_ERASURES_FIELD_NUMBER: _ClassVar[int]
    number: int
    created: int
    cluster_id: str
    run: str
    parent_run: str
    complete: bool
    streams: int
    messages: int
    bytes: int
    new_bytes: int
    has_all_erasures: bool
    def __init__(self, number: _Optional[int] = ..., created: _Optional[int] = ..., cluster_id: _Optional[str] = ..., run: _Optional[str] = ..., parent_run: _Optional[str] = ..., complete: bool = ..., streams: _Optional[int] = ..., messages: _Optional[int] = ..., bytes: _Optional[int] = ..., new_bytes: _Optional[int] = ..., has_all_erasures: bool = ...) -> None: ...

class StoredPartition(_message.Message):
    __slots__ = ("stream", "partition", "first_offset", "next_offset", "truncations", "compacted", "objects", "erasures", "knows_expiry", "missed_deletions", "overtaken", "mirror_time", "expired")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    TRUNCATIONS_FIELD_NUMBER: _ClassVar[int]
    COMPACTED_FIELD_NUMBER: _ClassVar[int]
    OBJECTS_FIELD_NUMBER: _ClassVar[int]
    ERASURES_FIELD_NUMBER: _ClassVar[int]
    KNOWS_EXPIRY_FIELD_NUMBER: _ClassVar[int]
    MISSED_DELETIONS_FIELD_NUMBER: _ClassVar[int]
    OVERTAKEN_FIELD_NUMBER: _ClassVar[int]
    MIRROR_TIME_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    first_offset: int
    next_offset: int
    truncations: int
    compacted: bool
    objects: _containers.RepeatedCompositeFieldContainer[StoredObject]
    erasures: int
    knows_expiry: bool
    missed_deletions: int
    overtaken: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    mirror_time: int
    expired: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., first_offset: _Optional[int] = ..., next_offset: _Optional[int] = ..., truncations: _Optional[int] = ..., compacted: bool = ..., objects: _Optional[_Iterable[_Union[StoredObject, _Mapping]]] = ..., erasures: _Optional[int] = ..., knows_expiry: bool = ..., missed_deletions: _Optional[int] = ..., overtaken: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ..., mirror_time: _Optional[int] = ..., expired: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ...) -> None: ...

class ErasedInStream(_message.Message):
    __slots__ = ("stream", "created", "last_backup", "partitions")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    CREATED_FIELD_NUMBER: _ClassVar[int]
    LAST_BACKUP_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    stream: str
    created: int
    last_backup: int
    partitions: _containers.RepeatedCompositeFieldContainer[ErasedInPartition]
    def __init__(self, stream: _Optional[str] = ..., created: _Optional[int] = ..., last_backup: _Optional[int] = ..., partitions: _Optional[_Iterable[_Union[ErasedInPartition, _Mapping]]] = ...) -> None: ...

class ErasedInPartition(_message.Message):
    __slots__ = ("partition", "count", "offsets", "keys", "unknown_below", "latest", "inherited", "first_offset", "truncations")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_BELOW_FIELD_NUMBER: _ClassVar[int]
    LATEST_FIELD_NUMBER: _ClassVar[int]
    INHERITED_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    TRUNCATIONS_FIELD_NUMBER: _ClassVar[int]
    partition: int
    count: int
    offsets: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    keys: bytes
    unknown_below: int
    latest: Erasures
    inherited: bytes
    first_offset: int
    truncations: int
    def __init__(self, partition: _Optional[int] = ..., count: _Optional[int] = ..., offsets: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ..., keys: _Optional[bytes] = ..., unknown_below: _Optional[int] = ..., latest: _Optional[_Union[Erasures, _Mapping]] = ..., inherited: _Optional[bytes] = ..., first_offset: _Optional[int] = ..., truncations: _Optional[int] = ...) -> None: ...

class OffsetRange(_message.Message):
    __slots__ = ("first", "next")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    first: int
    next: int
    def __init__(self, first: _Optional[int] = ..., next: _Optional[int] = ...) -> None: ...

class StoredObject(_message.Message):
    __slots__ = ("name", "bytes", "messages", "first_offset", "last_offset", "first_time", "newest_time", "checksum", "last_checksum", "expires")
    NAME_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    FIRST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    LAST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    FIRST_TIME_FIELD_NUMBER: _ClassVar[int]
    NEWEST_TIME_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    LAST_CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_FIELD_NUMBER: _ClassVar[int]
    name: str
    bytes: int
    messages: int
    first_offset: int
    last_offset: int
    first_time: int
    newest_time: int
    checksum: int
    last_checksum: int
    expires: int
    def __init__(self, name: _Optional[str] = ..., bytes: _Optional[int] = ..., messages: _Optional[int] = ..., first_offset: _Optional[int] = ..., last_offset: _Optional[int] = ..., first_time: _Optional[int] = ..., newest_time: _Optional[int] = ..., checksum: _Optional[int] = ..., last_checksum: _Optional[int] = ..., expires: _Optional[int] = ...) -> None: ...

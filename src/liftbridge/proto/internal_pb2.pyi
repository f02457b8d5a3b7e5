from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class OperationKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    OPERATION_UNSPECIFIED: _ClassVar[OperationKind]
    CREATE_STREAM: _ClassVar[OperationKind]
    DELETE_STREAM: _ClassVar[OperationKind]
    PAUSE_STREAM: _ClassVar[OperationKind]
    RESUME_STREAM: _ClassVar[OperationKind]
    SET_STREAM_READONLY: _ClassVar[OperationKind]
    ADD_PARTITIONS: _ClassVar[OperationKind]
    EDIT_STREAM: _ClassVar[OperationKind]
    PURGE_STREAM: _ClassVar[OperationKind]
    AGREE_ON_DELETIONS: _ClassVar[OperationKind]
    ERASE_MESSAGES: _ClassVar[OperationKind]
    GIVE_UP_OFFSETS: _ClassVar[OperationKind]
    CHECK_MIRROR: _ClassVar[OperationKind]
    STOP_MIRROR: _ClassVar[OperationKind]
    PROMOTE_MIRROR: _ClassVar[OperationKind]
    FOLLOW_SOURCE: _ClassVar[OperationKind]
    ALTER_ISR: _ClassVar[OperationKind]
    CHANGE_LEADERS: _ClassVar[OperationKind]
    REASSIGN_PARTITIONS: _ClassVar[OperationKind]
    WITHDRAW_REPLICAS: _ClassVar[OperationKind]
    RECORD_GAPS: _ClassVar[OperationKind]
    JOIN_GROUP: _ClassVar[OperationKind]
    LEAVE_GROUP: _ClassVar[OperationKind]
    CHANGE_GROUP_COORDINATOR: _ClassVar[OperationKind]
    RELEASE_PARTITIONS: _ClassVar[OperationKind]
    CHANGE_MEMBERS: _ClassVar[OperationKind]
    SKIP_MESSAGE: _ClassVar[OperationKind]
    CLEAR_SKIPS: _ClassVar[OperationKind]
    CHANGE_SUBSCRIPTIONS: _ClassVar[OperationKind]
    REGISTER_BROKER: _ClassVar[OperationKind]
    FENCE_BROKER: _ClassVar[OperationKind]
    UNFENCE_BROKER: _ClassVar[OperationKind]
    DRAIN_BROKER: _ClassVar[OperationKind]
    UNREGISTER_BROKER: _ClassVar[OperationKind]
    MARK_BROKER: _ClassVar[OperationKind]
    BALANCE: _ClassVar[OperationKind]
    ADMIT_BROKER: _ClassVar[OperationKind]
    FINISH_UPGRADE: _ClassVar[OperationKind]
    CHANGE_ACCESS: _ClassVar[OperationKind]
    FENCE_KEYS: _ClassVar[OperationKind]
    EDIT_QUEUE: _ClassVar[OperationKind]
OPERATION_UNSPECIFIED: OperationKind
CREATE_STREAM: OperationKind
DELETE_STREAM: OperationKind
PAUSE_STREAM: OperationKind
RESUME_STREAM: OperationKind
SET_STREAM_READONLY: OperationKind
ADD_PARTITIONS: OperationKind
EDIT_STREAM: OperationKind
PURGE_STREAM: OperationKind
AGREE_ON_DELETIONS: OperationKind
ERASE_MESSAGES: OperationKind
GIVE_UP_OFFSETS: OperationKind
CHECK_MIRROR: OperationKind
STOP_MIRROR: OperationKind
PROMOTE_MIRROR: OperationKind
FOLLOW_SOURCE: OperationKind
ALTER_ISR: OperationKind
CHANGE_LEADERS: OperationKind
REASSIGN_PARTITIONS: OperationKind
WITHDRAW_REPLICAS: OperationKind
RECORD_GAPS: OperationKind
JOIN_GROUP: OperationKind
LEAVE_GROUP: OperationKind
CHANGE_GROUP_COORDINATOR: OperationKind
RELEASE_PARTITIONS: OperationKind
CHANGE_MEMBERS: OperationKind
SKIP_MESSAGE: OperationKind
CLEAR_SKIPS: OperationKind
CHANGE_SUBSCRIPTIONS: OperationKind
REGISTER_BROKER: OperationKind
FENCE_BROKER: OperationKind
UNFENCE_BROKER: OperationKind
DRAIN_BROKER: OperationKind
UNREGISTER_BROKER: OperationKind
MARK_BROKER: OperationKind
BALANCE: OperationKind
ADMIT_BROKER: OperationKind
FINISH_UPGRADE: OperationKind
CHANGE_ACCESS: OperationKind
FENCE_KEYS: OperationKind
EDIT_QUEUE: OperationKind

class ServerState(_message.Message):
    __slots__ = ("server_id", "cluster_id", "crc")
    SERVER_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    CRC_FIELD_NUMBER: _ClassVar[int]
    server_id: str
    cluster_id: bytes
    crc: int
    def __init__(self, server_id: _Optional[str] = ..., cluster_id: _Optional[bytes] = ..., crc: _Optional[int] = ...) -> None: ...

class Operation(_message.Message):
    __slots__ = ("version", "kind", "body")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    version: int
    kind: OperationKind
    body: bytes
    def __init__(self, version: _Optional[int] = ..., kind: _Optional[_Union[OperationKind, str]] = ..., body: _Optional[bytes] = ...) -> None: ...

class StreamSettings(_message.Message):
    __slots__ = ("retention_max_bytes", "retention_max_messages", "retention_max_age_ms", "cleaner_interval_ms", "segment_max_bytes", "segment_max_age_ms", "compact_max_goroutines", "compact_enabled", "auto_pause_time_ms", "auto_pause_disable_if_subscribers", "min_isr", "optimistic_concurrency_control", "encryption", "compression", "sync_policy", "compact_tombstones", "dedup_window_ms", "nats_acks", "nats_plain", "nats_zero_suffix", "nats_copies", "durability", "keyed", "key_from_subject")
    RETENTION_MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    RETENTION_MAX_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    RETENTION_MAX_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    CLEANER_INTERVAL_MS_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_MAX_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    COMPACT_MAX_GOROUTINES_FIELD_NUMBER: _ClassVar[int]
    COMPACT_ENABLED_FIELD_NUMBER: _ClassVar[int]
    AUTO_PAUSE_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    AUTO_PAUSE_DISABLE_IF_SUBSCRIBERS_FIELD_NUMBER: _ClassVar[int]
    MIN_ISR_FIELD_NUMBER: _ClassVar[int]
    OPTIMISTIC_CONCURRENCY_CONTROL_FIELD_NUMBER: _ClassVar[int]
    ENCRYPTION_FIELD_NUMBER: _ClassVar[int]
    COMPRESSION_FIELD_NUMBER: _ClassVar[int]
    SYNC_POLICY_FIELD_NUMBER: _ClassVar[int]
    COMPACT_TOMBSTONES_FIELD_NUMBER: _ClassVar[int]
    DEDUP_WINDOW_MS_FIELD_NUMBER: _ClassVar[int]
    NATS_ACKS_FIELD_NUMBER: _ClassVar[int]
    NATS_PLAIN_FIELD_NUMBER: _ClassVar[int]
    NATS_ZERO_SUFFIX_FIELD_NUMBER: _ClassVar[int]
    NATS_COPIES_FIELD_NUMBER: _ClassVar[int]
    DURABILITY_FIELD_NUMBER: _ClassVar[int]
    KEYED_FIELD_NUMBER: _ClassVar[int]
    KEY_FROM_SUBJECT_FIELD_NUMBER: _ClassVar[int]
    retention_max_bytes: int
    retention_max_messages: int
    retention_max_age_ms: int
    cleaner_interval_ms: int
    segment_max_bytes: int
    segment_max_age_ms: int
    compact_max_goroutines: int
    compact_enabled: bool
    auto_pause_time_ms: int
    auto_pause_disable_if_subscribers: bool
    min_isr: int
    optimistic_concurrency_control: bool
    encryption: bool
    compression: str
    sync_policy: str
    compact_tombstones: bool
    dedup_window_ms: int
    nats_acks: bool
    nats_plain: bool
    nats_zero_suffix: bool
    nats_copies: bool
    durability: str
    keyed: bool
    key_from_subject: int
    def __init__(self, retention_max_bytes: _Optional[int] = ..., retention_max_messages: _Optional[int] = ..., retention_max_age_ms: _Optional[int] = ..., cleaner_interval_ms: _Optional[int] = ..., segment_max_bytes: _Optional[int] = ..., segment_max_age_ms: _Optional[int] = ..., compact_max_goroutines: _Optional[int] = ..., compact_enabled: bool = ..., auto_pause_time_ms: _Optional[int] = ..., auto_pause_disable_if_subscribers: bool = ..., min_isr: _Optional[int] = ..., optimistic_concurrency_control: bool = ..., encryption: bool = ..., compression: _Optional[str] = ..., sync_policy: _Optional[str] = ..., compact_tombstones: bool = ..., dedup_window_ms: _Optional[int] = ..., nats_acks: bool = ..., nats_plain: bool = ..., nats_zero_suffix: bool = ..., nats_copies: bool = ..., durability: _Optional[str] = ..., keyed: bool = ..., key_from_subject: _Optional[int] = ...) -> None: ...

class Placement(_message.Message):
    __slots__ = ("replicas", "leader")
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    replicas: _containers.RepeatedScalarFieldContainer[str]
    leader: str
    def __init__(self, replicas: _Optional[_Iterable[str]] = ..., leader: _Optional[str] = ...) -> None: ...

class Guarantees(_message.Message):
    __slots__ = ("min_isr", "unclean_election", "synced", "majority")
    MIN_ISR_FIELD_NUMBER: _ClassVar[int]
    UNCLEAN_ELECTION_FIELD_NUMBER: _ClassVar[int]
    SYNCED_FIELD_NUMBER: _ClassVar[int]
    MAJORITY_FIELD_NUMBER: _ClassVar[int]
    min_isr: int
    unclean_election: bool
    synced: bool
    majority: bool
    def __init__(self, min_isr: _Optional[int] = ..., unclean_election: bool = ..., synced: bool = ..., majority: bool = ...) -> None: ...

class CreateStream(_message.Message):
    __slots__ = ("name", "subject", "group", "stream_id", "creation_ns", "settings", "partitions", "guarantees", "more_subjects", "mirror", "wanted_replicas")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    CREATION_NS_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    GUARANTEES_FIELD_NUMBER: _ClassVar[int]
    MORE_SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    MIRROR_FIELD_NUMBER: _ClassVar[int]
    WANTED_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    name: str
    subject: str
    group: str
    stream_id: bytes
    creation_ns: int
    settings: StreamSettings
    partitions: _containers.RepeatedCompositeFieldContainer[Placement]
    guarantees: Guarantees
    more_subjects: _containers.RepeatedScalarFieldContainer[str]
    mirror: Mirror
    wanted_replicas: int
    def __init__(self, name: _Optional[str] = ..., subject: _Optional[str] = ..., group: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., creation_ns: _Optional[int] = ..., settings: _Optional[_Union[StreamSettings, _Mapping]] = ..., partitions: _Optional[_Iterable[_Union[Placement, _Mapping]]] = ..., guarantees: _Optional[_Union[Guarantees, _Mapping]] = ..., more_subjects: _Optional[_Iterable[str]] = ..., mirror: _Optional[_Union[Mirror, _Mapping]] = ..., wanted_replicas: _Optional[int] = ...) -> None: ...

class AddPartitions(_message.Message):
    __slots__ = ("name", "stream_id", "first", "partitions")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    first: int
    partitions: _containers.RepeatedCompositeFieldContainer[Placement]
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., first: _Optional[int] = ..., partitions: _Optional[_Iterable[_Union[Placement, _Mapping]]] = ...) -> None: ...

class DeleteStream(_message.Message):
    __slots__ = ("name", "stream_id", "request", "noted")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    NOTED_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    request: int
    noted: bool
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., request: _Optional[int] = ..., noted: bool = ...) -> None: ...

class EditStream(_message.Message):
    __slots__ = ("name", "stream_id", "settings", "reset", "guarantees", "add_subjects", "remove_subjects", "key_fence")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    RESET_FIELD_NUMBER: _ClassVar[int]
    GUARANTEES_FIELD_NUMBER: _ClassVar[int]
    ADD_SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    REMOVE_SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    KEY_FENCE_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    settings: StreamSettings
    reset: _containers.RepeatedScalarFieldContainer[str]
    guarantees: Guarantees
    add_subjects: _containers.RepeatedScalarFieldContainer[str]
    remove_subjects: _containers.RepeatedScalarFieldContainer[str]
    key_fence: int
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., settings: _Optional[_Union[StreamSettings, _Mapping]] = ..., reset: _Optional[_Iterable[str]] = ..., guarantees: _Optional[_Union[Guarantees, _Mapping]] = ..., add_subjects: _Optional[_Iterable[str]] = ..., remove_subjects: _Optional[_Iterable[str]] = ..., key_fence: _Optional[int] = ...) -> None: ...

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

class EditQueue(_message.Message):
    __slots__ = ("name", "stream_id", "settings", "reset")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    RESET_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    settings: QueueSettings
    reset: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., settings: _Optional[_Union[QueueSettings, _Mapping]] = ..., reset: _Optional[_Iterable[str]] = ...) -> None: ...

class FenceKeys(_message.Message):
    __slots__ = ("name", "stream_id", "lifts")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    LIFTS_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    lifts: int
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., lifts: _Optional[int] = ...) -> None: ...

class Purge(_message.Message):
    __slots__ = ("partition", "before", "leader_epoch")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    partition: int
    before: int
    leader_epoch: int
    def __init__(self, partition: _Optional[int] = ..., before: _Optional[int] = ..., leader_epoch: _Optional[int] = ...) -> None: ...

class PurgeStream(_message.Message):
    __slots__ = ("name", "stream_id", "partitions")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    partitions: _containers.RepeatedCompositeFieldContainer[Purge]
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., partitions: _Optional[_Iterable[_Union[Purge, _Mapping]]] = ...) -> None: ...

class EraseMessages(_message.Message):
    __slots__ = ("name", "stream_id", "partition", "offsets", "leader_epoch", "confirmed", "confirmed_by", "ids", "keys", "whole_keys", "keeps_earlier", "inherited")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    CONFIRMED_BY_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    WHOLE_KEYS_FIELD_NUMBER: _ClassVar[int]
    KEEPS_EARLIER_FIELD_NUMBER: _ClassVar[int]
    INHERITED_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    partition: int
    offsets: _containers.RepeatedScalarFieldContainer[int]
    leader_epoch: int
    confirmed: int
    confirmed_by: _containers.RepeatedScalarFieldContainer[str]
    ids: _containers.RepeatedScalarFieldContainer[bytes]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    whole_keys: bytes
    keeps_earlier: bool
    inherited: bytes
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., offsets: _Optional[_Iterable[int]] = ..., leader_epoch: _Optional[int] = ..., confirmed: _Optional[int] = ..., confirmed_by: _Optional[_Iterable[str]] = ..., ids: _Optional[_Iterable[bytes]] = ..., keys: _Optional[_Iterable[bytes]] = ..., whole_keys: _Optional[bytes] = ..., keeps_earlier: bool = ..., inherited: _Optional[bytes] = ...) -> None: ...

class Deletions(_message.Message):
    __slots__ = ("clean", "since_ns", "removed", "expired_ns")
    CLEAN_FIELD_NUMBER: _ClassVar[int]
    SINCE_NS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_NS_FIELD_NUMBER: _ClassVar[int]
    clean: int
    since_ns: int
    removed: int
    expired_ns: int
    def __init__(self, clean: _Optional[int] = ..., since_ns: _Optional[int] = ..., removed: _Optional[int] = ..., expired_ns: _Optional[int] = ...) -> None: ...

class AgreeOnDeletions(_message.Message):
    __slots__ = ("name", "stream_id", "partition", "leader_epoch", "agreement")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    AGREEMENT_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    partition: int
    leader_epoch: int
    agreement: Deletions
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., leader_epoch: _Optional[int] = ..., agreement: _Optional[_Union[Deletions, _Mapping]] = ...) -> None: ...

class OffsetRange(_message.Message):
    __slots__ = ("first", "next")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    first: int
    next: int
    def __init__(self, first: _Optional[int] = ..., next: _Optional[int] = ...) -> None: ...

class GiveUpOffsets(_message.Message):
    __slots__ = ("name", "stream_id", "partition", "offsets", "leader_epoch")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    partition: int
    offsets: OffsetRange
    leader_epoch: int
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., offsets: _Optional[_Union[OffsetRange, _Mapping]] = ..., leader_epoch: _Optional[int] = ...) -> None: ...

class JoinGroup(_message.Message):
    __slots__ = ("group_id", "consumer_id", "streams", "coordinator", "instance", "replaced", "handover_timeout_ms", "work_timeout_ms", "patterns", "client")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    COORDINATOR_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    REPLACED_FIELD_NUMBER: _ClassVar[int]
    HANDOVER_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    WORK_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    PATTERNS_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    group_id: str
    consumer_id: str
    streams: _containers.RepeatedScalarFieldContainer[str]
    coordinator: str
    instance: str
    replaced: int
    handover_timeout_ms: int
    work_timeout_ms: int
    patterns: _containers.RepeatedScalarFieldContainer[str]
    client: str
    def __init__(self, group_id: _Optional[str] = ..., consumer_id: _Optional[str] = ..., streams: _Optional[_Iterable[str]] = ..., coordinator: _Optional[str] = ..., instance: _Optional[str] = ..., replaced: _Optional[int] = ..., handover_timeout_ms: _Optional[int] = ..., work_timeout_ms: _Optional[int] = ..., patterns: _Optional[_Iterable[str]] = ..., client: _Optional[str] = ...) -> None: ...

class ChangeSubscriptions(_message.Message):
    __slots__ = ("group_id", "consumer_id", "joined", "added", "removed")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    JOINED_FIELD_NUMBER: _ClassVar[int]
    ADDED_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    group_id: str
    consumer_id: str
    joined: int
    added: _containers.RepeatedScalarFieldContainer[str]
    removed: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, group_id: _Optional[str] = ..., consumer_id: _Optional[str] = ..., joined: _Optional[int] = ..., added: _Optional[_Iterable[str]] = ..., removed: _Optional[_Iterable[str]] = ...) -> None: ...

class RevokedPartition(_message.Message):
    __slots__ = ("stream", "partition", "epoch")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    epoch: int
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., epoch: _Optional[int] = ...) -> None: ...

class ChangeMembers(_message.Message):
    __slots__ = ("group_id", "changes")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    group_id: str
    changes: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, group_id: _Optional[str] = ..., changes: _Optional[_Iterable[bytes]] = ...) -> None: ...

class SkippedMessage(_message.Message):
    __slots__ = ("group_id", "partition", "offset", "leader_epoch")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    group_id: str
    partition: int
    offset: int
    leader_epoch: int
    def __init__(self, group_id: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., leader_epoch: _Optional[int] = ...) -> None: ...

class SkipMessage(_message.Message):
    __slots__ = ("name", "stream_id", "skip")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    SKIP_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    skip: SkippedMessage
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., skip: _Optional[_Union[SkippedMessage, _Mapping]] = ...) -> None: ...

class ClearSkips(_message.Message):
    __slots__ = ("name", "stream_id", "group_id", "partitions")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    group_id: str
    partitions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., group_id: _Optional[str] = ..., partitions: _Optional[_Iterable[int]] = ...) -> None: ...

class ReleasePartitions(_message.Message):
    __slots__ = ("group_id", "consumer_id", "partitions")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    group_id: str
    consumer_id: str
    partitions: _containers.RepeatedCompositeFieldContainer[RevokedPartition]
    def __init__(self, group_id: _Optional[str] = ..., consumer_id: _Optional[str] = ..., partitions: _Optional[_Iterable[_Union[RevokedPartition, _Mapping]]] = ...) -> None: ...

class LeaveGroup(_message.Message):
    __slots__ = ("group_id", "consumer_id", "joined", "expired")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    JOINED_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_FIELD_NUMBER: _ClassVar[int]
    group_id: str
    consumer_id: str
    joined: int
    expired: bool
    def __init__(self, group_id: _Optional[str] = ..., consumer_id: _Optional[str] = ..., joined: _Optional[int] = ..., expired: bool = ...) -> None: ...

class ChangeGroupCoordinator(_message.Message):
    __slots__ = ("group_id", "coordinator", "epoch")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    COORDINATOR_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    group_id: str
    coordinator: str
    epoch: int
    def __init__(self, group_id: _Optional[str] = ..., coordinator: _Optional[str] = ..., epoch: _Optional[int] = ...) -> None: ...

class PauseStream(_message.Message):
    __slots__ = ("name", "stream_id", "partitions", "resume_all", "time_ns")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    RESUME_ALL_FIELD_NUMBER: _ClassVar[int]
    TIME_NS_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    partitions: _containers.RepeatedScalarFieldContainer[int]
    resume_all: bool
    time_ns: int
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., partitions: _Optional[_Iterable[int]] = ..., resume_all: bool = ..., time_ns: _Optional[int] = ...) -> None: ...

class ResumeStream(_message.Message):
    __slots__ = ("name", "stream_id", "partitions", "time_ns")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    TIME_NS_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    partitions: _containers.RepeatedScalarFieldContainer[int]
    time_ns: int
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., partitions: _Optional[_Iterable[int]] = ..., time_ns: _Optional[int] = ...) -> None: ...

class SetStreamReadonly(_message.Message):
    __slots__ = ("name", "stream_id", "partitions", "readonly", "time_ns")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    READONLY_FIELD_NUMBER: _ClassVar[int]
    TIME_NS_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    partitions: _containers.RepeatedScalarFieldContainer[int]
    readonly: bool
    time_ns: int
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., partitions: _Optional[_Iterable[int]] = ..., readonly: bool = ..., time_ns: _Optional[int] = ...) -> None: ...

class IsrMember(_message.Message):
    __slots__ = ("broker", "broker_epoch")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    broker: str
    broker_epoch: int
    def __init__(self, broker: _Optional[str] = ..., broker_epoch: _Optional[int] = ...) -> None: ...

class IsrChange(_message.Message):
    __slots__ = ("stream_id", "partition", "epoch", "leader", "leader_epoch", "isr", "lost")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    ISR_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    stream_id: bytes
    partition: int
    epoch: int
    leader: str
    leader_epoch: int
    isr: _containers.RepeatedCompositeFieldContainer[IsrMember]
    lost: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, stream_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., epoch: _Optional[int] = ..., leader: _Optional[str] = ..., leader_epoch: _Optional[int] = ..., isr: _Optional[_Iterable[_Union[IsrMember, _Mapping]]] = ..., lost: _Optional[_Iterable[str]] = ...) -> None: ...

class AlterIsr(_message.Message):
    __slots__ = ("changes",)
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[IsrChange]
    def __init__(self, changes: _Optional[_Iterable[_Union[IsrChange, _Mapping]]] = ...) -> None: ...

class LeaderChange(_message.Message):
    __slots__ = ("stream_id", "partition", "epoch", "leader", "mode")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    stream_id: bytes
    partition: int
    epoch: int
    leader: str
    mode: int
    def __init__(self, stream_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., epoch: _Optional[int] = ..., leader: _Optional[str] = ..., mode: _Optional[int] = ...) -> None: ...

class ChangeLeaders(_message.Message):
    __slots__ = ("changes",)
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[LeaderChange]
    def __init__(self, changes: _Optional[_Iterable[_Union[LeaderChange, _Mapping]]] = ...) -> None: ...

class Reassignment(_message.Message):
    __slots__ = ("stream_id", "partition", "epoch", "replicas")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    stream_id: bytes
    partition: int
    epoch: int
    replicas: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, stream_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., epoch: _Optional[int] = ..., replicas: _Optional[_Iterable[str]] = ...) -> None: ...

class ReassignPartitions(_message.Message):
    __slots__ = ("changes",)
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[Reassignment]
    def __init__(self, changes: _Optional[_Iterable[_Union[Reassignment, _Mapping]]] = ...) -> None: ...

class ReplicaId(_message.Message):
    __slots__ = ("stream_id", "partition")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    stream_id: bytes
    partition: int
    def __init__(self, stream_id: _Optional[bytes] = ..., partition: _Optional[int] = ...) -> None: ...

class WithdrawReplicas(_message.Message):
    __slots__ = ("broker", "broker_epoch", "replicas", "lost", "leader_epochs", "wishes")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCHS_FIELD_NUMBER: _ClassVar[int]
    WISHES_FIELD_NUMBER: _ClassVar[int]
    broker: str
    broker_epoch: int
    replicas: _containers.RepeatedCompositeFieldContainer[ReplicaId]
    lost: bool
    leader_epochs: _containers.RepeatedScalarFieldContainer[int]
    wishes: _containers.RepeatedCompositeFieldContainer[LeaderWish]
    def __init__(self, broker: _Optional[str] = ..., broker_epoch: _Optional[int] = ..., replicas: _Optional[_Iterable[_Union[ReplicaId, _Mapping]]] = ..., lost: bool = ..., leader_epochs: _Optional[_Iterable[int]] = ..., wishes: _Optional[_Iterable[_Union[LeaderWish, _Mapping]]] = ...) -> None: ...

class LeaderWish(_message.Message):
    __slots__ = ("stream_id", "partition", "leader")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    stream_id: bytes
    partition: int
    leader: str
    def __init__(self, stream_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., leader: _Optional[str] = ...) -> None: ...

class RegisterBroker(_message.Message):
    __slots__ = ("broker", "incarnation", "addresses", "zone", "feature_level", "ended", "node_id", "lost", "returns", "machine", "unfit", "impairment")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    RETURNS_FIELD_NUMBER: _ClassVar[int]
    MACHINE_FIELD_NUMBER: _ClassVar[int]
    UNFIT_FIELD_NUMBER: _ClassVar[int]
    IMPAIRMENT_FIELD_NUMBER: _ClassVar[int]
    broker: str
    incarnation: bytes
    addresses: _containers.RepeatedScalarFieldContainer[str]
    zone: str
    feature_level: int
    ended: int
    node_id: int
    lost: _containers.RepeatedCompositeFieldContainer[ReplicaId]
    returns: bool
    machine: str
    unfit: bool
    impairment: int
    def __init__(self, broker: _Optional[str] = ..., incarnation: _Optional[bytes] = ..., addresses: _Optional[_Iterable[str]] = ..., zone: _Optional[str] = ..., feature_level: _Optional[int] = ..., ended: _Optional[int] = ..., node_id: _Optional[int] = ..., lost: _Optional[_Iterable[_Union[ReplicaId, _Mapping]]] = ..., returns: bool = ..., machine: _Optional[str] = ..., unfit: bool = ..., impairment: _Optional[int] = ...) -> None: ...

class FenceBroker(_message.Message):
    __slots__ = ("broker", "broker_epoch", "wishes")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    WISHES_FIELD_NUMBER: _ClassVar[int]
    broker: str
    broker_epoch: int
    wishes: _containers.RepeatedCompositeFieldContainer[LeaderWish]
    def __init__(self, broker: _Optional[str] = ..., broker_epoch: _Optional[int] = ..., wishes: _Optional[_Iterable[_Union[LeaderWish, _Mapping]]] = ...) -> None: ...

class UnfenceBroker(_message.Message):
    __slots__ = ("broker", "broker_epoch")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    broker: str
    broker_epoch: int
    def __init__(self, broker: _Optional[str] = ..., broker_epoch: _Optional[int] = ...) -> None: ...

class AdmitBroker(_message.Message):
    __slots__ = ("broker", "broker_epoch")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    broker: str
    broker_epoch: int
    def __init__(self, broker: _Optional[str] = ..., broker_epoch: _Optional[int] = ...) -> None: ...

class DrainBroker(_message.Message):
    __slots__ = ("broker", "broker_epoch", "wishes")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    WISHES_FIELD_NUMBER: _ClassVar[int]
    broker: str
    broker_epoch: int
    wishes: _containers.RepeatedCompositeFieldContainer[LeaderWish]
    def __init__(self, broker: _Optional[str] = ..., broker_epoch: _Optional[int] = ..., wishes: _Optional[_Iterable[_Union[LeaderWish, _Mapping]]] = ...) -> None: ...

class UnregisterBroker(_message.Message):
    __slots__ = ("broker", "broker_epoch")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    broker: str
    broker_epoch: int
    def __init__(self, broker: _Optional[str] = ..., broker_epoch: _Optional[int] = ...) -> None: ...

class MarkBroker(_message.Message):
    __slots__ = ("broker", "mark", "end")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    MARK_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    broker: str
    mark: int
    end: bool
    def __init__(self, broker: _Optional[str] = ..., mark: _Optional[int] = ..., end: bool = ...) -> None: ...

class Balance(_message.Message):
    __slots__ = ("end",)
    END_FIELD_NUMBER: _ClassVar[int]
    end: bool
    def __init__(self, end: bool = ...) -> None: ...

class FinishUpgrade(_message.Message):
    __slots__ = ("level",)
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    level: int
    def __init__(self, level: _Optional[int] = ...) -> None: ...

class UpgradeRequest(_message.Message):
    __slots__ = ("hold", "seal", "override_hold")
    HOLD_FIELD_NUMBER: _ClassVar[int]
    SEAL_FIELD_NUMBER: _ClassVar[int]
    OVERRIDE_HOLD_FIELD_NUMBER: _ClassVar[int]
    hold: bool
    seal: int
    override_hold: bool
    def __init__(self, hold: bool = ..., seal: _Optional[int] = ..., override_hold: bool = ...) -> None: ...

class UpgradeReport(_message.Message):
    __slots__ = ("held", "format_version", "remaining_seconds", "error")
    HELD_FIELD_NUMBER: _ClassVar[int]
    FORMAT_VERSION_FIELD_NUMBER: _ClassVar[int]
    REMAINING_SECONDS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    held: bool
    format_version: int
    remaining_seconds: float
    error: str
    def __init__(self, held: bool = ..., format_version: _Optional[int] = ..., remaining_seconds: _Optional[float] = ..., error: _Optional[str] = ...) -> None: ...

class BrokerRecord(_message.Message):
    __slots__ = ("broker", "incarnation", "broker_epoch", "addresses", "zone", "feature_level", "ended", "state", "node_id", "drained", "removing", "machine", "unfit", "impairment")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    DRAINED_FIELD_NUMBER: _ClassVar[int]
    REMOVING_FIELD_NUMBER: _ClassVar[int]
    MACHINE_FIELD_NUMBER: _ClassVar[int]
    UNFIT_FIELD_NUMBER: _ClassVar[int]
    IMPAIRMENT_FIELD_NUMBER: _ClassVar[int]
    broker: str
    incarnation: bytes
    broker_epoch: int
    addresses: _containers.RepeatedScalarFieldContainer[str]
    zone: str
    feature_level: int
    ended: int
    state: int
    node_id: int
    drained: bool
    removing: bool
    machine: str
    unfit: bool
    impairment: int
    def __init__(self, broker: _Optional[str] = ..., incarnation: _Optional[bytes] = ..., broker_epoch: _Optional[int] = ..., addresses: _Optional[_Iterable[str]] = ..., zone: _Optional[str] = ..., feature_level: _Optional[int] = ..., ended: _Optional[int] = ..., state: _Optional[int] = ..., node_id: _Optional[int] = ..., drained: bool = ..., removing: bool = ..., machine: _Optional[str] = ..., unfit: bool = ..., impairment: _Optional[int] = ...) -> None: ...

class PartitionState(_message.Message):
    __slots__ = ("replicas", "isr", "leader", "leader_epoch", "epoch", "paused", "readonly", "pause_first_ns", "pause_latest_ns", "readonly_first_ns", "readonly_latest_ns", "elr", "last_known", "unclean_epoch", "adding", "removing", "running_for_move", "purged", "compares_on_resume", "erased", "erased_forgotten", "erased_end", "erased_ids", "given_up", "erased_keys", "deletions", "gaps", "erased_earlier", "erased_whole_keys", "erased_inherited")
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    ISR_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    READONLY_FIELD_NUMBER: _ClassVar[int]
    PAUSE_FIRST_NS_FIELD_NUMBER: _ClassVar[int]
    PAUSE_LATEST_NS_FIELD_NUMBER: _ClassVar[int]
    READONLY_FIRST_NS_FIELD_NUMBER: _ClassVar[int]
    READONLY_LATEST_NS_FIELD_NUMBER: _ClassVar[int]
    ELR_FIELD_NUMBER: _ClassVar[int]
    LAST_KNOWN_FIELD_NUMBER: _ClassVar[int]
    UNCLEAN_EPOCH_FIELD_NUMBER: _ClassVar[int]
    ADDING_FIELD_NUMBER: _ClassVar[int]
    REMOVING_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FOR_MOVE_FIELD_NUMBER: _ClassVar[int]
    PURGED_FIELD_NUMBER: _ClassVar[int]
    COMPARES_ON_RESUME_FIELD_NUMBER: _ClassVar[int]
    ERASED_FIELD_NUMBER: _ClassVar[int]
    ERASED_FORGOTTEN_FIELD_NUMBER: _ClassVar[int]
    ERASED_END_FIELD_NUMBER: _ClassVar[int]
    ERASED_IDS_FIELD_NUMBER: _ClassVar[int]
    GIVEN_UP_FIELD_NUMBER: _ClassVar[int]
    ERASED_KEYS_FIELD_NUMBER: _ClassVar[int]
    DELETIONS_FIELD_NUMBER: _ClassVar[int]
    GAPS_FIELD_NUMBER: _ClassVar[int]
    ERASED_EARLIER_FIELD_NUMBER: _ClassVar[int]
    ERASED_WHOLE_KEYS_FIELD_NUMBER: _ClassVar[int]
    ERASED_INHERITED_FIELD_NUMBER: _ClassVar[int]
    replicas: _containers.RepeatedScalarFieldContainer[str]
    isr: _containers.RepeatedScalarFieldContainer[str]
    leader: str
    leader_epoch: int
    epoch: int
    paused: bool
    readonly: bool
    pause_first_ns: int
    pause_latest_ns: int
    readonly_first_ns: int
    readonly_latest_ns: int
    elr: _containers.RepeatedScalarFieldContainer[str]
    last_known: _containers.RepeatedScalarFieldContainer[str]
    unclean_epoch: int
    adding: _containers.RepeatedScalarFieldContainer[str]
    removing: _containers.RepeatedScalarFieldContainer[str]
    running_for_move: bool
    purged: int
    compares_on_resume: bool
    erased: _containers.RepeatedScalarFieldContainer[int]
    erased_forgotten: int
    erased_end: int
    erased_ids: _containers.RepeatedScalarFieldContainer[bytes]
    given_up: _containers.RepeatedCompositeFieldContainer[OffsetRange]
    erased_keys: _containers.RepeatedScalarFieldContainer[bytes]
    deletions: Deletions
    gaps: NatsGaps
    erased_earlier: bytes
    erased_whole_keys: bytes
    erased_inherited: bytes
    def __init__(self, replicas: _Optional[_Iterable[str]] = ..., isr: _Optional[_Iterable[str]] = ..., leader: _Optional[str] = ..., leader_epoch: _Optional[int] = ..., epoch: _Optional[int] = ..., paused: bool = ..., readonly: bool = ..., pause_first_ns: _Optional[int] = ..., pause_latest_ns: _Optional[int] = ..., readonly_first_ns: _Optional[int] = ..., readonly_latest_ns: _Optional[int] = ..., elr: _Optional[_Iterable[str]] = ..., last_known: _Optional[_Iterable[str]] = ..., unclean_epoch: _Optional[int] = ..., adding: _Optional[_Iterable[str]] = ..., removing: _Optional[_Iterable[str]] = ..., running_for_move: bool = ..., purged: _Optional[int] = ..., compares_on_resume: bool = ..., erased: _Optional[_Iterable[int]] = ..., erased_forgotten: _Optional[int] = ..., erased_end: _Optional[int] = ..., erased_ids: _Optional[_Iterable[bytes]] = ..., given_up: _Optional[_Iterable[_Union[OffsetRange, _Mapping]]] = ..., erased_keys: _Optional[_Iterable[bytes]] = ..., deletions: _Optional[_Union[Deletions, _Mapping]] = ..., gaps: _Optional[_Union[NatsGaps, _Mapping]] = ..., erased_earlier: _Optional[bytes] = ..., erased_whole_keys: _Optional[bytes] = ..., erased_inherited: _Optional[bytes] = ...) -> None: ...

class StreamState(_message.Message):
    __slots__ = ("name", "subject", "group", "stream_id", "creation_ns", "settings", "partitions", "resume_all", "mirror", "promoted_at", "promoted_state_ns", "guarantees", "after_deletion", "more_subjects", "wanted_replicas", "key_fence", "earlier_counts", "skips", "queues", "created_index")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    CREATION_NS_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    RESUME_ALL_FIELD_NUMBER: _ClassVar[int]
    MIRROR_FIELD_NUMBER: _ClassVar[int]
    PROMOTED_AT_FIELD_NUMBER: _ClassVar[int]
    PROMOTED_STATE_NS_FIELD_NUMBER: _ClassVar[int]
    GUARANTEES_FIELD_NUMBER: _ClassVar[int]
    AFTER_DELETION_FIELD_NUMBER: _ClassVar[int]
    MORE_SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    WANTED_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    KEY_FENCE_FIELD_NUMBER: _ClassVar[int]
    EARLIER_COUNTS_FIELD_NUMBER: _ClassVar[int]
    SKIPS_FIELD_NUMBER: _ClassVar[int]
    QUEUES_FIELD_NUMBER: _ClassVar[int]
    CREATED_INDEX_FIELD_NUMBER: _ClassVar[int]
    name: str
    subject: str
    group: str
    stream_id: bytes
    creation_ns: int
    settings: StreamSettings
    partitions: _containers.RepeatedCompositeFieldContainer[PartitionState]
    resume_all: bool
    mirror: Mirror
    promoted_at: _containers.RepeatedScalarFieldContainer[int]
    promoted_state_ns: int
    guarantees: Guarantees
    after_deletion: int
    more_subjects: _containers.RepeatedScalarFieldContainer[str]
    wanted_replicas: int
    key_fence: int
    earlier_counts: _containers.RepeatedScalarFieldContainer[int]
    skips: _containers.RepeatedCompositeFieldContainer[SkippedMessage]
    queues: _containers.RepeatedCompositeFieldContainer[QueueSettings]
    created_index: int
    def __init__(self, name: _Optional[str] = ..., subject: _Optional[str] = ..., group: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., creation_ns: _Optional[int] = ..., settings: _Optional[_Union[StreamSettings, _Mapping]] = ..., partitions: _Optional[_Iterable[_Union[PartitionState, _Mapping]]] = ..., resume_all: bool = ..., mirror: _Optional[_Union[Mirror, _Mapping]] = ..., promoted_at: _Optional[_Iterable[int]] = ..., promoted_state_ns: _Optional[int] = ..., guarantees: _Optional[_Union[Guarantees, _Mapping]] = ..., after_deletion: _Optional[int] = ..., more_subjects: _Optional[_Iterable[str]] = ..., wanted_replicas: _Optional[int] = ..., key_fence: _Optional[int] = ..., earlier_counts: _Optional[_Iterable[int]] = ..., skips: _Optional[_Iterable[_Union[SkippedMessage, _Mapping]]] = ..., queues: _Optional[_Iterable[_Union[QueueSettings, _Mapping]]] = ..., created_index: _Optional[int] = ...) -> None: ...

class Mirror(_message.Message):
    __slots__ = ("source", "stream", "creation_ns", "stopped", "checks", "followed")
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    CREATION_NS_FIELD_NUMBER: _ClassVar[int]
    STOPPED_FIELD_NUMBER: _ClassVar[int]
    CHECKS_FIELD_NUMBER: _ClassVar[int]
    FOLLOWED_FIELD_NUMBER: _ClassVar[int]
    source: str
    stream: str
    creation_ns: int
    stopped: bool
    checks: _containers.RepeatedCompositeFieldContainer[SourceCheck]
    followed: Followed
    def __init__(self, source: _Optional[str] = ..., stream: _Optional[str] = ..., creation_ns: _Optional[int] = ..., stopped: bool = ..., checks: _Optional[_Iterable[_Union[SourceCheck, _Mapping]]] = ..., followed: _Optional[_Union[Followed, _Mapping]] = ...) -> None: ...

class Followed(_message.Message):
    __slots__ = ("subjects", "own", "state_ns", "all_state", "dead_letters", "erasures")
    SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    OWN_FIELD_NUMBER: _ClassVar[int]
    STATE_NS_FIELD_NUMBER: _ClassVar[int]
    ALL_STATE_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTERS_FIELD_NUMBER: _ClassVar[int]
    ERASURES_FIELD_NUMBER: _ClassVar[int]
    subjects: _containers.RepeatedScalarFieldContainer[str]
    own: _containers.RepeatedScalarFieldContainer[str]
    state_ns: int
    all_state: bool
    dead_letters: bool
    erasures: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, subjects: _Optional[_Iterable[str]] = ..., own: _Optional[_Iterable[str]] = ..., state_ns: _Optional[int] = ..., all_state: bool = ..., dead_letters: bool = ..., erasures: _Optional[_Iterable[int]] = ...) -> None: ...

class FollowSource(_message.Message):
    __slots__ = ("name", "stream_id", "settings", "guarantees", "followed")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    GUARANTEES_FIELD_NUMBER: _ClassVar[int]
    FOLLOWED_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    settings: StreamSettings
    guarantees: Guarantees
    followed: Followed
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., settings: _Optional[_Union[StreamSettings, _Mapping]] = ..., guarantees: _Optional[_Union[Guarantees, _Mapping]] = ..., followed: _Optional[_Union[Followed, _Mapping]] = ...) -> None: ...

class MirrorStateResult(_message.Message):
    __slots__ = ("problem", "lasting")
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    LASTING_FIELD_NUMBER: _ClassVar[int]
    problem: str
    lasting: bool
    def __init__(self, problem: _Optional[str] = ..., lasting: bool = ...) -> None: ...

class SourceCheck(_message.Message):
    __slots__ = ("partition", "unclean_epoch", "divergence", "clean_at_start")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    UNCLEAN_EPOCH_FIELD_NUMBER: _ClassVar[int]
    DIVERGENCE_FIELD_NUMBER: _ClassVar[int]
    CLEAN_AT_START_FIELD_NUMBER: _ClassVar[int]
    partition: int
    unclean_epoch: int
    divergence: str
    clean_at_start: int
    def __init__(self, partition: _Optional[int] = ..., unclean_epoch: _Optional[int] = ..., divergence: _Optional[str] = ..., clean_at_start: _Optional[int] = ...) -> None: ...

class CheckMirror(_message.Message):
    __slots__ = ("name", "stream_id", "check")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    CHECK_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    check: SourceCheck
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., check: _Optional[_Union[SourceCheck, _Mapping]] = ...) -> None: ...

class StopMirror(_message.Message):
    __slots__ = ("name", "stream_id")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ...) -> None: ...

class PromoteMirror(_message.Message):
    __slots__ = ("name", "stream_id", "next_offsets", "leader_epochs", "state_ns")
    NAME_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCHS_FIELD_NUMBER: _ClassVar[int]
    STATE_NS_FIELD_NUMBER: _ClassVar[int]
    name: str
    stream_id: bytes
    next_offsets: _containers.RepeatedScalarFieldContainer[int]
    leader_epochs: _containers.RepeatedScalarFieldContainer[int]
    state_ns: int
    def __init__(self, name: _Optional[str] = ..., stream_id: _Optional[bytes] = ..., next_offsets: _Optional[_Iterable[int]] = ..., leader_epochs: _Optional[_Iterable[int]] = ..., state_ns: _Optional[int] = ...) -> None: ...

class MirrorEnds(_message.Message):
    __slots__ = ("ends",)
    class End(_message.Message):
        __slots__ = ("partition", "leader_epoch", "next_offset", "committed", "source_end", "complete_ns", "state_ns", "refused")
        PARTITION_FIELD_NUMBER: _ClassVar[int]
        LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
        NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
        COMMITTED_FIELD_NUMBER: _ClassVar[int]
        SOURCE_END_FIELD_NUMBER: _ClassVar[int]
        COMPLETE_NS_FIELD_NUMBER: _ClassVar[int]
        STATE_NS_FIELD_NUMBER: _ClassVar[int]
        REFUSED_FIELD_NUMBER: _ClassVar[int]
        partition: int
        leader_epoch: int
        next_offset: int
        committed: int
        source_end: int
        complete_ns: int
        state_ns: int
        refused: bool
        def __init__(self, partition: _Optional[int] = ..., leader_epoch: _Optional[int] = ..., next_offset: _Optional[int] = ..., committed: _Optional[int] = ..., source_end: _Optional[int] = ..., complete_ns: _Optional[int] = ..., state_ns: _Optional[int] = ..., refused: bool = ...) -> None: ...
    ENDS_FIELD_NUMBER: _ClassVar[int]
    ends: _containers.RepeatedCompositeFieldContainer[MirrorEnds.End]
    def __init__(self, ends: _Optional[_Iterable[_Union[MirrorEnds.End, _Mapping]]] = ...) -> None: ...

class GroupSubscription(_message.Message):
    __slots__ = ("stream", "partitions")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    stream: int
    partitions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, stream: _Optional[int] = ..., partitions: _Optional[_Iterable[int]] = ...) -> None: ...

class GroupMember(_message.Message):
    __slots__ = ("consumer_id", "joined", "subscriptions", "instance", "handover_timeout_ms", "revoked", "work_timeout_ms", "patterns", "client")
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    JOINED_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    HANDOVER_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    REVOKED_FIELD_NUMBER: _ClassVar[int]
    WORK_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    PATTERNS_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    consumer_id: str
    joined: int
    subscriptions: _containers.RepeatedCompositeFieldContainer[GroupSubscription]
    instance: str
    handover_timeout_ms: int
    revoked: _containers.RepeatedCompositeFieldContainer[RevokedPartition]
    work_timeout_ms: int
    patterns: _containers.RepeatedScalarFieldContainer[str]
    client: str
    def __init__(self, consumer_id: _Optional[str] = ..., joined: _Optional[int] = ..., subscriptions: _Optional[_Iterable[_Union[GroupSubscription, _Mapping]]] = ..., instance: _Optional[str] = ..., handover_timeout_ms: _Optional[int] = ..., revoked: _Optional[_Iterable[_Union[RevokedPartition, _Mapping]]] = ..., work_timeout_ms: _Optional[int] = ..., patterns: _Optional[_Iterable[str]] = ..., client: _Optional[str] = ...) -> None: ...

class GroupState(_message.Message):
    __slots__ = ("group_id", "coordinator", "epoch", "streams", "members")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    COORDINATOR_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    group_id: str
    coordinator: str
    epoch: int
    streams: _containers.RepeatedScalarFieldContainer[str]
    members: _containers.RepeatedCompositeFieldContainer[GroupMember]
    def __init__(self, group_id: _Optional[str] = ..., coordinator: _Optional[str] = ..., epoch: _Optional[int] = ..., streams: _Optional[_Iterable[str]] = ..., members: _Optional[_Iterable[_Union[GroupMember, _Mapping]]] = ...) -> None: ...

class NotedDeletion(_message.Message):
    __slots__ = ("name", "index")
    NAME_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    name: str
    index: int
    def __init__(self, name: _Optional[str] = ..., index: _Optional[int] = ...) -> None: ...

class ClusterSnapshot(_message.Message):
    __slots__ = ("version", "applied_index", "streams", "deleted_stream_ids", "groups", "brokers", "feature_level", "balancing", "deletions", "upgraded_index", "grants", "tokens")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    DELETED_STREAM_IDS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    BROKERS_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    BALANCING_FIELD_NUMBER: _ClassVar[int]
    DELETIONS_FIELD_NUMBER: _ClassVar[int]
    UPGRADED_INDEX_FIELD_NUMBER: _ClassVar[int]
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    version: int
    applied_index: int
    streams: _containers.RepeatedCompositeFieldContainer[StreamState]
    deleted_stream_ids: _containers.RepeatedScalarFieldContainer[bytes]
    groups: _containers.RepeatedCompositeFieldContainer[GroupState]
    brokers: _containers.RepeatedCompositeFieldContainer[BrokerRecord]
    feature_level: int
    balancing: bool
    deletions: _containers.RepeatedCompositeFieldContainer[NotedDeletion]
    upgraded_index: int
    grants: _containers.RepeatedCompositeFieldContainer[StoredGrant]
    tokens: _containers.RepeatedCompositeFieldContainer[StoredToken]
    def __init__(self, version: _Optional[int] = ..., applied_index: _Optional[int] = ..., streams: _Optional[_Iterable[_Union[StreamState, _Mapping]]] = ..., deleted_stream_ids: _Optional[_Iterable[bytes]] = ..., groups: _Optional[_Iterable[_Union[GroupState, _Mapping]]] = ..., brokers: _Optional[_Iterable[_Union[BrokerRecord, _Mapping]]] = ..., feature_level: _Optional[int] = ..., balancing: bool = ..., deletions: _Optional[_Iterable[_Union[NotedDeletion, _Mapping]]] = ..., upgraded_index: _Optional[int] = ..., grants: _Optional[_Iterable[_Union[StoredGrant, _Mapping]]] = ..., tokens: _Optional[_Iterable[_Union[StoredToken, _Mapping]]] = ...) -> None: ...

class StoredGrant(_message.Message):
    __slots__ = ("client", "role", "stream", "group", "subject")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    client: str
    role: str
    stream: str
    group: str
    subject: str
    def __init__(self, client: _Optional[str] = ..., role: _Optional[str] = ..., stream: _Optional[str] = ..., group: _Optional[str] = ..., subject: _Optional[str] = ...) -> None: ...

class StoredToken(_message.Message):
    __slots__ = ("line", "of_file")
    LINE_FIELD_NUMBER: _ClassVar[int]
    OF_FILE_FIELD_NUMBER: _ClassVar[int]
    line: str
    of_file: bool
    def __init__(self, line: _Optional[str] = ..., of_file: bool = ...) -> None: ...

class ChangeAccess(_message.Message):
    __slots__ = ("add", "remove", "tokens", "time", "caller", "peer")
    ADD_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    add: _containers.RepeatedCompositeFieldContainer[StoredGrant]
    remove: _containers.RepeatedCompositeFieldContainer[StoredGrant]
    tokens: _containers.RepeatedCompositeFieldContainer[StoredToken]
    time: int
    caller: str
    peer: str
    def __init__(self, add: _Optional[_Iterable[_Union[StoredGrant, _Mapping]]] = ..., remove: _Optional[_Iterable[_Union[StoredGrant, _Mapping]]] = ..., tokens: _Optional[_Iterable[_Union[StoredToken, _Mapping]]] = ..., time: _Optional[int] = ..., caller: _Optional[str] = ..., peer: _Optional[str] = ...) -> None: ...

class AccessRequest(_message.Message):
    __slots__ = ("index", "with_file_tokens")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    WITH_FILE_TOKENS_FIELD_NUMBER: _ClassVar[int]
    index: int
    with_file_tokens: bool
    def __init__(self, index: _Optional[int] = ..., with_file_tokens: bool = ...) -> None: ...

class AccessReport(_message.Message):
    __slots__ = ("is_current", "authorizes", "accepts_tokens", "file_tokens")
    IS_CURRENT_FIELD_NUMBER: _ClassVar[int]
    AUTHORIZES_FIELD_NUMBER: _ClassVar[int]
    ACCEPTS_TOKENS_FIELD_NUMBER: _ClassVar[int]
    FILE_TOKENS_FIELD_NUMBER: _ClassVar[int]
    is_current: bool
    authorizes: bool
    accepts_tokens: bool
    file_tokens: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, is_current: bool = ..., authorizes: bool = ..., accepts_tokens: bool = ..., file_tokens: _Optional[_Iterable[str]] = ...) -> None: ...

class Cursor(_message.Message):
    __slots__ = ("stream", "partition", "cursor_id", "offset", "stream_id", "after_deletion", "copied")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    CURSOR_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    AFTER_DELETION_FIELD_NUMBER: _ClassVar[int]
    COPIED_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    cursor_id: str
    offset: int
    stream_id: bytes
    after_deletion: int
    copied: bool
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., cursor_id: _Optional[str] = ..., offset: _Optional[int] = ..., stream_id: _Optional[bytes] = ..., after_deletion: _Optional[int] = ..., copied: bool = ...) -> None: ...

class CursorQuery(_message.Message):
    __slots__ = ("partition", "prefix", "stream", "after", "most")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    MOST_FIELD_NUMBER: _ClassVar[int]
    partition: int
    prefix: bytes
    stream: str
    after: bytes
    most: int
    def __init__(self, partition: _Optional[int] = ..., prefix: _Optional[bytes] = ..., stream: _Optional[str] = ..., after: _Optional[bytes] = ..., most: _Optional[int] = ...) -> None: ...

class CursorPage(_message.Message):
    __slots__ = ("problem", "cursors", "last")
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    CURSORS_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    problem: str
    cursors: _containers.RepeatedCompositeFieldContainer[Cursor]
    last: bytes
    def __init__(self, problem: _Optional[str] = ..., cursors: _Optional[_Iterable[_Union[Cursor, _Mapping]]] = ..., last: _Optional[bytes] = ...) -> None: ...

class OffsetQuery(_message.Message):
    __slots__ = ("stream_id", "partition", "time")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    stream_id: bytes
    partition: int
    time: int
    def __init__(self, stream_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., time: _Optional[int] = ...) -> None: ...

class OffsetAnswer(_message.Message):
    __slots__ = ("refusal", "offset")
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    refusal: str
    offset: int
    def __init__(self, refusal: _Optional[str] = ..., offset: _Optional[int] = ...) -> None: ...

class RaftMembers(_message.Message):
    __slots__ = ("voters", "learners")
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    LEARNERS_FIELD_NUMBER: _ClassVar[int]
    voters: _containers.RepeatedScalarFieldContainer[int]
    learners: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, voters: _Optional[_Iterable[int]] = ..., learners: _Optional[_Iterable[int]] = ...) -> None: ...

class RaftEntry(_message.Message):
    __slots__ = ("index", "term", "kind", "data")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    index: int
    term: int
    kind: int
    data: bytes
    def __init__(self, index: _Optional[int] = ..., term: _Optional[int] = ..., kind: _Optional[int] = ..., data: _Optional[bytes] = ...) -> None: ...

class RaftSnapshotMeta(_message.Message):
    __slots__ = ("index", "term", "members")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    index: int
    term: int
    members: RaftMembers
    def __init__(self, index: _Optional[int] = ..., term: _Optional[int] = ..., members: _Optional[_Union[RaftMembers, _Mapping]] = ...) -> None: ...

class RaftVoteRequest(_message.Message):
    __slots__ = ("pre", "last_index", "last_term", "ballot", "forced")
    PRE_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_TERM_FIELD_NUMBER: _ClassVar[int]
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    FORCED_FIELD_NUMBER: _ClassVar[int]
    pre: bool
    last_index: int
    last_term: int
    ballot: int
    forced: bool
    def __init__(self, pre: bool = ..., last_index: _Optional[int] = ..., last_term: _Optional[int] = ..., ballot: _Optional[int] = ..., forced: bool = ...) -> None: ...

class RaftVoteReply(_message.Message):
    __slots__ = ("pre", "granted", "to_incarnation", "ballot")
    PRE_FIELD_NUMBER: _ClassVar[int]
    GRANTED_FIELD_NUMBER: _ClassVar[int]
    TO_INCARNATION_FIELD_NUMBER: _ClassVar[int]
    BALLOT_FIELD_NUMBER: _ClassVar[int]
    pre: bool
    granted: bool
    to_incarnation: int
    ballot: int
    def __init__(self, pre: bool = ..., granted: bool = ..., to_incarnation: _Optional[int] = ..., ballot: _Optional[int] = ...) -> None: ...

class RaftAppend(_message.Message):
    __slots__ = ("sequence", "prev_index", "prev_term", "entries", "commit")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    PREV_INDEX_FIELD_NUMBER: _ClassVar[int]
    PREV_TERM_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    prev_index: int
    prev_term: int
    entries: _containers.RepeatedCompositeFieldContainer[RaftEntry]
    commit: int
    def __init__(self, sequence: _Optional[int] = ..., prev_index: _Optional[int] = ..., prev_term: _Optional[int] = ..., entries: _Optional[_Iterable[_Union[RaftEntry, _Mapping]]] = ..., commit: _Optional[int] = ...) -> None: ...

class RaftAppendReply(_message.Message):
    __slots__ = ("to_incarnation", "sequence", "accepted", "match", "prev_index", "hint_index", "hint_term", "last_index")
    TO_INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    MATCH_FIELD_NUMBER: _ClassVar[int]
    PREV_INDEX_FIELD_NUMBER: _ClassVar[int]
    HINT_INDEX_FIELD_NUMBER: _ClassVar[int]
    HINT_TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    to_incarnation: int
    sequence: int
    accepted: bool
    match: int
    prev_index: int
    hint_index: int
    hint_term: int
    last_index: int
    def __init__(self, to_incarnation: _Optional[int] = ..., sequence: _Optional[int] = ..., accepted: bool = ..., match: _Optional[int] = ..., prev_index: _Optional[int] = ..., hint_index: _Optional[int] = ..., hint_term: _Optional[int] = ..., last_index: _Optional[int] = ...) -> None: ...

class RaftSnapshotChunk(_message.Message):
    __slots__ = ("sequence", "meta", "offset", "total", "checksum", "data")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    META_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    meta: RaftSnapshotMeta
    offset: int
    total: int
    checksum: int
    data: bytes
    def __init__(self, sequence: _Optional[int] = ..., meta: _Optional[_Union[RaftSnapshotMeta, _Mapping]] = ..., offset: _Optional[int] = ..., total: _Optional[int] = ..., checksum: _Optional[int] = ..., data: _Optional[bytes] = ...) -> None: ...

class RaftSnapshotReply(_message.Message):
    __slots__ = ("to_incarnation", "sequence", "index", "received", "installed")
    TO_INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_FIELD_NUMBER: _ClassVar[int]
    INSTALLED_FIELD_NUMBER: _ClassVar[int]
    to_incarnation: int
    sequence: int
    index: int
    received: int
    installed: bool
    def __init__(self, to_incarnation: _Optional[int] = ..., sequence: _Optional[int] = ..., index: _Optional[int] = ..., received: _Optional[int] = ..., installed: bool = ...) -> None: ...

class RaftTimeoutNow(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RaftRemoved(_message.Message):
    __slots__ = ("index",)
    INDEX_FIELD_NUMBER: _ClassVar[int]
    index: int
    def __init__(self, index: _Optional[int] = ...) -> None: ...

class RaftMessage(_message.Message):
    __slots__ = ("source", "target", "term", "incarnation", "vote_request", "vote_reply", "append", "append_reply", "snapshot_chunk", "snapshot_reply", "timeout_now", "removed")
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    VOTE_REQUEST_FIELD_NUMBER: _ClassVar[int]
    VOTE_REPLY_FIELD_NUMBER: _ClassVar[int]
    APPEND_FIELD_NUMBER: _ClassVar[int]
    APPEND_REPLY_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_CHUNK_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_REPLY_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_NOW_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    source: int
    target: int
    term: int
    incarnation: int
    vote_request: RaftVoteRequest
    vote_reply: RaftVoteReply
    append: RaftAppend
    append_reply: RaftAppendReply
    snapshot_chunk: RaftSnapshotChunk
    snapshot_reply: RaftSnapshotReply
    timeout_now: RaftTimeoutNow
    removed: RaftRemoved
    def __init__(self, source: _Optional[int] = ..., target: _Optional[int] = ..., term: _Optional[int] = ..., incarnation: _Optional[int] = ..., vote_request: _Optional[_Union[RaftVoteRequest, _Mapping]] = ..., vote_reply: _Optional[_Union[RaftVoteReply, _Mapping]] = ..., append: _Optional[_Union[RaftAppend, _Mapping]] = ..., append_reply: _Optional[_Union[RaftAppendReply, _Mapping]] = ..., snapshot_chunk: _Optional[_Union[RaftSnapshotChunk, _Mapping]] = ..., snapshot_reply: _Optional[_Union[RaftSnapshotReply, _Mapping]] = ..., timeout_now: _Optional[_Union[RaftTimeoutNow, _Mapping]] = ..., removed: _Optional[_Union[RaftRemoved, _Mapping]] = ...) -> None: ...

class MetadataAnswer(_message.Message):
    __slots__ = ("index", "code", "text", "not_controller", "reason")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    NOT_CONTROLLER_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    index: int
    code: int
    text: str
    not_controller: bool
    reason: str
    def __init__(self, index: _Optional[int] = ..., code: _Optional[int] = ..., text: _Optional[str] = ..., not_controller: bool = ..., reason: _Optional[str] = ...) -> None: ...

class Announcement(_message.Message):
    __slots__ = ("server_id", "cluster_id", "host", "port", "node_id", "incarnation", "others", "seeds", "refuses_tls", "refuses_plaintext", "proof", "new_proof")
    SERVER_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    OTHERS_FIELD_NUMBER: _ClassVar[int]
    SEEDS_FIELD_NUMBER: _ClassVar[int]
    REFUSES_TLS_FIELD_NUMBER: _ClassVar[int]
    REFUSES_PLAINTEXT_FIELD_NUMBER: _ClassVar[int]
    PROOF_FIELD_NUMBER: _ClassVar[int]
    NEW_PROOF_FIELD_NUMBER: _ClassVar[int]
    server_id: str
    cluster_id: bytes
    host: str
    port: int
    node_id: int
    incarnation: bytes
    others: _containers.RepeatedScalarFieldContainer[str]
    seeds: bool
    refuses_tls: bool
    refuses_plaintext: bool
    proof: bytes
    new_proof: bytes
    def __init__(self, server_id: _Optional[str] = ..., cluster_id: _Optional[bytes] = ..., host: _Optional[str] = ..., port: _Optional[int] = ..., node_id: _Optional[int] = ..., incarnation: _Optional[bytes] = ..., others: _Optional[_Iterable[str]] = ..., seeds: bool = ..., refuses_tls: bool = ..., refuses_plaintext: bool = ..., proof: _Optional[bytes] = ..., new_proof: _Optional[bytes] = ...) -> None: ...

class ServerRun(_message.Message):
    __slots__ = ("incarnation", "asker", "host", "port", "age_ms", "since_ns", "older", "proof", "new_proof")
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    ASKER_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    SINCE_NS_FIELD_NUMBER: _ClassVar[int]
    OLDER_FIELD_NUMBER: _ClassVar[int]
    PROOF_FIELD_NUMBER: _ClassVar[int]
    NEW_PROOF_FIELD_NUMBER: _ClassVar[int]
    incarnation: bytes
    asker: bytes
    host: str
    port: int
    age_ms: int
    since_ns: int
    older: bool
    proof: bytes
    new_proof: bytes
    def __init__(self, incarnation: _Optional[bytes] = ..., asker: _Optional[bytes] = ..., host: _Optional[str] = ..., port: _Optional[int] = ..., age_ms: _Optional[int] = ..., since_ns: _Optional[int] = ..., older: bool = ..., proof: _Optional[bytes] = ..., new_proof: _Optional[bytes] = ...) -> None: ...

class ServerCondition(_message.Message):
    __slots__ = ("has_disk", "has_nats", "sync", "round_trip")
    HAS_DISK_FIELD_NUMBER: _ClassVar[int]
    HAS_NATS_FIELD_NUMBER: _ClassVar[int]
    SYNC_FIELD_NUMBER: _ClassVar[int]
    ROUND_TRIP_FIELD_NUMBER: _ClassVar[int]
    has_disk: bool
    has_nats: bool
    sync: float
    round_trip: float
    def __init__(self, has_disk: bool = ..., has_nats: bool = ..., sync: _Optional[float] = ..., round_trip: _Optional[float] = ...) -> None: ...

class Heartbeat(_message.Message):
    __slots__ = ("broker", "broker_epoch", "leaving", "positions", "yielding", "stalled")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    BROKER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    YIELDING_FIELD_NUMBER: _ClassVar[int]
    STALLED_FIELD_NUMBER: _ClassVar[int]
    broker: str
    broker_epoch: int
    leaving: bool
    positions: _containers.RepeatedCompositeFieldContainer[ReplicaPosition]
    yielding: bool
    stalled: _containers.RepeatedCompositeFieldContainer[StalledLeader]
    def __init__(self, broker: _Optional[str] = ..., broker_epoch: _Optional[int] = ..., leaving: bool = ..., positions: _Optional[_Iterable[_Union[ReplicaPosition, _Mapping]]] = ..., yielding: bool = ..., stalled: _Optional[_Iterable[_Union[StalledLeader, _Mapping]]] = ...) -> None: ...

class StalledLeader(_message.Message):
    __slots__ = ("partition", "leader_epoch", "was_in_sync")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    WAS_IN_SYNC_FIELD_NUMBER: _ClassVar[int]
    partition: ReplicaId
    leader_epoch: int
    was_in_sync: bool
    def __init__(self, partition: _Optional[_Union[ReplicaId, _Mapping]] = ..., leader_epoch: _Optional[int] = ..., was_in_sync: bool = ...) -> None: ...

class ReplicaPosition(_message.Message):
    __slots__ = ("replica", "last_epoch", "next_offset", "synced_offset", "lost", "damaged", "awaits")
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    LAST_EPOCH_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    SYNCED_OFFSET_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    DAMAGED_FIELD_NUMBER: _ClassVar[int]
    AWAITS_FIELD_NUMBER: _ClassVar[int]
    replica: ReplicaId
    last_epoch: int
    next_offset: int
    synced_offset: int
    lost: bool
    damaged: int
    awaits: int
    def __init__(self, replica: _Optional[_Union[ReplicaId, _Mapping]] = ..., last_epoch: _Optional[int] = ..., next_offset: _Optional[int] = ..., synced_offset: _Optional[int] = ..., lost: bool = ..., damaged: _Optional[int] = ..., awaits: _Optional[int] = ...) -> None: ...

class HeartbeatAnswer(_message.Message):
    __slots__ = ("not_controller", "confirmed", "reason", "wanted", "applied")
    NOT_CONTROLLER_FIELD_NUMBER: _ClassVar[int]
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    WANTED_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    not_controller: bool
    confirmed: bool
    reason: str
    wanted: _containers.RepeatedCompositeFieldContainer[ReplicaId]
    applied: int
    def __init__(self, not_controller: bool = ..., confirmed: bool = ..., reason: _Optional[str] = ..., wanted: _Optional[_Iterable[_Union[ReplicaId, _Mapping]]] = ..., applied: _Optional[int] = ...) -> None: ...

class ForceLeaders(_message.Message):
    __slots__ = ("partitions",)
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[ReplicaId]
    def __init__(self, partitions: _Optional[_Iterable[_Union[ReplicaId, _Mapping]]] = ...) -> None: ...

class CoordinatorReport(_message.Message):
    __slots__ = ("group_id", "consumer_id", "coordinator", "epoch")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    COORDINATOR_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    group_id: str
    consumer_id: str
    coordinator: str
    epoch: int
    def __init__(self, group_id: _Optional[str] = ..., consumer_id: _Optional[str] = ..., coordinator: _Optional[str] = ..., epoch: _Optional[int] = ...) -> None: ...

class AwaitPartitions(_message.Message):
    __slots__ = ("stream_id", "partitions", "applied")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    stream_id: bytes
    partitions: _containers.RepeatedScalarFieldContainer[int]
    applied: int
    def __init__(self, stream_id: _Optional[bytes] = ..., partitions: _Optional[_Iterable[int]] = ..., applied: _Optional[int] = ...) -> None: ...

class PurgeQuestion(_message.Message):
    __slots__ = ("stream_id", "partitions", "limits", "by_time", "applied")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    BY_TIME_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    stream_id: bytes
    partitions: _containers.RepeatedScalarFieldContainer[int]
    limits: _containers.RepeatedScalarFieldContainer[int]
    by_time: bool
    applied: int
    def __init__(self, stream_id: _Optional[bytes] = ..., partitions: _Optional[_Iterable[int]] = ..., limits: _Optional[_Iterable[int]] = ..., by_time: bool = ..., applied: _Optional[int] = ...) -> None: ...

class PurgePosition(_message.Message):
    __slots__ = ("partition", "first", "before", "leader_epoch", "error")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    partition: int
    first: int
    before: int
    leader_epoch: int
    error: str
    def __init__(self, partition: _Optional[int] = ..., first: _Optional[int] = ..., before: _Optional[int] = ..., leader_epoch: _Optional[int] = ..., error: _Optional[str] = ...) -> None: ...

class PurgeAnswer(_message.Message):
    __slots__ = ("partitions",)
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[PurgePosition]
    def __init__(self, partitions: _Optional[_Iterable[_Union[PurgePosition, _Mapping]]] = ...) -> None: ...

class ErasureQuestion(_message.Message):
    __slots__ = ("stream_id", "partition", "offsets", "applied", "wait", "key", "skips_keys")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    WAIT_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    SKIPS_KEYS_FIELD_NUMBER: _ClassVar[int]
    stream_id: bytes
    partition: int
    offsets: _containers.RepeatedScalarFieldContainer[int]
    applied: int
    wait: float
    key: bytes
    skips_keys: bool
    def __init__(self, stream_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., offsets: _Optional[_Iterable[int]] = ..., applied: _Optional[int] = ..., wait: _Optional[float] = ..., key: _Optional[bytes] = ..., skips_keys: bool = ...) -> None: ...

class KeyOffsets(_message.Message):
    __slots__ = ("offsets", "hindrance", "set_aside", "removed_end", "time")
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    HINDRANCE_FIELD_NUMBER: _ClassVar[int]
    SET_ASIDE_FIELD_NUMBER: _ClassVar[int]
    REMOVED_END_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    offsets: _containers.RepeatedScalarFieldContainer[int]
    hindrance: str
    set_aside: str
    removed_end: int
    time: int
    def __init__(self, offsets: _Optional[_Iterable[int]] = ..., hindrance: _Optional[str] = ..., set_aside: _Optional[str] = ..., removed_end: _Optional[int] = ..., time: _Optional[int] = ...) -> None: ...

class ErasureAnswer(_message.Message):
    __slots__ = ("erased", "hindrance", "confirmed")
    ERASED_FIELD_NUMBER: _ClassVar[int]
    HINDRANCE_FIELD_NUMBER: _ClassVar[int]
    CONFIRMED_FIELD_NUMBER: _ClassVar[int]
    erased: bool
    hindrance: str
    confirmed: int
    def __init__(self, erased: bool = ..., hindrance: _Optional[str] = ..., confirmed: _Optional[int] = ...) -> None: ...

class ErasureCount(_message.Message):
    __slots__ = ("leads", "count", "purged", "skips")
    LEADS_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    PURGED_FIELD_NUMBER: _ClassVar[int]
    SKIPS_FIELD_NUMBER: _ClassVar[int]
    leads: bool
    count: int
    purged: int
    skips: _containers.RepeatedCompositeFieldContainer[SkippedMessage]
    def __init__(self, leads: bool = ..., count: _Optional[int] = ..., purged: _Optional[int] = ..., skips: _Optional[_Iterable[_Union[SkippedMessage, _Mapping]]] = ...) -> None: ...

class ExplainQuestion(_message.Message):
    __slots__ = ("stream_id", "partition", "offset")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    stream_id: bytes
    partition: int
    offset: int
    def __init__(self, stream_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class ErasurePlan(_message.Message):
    __slots__ = ("leads", "leader_epoch", "high_watermark", "empty", "refusal", "ids", "keys", "inherited")
    LEADS_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    EMPTY_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    INHERITED_FIELD_NUMBER: _ClassVar[int]
    leads: bool
    leader_epoch: int
    high_watermark: int
    empty: _containers.RepeatedScalarFieldContainer[int]
    refusal: str
    ids: _containers.RepeatedScalarFieldContainer[bytes]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    inherited: bytes
    def __init__(self, leads: bool = ..., leader_epoch: _Optional[int] = ..., high_watermark: _Optional[int] = ..., empty: _Optional[_Iterable[int]] = ..., refusal: _Optional[str] = ..., ids: _Optional[_Iterable[bytes]] = ..., keys: _Optional[_Iterable[bytes]] = ..., inherited: _Optional[bytes] = ...) -> None: ...

class KeyCheckQuestion(_message.Message):
    __slots__ = ("stream_id", "partitions", "applied")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    stream_id: bytes
    partitions: _containers.RepeatedCompositeFieldContainer[KeyCheck]
    applied: int
    def __init__(self, stream_id: _Optional[bytes] = ..., partitions: _Optional[_Iterable[_Union[KeyCheck, _Mapping]]] = ..., applied: _Optional[int] = ...) -> None: ...

class KeyCheck(_message.Message):
    __slots__ = ("partition", "offset", "complete", "problem")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    partition: int
    offset: int
    complete: bool
    problem: str
    def __init__(self, partition: _Optional[int] = ..., offset: _Optional[int] = ..., complete: bool = ..., problem: _Optional[str] = ...) -> None: ...

class KeyCheckAnswer(_message.Message):
    __slots__ = ("partitions",)
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[KeyCheck]
    def __init__(self, partitions: _Optional[_Iterable[_Union[KeyCheck, _Mapping]]] = ...) -> None: ...

class PartitionsMoving(_message.Message):
    __slots__ = ("partitions", "applied", "move")
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    MOVE_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[ReplicaId]
    applied: int
    move: int
    def __init__(self, partitions: _Optional[_Iterable[_Union[ReplicaId, _Mapping]]] = ..., applied: _Optional[int] = ..., move: _Optional[int] = ...) -> None: ...

class PartitionsLeft(_message.Message):
    __slots__ = ("partitions",)
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[PartitionLeft]
    def __init__(self, partitions: _Optional[_Iterable[_Union[PartitionLeft, _Mapping]]] = ...) -> None: ...

class PartitionLeft(_message.Message):
    __slots__ = ("partition", "group", "messages", "later", "nats_cluster", "overflowed", "interrupted", "unreported_gap", "next_offset", "unordered")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    LATER_FIELD_NUMBER: _ClassVar[int]
    NATS_CLUSTER_FIELD_NUMBER: _ClassVar[int]
    OVERFLOWED_FIELD_NUMBER: _ClassVar[int]
    INTERRUPTED_FIELD_NUMBER: _ClassVar[int]
    UNREPORTED_GAP_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    UNORDERED_FIELD_NUMBER: _ClassVar[int]
    partition: ReplicaId
    group: str
    messages: bytes
    later: bool
    nats_cluster: str
    overflowed: bool
    interrupted: bool
    unreported_gap: NatsGap
    next_offset: int
    unordered: bool
    def __init__(self, partition: _Optional[_Union[ReplicaId, _Mapping]] = ..., group: _Optional[str] = ..., messages: _Optional[bytes] = ..., later: bool = ..., nats_cluster: _Optional[str] = ..., overflowed: bool = ..., interrupted: bool = ..., unreported_gap: _Optional[_Union[NatsGap, _Mapping]] = ..., next_offset: _Optional[int] = ..., unordered: bool = ...) -> None: ...

class NatsGap(_message.Message):
    __slots__ = ("since_ns", "until_ns", "reason")
    SINCE_NS_FIELD_NUMBER: _ClassVar[int]
    UNTIL_NS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    since_ns: int
    until_ns: int
    reason: str
    def __init__(self, since_ns: _Optional[int] = ..., until_ns: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class NatsGaps(_message.Message):
    __slots__ = ("reported", "unreported", "skips")
    REPORTED_FIELD_NUMBER: _ClassVar[int]
    UNREPORTED_FIELD_NUMBER: _ClassVar[int]
    SKIPS_FIELD_NUMBER: _ClassVar[int]
    reported: NatsGap
    unreported: NatsGap
    skips: int
    def __init__(self, reported: _Optional[_Union[NatsGap, _Mapping]] = ..., unreported: _Optional[_Union[NatsGap, _Mapping]] = ..., skips: _Optional[int] = ...) -> None: ...

class RecordGaps(_message.Message):
    __slots__ = ("changes",)
    class Change(_message.Message):
        __slots__ = ("partition", "gaps")
        PARTITION_FIELD_NUMBER: _ClassVar[int]
        GAPS_FIELD_NUMBER: _ClassVar[int]
        partition: ReplicaId
        gaps: NatsGaps
        def __init__(self, partition: _Optional[_Union[ReplicaId, _Mapping]] = ..., gaps: _Optional[_Union[NatsGaps, _Mapping]] = ...) -> None: ...
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[RecordGaps.Change]
    def __init__(self, changes: _Optional[_Iterable[_Union[RecordGaps.Change, _Mapping]]] = ...) -> None: ...

class ReadRange(_message.Message):
    __slots__ = ("partition", "first", "next", "skip", "epochs", "same_epochs_only", "unclean_epoch", "max_bytes")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    SKIP_FIELD_NUMBER: _ClassVar[int]
    EPOCHS_FIELD_NUMBER: _ClassVar[int]
    SAME_EPOCHS_ONLY_FIELD_NUMBER: _ClassVar[int]
    UNCLEAN_EPOCH_FIELD_NUMBER: _ClassVar[int]
    MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    partition: ReplicaId
    first: int
    next: int
    skip: int
    epochs: _containers.RepeatedCompositeFieldContainer[EpochEnd]
    same_epochs_only: bool
    unclean_epoch: int
    max_bytes: int
    def __init__(self, partition: _Optional[_Union[ReplicaId, _Mapping]] = ..., first: _Optional[int] = ..., next: _Optional[int] = ..., skip: _Optional[int] = ..., epochs: _Optional[_Iterable[_Union[EpochEnd, _Mapping]]] = ..., same_epochs_only: bool = ..., unclean_epoch: _Optional[int] = ..., max_bytes: _Optional[int] = ...) -> None: ...

class EpochEnd(_message.Message):
    __slots__ = ("epoch", "end")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    end: int
    def __init__(self, epoch: _Optional[int] = ..., end: _Optional[int] = ...) -> None: ...

class RangeAnswer(_message.Message):
    __slots__ = ("refusal", "pieces", "size", "log_start")
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    PIECES_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    LOG_START_FIELD_NUMBER: _ClassVar[int]
    refusal: str
    pieces: _containers.RepeatedCompositeFieldContainer[RangePiece]
    size: int
    log_start: int
    def __init__(self, refusal: _Optional[str] = ..., pieces: _Optional[_Iterable[_Union[RangePiece, _Mapping]]] = ..., size: _Optional[int] = ..., log_start: _Optional[int] = ...) -> None: ...

class RangePiece(_message.Message):
    __slots__ = ("first", "next", "batches", "damaged")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    DAMAGED_FIELD_NUMBER: _ClassVar[int]
    first: int
    next: int
    batches: bytes
    damaged: bool
    def __init__(self, first: _Optional[int] = ..., next: _Optional[int] = ..., batches: _Optional[bytes] = ..., damaged: bool = ...) -> None: ...

class VerifyRange(_message.Message):
    __slots__ = ("range", "offered_by", "applied")
    RANGE_FIELD_NUMBER: _ClassVar[int]
    OFFERED_BY_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    range: ReadRange
    offered_by: str
    applied: int
    def __init__(self, range: _Optional[_Union[ReadRange, _Mapping]] = ..., offered_by: _Optional[str] = ..., applied: _Optional[int] = ...) -> None: ...

class VerifiedRange(_message.Message):
    __slots__ = ("refusal", "next", "damaged", "shared_end", "log_start")
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    DAMAGED_FIELD_NUMBER: _ClassVar[int]
    SHARED_END_FIELD_NUMBER: _ClassVar[int]
    LOG_START_FIELD_NUMBER: _ClassVar[int]
    refusal: str
    next: int
    damaged: _containers.RepeatedCompositeFieldContainer[RangePiece]
    shared_end: int
    log_start: int
    def __init__(self, refusal: _Optional[str] = ..., next: _Optional[int] = ..., damaged: _Optional[_Iterable[_Union[RangePiece, _Mapping]]] = ..., shared_end: _Optional[int] = ..., log_start: _Optional[int] = ...) -> None: ...

class DeparturesQuestion(_message.Message):
    __slots__ = ("applied",)
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    applied: int
    def __init__(self, applied: _Optional[int] = ...) -> None: ...

class DeparturesAnswer(_message.Message):
    __slots__ = ("finished",)
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    finished: bool
    def __init__(self, finished: bool = ...) -> None: ...

class CompareRange(_message.Message):
    __slots__ = ("partition", "leader_epoch", "first", "next", "digest")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    partition: ReplicaId
    leader_epoch: int
    first: int
    next: int
    digest: int
    def __init__(self, partition: _Optional[_Union[ReplicaId, _Mapping]] = ..., leader_epoch: _Optional[int] = ..., first: _Optional[int] = ..., next: _Optional[int] = ..., digest: _Optional[int] = ...) -> None: ...

class ComparedRange(_message.Message):
    __slots__ = ("refusal", "equal", "digests", "next")
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    EQUAL_FIELD_NUMBER: _ClassVar[int]
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    refusal: str
    equal: bool
    digests: bytes
    next: int
    def __init__(self, refusal: _Optional[str] = ..., equal: bool = ..., digests: _Optional[bytes] = ..., next: _Optional[int] = ...) -> None: ...

class CurrentValuesQuestion(_message.Message):
    __slots__ = ("partition", "first", "next", "erasures", "now_ns", "part", "parts")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    ERASURES_FIELD_NUMBER: _ClassVar[int]
    NOW_NS_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    partition: ReplicaId
    first: int
    next: int
    erasures: int
    now_ns: int
    part: int
    parts: int
    def __init__(self, partition: _Optional[_Union[ReplicaId, _Mapping]] = ..., first: _Optional[int] = ..., next: _Optional[int] = ..., erasures: _Optional[int] = ..., now_ns: _Optional[int] = ..., part: _Optional[int] = ..., parts: _Optional[int] = ...) -> None: ...

class CurrentValuesAnswer(_message.Message):
    __slots__ = ("is_valid", "count", "digest", "offsets")
    IS_VALID_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    is_valid: bool
    count: int
    digest: int
    offsets: bytes
    def __init__(self, is_valid: bool = ..., count: _Optional[int] = ..., digest: _Optional[int] = ..., offsets: _Optional[bytes] = ...) -> None: ...

class CompactionQuestion(_message.Message):
    __slots__ = ("partition", "wanted")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    WANTED_FIELD_NUMBER: _ClassVar[int]
    partition: ReplicaId
    wanted: int
    def __init__(self, partition: _Optional[_Union[ReplicaId, _Mapping]] = ..., wanted: _Optional[int] = ...) -> None: ...

class CompactionAnswer(_message.Message):
    __slots__ = ("clean", "now_ns")
    CLEAN_FIELD_NUMBER: _ClassVar[int]
    NOW_NS_FIELD_NUMBER: _ClassVar[int]
    clean: int
    now_ns: int
    def __init__(self, clean: _Optional[int] = ..., now_ns: _Optional[int] = ...) -> None: ...

class PeerIdentity(_message.Message):
    __slots__ = ("server_id", "node_id", "cluster_id", "incarnation", "led", "feature_level")
    SERVER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    LED_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    server_id: str
    node_id: int
    cluster_id: bytes
    incarnation: bytes
    led: bool
    feature_level: int
    def __init__(self, server_id: _Optional[str] = ..., node_id: _Optional[int] = ..., cluster_id: _Optional[bytes] = ..., incarnation: _Optional[bytes] = ..., led: bool = ..., feature_level: _Optional[int] = ...) -> None: ...

class PeerHello(_message.Message):
    __slots__ = ("version", "own", "wanted", "nonce", "window", "level", "asker", "revision", "known_revision")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    OWN_FIELD_NUMBER: _ClassVar[int]
    WANTED_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    WINDOW_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    ASKER_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    KNOWN_REVISION_FIELD_NUMBER: _ClassVar[int]
    version: int
    own: PeerIdentity
    wanted: str
    nonce: bytes
    window: int
    level: int
    asker: str
    revision: int
    known_revision: int
    def __init__(self, version: _Optional[int] = ..., own: _Optional[_Union[PeerIdentity, _Mapping]] = ..., wanted: _Optional[str] = ..., nonce: _Optional[bytes] = ..., window: _Optional[int] = ..., level: _Optional[int] = ..., asker: _Optional[str] = ..., revision: _Optional[int] = ..., known_revision: _Optional[int] = ...) -> None: ...

class PeerChallenge(_message.Message):
    __slots__ = ("version", "own", "nonce", "level", "revision", "known_revision")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    OWN_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    KNOWN_REVISION_FIELD_NUMBER: _ClassVar[int]
    version: int
    own: PeerIdentity
    nonce: bytes
    level: int
    revision: int
    known_revision: int
    def __init__(self, version: _Optional[int] = ..., own: _Optional[_Union[PeerIdentity, _Mapping]] = ..., nonce: _Optional[bytes] = ..., level: _Optional[int] = ..., revision: _Optional[int] = ..., known_revision: _Optional[int] = ...) -> None: ...

class NewRevision(_message.Message):
    __slots__ = ("server_id", "revision")
    SERVER_ID_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    server_id: str
    revision: int
    def __init__(self, server_id: _Optional[str] = ..., revision: _Optional[int] = ...) -> None: ...

class PeerProof(_message.Message):
    __slots__ = ("proof", "new_proof", "settings")
    class SettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    PROOF_FIELD_NUMBER: _ClassVar[int]
    NEW_PROOF_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    proof: bytes
    new_proof: bytes
    settings: _containers.ScalarMap[str, str]
    def __init__(self, proof: _Optional[bytes] = ..., new_proof: _Optional[bytes] = ..., settings: _Optional[_Mapping[str, str]] = ...) -> None: ...

class ReachedServers(_message.Message):
    __slots__ = ("servers",)
    SERVERS_FIELD_NUMBER: _ClassVar[int]
    servers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, servers: _Optional[_Iterable[str]] = ...) -> None: ...

class RelayedRequest(_message.Message):
    __slots__ = ("server", "name", "payload")
    SERVER_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    server: str
    name: str
    payload: bytes
    def __init__(self, server: _Optional[str] = ..., name: _Optional[str] = ..., payload: _Optional[bytes] = ...) -> None: ...

class RelayedResponse(_message.Message):
    __slots__ = ("payload", "unreachable", "declined", "lost")
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    DECLINED_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    payload: bytes
    unreachable: str
    declined: str
    lost: str
    def __init__(self, payload: _Optional[bytes] = ..., unreachable: _Optional[str] = ..., declined: _Optional[str] = ..., lost: _Optional[str] = ...) -> None: ...

class ProducerQuestion(_message.Message):
    __slots__ = ("stream_id", "count", "producer", "partitions")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    PRODUCER_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    stream_id: bytes
    count: int
    producer: int
    partitions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, stream_id: _Optional[bytes] = ..., count: _Optional[int] = ..., producer: _Optional[int] = ..., partitions: _Optional[_Iterable[int]] = ...) -> None: ...

class ProducerAnswer(_message.Message):
    __slots__ = ("positions", "problem")
    class Position(_message.Message):
        __slots__ = ("count", "partition", "next_number")
        COUNT_FIELD_NUMBER: _ClassVar[int]
        PARTITION_FIELD_NUMBER: _ClassVar[int]
        NEXT_NUMBER_FIELD_NUMBER: _ClassVar[int]
        count: int
        partition: int
        next_number: int
        def __init__(self, count: _Optional[int] = ..., partition: _Optional[int] = ..., next_number: _Optional[int] = ...) -> None: ...
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    positions: _containers.RepeatedCompositeFieldContainer[ProducerAnswer.Position]
    problem: str
    def __init__(self, positions: _Optional[_Iterable[_Union[ProducerAnswer.Position, _Mapping]]] = ..., problem: _Optional[str] = ...) -> None: ...

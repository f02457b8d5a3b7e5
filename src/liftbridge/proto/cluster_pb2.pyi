from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class BrokerState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    FENCED: _ClassVar[BrokerState]
    ACTIVE: _ClassVar[BrokerState]
    DRAINING: _ClassVar[BrokerState]
    REMOVING: _ClassVar[BrokerState]
FENCED: BrokerState
ACTIVE: BrokerState
DRAINING: BrokerState
REMOVING: BrokerState

class Grant(_message.Message):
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

class TokenInfo(_message.Message):
    __slots__ = ("client", "id", "is_password", "expires", "servers", "is_admin")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    IS_PASSWORD_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_FIELD_NUMBER: _ClassVar[int]
    SERVERS_FIELD_NUMBER: _ClassVar[int]
    IS_ADMIN_FIELD_NUMBER: _ClassVar[int]
    client: str
    id: str
    is_password: bool
    expires: int
    servers: _containers.RepeatedScalarFieldContainer[str]
    is_admin: bool
    def __init__(self, client: _Optional[str] = ..., id: _Optional[str] = ..., is_password: bool = ..., expires: _Optional[int] = ..., servers: _Optional[_Iterable[str]] = ..., is_admin: bool = ...) -> None: ...

class ListAccessRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListAccessResponse(_message.Message):
    __slots__ = ("grants", "tokens", "warnings")
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    grants: _containers.RepeatedCompositeFieldContainer[Grant]
    tokens: _containers.RepeatedCompositeFieldContainer[TokenInfo]
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., tokens: _Optional[_Iterable[_Union[TokenInfo, _Mapping]]] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class ChangeGrantsRequest(_message.Message):
    __slots__ = ("add", "remove", "dry_run")
    ADD_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    add: _containers.RepeatedCompositeFieldContainer[Grant]
    remove: _containers.RepeatedCompositeFieldContainer[Grant]
    dry_run: bool
    def __init__(self, add: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., remove: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., dry_run: bool = ...) -> None: ...

class ChangeGrantsResponse(_message.Message):
    __slots__ = ("added", "removed", "warnings")
    ADDED_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    added: int
    removed: int
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, added: _Optional[int] = ..., removed: _Optional[int] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class CreateTokenRequest(_message.Message):
    __slots__ = ("client", "hash", "expires")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_FIELD_NUMBER: _ClassVar[int]
    client: str
    hash: str
    expires: int
    def __init__(self, client: _Optional[str] = ..., hash: _Optional[str] = ..., expires: _Optional[int] = ...) -> None: ...

class CreateTokenResponse(_message.Message):
    __slots__ = ("warnings",)
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class RevokeTokensRequest(_message.Message):
    __slots__ = ("client", "id", "successor", "grace_seconds")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    SUCCESSOR_FIELD_NUMBER: _ClassVar[int]
    GRACE_SECONDS_FIELD_NUMBER: _ClassVar[int]
    client: str
    id: str
    successor: str
    grace_seconds: int
    def __init__(self, client: _Optional[str] = ..., id: _Optional[str] = ..., successor: _Optional[str] = ..., grace_seconds: _Optional[int] = ...) -> None: ...

class RevokeTokensResponse(_message.Message):
    __slots__ = ("ids", "warnings", "granted_admin")
    IDS_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    GRANTED_ADMIN_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[str]
    warnings: _containers.RepeatedScalarFieldContainer[str]
    granted_admin: bool
    def __init__(self, ids: _Optional[_Iterable[str]] = ..., warnings: _Optional[_Iterable[str]] = ..., granted_admin: bool = ...) -> None: ...

class StoredToken(_message.Message):
    __slots__ = ("line", "of_file")
    LINE_FIELD_NUMBER: _ClassVar[int]
    OF_FILE_FIELD_NUMBER: _ClassVar[int]
    line: str
    of_file: bool
    def __init__(self, line: _Optional[str] = ..., of_file: bool = ...) -> None: ...

class StoredAccess(_message.Message):
    __slots__ = ("grants", "tokens")
    GRANTS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    grants: _containers.RepeatedCompositeFieldContainer[Grant]
    tokens: _containers.RepeatedCompositeFieldContainer[StoredToken]
    def __init__(self, grants: _Optional[_Iterable[_Union[Grant, _Mapping]]] = ..., tokens: _Optional[_Iterable[_Union[StoredToken, _Mapping]]] = ...) -> None: ...

class ExportAccessRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ExportAccessResponse(_message.Message):
    __slots__ = ("access", "warnings")
    ACCESS_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    access: StoredAccess
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, access: _Optional[_Union[StoredAccess, _Mapping]] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class RestoreAccessRequest(_message.Message):
    __slots__ = ("access",)
    ACCESS_FIELD_NUMBER: _ClassVar[int]
    access: StoredAccess
    def __init__(self, access: _Optional[_Union[StoredAccess, _Mapping]] = ...) -> None: ...

class RestoreAccessResponse(_message.Message):
    __slots__ = ("warnings",)
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class StatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Problem(_message.Message):
    __slots__ = ("cause", "reason", "advice", "stores", "reads", "since", "broker", "peer")
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    ADVICE_FIELD_NUMBER: _ClassVar[int]
    STORES_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    BROKER_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    cause: str
    reason: str
    advice: str
    stores: bool
    reads: bool
    since: int
    broker: str
    peer: str
    def __init__(self, cause: _Optional[str] = ..., reason: _Optional[str] = ..., advice: _Optional[str] = ..., stores: bool = ..., reads: bool = ..., since: _Optional[int] = ..., broker: _Optional[str] = ..., peer: _Optional[str] = ...) -> None: ...

class BrokerStatus(_message.Message):
    __slots__ = ("id", "addresses", "rack", "state", "epoch", "replicas", "leaders", "votes", "controller", "feature_level", "hindrance", "problems", "stored_bytes", "checked_bytes", "version", "notices", "machine", "disk", "impairment", "quotas")
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    RACK_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    LEADERS_FIELD_NUMBER: _ClassVar[int]
    VOTES_FIELD_NUMBER: _ClassVar[int]
    CONTROLLER_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    HINDRANCE_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    STORED_BYTES_FIELD_NUMBER: _ClassVar[int]
    CHECKED_BYTES_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    NOTICES_FIELD_NUMBER: _ClassVar[int]
    MACHINE_FIELD_NUMBER: _ClassVar[int]
    DISK_FIELD_NUMBER: _ClassVar[int]
    IMPAIRMENT_FIELD_NUMBER: _ClassVar[int]
    QUOTAS_FIELD_NUMBER: _ClassVar[int]
    id: str
    addresses: _containers.RepeatedScalarFieldContainer[str]
    rack: str
    state: BrokerState
    epoch: int
    replicas: int
    leaders: int
    votes: bool
    controller: bool
    feature_level: int
    hindrance: str
    problems: _containers.RepeatedCompositeFieldContainer[Problem]
    stored_bytes: int
    checked_bytes: int
    version: str
    notices: _containers.RepeatedScalarFieldContainer[str]
    machine: str
    disk: DiskSpace
    impairment: str
    quotas: _containers.RepeatedCompositeFieldContainer[ReachedQuota]
    def __init__(self, id: _Optional[str] = ..., addresses: _Optional[_Iterable[str]] = ..., rack: _Optional[str] = ..., state: _Optional[_Union[BrokerState, str]] = ..., epoch: _Optional[int] = ..., replicas: _Optional[int] = ..., leaders: _Optional[int] = ..., votes: bool = ..., controller: bool = ..., feature_level: _Optional[int] = ..., hindrance: _Optional[str] = ..., problems: _Optional[_Iterable[_Union[Problem, _Mapping]]] = ..., stored_bytes: _Optional[int] = ..., checked_bytes: _Optional[int] = ..., version: _Optional[str] = ..., notices: _Optional[_Iterable[str]] = ..., machine: _Optional[str] = ..., disk: _Optional[_Union[DiskSpace, _Mapping]] = ..., impairment: _Optional[str] = ..., quotas: _Optional[_Iterable[_Union[ReachedQuota, _Mapping]]] = ...) -> None: ...

class DiskSpace(_message.Message):
    __slots__ = ("free_bytes", "total_bytes", "min_free_bytes", "trend", "trend_seconds", "seconds_left")
    FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    MIN_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    TREND_FIELD_NUMBER: _ClassVar[int]
    TREND_SECONDS_FIELD_NUMBER: _ClassVar[int]
    SECONDS_LEFT_FIELD_NUMBER: _ClassVar[int]
    free_bytes: int
    total_bytes: int
    min_free_bytes: int
    trend: float
    trend_seconds: int
    seconds_left: int
    def __init__(self, free_bytes: _Optional[int] = ..., total_bytes: _Optional[int] = ..., min_free_bytes: _Optional[int] = ..., trend: _Optional[float] = ..., trend_seconds: _Optional[int] = ..., seconds_left: _Optional[int] = ...) -> None: ...

class ReachedQuota(_message.Message):
    __slots__ = ("quota", "limit", "client", "stream", "from_nats")
    QUOTA_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    FROM_NATS_FIELD_NUMBER: _ClassVar[int]
    quota: str
    limit: int
    client: str
    stream: str
    from_nats: int
    def __init__(self, quota: _Optional[str] = ..., limit: _Optional[int] = ..., client: _Optional[str] = ..., stream: _Optional[str] = ..., from_nats: _Optional[int] = ...) -> None: ...

class PartitionStatus(_message.Message):
    __slots__ = ("stream", "partition", "leader", "replicas", "isr", "eligible", "adding", "removing", "min_isr", "problems")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    ISR_FIELD_NUMBER: _ClassVar[int]
    ELIGIBLE_FIELD_NUMBER: _ClassVar[int]
    ADDING_FIELD_NUMBER: _ClassVar[int]
    REMOVING_FIELD_NUMBER: _ClassVar[int]
    MIN_ISR_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    leader: str
    replicas: _containers.RepeatedScalarFieldContainer[str]
    isr: _containers.RepeatedScalarFieldContainer[str]
    eligible: _containers.RepeatedScalarFieldContainer[str]
    adding: _containers.RepeatedScalarFieldContainer[str]
    removing: _containers.RepeatedScalarFieldContainer[str]
    min_isr: int
    problems: _containers.RepeatedCompositeFieldContainer[Problem]
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., leader: _Optional[str] = ..., replicas: _Optional[_Iterable[str]] = ..., isr: _Optional[_Iterable[str]] = ..., eligible: _Optional[_Iterable[str]] = ..., adding: _Optional[_Iterable[str]] = ..., removing: _Optional[_Iterable[str]] = ..., min_isr: _Optional[int] = ..., problems: _Optional[_Iterable[_Union[Problem, _Mapping]]] = ...) -> None: ...

class PlacementRisk(_message.Message):
    __slots__ = ("cause", "reason", "advice", "partitions")
    class Partition(_message.Message):
        __slots__ = ("stream", "partition")
        STREAM_FIELD_NUMBER: _ClassVar[int]
        PARTITION_FIELD_NUMBER: _ClassVar[int]
        stream: str
        partition: int
        def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ...) -> None: ...
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    ADVICE_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    cause: str
    reason: str
    advice: str
    partitions: _containers.RepeatedCompositeFieldContainer[PlacementRisk.Partition]
    def __init__(self, cause: _Optional[str] = ..., reason: _Optional[str] = ..., advice: _Optional[str] = ..., partitions: _Optional[_Iterable[_Union[PlacementRisk.Partition, _Mapping]]] = ...) -> None: ...

class StatusResponse(_message.Message):
    __slots__ = ("cluster_id", "controller", "brokers", "streams", "partitions", "offline", "under_min_isr", "under_replicated", "moving", "troubled", "feature_level", "rebalancing", "failing", "risks", "stuck_groups", "upgrade", "stores_access")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    CONTROLLER_FIELD_NUMBER: _ClassVar[int]
    BROKERS_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    OFFLINE_FIELD_NUMBER: _ClassVar[int]
    UNDER_MIN_ISR_FIELD_NUMBER: _ClassVar[int]
    UNDER_REPLICATED_FIELD_NUMBER: _ClassVar[int]
    MOVING_FIELD_NUMBER: _ClassVar[int]
    TROUBLED_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    REBALANCING_FIELD_NUMBER: _ClassVar[int]
    FAILING_FIELD_NUMBER: _ClassVar[int]
    RISKS_FIELD_NUMBER: _ClassVar[int]
    STUCK_GROUPS_FIELD_NUMBER: _ClassVar[int]
    UPGRADE_FIELD_NUMBER: _ClassVar[int]
    STORES_ACCESS_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    controller: str
    brokers: _containers.RepeatedCompositeFieldContainer[BrokerStatus]
    streams: int
    partitions: int
    offline: int
    under_min_isr: int
    under_replicated: int
    moving: int
    troubled: _containers.RepeatedCompositeFieldContainer[PartitionStatus]
    feature_level: int
    rebalancing: bool
    failing: int
    risks: _containers.RepeatedCompositeFieldContainer[PlacementRisk]
    stuck_groups: _containers.RepeatedCompositeFieldContainer[StuckGroup]
    upgrade: UpgradeStatus
    stores_access: bool
    def __init__(self, cluster_id: _Optional[str] = ..., controller: _Optional[str] = ..., brokers: _Optional[_Iterable[_Union[BrokerStatus, _Mapping]]] = ..., streams: _Optional[int] = ..., partitions: _Optional[int] = ..., offline: _Optional[int] = ..., under_min_isr: _Optional[int] = ..., under_replicated: _Optional[int] = ..., moving: _Optional[int] = ..., troubled: _Optional[_Iterable[_Union[PartitionStatus, _Mapping]]] = ..., feature_level: _Optional[int] = ..., rebalancing: bool = ..., failing: _Optional[int] = ..., risks: _Optional[_Iterable[_Union[PlacementRisk, _Mapping]]] = ..., stuck_groups: _Optional[_Iterable[_Union[StuckGroup, _Mapping]]] = ..., upgrade: _Optional[_Union[UpgradeStatus, _Mapping]] = ..., stores_access: bool = ...) -> None: ...

class UpgradeStatus(_message.Message):
    __slots__ = ("finished", "feature_level", "rollback_version", "outdated", "held", "finish_time", "disabled")
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    ROLLBACK_VERSION_FIELD_NUMBER: _ClassVar[int]
    OUTDATED_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    FINISH_TIME_FIELD_NUMBER: _ClassVar[int]
    DISABLED_FIELD_NUMBER: _ClassVar[int]
    finished: bool
    feature_level: int
    rollback_version: str
    outdated: _containers.RepeatedScalarFieldContainer[str]
    held: bool
    finish_time: int
    disabled: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, finished: bool = ..., feature_level: _Optional[int] = ..., rollback_version: _Optional[str] = ..., outdated: _Optional[_Iterable[str]] = ..., held: bool = ..., finish_time: _Optional[int] = ..., disabled: _Optional[_Iterable[str]] = ...) -> None: ...

class FinishUpgradeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class FinishUpgradeResponse(_message.Message):
    __slots__ = ("upgrade",)
    UPGRADE_FIELD_NUMBER: _ClassVar[int]
    upgrade: UpgradeStatus
    def __init__(self, upgrade: _Optional[_Union[UpgradeStatus, _Mapping]] = ...) -> None: ...

class HoldUpgradeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class HoldUpgradeResponse(_message.Message):
    __slots__ = ("upgrade",)
    UPGRADE_FIELD_NUMBER: _ClassVar[int]
    upgrade: UpgradeStatus
    def __init__(self, upgrade: _Optional[_Union[UpgradeStatus, _Mapping]] = ...) -> None: ...

class DrainBrokerRequest(_message.Message):
    __slots__ = ("broker", "end")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    broker: str
    end: bool
    def __init__(self, broker: _Optional[str] = ..., end: bool = ...) -> None: ...

class DrainBrokerResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RemoveBrokerRequest(_message.Message):
    __slots__ = ("broker", "end", "accept_loss")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_LOSS_FIELD_NUMBER: _ClassVar[int]
    broker: str
    end: bool
    accept_loss: bool
    def __init__(self, broker: _Optional[str] = ..., end: bool = ..., accept_loss: bool = ...) -> None: ...

class RemoveBrokerResponse(_message.Message):
    __slots__ = ("given_up",)
    GIVEN_UP_FIELD_NUMBER: _ClassVar[int]
    given_up: _containers.RepeatedCompositeFieldContainer[ElectedLeader]
    def __init__(self, given_up: _Optional[_Iterable[_Union[ElectedLeader, _Mapping]]] = ...) -> None: ...

class Move(_message.Message):
    __slots__ = ("stream", "partition", "replicas", "before")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    replicas: _containers.RepeatedScalarFieldContainer[str]
    before: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., replicas: _Optional[_Iterable[str]] = ..., before: _Optional[_Iterable[str]] = ...) -> None: ...

class RebalanceRequest(_message.Message):
    __slots__ = ("dry_run", "end")
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    dry_run: bool
    end: bool
    def __init__(self, dry_run: bool = ..., end: bool = ...) -> None: ...

class RebalanceResponse(_message.Message):
    __slots__ = ("moves",)
    MOVES_FIELD_NUMBER: _ClassVar[int]
    moves: _containers.RepeatedCompositeFieldContainer[Move]
    def __init__(self, moves: _Optional[_Iterable[_Union[Move, _Mapping]]] = ...) -> None: ...

class ElectLeadersRequest(_message.Message):
    __slots__ = ("stream", "partitions", "leader", "unclean")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    UNCLEAN_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partitions: _containers.RepeatedScalarFieldContainer[int]
    leader: str
    unclean: bool
    def __init__(self, stream: _Optional[str] = ..., partitions: _Optional[_Iterable[int]] = ..., leader: _Optional[str] = ..., unclean: bool = ...) -> None: ...

class ElectedLeader(_message.Message):
    __slots__ = ("stream", "partition", "leader", "refusal")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    leader: str
    refusal: str
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., leader: _Optional[str] = ..., refusal: _Optional[str] = ...) -> None: ...

class ElectLeadersResponse(_message.Message):
    __slots__ = ("partitions",)
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[ElectedLeader]
    def __init__(self, partitions: _Optional[_Iterable[_Union[ElectedLeader, _Mapping]]] = ...) -> None: ...

class ReassignPartitionsRequest(_message.Message):
    __slots__ = ("moves", "stream", "replication_factor")
    MOVES_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    moves: _containers.RepeatedCompositeFieldContainer[Move]
    stream: str
    replication_factor: int
    def __init__(self, moves: _Optional[_Iterable[_Union[Move, _Mapping]]] = ..., stream: _Optional[str] = ..., replication_factor: _Optional[int] = ...) -> None: ...

class ReassignPartitionsResponse(_message.Message):
    __slots__ = ("moves",)
    MOVES_FIELD_NUMBER: _ClassVar[int]
    moves: _containers.RepeatedCompositeFieldContainer[Move]
    def __init__(self, moves: _Optional[_Iterable[_Union[Move, _Mapping]]] = ...) -> None: ...

class AddPartitionsRequest(_message.Message):
    __slots__ = ("stream", "partitions")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partitions: int
    def __init__(self, stream: _Optional[str] = ..., partitions: _Optional[int] = ...) -> None: ...

class AddPartitionsResponse(_message.Message):
    __slots__ = ("warnings",)
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class CheckAccessRequest(_message.Message):
    __slots__ = ("client", "action", "stream", "group", "subject")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    client: str
    action: str
    stream: str
    group: str
    subject: str
    def __init__(self, client: _Optional[str] = ..., action: _Optional[str] = ..., stream: _Optional[str] = ..., group: _Optional[str] = ..., subject: _Optional[str] = ...) -> None: ...

class AccessDecision(_message.Message):
    __slots__ = ("rpc", "allowed", "reason")
    RPC_FIELD_NUMBER: _ClassVar[int]
    ALLOWED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    rpc: str
    allowed: bool
    reason: str
    def __init__(self, rpc: _Optional[str] = ..., allowed: bool = ..., reason: _Optional[str] = ...) -> None: ...

class CheckAccessResponse(_message.Message):
    __slots__ = ("decisions",)
    DECISIONS_FIELD_NUMBER: _ClassVar[int]
    decisions: _containers.RepeatedCompositeFieldContainer[AccessDecision]
    def __init__(self, decisions: _Optional[_Iterable[_Union[AccessDecision, _Mapping]]] = ...) -> None: ...

class DescribeStreamsRequest(_message.Message):
    __slots__ = ("streams", "omit_oldest_time")
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    OMIT_OLDEST_TIME_FIELD_NUMBER: _ClassVar[int]
    streams: _containers.RepeatedScalarFieldContainer[str]
    omit_oldest_time: bool
    def __init__(self, streams: _Optional[_Iterable[str]] = ..., omit_oldest_time: bool = ...) -> None: ...

class PartitionProblem(_message.Message):
    __slots__ = ("stream", "partition", "problem")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    problem: Problem
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., problem: _Optional[_Union[Problem, _Mapping]] = ...) -> None: ...

class StreamDescription(_message.Message):
    __slots__ = ("stream", "partitions", "first", "next", "high_watermark", "received", "stream_id", "bytes", "oldest_time", "newest_time", "messages_in", "bytes_in", "messages_out", "bytes_out", "settings", "mirror_lag", "mirror_time", "mirror_state_time", "erasures", "messages", "messages_exact")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    HIGH_WATERMARK_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    OLDEST_TIME_FIELD_NUMBER: _ClassVar[int]
    NEWEST_TIME_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_IN_FIELD_NUMBER: _ClassVar[int]
    BYTES_IN_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_OUT_FIELD_NUMBER: _ClassVar[int]
    BYTES_OUT_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    MIRROR_LAG_FIELD_NUMBER: _ClassVar[int]
    MIRROR_TIME_FIELD_NUMBER: _ClassVar[int]
    MIRROR_STATE_TIME_FIELD_NUMBER: _ClassVar[int]
    ERASURES_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_EXACT_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partitions: _containers.RepeatedScalarFieldContainer[int]
    first: _containers.RepeatedScalarFieldContainer[int]
    next: _containers.RepeatedScalarFieldContainer[int]
    high_watermark: _containers.RepeatedScalarFieldContainer[int]
    received: _containers.RepeatedScalarFieldContainer[int]
    stream_id: str
    bytes: _containers.RepeatedScalarFieldContainer[int]
    oldest_time: _containers.RepeatedScalarFieldContainer[int]
    newest_time: _containers.RepeatedScalarFieldContainer[int]
    messages_in: _containers.RepeatedScalarFieldContainer[float]
    bytes_in: _containers.RepeatedScalarFieldContainer[float]
    messages_out: _containers.RepeatedScalarFieldContainer[float]
    bytes_out: _containers.RepeatedScalarFieldContainer[float]
    settings: StreamSettings
    mirror_lag: _containers.RepeatedScalarFieldContainer[int]
    mirror_time: _containers.RepeatedScalarFieldContainer[int]
    mirror_state_time: _containers.RepeatedScalarFieldContainer[int]
    erasures: _containers.RepeatedScalarFieldContainer[int]
    messages: _containers.RepeatedScalarFieldContainer[int]
    messages_exact: _containers.RepeatedScalarFieldContainer[bool]
    def __init__(self, stream: _Optional[str] = ..., partitions: _Optional[_Iterable[int]] = ..., first: _Optional[_Iterable[int]] = ..., next: _Optional[_Iterable[int]] = ..., high_watermark: _Optional[_Iterable[int]] = ..., received: _Optional[_Iterable[int]] = ..., stream_id: _Optional[str] = ..., bytes: _Optional[_Iterable[int]] = ..., oldest_time: _Optional[_Iterable[int]] = ..., newest_time: _Optional[_Iterable[int]] = ..., messages_in: _Optional[_Iterable[float]] = ..., bytes_in: _Optional[_Iterable[float]] = ..., messages_out: _Optional[_Iterable[float]] = ..., bytes_out: _Optional[_Iterable[float]] = ..., settings: _Optional[_Union[StreamSettings, _Mapping]] = ..., mirror_lag: _Optional[_Iterable[int]] = ..., mirror_time: _Optional[_Iterable[int]] = ..., mirror_state_time: _Optional[_Iterable[int]] = ..., erasures: _Optional[_Iterable[int]] = ..., messages: _Optional[_Iterable[int]] = ..., messages_exact: _Optional[_Iterable[bool]] = ...) -> None: ...

class FetchInventoryRequest(_message.Message):
    __slots__ = ("stream", "partitions")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partitions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, stream: _Optional[str] = ..., partitions: _Optional[_Iterable[int]] = ...) -> None: ...

class FetchInventoryResponse(_message.Message):
    __slots__ = ("partitions",)
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[PartitionInventory]
    def __init__(self, partitions: _Optional[_Iterable[_Union[PartitionInventory, _Mapping]]] = ...) -> None: ...

class PartitionInventory(_message.Message):
    __slots__ = ("partition", "committed", "next", "is_mirror", "missing", "marks", "replaced")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    IS_MIRROR_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    MARKS_FIELD_NUMBER: _ClassVar[int]
    REPLACED_FIELD_NUMBER: _ClassVar[int]
    partition: int
    committed: int
    next: int
    is_mirror: bool
    missing: _containers.RepeatedCompositeFieldContainer[MissingOffsets]
    marks: _containers.RepeatedCompositeFieldContainer[TimeMark]
    replaced: _containers.RepeatedCompositeFieldContainer[ReplacedMessages]
    def __init__(self, partition: _Optional[int] = ..., committed: _Optional[int] = ..., next: _Optional[int] = ..., is_mirror: bool = ..., missing: _Optional[_Iterable[_Union[MissingOffsets, _Mapping]]] = ..., marks: _Optional[_Iterable[_Union[TimeMark, _Mapping]]] = ..., replaced: _Optional[_Iterable[_Union[ReplacedMessages, _Mapping]]] = ...) -> None: ...

class MissingOffsets(_message.Message):
    __slots__ = ("cause", "first", "next")
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    cause: str
    first: int
    next: int
    def __init__(self, cause: _Optional[str] = ..., first: _Optional[int] = ..., next: _Optional[int] = ...) -> None: ...

class TimeMark(_message.Message):
    __slots__ = ("offset", "time")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    offset: int
    time: int
    def __init__(self, offset: _Optional[int] = ..., time: _Optional[int] = ...) -> None: ...

class ReplacedMessages(_message.Message):
    __slots__ = ("cause", "after", "before")
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    cause: str
    after: int
    before: int
    def __init__(self, cause: _Optional[str] = ..., after: _Optional[int] = ..., before: _Optional[int] = ...) -> None: ...

class StreamSettings(_message.Message):
    __slots__ = ("retention_max_bytes", "retention_max_messages", "retention_max_age", "cleaner_interval", "segment_max_bytes", "segment_max_age", "compact_enabled", "compact_tombstones", "compact_max_goroutines", "auto_pause_time", "auto_pause_disable_if_subscribers", "min_isr", "optimistic_concurrency_control", "dedup_window", "nats_acks", "nats_plain", "nats_copies", "nats_zero_suffix", "keyed", "key_from_subject", "encryption", "compression", "sync_policy", "durability", "own")
    RETENTION_MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    RETENTION_MAX_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    RETENTION_MAX_AGE_FIELD_NUMBER: _ClassVar[int]
    CLEANER_INTERVAL_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    SEGMENT_MAX_AGE_FIELD_NUMBER: _ClassVar[int]
    COMPACT_ENABLED_FIELD_NUMBER: _ClassVar[int]
    COMPACT_TOMBSTONES_FIELD_NUMBER: _ClassVar[int]
    COMPACT_MAX_GOROUTINES_FIELD_NUMBER: _ClassVar[int]
    AUTO_PAUSE_TIME_FIELD_NUMBER: _ClassVar[int]
    AUTO_PAUSE_DISABLE_IF_SUBSCRIBERS_FIELD_NUMBER: _ClassVar[int]
    MIN_ISR_FIELD_NUMBER: _ClassVar[int]
    OPTIMISTIC_CONCURRENCY_CONTROL_FIELD_NUMBER: _ClassVar[int]
    DEDUP_WINDOW_FIELD_NUMBER: _ClassVar[int]
    NATS_ACKS_FIELD_NUMBER: _ClassVar[int]
    NATS_PLAIN_FIELD_NUMBER: _ClassVar[int]
    NATS_COPIES_FIELD_NUMBER: _ClassVar[int]
    NATS_ZERO_SUFFIX_FIELD_NUMBER: _ClassVar[int]
    KEYED_FIELD_NUMBER: _ClassVar[int]
    KEY_FROM_SUBJECT_FIELD_NUMBER: _ClassVar[int]
    ENCRYPTION_FIELD_NUMBER: _ClassVar[int]
    COMPRESSION_FIELD_NUMBER: _ClassVar[int]
    SYNC_POLICY_FIELD_NUMBER: _ClassVar[int]
    DURABILITY_FIELD_NUMBER: _ClassVar[int]
    OWN_FIELD_NUMBER: _ClassVar[int]
    retention_max_bytes: int
    retention_max_messages: int
    retention_max_age: int
    cleaner_interval: int
    segment_max_bytes: int
    segment_max_age: int
    compact_enabled: bool
    compact_tombstones: bool
    compact_max_goroutines: int
    auto_pause_time: int
    auto_pause_disable_if_subscribers: bool
    min_isr: int
    optimistic_concurrency_control: bool
    dedup_window: int
    nats_acks: bool
    nats_plain: bool
    nats_copies: bool
    nats_zero_suffix: bool
    keyed: bool
    key_from_subject: int
    encryption: bool
    compression: str
    sync_policy: str
    durability: str
    own: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, retention_max_bytes: _Optional[int] = ..., retention_max_messages: _Optional[int] = ..., retention_max_age: _Optional[int] = ..., cleaner_interval: _Optional[int] = ..., segment_max_bytes: _Optional[int] = ..., segment_max_age: _Optional[int] = ..., compact_enabled: bool = ..., compact_tombstones: bool = ..., compact_max_goroutines: _Optional[int] = ..., auto_pause_time: _Optional[int] = ..., auto_pause_disable_if_subscribers: bool = ..., min_isr: _Optional[int] = ..., optimistic_concurrency_control: bool = ..., dedup_window: _Optional[int] = ..., nats_acks: bool = ..., nats_plain: bool = ..., nats_copies: bool = ..., nats_zero_suffix: bool = ..., keyed: bool = ..., key_from_subject: _Optional[int] = ..., encryption: bool = ..., compression: _Optional[str] = ..., sync_policy: _Optional[str] = ..., durability: _Optional[str] = ..., own: _Optional[_Iterable[str]] = ...) -> None: ...

class EditStreamRequest(_message.Message):
    __slots__ = ("stream", "settings", "reset", "add_subjects", "remove_subjects")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    RESET_FIELD_NUMBER: _ClassVar[int]
    ADD_SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    REMOVE_SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    stream: str
    settings: StreamSettings
    reset: _containers.RepeatedScalarFieldContainer[str]
    add_subjects: _containers.RepeatedScalarFieldContainer[str]
    remove_subjects: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, stream: _Optional[str] = ..., settings: _Optional[_Union[StreamSettings, _Mapping]] = ..., reset: _Optional[_Iterable[str]] = ..., add_subjects: _Optional[_Iterable[str]] = ..., remove_subjects: _Optional[_Iterable[str]] = ...) -> None: ...

class EditStreamResponse(_message.Message):
    __slots__ = ("settings", "subjects", "warnings", "unchanged")
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    UNCHANGED_FIELD_NUMBER: _ClassVar[int]
    settings: StreamSettings
    subjects: _containers.RepeatedScalarFieldContainer[str]
    warnings: _containers.RepeatedScalarFieldContainer[str]
    unchanged: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, settings: _Optional[_Union[StreamSettings, _Mapping]] = ..., subjects: _Optional[_Iterable[str]] = ..., warnings: _Optional[_Iterable[str]] = ..., unchanged: _Optional[_Iterable[str]] = ...) -> None: ...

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

class EditQueueRequest(_message.Message):
    __slots__ = ("stream", "settings", "reset")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    RESET_FIELD_NUMBER: _ClassVar[int]
    stream: str
    settings: QueueSettings
    reset: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, stream: _Optional[str] = ..., settings: _Optional[_Union[QueueSettings, _Mapping]] = ..., reset: _Optional[_Iterable[str]] = ...) -> None: ...

class EditQueueResponse(_message.Message):
    __slots__ = ("changed",)
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    changed: bool
    def __init__(self, changed: bool = ...) -> None: ...

class FetchDefinitionsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StreamDefinition(_message.Message):
    __slots__ = ("name", "subjects", "group", "partitions", "replication_factor", "in_effect", "stored", "source", "source_stream", "follows_subjects")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    IN_EFFECT_FIELD_NUMBER: _ClassVar[int]
    STORED_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    SOURCE_STREAM_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_SUBJECTS_FIELD_NUMBER: _ClassVar[int]
    name: str
    subjects: _containers.RepeatedScalarFieldContainer[str]
    group: str
    partitions: int
    replication_factor: int
    in_effect: StreamSettings
    stored: StreamSettings
    source: str
    source_stream: str
    follows_subjects: bool
    def __init__(self, name: _Optional[str] = ..., subjects: _Optional[_Iterable[str]] = ..., group: _Optional[str] = ..., partitions: _Optional[int] = ..., replication_factor: _Optional[int] = ..., in_effect: _Optional[_Union[StreamSettings, _Mapping]] = ..., stored: _Optional[_Union[StreamSettings, _Mapping]] = ..., source: _Optional[str] = ..., source_stream: _Optional[str] = ..., follows_subjects: bool = ...) -> None: ...

class QueueDefinition(_message.Message):
    __slots__ = ("stream", "group", "settings")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    stream: str
    group: str
    settings: QueueSettings
    def __init__(self, stream: _Optional[str] = ..., group: _Optional[str] = ..., settings: _Optional[_Union[QueueSettings, _Mapping]] = ...) -> None: ...

class FetchDefinitionsResponse(_message.Message):
    __slots__ = ("streams", "servers", "queues", "can_edit_queues")
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    SERVERS_FIELD_NUMBER: _ClassVar[int]
    QUEUES_FIELD_NUMBER: _ClassVar[int]
    CAN_EDIT_QUEUES_FIELD_NUMBER: _ClassVar[int]
    streams: _containers.RepeatedCompositeFieldContainer[StreamDefinition]
    servers: int
    queues: _containers.RepeatedCompositeFieldContainer[QueueDefinition]
    can_edit_queues: bool
    def __init__(self, streams: _Optional[_Iterable[_Union[StreamDefinition, _Mapping]]] = ..., servers: _Optional[int] = ..., queues: _Optional[_Iterable[_Union[QueueDefinition, _Mapping]]] = ..., can_edit_queues: bool = ...) -> None: ...

class PlanStreamEditRequest(_message.Message):
    __slots__ = ("stream", "settings", "reset")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    RESET_FIELD_NUMBER: _ClassVar[int]
    stream: str
    settings: StreamSettings
    reset: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, stream: _Optional[str] = ..., settings: _Optional[_Union[StreamSettings, _Mapping]] = ..., reset: _Optional[_Iterable[str]] = ...) -> None: ...

class PlannedRemoval(_message.Message):
    __slots__ = ("partition", "first", "removed", "compacted")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    COMPACTED_FIELD_NUMBER: _ClassVar[int]
    partition: int
    first: int
    removed: int
    compacted: int
    def __init__(self, partition: _Optional[int] = ..., first: _Optional[int] = ..., removed: _Optional[int] = ..., compacted: _Optional[int] = ...) -> None: ...

class PlanStreamEditResponse(_message.Message):
    __slots__ = ("partitions", "uncounted", "retention_max_age")
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    UNCOUNTED_FIELD_NUMBER: _ClassVar[int]
    RETENTION_MAX_AGE_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[PlannedRemoval]
    uncounted: _containers.RepeatedScalarFieldContainer[int]
    retention_max_age: int
    def __init__(self, partitions: _Optional[_Iterable[_Union[PlannedRemoval, _Mapping]]] = ..., uncounted: _Optional[_Iterable[int]] = ..., retention_max_age: _Optional[int] = ...) -> None: ...

class PurgeStreamRequest(_message.Message):
    __slots__ = ("stream", "partitions", "before_offset", "before_time", "everything", "before_offsets", "dry_run")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    BEFORE_OFFSET_FIELD_NUMBER: _ClassVar[int]
    BEFORE_TIME_FIELD_NUMBER: _ClassVar[int]
    EVERYTHING_FIELD_NUMBER: _ClassVar[int]
    BEFORE_OFFSETS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partitions: _containers.RepeatedScalarFieldContainer[int]
    before_offset: int
    before_time: int
    everything: bool
    before_offsets: _containers.RepeatedScalarFieldContainer[int]
    dry_run: bool
    def __init__(self, stream: _Optional[str] = ..., partitions: _Optional[_Iterable[int]] = ..., before_offset: _Optional[int] = ..., before_time: _Optional[int] = ..., everything: bool = ..., before_offsets: _Optional[_Iterable[int]] = ..., dry_run: bool = ...) -> None: ...

class PurgedPartition(_message.Message):
    __slots__ = ("partition", "first", "removed")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    partition: int
    first: int
    removed: int
    def __init__(self, partition: _Optional[int] = ..., first: _Optional[int] = ..., removed: _Optional[int] = ...) -> None: ...

class PurgeStreamResponse(_message.Message):
    __slots__ = ("partitions", "warnings")
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[PurgedPartition]
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, partitions: _Optional[_Iterable[_Union[PurgedPartition, _Mapping]]] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class DeleteMessagesRequest(_message.Message):
    __slots__ = ("stream", "partition", "offsets", "key", "stream_id")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    offsets: _containers.RepeatedScalarFieldContainer[int]
    key: bytes
    stream_id: str
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., offsets: _Optional[_Iterable[int]] = ..., key: _Optional[bytes] = ..., stream_id: _Optional[str] = ...) -> None: ...

class PendingErasure(_message.Message):
    __slots__ = ("broker", "reason", "working", "needs_repeat")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    WORKING_FIELD_NUMBER: _ClassVar[int]
    NEEDS_REPEAT_FIELD_NUMBER: _ClassVar[int]
    broker: str
    reason: str
    working: bool
    needs_repeat: bool
    def __init__(self, broker: _Optional[str] = ..., reason: _Optional[str] = ..., working: bool = ..., needs_repeat: bool = ...) -> None: ...

class ErasedDeadLetters(_message.Message):
    __slots__ = ("stream", "offsets", "older", "problem")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    OLDER_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    stream: str
    offsets: _containers.RepeatedScalarFieldContainer[int]
    older: _containers.RepeatedScalarFieldContainer[int]
    problem: str
    def __init__(self, stream: _Optional[str] = ..., offsets: _Optional[_Iterable[int]] = ..., older: _Optional[_Iterable[int]] = ..., problem: _Optional[str] = ...) -> None: ...

class DeleteMessagesResponse(_message.Message):
    __slots__ = ("stream_id", "partition", "empty", "erased_on", "pending", "offsets", "next_partition", "key_recorded", "dead_letters")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    EMPTY_FIELD_NUMBER: _ClassVar[int]
    ERASED_ON_FIELD_NUMBER: _ClassVar[int]
    PENDING_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PARTITION_FIELD_NUMBER: _ClassVar[int]
    KEY_RECORDED_FIELD_NUMBER: _ClassVar[int]
    DEAD_LETTERS_FIELD_NUMBER: _ClassVar[int]
    stream_id: str
    partition: int
    empty: _containers.RepeatedScalarFieldContainer[int]
    erased_on: _containers.RepeatedScalarFieldContainer[str]
    pending: _containers.RepeatedCompositeFieldContainer[PendingErasure]
    offsets: _containers.RepeatedScalarFieldContainer[int]
    next_partition: int
    key_recorded: bool
    dead_letters: ErasedDeadLetters
    def __init__(self, stream_id: _Optional[str] = ..., partition: _Optional[int] = ..., empty: _Optional[_Iterable[int]] = ..., erased_on: _Optional[_Iterable[str]] = ..., pending: _Optional[_Iterable[_Union[PendingErasure, _Mapping]]] = ..., offsets: _Optional[_Iterable[int]] = ..., next_partition: _Optional[int] = ..., key_recorded: bool = ..., dead_letters: _Optional[_Union[ErasedDeadLetters, _Mapping]] = ...) -> None: ...

class ExplainMessageRequest(_message.Message):
    __slots__ = ("stream", "partition", "offset", "resume")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    RESUME_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    offset: int
    resume: bool
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., resume: bool = ...) -> None: ...

class MessageFacts(_message.Message):
    __slots__ = ("subject", "timestamp", "key_bytes", "value_bytes", "headers", "header_bytes", "leader_epoch", "batch_messages", "batch_bytes", "batch_stored_bytes", "compression", "encrypted")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    KEY_BYTES_FIELD_NUMBER: _ClassVar[int]
    VALUE_BYTES_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    HEADER_BYTES_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    BATCH_MESSAGES_FIELD_NUMBER: _ClassVar[int]
    BATCH_BYTES_FIELD_NUMBER: _ClassVar[int]
    BATCH_STORED_BYTES_FIELD_NUMBER: _ClassVar[int]
    COMPRESSION_FIELD_NUMBER: _ClassVar[int]
    ENCRYPTED_FIELD_NUMBER: _ClassVar[int]
    subject: str
    timestamp: int
    key_bytes: int
    value_bytes: int
    headers: int
    header_bytes: int
    leader_epoch: int
    batch_messages: int
    batch_bytes: int
    batch_stored_bytes: int
    compression: str
    encrypted: bool
    def __init__(self, subject: _Optional[str] = ..., timestamp: _Optional[int] = ..., key_bytes: _Optional[int] = ..., value_bytes: _Optional[int] = ..., headers: _Optional[int] = ..., header_bytes: _Optional[int] = ..., leader_epoch: _Optional[int] = ..., batch_messages: _Optional[int] = ..., batch_bytes: _Optional[int] = ..., batch_stored_bytes: _Optional[int] = ..., compression: _Optional[str] = ..., encrypted: bool = ...) -> None: ...

class MessageCopy(_message.Message):
    __slots__ = ("broker", "leader", "in_sync", "state", "reason", "synced", "synced_time", "file", "position", "next", "digest")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    IN_SYNC_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SYNCED_FIELD_NUMBER: _ClassVar[int]
    SYNCED_TIME_FIELD_NUMBER: _ClassVar[int]
    FILE_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    broker: str
    leader: bool
    in_sync: bool
    state: str
    reason: str
    synced: bool
    synced_time: int
    file: str
    position: int
    next: int
    digest: bytes
    def __init__(self, broker: _Optional[str] = ..., leader: bool = ..., in_sync: bool = ..., state: _Optional[str] = ..., reason: _Optional[str] = ..., synced: bool = ..., synced_time: _Optional[int] = ..., file: _Optional[str] = ..., position: _Optional[int] = ..., next: _Optional[int] = ..., digest: _Optional[bytes] = ...) -> None: ...

class ExplainMessageResponse(_message.Message):
    __slots__ = ("partition", "state", "source", "message", "committed", "committed_time", "replicas")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_TIME_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    partition: int
    state: str
    source: str
    message: MessageFacts
    committed: bool
    committed_time: int
    replicas: _containers.RepeatedCompositeFieldContainer[MessageCopy]
    def __init__(self, partition: _Optional[int] = ..., state: _Optional[str] = ..., source: _Optional[str] = ..., message: _Optional[_Union[MessageFacts, _Mapping]] = ..., committed: bool = ..., committed_time: _Optional[int] = ..., replicas: _Optional[_Iterable[_Union[MessageCopy, _Mapping]]] = ...) -> None: ...

class DescribeStreamsResponse(_message.Message):
    __slots__ = ("streams", "problems", "followed")
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    FOLLOWED_FIELD_NUMBER: _ClassVar[int]
    streams: _containers.RepeatedCompositeFieldContainer[StreamDescription]
    problems: _containers.RepeatedCompositeFieldContainer[PartitionProblem]
    followed: _containers.RepeatedCompositeFieldContainer[StreamDescription]
    def __init__(self, streams: _Optional[_Iterable[_Union[StreamDescription, _Mapping]]] = ..., problems: _Optional[_Iterable[_Union[PartitionProblem, _Mapping]]] = ..., followed: _Optional[_Iterable[_Union[StreamDescription, _Mapping]]] = ...) -> None: ...

class BrokerHealth(_message.Message):
    __slots__ = ("problems", "failing", "partitions", "stored_bytes", "checked_bytes", "version", "notices", "stuck_groups", "disk", "quotas", "durability")
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    FAILING_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    STORED_BYTES_FIELD_NUMBER: _ClassVar[int]
    CHECKED_BYTES_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    NOTICES_FIELD_NUMBER: _ClassVar[int]
    STUCK_GROUPS_FIELD_NUMBER: _ClassVar[int]
    DISK_FIELD_NUMBER: _ClassVar[int]
    QUOTAS_FIELD_NUMBER: _ClassVar[int]
    DURABILITY_FIELD_NUMBER: _ClassVar[int]
    problems: _containers.RepeatedCompositeFieldContainer[Problem]
    failing: int
    partitions: _containers.RepeatedCompositeFieldContainer[PartitionProblem]
    stored_bytes: int
    checked_bytes: int
    version: str
    notices: _containers.RepeatedScalarFieldContainer[str]
    stuck_groups: _containers.RepeatedCompositeFieldContainer[StuckGroup]
    disk: DiskSpace
    quotas: _containers.RepeatedCompositeFieldContainer[ReachedQuota]
    durability: str
    def __init__(self, problems: _Optional[_Iterable[_Union[Problem, _Mapping]]] = ..., failing: _Optional[int] = ..., partitions: _Optional[_Iterable[_Union[PartitionProblem, _Mapping]]] = ..., stored_bytes: _Optional[int] = ..., checked_bytes: _Optional[int] = ..., version: _Optional[str] = ..., notices: _Optional[_Iterable[str]] = ..., stuck_groups: _Optional[_Iterable[_Union[StuckGroup, _Mapping]]] = ..., disk: _Optional[_Union[DiskSpace, _Mapping]] = ..., quotas: _Optional[_Iterable[_Union[ReachedQuota, _Mapping]]] = ..., durability: _Optional[str] = ...) -> None: ...

class DescribeGroupsRequest(_message.Message):
    __slots__ = ("groups",)
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, groups: _Optional[_Iterable[str]] = ...) -> None: ...

class MemberStream(_message.Message):
    __slots__ = ("stream", "partitions")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partitions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, stream: _Optional[str] = ..., partitions: _Optional[_Iterable[int]] = ...) -> None: ...

class GroupMember(_message.Message):
    __slots__ = ("consumer", "streams")
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    consumer: str
    streams: _containers.RepeatedCompositeFieldContainer[MemberStream]
    def __init__(self, consumer: _Optional[str] = ..., streams: _Optional[_Iterable[_Union[MemberStream, _Mapping]]] = ...) -> None: ...

class GroupPosition(_message.Message):
    __slots__ = ("stream", "partition", "position", "end", "lag", "oldest_time", "commit_time", "lost", "skipped", "held")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    LAG_FIELD_NUMBER: _ClassVar[int]
    OLDEST_TIME_FIELD_NUMBER: _ClassVar[int]
    COMMIT_TIME_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    position: int
    end: int
    lag: int
    oldest_time: int
    commit_time: int
    lost: int
    skipped: _containers.RepeatedScalarFieldContainer[int]
    held: HeldBatch
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., position: _Optional[int] = ..., end: _Optional[int] = ..., lag: _Optional[int] = ..., oldest_time: _Optional[int] = ..., commit_time: _Optional[int] = ..., lost: _Optional[int] = ..., skipped: _Optional[_Iterable[int]] = ..., held: _Optional[_Union[HeldBatch, _Mapping]] = ...) -> None: ...

class HeldBatch(_message.Message):
    __slots__ = ("first", "last", "seconds")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    first: int
    last: int
    seconds: float
    def __init__(self, first: _Optional[int] = ..., last: _Optional[int] = ..., seconds: _Optional[float] = ...) -> None: ...

class StuckGroup(_message.Message):
    __slots__ = ("group", "stream", "partition", "consumer", "offset", "seconds")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    group: str
    stream: str
    partition: int
    consumer: str
    offset: int
    seconds: int
    def __init__(self, group: _Optional[str] = ..., stream: _Optional[str] = ..., partition: _Optional[int] = ..., consumer: _Optional[str] = ..., offset: _Optional[int] = ..., seconds: _Optional[int] = ...) -> None: ...

class GroupDescription(_message.Message):
    __slots__ = ("group", "coordinator", "epoch", "members", "positions")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    COORDINATOR_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    group: str
    coordinator: str
    epoch: int
    members: _containers.RepeatedCompositeFieldContainer[GroupMember]
    positions: _containers.RepeatedCompositeFieldContainer[GroupPosition]
    def __init__(self, group: _Optional[str] = ..., coordinator: _Optional[str] = ..., epoch: _Optional[int] = ..., members: _Optional[_Iterable[_Union[GroupMember, _Mapping]]] = ..., positions: _Optional[_Iterable[_Union[GroupPosition, _Mapping]]] = ...) -> None: ...

class DescribeGroupsResponse(_message.Message):
    __slots__ = ("groups", "incomplete", "time")
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedCompositeFieldContainer[GroupDescription]
    incomplete: str
    time: int
    def __init__(self, groups: _Optional[_Iterable[_Union[GroupDescription, _Mapping]]] = ..., incomplete: _Optional[str] = ..., time: _Optional[int] = ...) -> None: ...

class ResetGroupRequest(_message.Message):
    __slots__ = ("group", "stream", "partitions", "earliest", "latest", "offset", "time", "dry_run", "offsets")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    EARLIEST_FIELD_NUMBER: _ClassVar[int]
    LATEST_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    OFFSETS_FIELD_NUMBER: _ClassVar[int]
    group: str
    stream: str
    partitions: _containers.RepeatedScalarFieldContainer[int]
    earliest: bool
    latest: bool
    offset: int
    time: int
    dry_run: bool
    offsets: _containers.RepeatedCompositeFieldContainer[ResetOffset]
    def __init__(self, group: _Optional[str] = ..., stream: _Optional[str] = ..., partitions: _Optional[_Iterable[int]] = ..., earliest: bool = ..., latest: bool = ..., offset: _Optional[int] = ..., time: _Optional[int] = ..., dry_run: bool = ..., offsets: _Optional[_Iterable[_Union[ResetOffset, _Mapping]]] = ...) -> None: ...

class ResetOffset(_message.Message):
    __slots__ = ("stream", "partition", "offset")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    offset: int
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class ResetPosition(_message.Message):
    __slots__ = ("stream", "partition", "before", "after")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    before: int
    after: int
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., before: _Optional[int] = ..., after: _Optional[int] = ...) -> None: ...

class ResetGroupResponse(_message.Message):
    __slots__ = ("positions",)
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    positions: _containers.RepeatedCompositeFieldContainer[ResetPosition]
    def __init__(self, positions: _Optional[_Iterable[_Union[ResetPosition, _Mapping]]] = ...) -> None: ...

class DeleteGroupRequest(_message.Message):
    __slots__ = ("group",)
    GROUP_FIELD_NUMBER: _ClassVar[int]
    group: str
    def __init__(self, group: _Optional[str] = ...) -> None: ...

class DeleteGroupResponse(_message.Message):
    __slots__ = ("positions",)
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    positions: int
    def __init__(self, positions: _Optional[int] = ...) -> None: ...

class DeleteGroupStreamRequest(_message.Message):
    __slots__ = ("group", "stream")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    group: str
    stream: str
    def __init__(self, group: _Optional[str] = ..., stream: _Optional[str] = ...) -> None: ...

class DeleteGroupStreamResponse(_message.Message):
    __slots__ = ("positions",)
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    positions: int
    def __init__(self, positions: _Optional[int] = ...) -> None: ...

class SkipMessageRequest(_message.Message):
    __slots__ = ("group", "stream", "partition", "offset")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    group: str
    stream: str
    partition: int
    offset: int
    def __init__(self, group: _Optional[str] = ..., stream: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class SkipMessageResponse(_message.Message):
    __slots__ = ("stream", "partition", "offset", "consumer", "warnings")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    offset: int
    consumer: str
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., consumer: _Optional[str] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class DescribeReadersRequest(_message.Message):
    __slots__ = ("stream", "partitions", "positions_only")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_ONLY_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partitions: _containers.RepeatedScalarFieldContainer[int]
    positions_only: bool
    def __init__(self, stream: _Optional[str] = ..., partitions: _Optional[_Iterable[int]] = ..., positions_only: bool = ...) -> None: ...

class CursorDescription(_message.Message):
    __slots__ = ("cursor", "positions")
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    cursor: str
    positions: _containers.RepeatedCompositeFieldContainer[GroupPosition]
    def __init__(self, cursor: _Optional[str] = ..., positions: _Optional[_Iterable[_Union[GroupPosition, _Mapping]]] = ...) -> None: ...

class SubscriptionDescription(_message.Message):
    __slots__ = ("broker", "partition", "address", "client", "agent", "group", "consumer", "since", "next", "lag", "reverse", "filtered")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    AGENT_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    LAG_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    FILTERED_FIELD_NUMBER: _ClassVar[int]
    broker: str
    partition: int
    address: str
    client: str
    agent: str
    group: str
    consumer: str
    since: int
    next: int
    lag: int
    reverse: bool
    filtered: bool
    def __init__(self, broker: _Optional[str] = ..., partition: _Optional[int] = ..., address: _Optional[str] = ..., client: _Optional[str] = ..., agent: _Optional[str] = ..., group: _Optional[str] = ..., consumer: _Optional[str] = ..., since: _Optional[int] = ..., next: _Optional[int] = ..., lag: _Optional[int] = ..., reverse: bool = ..., filtered: bool = ...) -> None: ...

class QueueReader(_message.Message):
    __slots__ = ("group", "partition", "lag", "workers")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LAG_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    group: str
    partition: int
    lag: int
    workers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, group: _Optional[str] = ..., partition: _Optional[int] = ..., lag: _Optional[int] = ..., workers: _Optional[_Iterable[str]] = ...) -> None: ...

class PublisherDescription(_message.Message):
    __slots__ = ("broker", "address", "client", "agent", "since", "messages", "messages_per_second", "bytes_per_second")
    BROKER_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    AGENT_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    broker: str
    address: str
    client: str
    agent: str
    since: int
    messages: int
    messages_per_second: float
    bytes_per_second: float
    def __init__(self, broker: _Optional[str] = ..., address: _Optional[str] = ..., client: _Optional[str] = ..., agent: _Optional[str] = ..., since: _Optional[int] = ..., messages: _Optional[int] = ..., messages_per_second: _Optional[float] = ..., bytes_per_second: _Optional[float] = ...) -> None: ...

class MessageSources(_message.Message):
    __slots__ = ("grpc", "nats", "other_streams")
    GRPC_FIELD_NUMBER: _ClassVar[int]
    NATS_FIELD_NUMBER: _ClassVar[int]
    OTHER_STREAMS_FIELD_NUMBER: _ClassVar[int]
    grpc: float
    nats: float
    other_streams: float
    def __init__(self, grpc: _Optional[float] = ..., nats: _Optional[float] = ..., other_streams: _Optional[float] = ...) -> None: ...

class StreamPublishers(_message.Message):
    __slots__ = ("publishers", "sources", "incomplete")
    PUBLISHERS_FIELD_NUMBER: _ClassVar[int]
    SOURCES_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    publishers: _containers.RepeatedCompositeFieldContainer[PublisherDescription]
    sources: MessageSources
    incomplete: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, publishers: _Optional[_Iterable[_Union[PublisherDescription, _Mapping]]] = ..., sources: _Optional[_Union[MessageSources, _Mapping]] = ..., incomplete: _Optional[_Iterable[str]] = ...) -> None: ...

class DescribeReadersResponse(_message.Message):
    __slots__ = ("groups", "cursors", "subscriptions", "incomplete", "queues", "publishers")
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    CURSORS_FIELD_NUMBER: _ClassVar[int]
    SUBSCRIPTIONS_FIELD_NUMBER: _ClassVar[int]
    INCOMPLETE_FIELD_NUMBER: _ClassVar[int]
    QUEUES_FIELD_NUMBER: _ClassVar[int]
    PUBLISHERS_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedCompositeFieldContainer[GroupDescription]
    cursors: _containers.RepeatedCompositeFieldContainer[CursorDescription]
    subscriptions: _containers.RepeatedCompositeFieldContainer[SubscriptionDescription]
    incomplete: _containers.RepeatedScalarFieldContainer[str]
    queues: _containers.RepeatedCompositeFieldContainer[QueueReader]
    publishers: StreamPublishers
    def __init__(self, groups: _Optional[_Iterable[_Union[GroupDescription, _Mapping]]] = ..., cursors: _Optional[_Iterable[_Union[CursorDescription, _Mapping]]] = ..., subscriptions: _Optional[_Iterable[_Union[SubscriptionDescription, _Mapping]]] = ..., incomplete: _Optional[_Iterable[str]] = ..., queues: _Optional[_Iterable[_Union[QueueReader, _Mapping]]] = ..., publishers: _Optional[_Union[StreamPublishers, _Mapping]] = ...) -> None: ...

class ExportStreamRequest(_message.Message):
    __slots__ = ("stream", "after", "partial", "all_state", "ordered_queues", "known_pieces")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    PARTIAL_FIELD_NUMBER: _ClassVar[int]
    ALL_STATE_FIELD_NUMBER: _ClassVar[int]
    ORDERED_QUEUES_FIELD_NUMBER: _ClassVar[int]
    KNOWN_PIECES_FIELD_NUMBER: _ClassVar[int]
    stream: str
    after: bytes
    partial: bool
    all_state: bool
    ordered_queues: bool
    known_pieces: bytes
    def __init__(self, stream: _Optional[str] = ..., after: _Optional[bytes] = ..., partial: bool = ..., all_state: bool = ..., ordered_queues: bool = ..., known_pieces: _Optional[bytes] = ...) -> None: ...

class StreamCursor(_message.Message):
    __slots__ = ("cursor_id", "partition", "offset")
    CURSOR_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    cursor_id: str
    partition: int
    offset: int
    def __init__(self, cursor_id: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class ExportStreamResponse(_message.Message):
    __slots__ = ("definition", "readonly", "cursors", "last", "problem", "description", "state")
    DEFINITION_FIELD_NUMBER: _ClassVar[int]
    READONLY_FIELD_NUMBER: _ClassVar[int]
    CURSORS_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    definition: bytes
    readonly: _containers.RepeatedScalarFieldContainer[int]
    cursors: _containers.RepeatedCompositeFieldContainer[StreamCursor]
    last: bytes
    problem: str
    description: bytes
    state: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, definition: _Optional[bytes] = ..., readonly: _Optional[_Iterable[int]] = ..., cursors: _Optional[_Iterable[_Union[StreamCursor, _Mapping]]] = ..., last: _Optional[bytes] = ..., problem: _Optional[str] = ..., description: _Optional[bytes] = ..., state: _Optional[_Iterable[bytes]] = ...) -> None: ...

class CreateMirrorRequest(_message.Message):
    __slots__ = ("stream", "source", "source_stream", "subject", "replication_factor", "settings", "dry_run")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    SOURCE_STREAM_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    stream: str
    source: str
    source_stream: str
    subject: str
    replication_factor: int
    settings: StreamSettings
    dry_run: bool
    def __init__(self, stream: _Optional[str] = ..., source: _Optional[str] = ..., source_stream: _Optional[str] = ..., subject: _Optional[str] = ..., replication_factor: _Optional[int] = ..., settings: _Optional[_Union[StreamSettings, _Mapping]] = ..., dry_run: bool = ...) -> None: ...

class CreateMirrorResponse(_message.Message):
    __slots__ = ("source", "partitions", "replication_factor", "subject", "warnings", "dry_run")
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    source: str
    partitions: int
    replication_factor: int
    subject: str
    warnings: _containers.RepeatedScalarFieldContainer[str]
    dry_run: bool
    def __init__(self, source: _Optional[str] = ..., partitions: _Optional[int] = ..., replication_factor: _Optional[int] = ..., subject: _Optional[str] = ..., warnings: _Optional[_Iterable[str]] = ..., dry_run: bool = ...) -> None: ...

class PromoteMirrorRequest(_message.Message):
    __slots__ = ("stream", "catch_up_ms")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    CATCH_UP_MS_FIELD_NUMBER: _ClassVar[int]
    stream: str
    catch_up_ms: int
    def __init__(self, stream: _Optional[str] = ..., catch_up_ms: _Optional[int] = ...) -> None: ...

class PromotedPartition(_message.Message):
    __slots__ = ("partition", "last_offset", "missing")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LAST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    partition: int
    last_offset: int
    missing: int
    def __init__(self, partition: _Optional[int] = ..., last_offset: _Optional[int] = ..., missing: _Optional[int] = ...) -> None: ...

class PromoteMirrorResponse(_message.Message):
    __slots__ = ("partitions", "consumer_state_time", "warnings")
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_STATE_TIME_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[PromotedPartition]
    consumer_state_time: int
    warnings: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, partitions: _Optional[_Iterable[_Union[PromotedPartition, _Mapping]]] = ..., consumer_state_time: _Optional[int] = ..., warnings: _Optional[_Iterable[str]] = ...) -> None: ...

class PlanRestoreRequest(_message.Message):
    __slots__ = ("stream", "description", "settings", "has_cursors", "has_queues")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    HAS_CURSORS_FIELD_NUMBER: _ClassVar[int]
    HAS_QUEUES_FIELD_NUMBER: _ClassVar[int]
    stream: str
    description: bytes
    settings: StreamSettings
    has_cursors: bool
    has_queues: bool
    def __init__(self, stream: _Optional[str] = ..., description: _Optional[bytes] = ..., settings: _Optional[_Union[StreamSettings, _Mapping]] = ..., has_cursors: bool = ..., has_queues: bool = ...) -> None: ...

class PlanRestoreResponse(_message.Message):
    __slots__ = ("definition", "replication_factor", "max_request_bytes", "queues_refusal", "takes_ordered_queues", "orders_requests")
    DEFINITION_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    MAX_REQUEST_BYTES_FIELD_NUMBER: _ClassVar[int]
    QUEUES_REFUSAL_FIELD_NUMBER: _ClassVar[int]
    TAKES_ORDERED_QUEUES_FIELD_NUMBER: _ClassVar[int]
    ORDERS_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    definition: bytes
    replication_factor: int
    max_request_bytes: int
    queues_refusal: str
    takes_ordered_queues: bool
    orders_requests: bool
    def __init__(self, definition: _Optional[bytes] = ..., replication_factor: _Optional[int] = ..., max_request_bytes: _Optional[int] = ..., queues_refusal: _Optional[str] = ..., takes_ordered_queues: bool = ..., orders_requests: bool = ...) -> None: ...

class RestoreStateRequest(_message.Message):
    __slots__ = ("stream", "restore_id", "created", "state")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    RESTORE_ID_FIELD_NUMBER: _ClassVar[int]
    CREATED_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    stream: str
    restore_id: bytes
    created: int
    state: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, stream: _Optional[str] = ..., restore_id: _Optional[bytes] = ..., created: _Optional[int] = ..., state: _Optional[_Iterable[bytes]] = ...) -> None: ...

class RestoreStateResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class BeginRestoreRequest(_message.Message):
    __slots__ = ("definition", "restore_id")
    DEFINITION_FIELD_NUMBER: _ClassVar[int]
    RESTORE_ID_FIELD_NUMBER: _ClassVar[int]
    definition: bytes
    restore_id: bytes
    def __init__(self, definition: _Optional[bytes] = ..., restore_id: _Optional[bytes] = ...) -> None: ...

class BeginRestoreResponse(_message.Message):
    __slots__ = ("warnings", "replication_factor")
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    warnings: _containers.RepeatedScalarFieldContainer[str]
    replication_factor: int
    def __init__(self, warnings: _Optional[_Iterable[str]] = ..., replication_factor: _Optional[int] = ...) -> None: ...

class RestoreMessagesRequest(_message.Message):
    __slots__ = ("stream", "partition", "messages", "next_offset", "restore_id", "created", "missing", "emptied", "after")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    RESTORE_ID_FIELD_NUMBER: _ClassVar[int]
    CREATED_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    EMPTIED_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    messages: _containers.RepeatedScalarFieldContainer[bytes]
    next_offset: int
    restore_id: bytes
    created: int
    missing: _containers.RepeatedCompositeFieldContainer[MissingOffsets]
    emptied: int
    after: int
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., messages: _Optional[_Iterable[bytes]] = ..., next_offset: _Optional[int] = ..., restore_id: _Optional[bytes] = ..., created: _Optional[int] = ..., missing: _Optional[_Iterable[_Union[MissingOffsets, _Mapping]]] = ..., emptied: _Optional[int] = ..., after: _Optional[int] = ...) -> None: ...

class RestoreMessagesResponse(_message.Message):
    __slots__ = ("next_offset",)
    NEXT_OFFSET_FIELD_NUMBER: _ClassVar[int]
    next_offset: int
    def __init__(self, next_offset: _Optional[int] = ...) -> None: ...

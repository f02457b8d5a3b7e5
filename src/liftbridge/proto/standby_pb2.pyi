from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Partitions(_message.Message):
    __slots__ = ("partitions", "broker", "nats_server", "streams")
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    BROKER_FIELD_NUMBER: _ClassVar[int]
    NATS_SERVER_FIELD_NUMBER: _ClassVar[int]
    STREAMS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[Partition]
    broker: str
    nats_server: str
    streams: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, partitions: _Optional[_Iterable[_Union[Partition, _Mapping]]] = ..., broker: _Optional[str] = ..., nats_server: _Optional[str] = ..., streams: _Optional[_Iterable[bytes]] = ...) -> None: ...

class Partition(_message.Message):
    __slots__ = ("stream_id", "partition", "leader_epoch", "complete", "end", "alignment_generation", "unneeded")
    STREAM_ID_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LEADER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    ALIGNMENT_GENERATION_FIELD_NUMBER: _ClassVar[int]
    UNNEEDED_FIELD_NUMBER: _ClassVar[int]
    stream_id: bytes
    partition: int
    leader_epoch: int
    complete: bool
    end: int
    alignment_generation: int
    unneeded: bool
    def __init__(self, stream_id: _Optional[bytes] = ..., partition: _Optional[int] = ..., leader_epoch: _Optional[int] = ..., complete: bool = ..., end: _Optional[int] = ..., alignment_generation: _Optional[int] = ..., unneeded: bool = ...) -> None: ...

class Fetch(_message.Message):
    __slots__ = ("partition", "position", "max_bytes", "skips")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    MAX_BYTES_FIELD_NUMBER: _ClassVar[int]
    SKIPS_FIELD_NUMBER: _ClassVar[int]
    partition: Partition
    position: int
    max_bytes: int
    skips: int
    def __init__(self, partition: _Optional[_Union[Partition, _Mapping]] = ..., position: _Optional[int] = ..., max_bytes: _Optional[int] = ..., skips: _Optional[int] = ...) -> None: ...

class Held(_message.Message):
    __slots__ = ("complete", "messages", "position", "more", "nats_server", "later")
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    NATS_SERVER_FIELD_NUMBER: _ClassVar[int]
    LATER_FIELD_NUMBER: _ClassVar[int]
    complete: bool
    messages: bytes
    position: int
    more: bool
    nats_server: str
    later: bool
    def __init__(self, complete: bool = ..., messages: _Optional[bytes] = ..., position: _Optional[int] = ..., more: bool = ..., nats_server: _Optional[str] = ..., later: bool = ...) -> None: ...

from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CursorList(_message.Message):
    __slots__ = ("problem", "cursors", "last")
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    CURSORS_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    problem: str
    cursors: _containers.RepeatedCompositeFieldContainer[ListedCursor]
    last: bytes
    def __init__(self, problem: _Optional[str] = ..., cursors: _Optional[_Iterable[_Union[ListedCursor, _Mapping]]] = ..., last: _Optional[bytes] = ...) -> None: ...

class ListedCursor(_message.Message):
    __slots__ = ("stream", "partition", "cursor_id", "offset", "stored_time")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    CURSOR_ID_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    STORED_TIME_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    cursor_id: str
    offset: int
    stored_time: int
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., cursor_id: _Optional[str] = ..., offset: _Optional[int] = ..., stored_time: _Optional[int] = ...) -> None: ...

class BacklogQuery(_message.Message):
    __slots__ = ("positions",)
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    positions: _containers.RepeatedCompositeFieldContainer[ReaderPosition]
    def __init__(self, positions: _Optional[_Iterable[_Union[ReaderPosition, _Mapping]]] = ...) -> None: ...

class ReaderPosition(_message.Message):
    __slots__ = ("stream", "partition", "offset", "group")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    offset: int
    group: str
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., group: _Optional[str] = ...) -> None: ...

class Backlogs(_message.Message):
    __slots__ = ("backlogs",)
    BACKLOGS_FIELD_NUMBER: _ClassVar[int]
    backlogs: _containers.RepeatedCompositeFieldContainer[Backlog]
    def __init__(self, backlogs: _Optional[_Iterable[_Union[Backlog, _Mapping]]] = ...) -> None: ...

class Backlog(_message.Message):
    __slots__ = ("messages", "oldest_offset", "oldest_time", "lost")
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    OLDEST_OFFSET_FIELD_NUMBER: _ClassVar[int]
    OLDEST_TIME_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    messages: int
    oldest_offset: int
    oldest_time: int
    lost: int
    def __init__(self, messages: _Optional[int] = ..., oldest_offset: _Optional[int] = ..., oldest_time: _Optional[int] = ..., lost: _Optional[int] = ...) -> None: ...

class ForgetLosses(_message.Message):
    __slots__ = ("positions",)
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    positions: _containers.RepeatedCompositeFieldContainer[ReaderPosition]
    def __init__(self, positions: _Optional[_Iterable[_Union[ReaderPosition, _Mapping]]] = ...) -> None: ...

class CursorBatch(_message.Message):
    __slots__ = ("cursor_id", "cursors", "instance", "as_owner", "call_opened")
    CURSOR_ID_FIELD_NUMBER: _ClassVar[int]
    CURSORS_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    AS_OWNER_FIELD_NUMBER: _ClassVar[int]
    CALL_OPENED_FIELD_NUMBER: _ClassVar[int]
    cursor_id: str
    cursors: _containers.RepeatedCompositeFieldContainer[BatchedCursor]
    instance: str
    as_owner: bool
    call_opened: float
    def __init__(self, cursor_id: _Optional[str] = ..., cursors: _Optional[_Iterable[_Union[BatchedCursor, _Mapping]]] = ..., instance: _Optional[str] = ..., as_owner: bool = ..., call_opened: _Optional[float] = ...) -> None: ...

class BatchedCursor(_message.Message):
    __slots__ = ("stream", "partition", "offset", "stream_created")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    STREAM_CREATED_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    offset: int
    stream_created: str
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., stream_created: _Optional[str] = ...) -> None: ...

class CursorResults(_message.Message):
    __slots__ = ("results",)
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[CursorResult]
    def __init__(self, results: _Optional[_Iterable[_Union[CursorResult, _Mapping]]] = ...) -> None: ...

class CursorResult(_message.Message):
    __slots__ = ("stream", "partition", "offset", "code", "reason", "text")
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    stream: str
    partition: int
    offset: int
    code: int
    reason: str
    text: str
    def __init__(self, stream: _Optional[str] = ..., partition: _Optional[int] = ..., offset: _Optional[int] = ..., code: _Optional[int] = ..., reason: _Optional[str] = ..., text: _Optional[str] = ...) -> None: ...

class LeaseRequest(_message.Message):
    __slots__ = ("members",)
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedCompositeFieldContainer[IdleMember]
    def __init__(self, members: _Optional[_Iterable[_Union[IdleMember, _Mapping]]] = ...) -> None: ...

class IdleMember(_message.Message):
    __slots__ = ("group_id", "consumer_id", "instance", "epoch")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_ID_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    group_id: str
    consumer_id: str
    instance: str
    epoch: int
    def __init__(self, group_id: _Optional[str] = ..., consumer_id: _Optional[str] = ..., instance: _Optional[str] = ..., epoch: _Optional[int] = ...) -> None: ...

class LeaseResponse(_message.Message):
    __slots__ = ("renewed", "is_in_doubt")
    RENEWED_FIELD_NUMBER: _ClassVar[int]
    IS_IN_DOUBT_FIELD_NUMBER: _ClassVar[int]
    renewed: _containers.RepeatedScalarFieldContainer[int]
    is_in_doubt: bool
    def __init__(self, renewed: _Optional[_Iterable[int]] = ..., is_in_doubt: bool = ...) -> None: ...

class MemberQuery(_message.Message):
    __slots__ = ("groups", "stream")
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    groups: _containers.RepeatedScalarFieldContainer[str]
    stream: str
    def __init__(self, groups: _Optional[_Iterable[str]] = ..., stream: _Optional[str] = ...) -> None: ...

class MemberProgressList(_message.Message):
    __slots__ = ("partitions",)
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    partitions: _containers.RepeatedCompositeFieldContainer[MemberProgress]
    def __init__(self, partitions: _Optional[_Iterable[_Union[MemberProgress, _Mapping]]] = ...) -> None: ...

class MemberProgress(_message.Message):
    __slots__ = ("group", "consumer", "stream", "partition", "last", "first", "seconds")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    CONSUMER_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    group: str
    consumer: str
    stream: str
    partition: int
    last: int
    first: int
    seconds: float
    def __init__(self, group: _Optional[str] = ..., consumer: _Optional[str] = ..., stream: _Optional[str] = ..., partition: _Optional[int] = ..., last: _Optional[int] = ..., first: _Optional[int] = ..., seconds: _Optional[float] = ...) -> None: ...

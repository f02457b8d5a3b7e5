"""The rights that each role gives, and the rights that each RPC needs.

Invariants:
- An RPC without a row in `NEEDS` is for administrators only.
- A request that names a stream and a group needs one grant that covers both. Two teams can therefore use the
  same name for their queues. If it names only a group, the grant has to cover the streams that it affects:
  those of the member that it names, or those of the whole group (`listings.py`).
- Only administrators can restore or mirror a stream, because these calls bring in messages and subjects that
  no grant describes.

Tests: tests/broker/authz/test_authz_grants.py, tests/system/sdk/test_sdk_roles.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from typing import Any, NamedTuple

from liftbridge.protocol.dead_letters import is_exec_dead_letters
from liftbridge.protocol.grants import CONSUME, EVERYTHING, MANAGE, OBSERVE, PUBLISH, WORK
from liftbridge.protocol.names import BEGUN_CURSORS, DEAD_LETTER_SUFFIX, GROUP_CURSORS


class Group(Enum):
    """What a grant has to say about groups."""

    NAMED = "it covers the group that the request names, if it names one"
    SOME = "it has any group"
    IGNORED = "nothing"


Right = dict[str, Group]
"""The roles that have a right besides admin. A denial suggests the first one that fits the request."""

_LOOK: Right = dict.fromkeys((CONSUME, PUBLISH, WORK, MANAGE, OBSERVE), Group.IGNORED)
_WRITE: Right = {PUBLISH: Group.IGNORED, MANAGE: Group.IGNORED}
_WRITE_DEAD_LETTERS: Right = _WRITE | {CONSUME: Group.SOME}
_CREATE_DEAD_LETTERS: Right = {CONSUME: Group.SOME, MANAGE: Group.IGNORED}
_READ: Right = dict.fromkeys((CONSUME, WORK, MANAGE), Group.IGNORED)
_EXPLAIN: Right = _READ | {OBSERVE: Group.IGNORED}
_USE_GROUP: Right = {CONSUME: Group.NAMED, MANAGE: Group.NAMED}
_TAKE_JOBS: Right = {WORK: Group.NAMED, MANAGE: Group.NAMED}
_REPAIR_QUEUE: Right = {WORK: Group.NAMED, MANAGE: Group.IGNORED}
_SEE_READERS: Right = {OBSERVE: Group.IGNORED, MANAGE: Group.IGNORED}
_SEE_GROUP: Right = _USE_GROUP | {OBSERVE: Group.NAMED}
_SEE_QUEUE: Right = {WORK: Group.NAMED} | _SEE_READERS
_SEE_CLUSTER: Right = {OBSERVE: Group.IGNORED}
_CHANGE: Right = {MANAGE: Group.IGNORED}


class NeededRight(NamedTuple):
    """A right that a request needs. None stands for a name that the request does not give.

    Attributes:
        subject: a NATS subject that the request publishes to, or that `stream` is to record.
        is_numbered: whether the subject is that of a partition, and so follows from another one.
        member: the member of `group` that the request acts for. The right is also needed on its streams.
    """

    right: Right
    stream: str | None = None
    group: str | None = None
    subject: str | None = None
    is_numbered: bool = False
    member: str = ""


Needs = Callable[[Any], Sequence[NeededRight]]


def to_publish(stream: str) -> NeededRight:
    return NeededRight(_WRITE_DEAD_LETTERS if stream.endswith(DEAD_LETTER_SUFFIX) else _WRITE, stream)


def to_record(stream: str, subject: str, *, is_numbered: bool = False) -> NeededRight:
    return NeededRight(_CHANGE, stream, None, subject, is_numbered)


def to_see_stream(stream: str | None) -> NeededRight:
    return NeededRight(_LOOK, stream)


def to_use_group(stream: str, group: str) -> NeededRight:
    return NeededRight(_USE_GROUP, stream, group)


def to_see_group(stream: str | None, group: str | None) -> NeededRight:
    return NeededRight(_SEE_GROUP, stream, group)


def to_see_queue(stream: str | None, group: str | None) -> NeededRight:
    return NeededRight(_SEE_QUEUE, stream, group)


def _always(right: Right, stream: str | None = None) -> Needs:
    needs = (NeededRight(right, stream),)
    return lambda _: needs


def _on_stream(right: Right, field: str = "stream") -> Needs:
    return lambda request: (NeededRight(right, getattr(request, field)),)


def _on_queue(right: Right) -> Needs:
    return lambda request: (NeededRight(right, request.stream, request.group),)


def _in_group(group: str, streams: Iterable[str] = ()) -> list[NeededRight]:
    named: list[str | None] = list(dict.fromkeys(filter(None, streams)))
    return [NeededRight(_USE_GROUP, stream, group) for stream in named or [None]]


def _as_member(request: Any, streams: Iterable[str] = ()) -> list[NeededRight]:
    first, *others = _in_group(request.groupId, streams)
    return [first._replace(member=request.consumerId), *others]


def _subscribe(request: Any) -> Sequence[NeededRight]:
    group = request.consumer.groupId
    return (NeededRight(_USE_GROUP, request.stream, group) if group else NeededRight(_READ, request.stream),)


def _cursor(request: Any) -> Sequence[NeededRight]:
    """A plain cursor counts as a group of its name, so that one team cannot move the cursor of another."""
    name = request.cursorId
    prefix = next(filter(name.startswith, (GROUP_CURSORS, BEGUN_CURSORS)), "")
    return (NeededRight(_USE_GROUP, request.stream, name.removeprefix(prefix)),)


def _recording(stream: str, subjects: Iterable[str]) -> list[NeededRight]:
    recorded = [to_record(stream, subject) for subject in dict.fromkeys(filter(None, subjects))]
    return recorded or [NeededRight(_CHANGE, stream)]


def _create(request: Any) -> Sequence[NeededRight]:
    if is_exec_dead_letters(request.name, request.subject):
        # The server then chooses the subject and the settings (`RecordingPermission.is_only_for_letters`).
        return (NeededRight(_CREATE_DEAD_LETTERS, request.name),)
    return _recording(request.name, (request.subject, *request.moreSubjects))


ADMINISTRATION = _always({})

NEEDS: dict[str, Needs] = {
    "FetchMetadata": _always(_LOOK),
    "FetchPartitionMetadata": _on_stream(_LOOK),
    "DescribeStreams": lambda request: [to_see_stream(each) for each in request.streams or [None]],
    "FetchDefinitions": _always(_LOOK),
    # Publishing
    **dict.fromkeys(
        ("Publish", "PublishAsync", "PublishBatches", "Append"), lambda request: (to_publish(request.stream),)
    ),
    "PublishToSubject": lambda request: (NeededRight(_WRITE, subject=request.subject),),
    # Reading
    **dict.fromkeys(("Subscribe", "SubscribeBatches"), _subscribe),
    **dict.fromkeys(("FetchKey", "FetchInventory"), _on_stream(_READ)),
    "ExplainMessage": lambda request: (NeededRight(_READ if request.resume else _EXPLAIN, request.stream),),
    # Consumer groups
    **dict.fromkeys(("SetCursor", "FetchCursor"), _cursor),
    "Consume": lambda request: _as_member(request.open, request.open.streams),
    "JoinConsumerGroup": lambda request: _as_member(request, request.streams),
    **dict.fromkeys(
        ("LeaveConsumerGroup", "FetchConsumerGroupAssignments", "ReportConsumerGroupCoordinator"),
        _as_member,
    ),
    "DescribeGroups": lambda request: [to_see_group(None, each) for each in request.groups or [None]],
    "ResetGroup": lambda request: _in_group(
        request.group, (request.stream, *(each.stream for each in request.offsets))
    ),
    **dict.fromkeys(
        ("SkipMessage", "DeleteGroupStream"), lambda request: _in_group(request.group, [request.stream])
    ),
    "DeleteGroup": lambda request: _in_group(request.group),
    # Work queues
    "Work": lambda request: _on_queue(_TAKE_JOBS)(request.open),
    "Extend": _on_queue(_TAKE_JOBS),
    "ListQueues": lambda request: (to_see_queue(request.stream or None, None),),
    "DescribeQueues": lambda request: (to_see_queue(request.stream or None, request.group or None),),
    **dict.fromkeys(("ListDeadJobs", "RetryDeadJobs", "RetryJob", "DropJob"), _on_queue(_REPAIR_QUEUE)),
    **dict.fromkeys(("PurgeQueue", "SetQueuePaused", "SeekQueue"), _on_queue(_REPAIR_QUEUE)),
    # Managing streams
    "CreateStream": _create,
    "EditStream": lambda request: _recording(request.stream, request.add_subjects),
    **dict.fromkeys(("DeleteStream", "PauseStream", "SetStreamReadonly"), _on_stream(_CHANGE, "name")),
    **dict.fromkeys(
        ("PlanStreamEdit", "AddPartitions", "PurgeStream", "DeleteMessages", "EditQueue"),
        _on_stream(_CHANGE),
    ),
    # Observing
    "Status": _always(_SEE_CLUSTER, EVERYTHING),
    "DescribeReaders": _on_stream(_SEE_READERS),
    # The state of a stream has the positions of all its readers, and the reasons why jobs have failed.
    "ExportStream": lambda request: [NeededRight(right, request.stream) for right in (_READ, _SEE_READERS)],
    # Administration
    **dict.fromkeys(
        (
            *("DrainBroker", "RemoveBroker", "FinishUpgrade", "HoldUpgrade"),
            *("Rebalance", "ElectLeaders", "ReassignPartitions"),
            *("CreateMirror", "PromoteMirror"),
            *("PlanRestore", "BeginRestore", "RestoreMessages", "RestoreState"),
            *("ListAccess", "ChangeGrants", "CreateToken", "RevokeTokens", "ExportAccess", "RestoreAccess"),
            "CheckAccess",
        ),
        ADMINISTRATION,
    ),
}
"""The rights that a request needs, by the name of its RPC. `listings.py` shortens the responses of requests
that ask for all streams, groups or queues."""

"""The table of all RPCs for clients and operators, with the actions that each one needs in a policy file.

The handler of an RPC is the method of the same name in one of the servicers in `broker/api`. `roles.py` has
the roles of each. Tests compare the table with the `.proto` files, the Python client and
docs/migrating.md. CONTRIBUTING.md lists the steps for adding an RPC.

The actions have the same names as in the original server, so its policies keep their meaning. The RPCs for
operators are new: their actions are generally named after the methods, and their resource is `*` or the
affected stream. With authorization enabled, a method without an entry is denied to everyone, so forgetting
one is safe.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import islice
from operator import attrgetter
from typing import Any

from liftbridge.core.metadata.groups import MAX_MEMBER_STREAMS
from liftbridge.core.metadata.validation import MAX_SUBJECTS
from liftbridge.protocol.names import (
    API_SERVICE,
    BEGUN_CURSORS,
    CLUSTER_SERVICE,
    GROUP_CURSORS,
    QUEUE_SERVICE,
    SUBSCRIBE_METHODS,
)

# Cache the `attrgetter` of each request field, since every call reads such a field.
_reader = lru_cache(attrgetter)


@dataclass(frozen=True)
class RequiredPermission:
    """An action that a call needs permission for, and the resource that the action applies to.

    The resource is the value of the request's `field`, or else the fixed `resource`.

    Attributes:
        any_text: whether the resource can be any text, such as a group or a subject, and not only a stream.
        if_given: whether it is skipped when `field` is empty.
        max_items: if `field` is a list, how many different items the handler accepts. Each is checked.
        only_with: another field of the request. The check is skipped when that field is empty.
        prefixes: if given, the resource is what follows one of them in `field`, and is otherwise empty.
        implied_by: another action on the same resource that is sufficient.
    """

    action: str
    field: str = ""
    resource: str = ""
    any_text: bool = False
    if_given: bool = False
    max_items: int = 0
    only_with: str = ""
    prefixes: tuple[str, ...] = ()
    implied_by: str = ""

    def resources_of(self, message: Any) -> Sequence[str]:
        """Return the resources on which a request needs the action."""
        if self.max_items:
            # The handler rejects a longer list anyway, so there is no need to check the excess.
            return list(islice(dict.fromkeys(_reader(self.field)(message)), self.max_items + 1))
        if self.only_with and not _reader(self.only_with)(message):
            return ()
        resource = self.resource_of(message)
        return (resource,) if resource or not self.if_given else ()

    def resource_of(self, message: Any) -> str:
        value = str(_reader(self.field)(message)) if self.field else self.resource
        if self.prefixes:
            return next(
                (value.removeprefix(prefix) for prefix in self.prefixes if value.startswith(prefix)), ""
            )
        return value


@dataclass(frozen=True)
class RpcAuthorizationRule:
    """The permissions that an RPC needs, and how they are checked.

    Attributes:
        checks: the checks, all of which must pass.
        per_message: whether the publish pipeline checks each message, so that the call itself only needs
            an identified client.
        repeatable: whether clients may retry the call when its response was lost.
        first_message: whether a streaming call is authorized by its first request, with `admit_first`.
    """

    checks: tuple[RequiredPermission, ...]
    per_message: bool = False
    repeatable: bool = True
    first_message: bool = False

    def needs(self, message: Any) -> Sequence[tuple[RequiredPermission, str]]:
        """Return the checks that a request needs, each with its resource."""
        if len(self.checks) == 1:  # fast path, for example for a publish
            (check,) = self.checks
            return ((check, check.resource_of(message)),)
        return [(check, resource) for check in self.checks for resource in check.resources_of(message)]


PUBLISH = "Publish"
PUBLISH_TO_SUBJECT = "PublishToSubject"
CREATE_STREAM = "CreateStream"
CHANGE_ACCESS = "ChangeAccess"
EXPORT_ACCESS = "ExportAccess"
RECORD_SUBJECT = "RecordSubject"
"""The action needed for each NATS subject that a stream records, since the client can then read its messages.
The original server has no such action. `recording.py` checks the subjects that a request only implies."""


def _group(action: str, field: str = "groupId", *, if_given: bool = False) -> RequiredPermission:
    return RequiredPermission(action, field=field, any_text=True, if_given=if_given)


# Every member has this permission, so the policies of members need no further rule for their cursors.
_GROUP_OF_CURSOR = RequiredPermission(
    "JoinConsumerGroup",
    field="cursorId",
    any_text=True,
    if_given=True,
    prefixes=(GROUP_CURSORS, BEGUN_CURSORS),
)

API_RPCS = {
    CREATE_STREAM: RpcAuthorizationRule(
        (
            RequiredPermission(CREATE_STREAM, field="name"),
            RequiredPermission(RECORD_SUBJECT, field="subject", any_text=True, if_given=True),
            RequiredPermission(RECORD_SUBJECT, field="moreSubjects", any_text=True, max_items=MAX_SUBJECTS),
        )
    ),
    "DeleteStream": RpcAuthorizationRule((RequiredPermission("DeleteStream", field="name"),)),
    "PauseStream": RpcAuthorizationRule((RequiredPermission("PauseStream", field="name"),)),
    "SetStreamReadonly": RpcAuthorizationRule((RequiredPermission("SetStreamReadonly", field="name"),)),
    # A group subscription also needs the group's permission, since it can end another member's subscription.
    **dict.fromkeys(
        SUBSCRIBE_METHODS,
        RpcAuthorizationRule(
            (
                RequiredPermission("Subscribe", field="stream"),
                _group("JoinConsumerGroup", "consumer.groupId", if_given=True),
            )
        ),
    ),
    "FetchMetadata": RpcAuthorizationRule((RequiredPermission("FetchMetadata", resource="*"),)),
    "FetchPartitionMetadata": RpcAuthorizationRule(
        (RequiredPermission("FetchPartitionMetadata", field="stream"),)
    ),
    "Publish": RpcAuthorizationRule(
        (RequiredPermission(PUBLISH, field="stream"),), per_message=True, repeatable=False
    ),
    "PublishAsync": RpcAuthorizationRule(
        (RequiredPermission(PUBLISH, field="stream"),), per_message=True, repeatable=False
    ),
    "PublishBatches": RpcAuthorizationRule(
        (RequiredPermission(PUBLISH, field="stream"),), per_message=True, repeatable=False
    ),
    "Append": RpcAuthorizationRule(
        (RequiredPermission(PUBLISH, field="stream"),), per_message=True, repeatable=False
    ),
    "FetchKey": RpcAuthorizationRule((RequiredPermission("Subscribe", field="stream"),)),
    PUBLISH_TO_SUBJECT: RpcAuthorizationRule(
        (RequiredPermission(PUBLISH_TO_SUBJECT, field="subject", any_text=True),), repeatable=False
    ),
    "SetCursor": RpcAuthorizationRule((RequiredPermission("SetCursor", field="stream"), _GROUP_OF_CURSOR)),
    "FetchCursor": RpcAuthorizationRule(
        (RequiredPermission("FetchCursor", field="stream"), _GROUP_OF_CURSOR)
    ),
    "JoinConsumerGroup": RpcAuthorizationRule((_group("JoinConsumerGroup"),)),
    # A member that could not leave would hold its partitions until it expires.
    "LeaveConsumerGroup": RpcAuthorizationRule(
        (replace(_group("LeaveConsumerGroup"), implied_by="JoinConsumerGroup"),)
    ),
    "FetchConsumerGroupAssignments": RpcAuthorizationRule((_group("FetchConsumerGroupAssignments"),)),
    "ReportConsumerGroupCoordinator": RpcAuthorizationRule((_group("ReportConsumerGroupCoordinator"),)),
    # The server makes a member's calls in the client's name.
    "Consume": RpcAuthorizationRule(
        (
            *(
                RequiredPermission(action, field="open.streams", max_items=MAX_MEMBER_STREAMS)
                for action in ("Subscribe", "FetchCursor", "SetCursor")
            ),
            _group("JoinConsumerGroup", "open.groupId"),
            _group("FetchConsumerGroupAssignments", "open.groupId"),
        ),
        first_message=True,
    ),
}
"""The RPCs of `proto.API` by name. Health checks belong to another service, and everybody may call them."""

CLUSTER_RPCS = {
    method: RpcAuthorizationRule((RequiredPermission(method, resource="*"),))
    for method in (
        "Status",
        "DrainBroker",
        "RemoveBroker",
        "FinishUpgrade",
        "HoldUpgrade",
        "Rebalance",
        "ElectLeaders",
        "ReassignPartitions",
        "AddPartitions",
        "CheckAccess",
        "ListAccess",
        EXPORT_ACCESS,
        "DescribeStreams",
        "DescribeGroups",
        "ResetGroup",
        "DeleteGroup",
        "ExportStream",
        "BeginRestore",
        "RestoreMessages",
    )
} | {
    method: RpcAuthorizationRule((RequiredPermission(method, field="stream"),))
    for method in ("PurgeStream", "DescribeReaders", "DeleteMessages", "PromoteMirror")
}
for _method in ("ChangeGrants", "CreateToken", "RevokeTokens", "RestoreAccess"):
    CLUSTER_RPCS[_method] = RpcAuthorizationRule((RequiredPermission(CHANGE_ACCESS, resource="*"),))
# These do a part of what an existing action allows, so the policies of operators cover them.
CLUSTER_RPCS["DeleteGroupStream"] = CLUSTER_RPCS["DeleteGroup"]
CLUSTER_RPCS["SkipMessage"] = CLUSTER_RPCS["ResetGroup"]
CLUSTER_RPCS["PlanStreamEdit"] = RpcAuthorizationRule((RequiredPermission("EditStream", field="stream"),))
CLUSTER_RPCS["EditQueue"] = CLUSTER_RPCS["PlanStreamEdit"]
CLUSTER_RPCS["FetchDefinitions"] = CLUSTER_RPCS["DescribeStreams"]
CLUSTER_RPCS["FetchInventory"] = RpcAuthorizationRule((RequiredPermission("Subscribe", field="stream"),))
CLUSTER_RPCS["ExplainMessage"] = RpcAuthorizationRule(
    (
        RequiredPermission("ExplainMessage", field="stream"),
        RequiredPermission("Subscribe", field="stream", only_with="resume"),
    )
)
# PlanRestore and RestoreState are steps of a restore, so they have no actions of their own.
CLUSTER_RPCS["PlanRestore"] = RpcAuthorizationRule(
    (
        RequiredPermission("BeginRestore", resource="*"),
        RequiredPermission("RestoreMessages", resource="*"),
        RequiredPermission("Subscribe", field="stream"),
        RequiredPermission("SetStreamReadonly", field="stream"),
        RequiredPermission("SetCursor", field="stream", only_with="has_cursors"),
    )
)
CLUSTER_RPCS["RestoreState"] = RpcAuthorizationRule((RequiredPermission("RestoreMessages", resource="*"),))
# Adding subjects to a stream needs the same permissions as creating a stream with those subjects.
CLUSTER_RPCS["EditStream"] = RpcAuthorizationRule(
    (
        RequiredPermission("EditStream", field="stream"),
        RequiredPermission(CREATE_STREAM, field="stream", only_with="add_subjects"),
        RequiredPermission(RECORD_SUBJECT, field="add_subjects", any_text=True, max_items=MAX_SUBJECTS),
    )
)
# A mirror reads its source cluster with the servers' credentials, which may allow more than the client's. The
# client therefore needs a permission for that source.
CLUSTER_RPCS["CreateMirror"] = RpcAuthorizationRule(
    (
        RequiredPermission("CreateMirror", field="source", any_text=True),
        RequiredPermission(CREATE_STREAM, field="stream"),
        RequiredPermission(RECORD_SUBJECT, field="subject", any_text=True, if_given=True),
    )
)


def _worker(prefix: str = "") -> tuple[RequiredPermission, ...]:
    """Return the checks for a queue worker, which are those for a member of a consumer group."""
    stream = f"{prefix}stream"
    group = _group("JoinConsumerGroup", f"{prefix}group")
    return RequiredPermission("Subscribe", field=stream), RequiredPermission("SetCursor", field=stream), group


QUEUE_RPCS = {
    "Work": RpcAuthorizationRule(_worker("open."), first_message=True),
    "Extend": RpcAuthorizationRule(_worker()),
    "ListQueues": RpcAuthorizationRule((RequiredPermission("DescribeQueues", resource="*"),)),
    "DescribeQueues": RpcAuthorizationRule((RequiredPermission("DescribeQueues", resource="*"),)),
    "RetryDeadJobs": RpcAuthorizationRule((RequiredPermission("RetryDeadJobs", field="stream"),)),
    "PurgeQueue": RpcAuthorizationRule((RequiredPermission("PurgeQueue", field="stream"),)),
    # A dead job's failure reason often quotes its payload, so listing needs permission to read the stream.
    "ListDeadJobs": RpcAuthorizationRule((RequiredPermission("Subscribe", field="stream"),)),
    "RetryJob": RpcAuthorizationRule((RequiredPermission("RetryDeadJobs", field="stream"),)),
    "DropJob": RpcAuthorizationRule((RequiredPermission("PurgeQueue", field="stream"),)),
    "SetQueuePaused": RpcAuthorizationRule((RequiredPermission("SetQueuePaused", field="stream"),)),
    "SeekQueue": RpcAuthorizationRule((RequiredPermission("SeekQueue", field="stream"),)),
}

RPCS = {
    service + method: rpc
    for service, rpcs in (
        (API_SERVICE, API_RPCS),
        (CLUSTER_SERVICE, CLUSTER_RPCS),
        (QUEUE_SERVICE, QUEUE_RPCS),
    )
    for method, rpc in rpcs.items()
}

ACTIONS = frozenset(check.action for rpc in RPCS.values() for check in rpc.checks)

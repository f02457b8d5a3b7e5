"""All RPCs for clients and operators: one entry for each, with the rights that a call needs.

The handler is the method of the same name in `broker/api/client_servicer.py` or `cluster_servicer.py`. Tests
compare the table with the `.proto` files, the Python client and docs/operations/security.md. CONTRIBUTING.md
has the steps to add an RPC.

The actions have the names of the original server, so its policies mean the same here. The RPCs for operators
exist only here: their actions have the names of the methods, and the resource is `*`, or the stream that is
edited or purged. A method without an entry is denied to everybody while authorization is on, so a forgotten
one is safe.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice
from operator import attrgetter
from typing import Any

from liftbridge.core.metadata.validation import MAX_SUBJECTS

API = "/proto.API/"
CLUSTER = "/liftbridge.cluster.Cluster/"
QUEUE = "/liftbridge.queue.Queue/"


# Made once for each field, as every call needs it.
_reader = lru_cache(attrgetter)


@dataclass(frozen=True)
class Check:
    """An action that a call needs, on the resource in `field` of its request, or on the fixed `resource`.

    Attributes:
        groups: whether it is checked only with `tls.client.authz.groups.enabled`. The original server does
            not check the RPCs of consumer groups.
        if_given: whether it is needed only by requests that have a value in `field`.
        subjects: whether `field` has a list of NATS subjects, and each needs the action.
        only_with: another field. Only requests that have a value there need the action.
    """

    action: str
    field: str = ""
    resource: str = ""
    groups: bool = False
    if_given: bool = False
    subjects: bool = False
    only_with: str = ""

    def resources_of(self, message: Any) -> Sequence[str]:
        """Return the resources on which a request needs the action."""
        if self.subjects:
            # The handler refuses a request that has more.
            return list(islice(dict.fromkeys(_reader(self.field)(message)), MAX_SUBJECTS + 1))
        if self.only_with and not _reader(self.only_with)(message):
            return ()
        resource = self.resource_of(message)
        return (resource,) if resource or not self.if_given else ()

    def resource_of(self, message: Any) -> str:
        """Return the resource of a request."""
        return str(_reader(self.field)(message)) if self.field else self.resource


@dataclass(frozen=True)
class Rpc:
    """What a method needs, and how it may be called.

    Attributes:
        checks: all have to succeed.
        per_message: whether the publish pipeline checks each message, and the call only needs a known client.
        repeatable: whether clients may send a call again when its answer was lost.
        first_message: whether the first of a stream of requests decides. The handler calls `admit_first`.
    """

    checks: tuple[Check, ...]
    per_message: bool = False
    repeatable: bool = True
    first_message: bool = False

    def needs(self, message: Any) -> Sequence[tuple[Check, str]]:
        """Return the checks that a request needs, each with its resource."""
        if len(self.checks) == 1:  # as for a publish
            (check,) = self.checks
            return ((check, check.resource_of(message)),)
        return [(check, resource) for check in self.checks for resource in check.resources_of(message)]


PUBLISH = "Publish"
PUBLISH_TO_SUBJECT = "PublishToSubject"
CREATE_STREAM = "CreateStream"
RECORD_SUBJECT = "RecordSubject"
"""Needed for each NATS subject that a stream gets, whose messages the client can then read. The original
server has no such action."""


def _group(action: str, field: str = "groupId", *, if_given: bool = False) -> Check:
    return Check(action, field=field, groups=True, if_given=if_given)


API_RPCS = {
    CREATE_STREAM: Rpc(
        (
            Check(CREATE_STREAM, field="name"),
            Check(RECORD_SUBJECT, field="subject", if_given=True),
            Check(RECORD_SUBJECT, field="moreSubjects", subjects=True),
        )
    ),
    "DeleteStream": Rpc((Check("DeleteStream", field="name"),)),
    "PauseStream": Rpc((Check("PauseStream", field="name"),)),
    "SetStreamReadonly": Rpc((Check("SetStreamReadonly", field="name"),)),
    # A subscription of a group can end that of another member.
    "Subscribe": Rpc(
        (
            Check("Subscribe", field="stream"),
            _group("JoinConsumerGroup", "consumer.groupId", if_given=True),
        )
    ),
    "FetchMetadata": Rpc((Check("FetchMetadata", resource="*"),)),
    "FetchPartitionMetadata": Rpc((Check("FetchPartitionMetadata", field="stream"),)),
    "Publish": Rpc((Check(PUBLISH, field="stream"),), per_message=True, repeatable=False),
    "PublishAsync": Rpc((Check(PUBLISH, field="stream"),), per_message=True, repeatable=False),
    PUBLISH_TO_SUBJECT: Rpc((Check(PUBLISH_TO_SUBJECT, field="subject"),), repeatable=False),
    "SetCursor": Rpc((Check("SetCursor", field="stream"),)),
    "FetchCursor": Rpc((Check("FetchCursor", field="stream"),)),
    "JoinConsumerGroup": Rpc((_group("JoinConsumerGroup"),)),
    "LeaveConsumerGroup": Rpc((_group("LeaveConsumerGroup"),)),
    "FetchConsumerGroupAssignments": Rpc((_group("FetchConsumerGroupAssignments"),)),
    "ReportConsumerGroupCoordinator": Rpc((_group("ReportConsumerGroupCoordinator"),)),
}
"""The RPCs of `proto.API` by name. Health checks belong to another service, and everybody may call them."""

CLUSTER_RPCS = {
    method: Rpc((Check(method, resource="*"),))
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
        "DescribeStreams",
        "DescribeGroups",
        "ResetGroup",
        "DeleteGroup",
        "ExportStream",
        "BeginRestore",
        "RestoreMessages",
    )
} | {method: Rpc((Check(method, field="stream"),)) for method in ("PurgeStream",)}
CLUSTER_RPCS["DescribeReaders"] = Rpc((Check("DescribeReaders", field="stream"),))
CLUSTER_RPCS["DeleteMessages"] = Rpc((Check("DeleteMessages", field="stream"),))
CLUSTER_RPCS["ExplainMessage"] = Rpc(
    (Check("ExplainMessage", field="stream"), Check("Subscribe", field="stream", only_with="resume"))
)
# These two need no rights of their own, so a policy that allowed a restore without them still does.
CLUSTER_RPCS["PlanRestore"] = Rpc(
    (
        Check("BeginRestore", resource="*"),
        Check("RestoreMessages", resource="*"),
        Check("Subscribe", field="stream"),
        Check("SetStreamReadonly", field="stream"),
        Check("SetCursor", field="stream", only_with="has_cursors"),
    )
)
CLUSTER_RPCS["RestoreState"] = Rpc((Check("RestoreMessages", resource="*"),))
# New subjects need the rights to create the stream with them, also under a policy without RecordSubject.
CLUSTER_RPCS["EditStream"] = Rpc(
    (
        Check("EditStream", field="stream"),
        Check(CREATE_STREAM, field="stream", only_with="add_subjects"),
        Check(RECORD_SUBJECT, field="add_subjects", subjects=True),
    )
)


def _worker(prefix: str = "") -> tuple[Check, ...]:
    """A worker needs what a member of a consumer group needs."""
    stream = f"{prefix}stream"
    group = _group("JoinConsumerGroup", f"{prefix}group")
    return Check("Subscribe", field=stream), Check("SetCursor", field=stream), group


QUEUE_RPCS = {
    "Work": Rpc(_worker("open."), first_message=True),
    "Extend": Rpc(_worker()),
    "ListQueues": Rpc((Check("DescribeQueues", resource="*"),)),
    "DescribeQueues": Rpc((Check("DescribeQueues", resource="*"),)),
    "RetryDeadJobs": Rpc((Check("RetryDeadJobs", field="stream"),)),
    "PurgeQueue": Rpc((Check("PurgeQueue", field="stream"),)),
    "ListDeadJobs": Rpc((Check("Subscribe", field="stream"),)),  # reasons often quote the job
    "RetryJob": Rpc((Check("RetryDeadJobs", field="stream"),)),
    "DropJob": Rpc((Check("PurgeQueue", field="stream"),)),
    "SetQueuePaused": Rpc((Check("SetQueuePaused", field="stream"),)),
    "SeekQueue": Rpc((Check("SeekQueue", field="stream"),)),
}
# The login of the servers can read streams that the client cannot, so each source needs a right.
CLUSTER_RPCS["CreateMirror"] = Rpc(
    (
        Check("CreateMirror", field="source"),
        Check(CREATE_STREAM, field="stream"),
        Check(RECORD_SUBJECT, field="subject", if_given=True),
    )
)
CLUSTER_RPCS["PromoteMirror"] = Rpc((Check("PromoteMirror", field="stream"),))

RPCS = {
    service + method: rpc
    for service, rpcs in ((API, API_RPCS), (CLUSTER, CLUSTER_RPCS), (QUEUE, QUEUE_RPCS))
    for method, rpc in rpcs.items()
}

ACTIONS = frozenset(check.action for rpc in RPCS.values() for check in rpc.checks)

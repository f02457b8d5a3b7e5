"""The methods of all services, and a request for each.

The RPCs are those of the service descriptors, so a new one needs a row. Tests call them in the order of the
table, whose rows create what later ones need.
"""

from __future__ import annotations

import importlib
import pkgutil
from dataclasses import dataclass
from typing import Any

import grpc
from google.protobuf.message import Message

import liftbridge.proto
from liftbridge.broker.peers.model import PeerLinkKind
from liftbridge.proto import api_pb2 as api
from liftbridge.proto import cluster_pb2 as cluster
from liftbridge.proto import health_pb2 as health
from liftbridge.proto import internal_pb2 as internal
from liftbridge.proto import queue_pb2 as queue
from liftbridge.proto import reflection_pb2 as reflection

OK = grpc.StatusCode.OK
DENIED = grpc.StatusCode.PERMISSION_DENIED
STRANGER = grpc.StatusCode.UNAUTHENTICATED
IMPOSSIBLE = grpc.StatusCode.FAILED_PRECONDITION
INVALID = grpc.StatusCode.INVALID_ARGUMENT
NO_CONNECTION = grpc.StatusCode.UNAVAILABLE

QUEUE = {"stream": "s", "group": "g"}
LIST_SERVICES = reflection.ServerReflectionRequest(list_services="")
CONSUMER = {"groupId": "g", "consumerId": "c"}


@dataclass(frozen=True)
class Row:
    """An RPC.

    Attributes:
        request: one that succeeds for who may do everything, unless `status` says otherwise.
        action, resource: what the audit log tells about it. Without an action, everybody with a name may call
            it, and the log tells nothing.
        reads: whether the client that may only read may call it.
        changes: whether it changes what `state` returns.
        then: a second action that it needs on the resource.
    """

    request: Message
    action: str = ""
    resource: str = "s"
    reads: bool = False
    changes: bool = False
    status: grpc.StatusCode = OK
    then: str = ""


def operators(request: Message, action: str, **more: Any) -> Row:
    return Row(request, action, "*", **more)


def group(request: Message, action: str, **more: Any) -> Row:
    return Row(request, action, "g", **more)


ROWS = {
    "/proto.API/CreateStream": Row(
        api.CreateStreamRequest(name="new", subject="new.in"), "CreateStream", "new", changes=True
    ),
    "/proto.API/SetStreamReadonly": Row(
        api.SetStreamReadonlyRequest(name="new", readonly=True), "SetStreamReadonly", "new", changes=True
    ),
    "/proto.API/PauseStream": Row(api.PauseStreamRequest(name="new"), "PauseStream", "new", changes=True),
    "/proto.API/DeleteStream": Row(api.DeleteStreamRequest(name="new"), "DeleteStream", "new", changes=True),
    "/proto.API/SubscribeBatches": Row(
        api.SubscribeRequest(stream="s", startPosition=api.EARLIEST), "Subscribe", reads=True
    ),
    "/proto.API/Publish": Row(api.PublishRequest(stream="s", value=b"1"), "Publish", changes=True),
    "/proto.API/PublishAsync": Row(api.PublishRequest(stream="s", value=b"2"), "Publish", changes=True),
    "/proto.API/PublishBatches": Row(
        api.PublishBatchRequest(stream="s", messages=[{"value": b"5"}]), "Publish", changes=True
    ),
    "/proto.API/PublishToSubject": Row(
        api.PublishToSubjectRequest(subject="s.in", value=b"3"), "PublishToSubject", "s.in", changes=True
    ),
    "/proto.API/Subscribe": Row(
        api.SubscribeRequest(stream="s", startPosition=api.EARLIEST), "Subscribe", reads=True
    ),
    # The stream is not keyed, which only a client with the permission may learn.
    "/proto.API/Append": Row(
        api.AppendRequest(stream="s", key=b"k", events=[api.Event(value=b"4")]), "Publish", status=INVALID
    ),
    "/proto.API/FetchKey": Row(
        api.FetchKeyRequest(stream="s", key=b"k"), "Subscribe", reads=True, status=INVALID
    ),
    "/proto.API/FetchMetadata": Row(api.FetchMetadataRequest(), "FetchMetadata", "*", reads=True),
    "/proto.API/FetchPartitionMetadata": Row(
        api.FetchPartitionMetadataRequest(stream="s"), "FetchPartitionMetadata", reads=True
    ),
    "/proto.API/SetCursor": Row(
        api.SetCursorRequest(stream="s", cursorId="c", offset=2), "SetCursor", changes=True
    ),
    "/proto.API/FetchCursor": Row(
        api.FetchCursorRequest(stream="s", cursorId="c"), "FetchCursor", reads=True
    ),
    "/proto.API/JoinConsumerGroup": group(
        api.JoinConsumerGroupRequest(**CONSUMER, streams=["s"]), "JoinConsumerGroup", changes=True
    ),
    "/proto.API/FetchConsumerGroupAssignments": group(
        api.FetchConsumerGroupAssignmentsRequest(**CONSUMER), "FetchConsumerGroupAssignments"
    ),
    # The cluster has no other server that could be the coordinator.
    "/proto.API/ReportConsumerGroupCoordinator": group(
        api.ReportConsumerGroupCoordinatorRequest(**CONSUMER, coordinator="one"),
        "ReportConsumerGroupCoordinator",
        status=IMPOSSIBLE,
    ),
    "/proto.API/LeaveConsumerGroup": group(
        api.LeaveConsumerGroupRequest(**CONSUMER), "LeaveConsumerGroup", changes=True
    ),
    "/liftbridge.cluster.Cluster/Status": operators(cluster.StatusRequest(), "Status", reads=True),
    "/liftbridge.cluster.Cluster/DescribeStreams": operators(
        cluster.DescribeStreamsRequest(), "DescribeStreams", reads=True
    ),
    "/liftbridge.cluster.Cluster/ChangeGrants": operators(
        cluster.ChangeGrantsRequest(add=[{"client": "new", "role": "admin"}]), "ChangeAccess", changes=True
    ),
    "/liftbridge.cluster.Cluster/CreateToken": operators(
        cluster.CreateTokenRequest(client="new", hash=f"sha256:{'0' * 64}"), "ChangeAccess", changes=True
    ),
    "/liftbridge.cluster.Cluster/RevokeTokens": operators(
        cluster.RevokeTokensRequest(client="new"), "ChangeAccess", changes=True
    ),
    "/liftbridge.cluster.Cluster/RestoreAccess": operators(
        cluster.RestoreAccessRequest(access={"grants": [{"client": "old", "role": "admin"}]}),
        "ChangeAccess",
        changes=True,
    ),
    "/liftbridge.cluster.Cluster/ListAccess": operators(cluster.ListAccessRequest(), "ListAccess"),
    "/liftbridge.cluster.Cluster/ExportAccess": operators(cluster.ExportAccessRequest(), "ExportAccess"),
    "/liftbridge.cluster.Cluster/CheckAccess": operators(
        cluster.CheckAccessRequest(client="somebody", action="publish", stream="s"), "CheckAccess"
    ),
    "/liftbridge.cluster.Cluster/FetchInventory": Row(
        cluster.FetchInventoryRequest(stream="s"), "Subscribe", reads=True
    ),
    "/liftbridge.cluster.Cluster/DescribeGroups": operators(
        cluster.DescribeGroupsRequest(), "DescribeGroups", reads=True
    ),
    "/liftbridge.cluster.Cluster/ResetGroup": operators(
        cluster.ResetGroupRequest(group="c", stream="s", offset=1, dry_run=True), "ResetGroup"
    ),
    "/liftbridge.cluster.Cluster/SkipMessage": operators(
        cluster.SkipMessageRequest(group="none"), "ResetGroup", status=grpc.StatusCode.NOT_FOUND
    ),
    "/liftbridge.cluster.Cluster/DeleteGroupStream": operators(
        cluster.DeleteGroupStreamRequest(group="none", stream="s"), "DeleteGroup"
    ),
    "/liftbridge.cluster.Cluster/DeleteGroup": operators(
        cluster.DeleteGroupRequest(group="none"), "DeleteGroup"
    ),
    "/liftbridge.cluster.Cluster/DescribeReaders": Row(
        cluster.DescribeReadersRequest(stream="s"), "DescribeReaders", reads=True
    ),
    "/liftbridge.cluster.Cluster/ExportStream": operators(
        cluster.ExportStreamRequest(stream="s"), "ExportStream", reads=True
    ),
    # There is such a stream, and it takes messages.
    "/liftbridge.cluster.Cluster/BeginRestore": operators(
        cluster.BeginRestoreRequest(
            definition=api.CreateStreamRequest(name="s", subject="s.in").SerializeToString()
        ),
        "BeginRestore",
        status=grpc.StatusCode.ALREADY_EXISTS,
    ),
    "/liftbridge.cluster.Cluster/RestoreMessages": operators(
        cluster.RestoreMessagesRequest(stream="s"), "RestoreMessages", status=grpc.StatusCode.ABORTED
    ),
    "/liftbridge.cluster.Cluster/PlanRestore": operators(
        cluster.PlanRestoreRequest(stream="s"), "BeginRestore", status=grpc.StatusCode.INVALID_ARGUMENT
    ),
    "/liftbridge.cluster.Cluster/RestoreState": operators(
        cluster.RestoreStateRequest(stream="s"), "RestoreMessages", status=grpc.StatusCode.ABORTED
    ),
    # The server has no sources, and so no mirrors.
    "/liftbridge.cluster.Cluster/CreateMirror": Row(
        cluster.CreateMirrorRequest(stream="new", source="eu"), "CreateMirror", "eu", status=IMPOSSIBLE
    ),
    "/liftbridge.cluster.Cluster/PromoteMirror": Row(
        cluster.PromoteMirrorRequest(stream="s"), "PromoteMirror", status=IMPOSSIBLE
    ),
    "/liftbridge.cluster.Cluster/AddPartitions": operators(
        cluster.AddPartitionsRequest(stream="s", partitions=2), "AddPartitions", changes=True
    ),
    "/liftbridge.cluster.Cluster/EditStream": Row(
        cluster.EditStreamRequest(stream="s", settings=cluster.StreamSettings(retention_max_messages=1000)),
        "EditStream",
        changes=True,
    ),
    "/liftbridge.cluster.Cluster/PlanStreamEdit": Row(
        cluster.PlanStreamEditRequest(stream="s", settings=cluster.StreamSettings(compact_enabled=True)),
        "EditStream",
    ),
    "/liftbridge.cluster.Cluster/EditQueue": Row(
        cluster.EditQueueRequest(stream="s", settings=cluster.QueueSettings(group="g")), "EditStream"
    ),
    "/liftbridge.cluster.Cluster/FetchDefinitions": operators(
        cluster.FetchDefinitionsRequest(), "DescribeStreams", reads=True
    ),
    "/liftbridge.cluster.Cluster/ExplainMessage": Row(
        cluster.ExplainMessageRequest(stream="s", partition=0), "ExplainMessage"
    ),
    "/liftbridge.cluster.Cluster/DeleteMessages": Row(
        cluster.DeleteMessagesRequest(stream="s", partition=0, offsets=[0]), "DeleteMessages"
    ),
    "/liftbridge.cluster.Cluster/PurgeStream": Row(
        cluster.PurgeStreamRequest(stream="s", everything=True), "PurgeStream", changes=True
    ),
    "/liftbridge.cluster.Cluster/ElectLeaders": operators(
        cluster.ElectLeadersRequest(stream="s"), "ElectLeaders"
    ),
    "/liftbridge.cluster.Cluster/ReassignPartitions": operators(
        cluster.ReassignPartitionsRequest(stream="s", replication_factor=1), "ReassignPartitions"
    ),
    "/liftbridge.cluster.Cluster/Rebalance": operators(cluster.RebalanceRequest(dry_run=True), "Rebalance"),
    # The only server can neither go nor be drained.
    "/liftbridge.cluster.Cluster/RemoveBroker": operators(
        cluster.RemoveBrokerRequest(broker="one"), "RemoveBroker", status=IMPOSSIBLE
    ),
    "/liftbridge.cluster.Cluster/DrainBroker": operators(
        cluster.DrainBrokerRequest(broker="one"), "DrainBroker", status=IMPOSSIBLE
    ),
    "/liftbridge.cluster.Cluster/FinishUpgrade": operators(cluster.FinishUpgradeRequest(), "FinishUpgrade"),
    "/liftbridge.cluster.Cluster/HoldUpgrade": operators(
        cluster.HoldUpgradeRequest(), "HoldUpgrade", status=IMPOSSIBLE
    ),
    # The client that may read gets as far as the second right.
    "/liftbridge.queue.Queue/Work": Row(
        queue.WorkRequest(sequence=1, open=queue.Open(**QUEUE, worker="w")),
        "Subscribe",
        changes=True,
        then="SetCursor",
    ),
    "/proto.API/Consume": Row(
        api.ConsumeRequest(open=api.ConsumeOpen(groupId="g", streams=[QUEUE["stream"]])),
        "Subscribe",
        then="SetCursor",
    ),
    "/liftbridge.queue.Queue/Extend": Row(
        queue.ExtendRequest(**QUEUE, worker="w"), "Subscribe", then="SetCursor"
    ),
    "/liftbridge.queue.Queue/ListQueues": operators(queue.ListQueuesRequest(), "DescribeQueues", reads=True),
    "/liftbridge.queue.Queue/DescribeQueues": operators(
        queue.DescribeQueuesRequest(), "DescribeQueues", reads=True
    ),
    "/liftbridge.queue.Queue/RetryDeadJobs": Row(queue.RetryDeadJobsRequest(**QUEUE), "RetryDeadJobs"),
    "/liftbridge.queue.Queue/ListDeadJobs": Row(queue.ListDeadJobsRequest(**QUEUE), "Subscribe", reads=True),
    "/liftbridge.queue.Queue/RetryJob": Row(queue.RetryJobRequest(**QUEUE), "RetryDeadJobs"),
    "/liftbridge.queue.Queue/DropJob": Row(queue.DropJobRequest(**QUEUE), "PurgeQueue"),
    "/liftbridge.queue.Queue/SetQueuePaused": Row(queue.SetQueuePausedRequest(**QUEUE), "SetQueuePaused"),
    "/liftbridge.queue.Queue/SeekQueue": Row(queue.SeekQueueRequest(**QUEUE, earliest=True), "SeekQueue"),
    "/liftbridge.queue.Queue/PurgeQueue": Row(
        queue.PurgeQueueRequest(**QUEUE, what="QUEUE"), "PurgeQueue", changes=True
    ),
    "/grpc.health.v1.Health/Check": Row(health.HealthCheckRequest()),
    "/grpc.health.v1.Health/Watch": Row(health.HealthCheckRequest()),
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo": Row(LIST_SERVICES),
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": Row(LIST_SERVICES),
    # No right of a client replaces the cluster secret.
    "/liftbridge.Peers/Cluster": Row(
        internal.PeerHello(version=1, wanted="one", nonce=bytes(32)), status=STRANGER
    ),
    "/liftbridge.Peers/Control": Row(internal.PeerHello(), status=STRANGER),
    "/liftbridge.Peers/Publish": Row(internal.PeerHello(), status=STRANGER),
    "/liftbridge.Peers/Data": Row(internal.PeerHello(), status=STRANGER),
}
LINKS = "/liftbridge.Peers/"


def every_rpc() -> dict[str, Any]:
    """The methods of all services by path, with their descriptors; links between servers have none."""
    found: dict[str, Any] = {LINKS + purpose.value: None for purpose in PeerLinkKind}
    for module in pkgutil.iter_modules(liftbridge.proto.__path__):
        if module.name.endswith("_pb2"):
            file = importlib.import_module(f"liftbridge.proto.{module.name}").DESCRIPTOR
            for service in file.services_by_name.values():
                for method in service.methods:
                    found[f"/{service.full_name}/{method.name}"] = method
    return found


METHODS = every_rpc()

"""The servicer of `liftbridge.cluster.Cluster`, the service for operators.

Its methods convert between protobuf and the handlers in this package. A `MetadataError` becomes the status of
the call. `Status` works even without a controller, because that is when operators need it most.

Tests: tests/client/cluster_api/test_client_operators.py.
"""

from __future__ import annotations

from liftbridge.broker.api.explaining import ExplainHandler
from liftbridge.broker.api.stream_readers import DescribeReadersHandler
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.cluster_admin.leaders import ClusterAdmin
from liftbridge.broker.erasure.handler import EraseHandler
from liftbridge.broker.forwarding.forwarder import RpcForwarder, forwarded
from liftbridge.broker.groups.admin import GroupAdmin
from liftbridge.broker.mirrors.service import MirrorService
from liftbridge.broker.partitions.leadership.service import LeadershipService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.queues.admin import QueueAdmin
from liftbridge.broker.quotas.service import QuotaService
from liftbridge.broker.restoring.handler import RestoreHandler
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.status.cluster_status import describe_cluster
from liftbridge.broker.status.reports import HealthReportCollector
from liftbridge.broker.stream_admin.editing import StreamAdmin, warn_about_overlap
from liftbridge.broker.stream_info.describer import StreamDescriber
from liftbridge.broker.stream_info.inventories import InventoryCollector
from liftbridge.broker.stream_info.settings import requested_settings
from liftbridge.core.metadata.moves import PlannedReplicaMove
from liftbridge.net.rpc import RpcRequest
from liftbridge.proto import cluster_grpc, cluster_pb2
from liftbridge.protocol.metadata_errors import invalid


class ClusterServicer(cluster_grpc.ClusterServicer):
    """The implementation of the gRPC service `liftbridge.cluster.Cluster`."""

    def __init__(
        self,
        services: ServiceRegistry,
        streams: StreamAdmin,
        reports: HealthReportCollector,
        describer: StreamDescriber,
        groups: GroupAdmin,
        readers: DescribeReadersHandler,
        restoring: RestoreHandler,
        *,
        erasing: EraseHandler,
        explaining: ExplainHandler,
        queues: QueueAdmin,
        forwarder: RpcForwarder,
    ) -> None:
        self.forwarder = forwarder
        self._data = services.data
        self._controller = services[ClusterService].controller
        self._admin = ClusterAdmin(
            services[ClusterService], services[PartitionService], services[LeadershipService]
        )
        self._upgrade = services[ClusterService].upgrade
        self._quotas = services[QuotaService].publishing
        self._erasing = erasing
        self._explaining = explaining
        self._queues = queues
        self._reports = reports
        self._describer = describer
        self._groups = groups
        self._readers = readers
        self._restoring = restoring
        self._mirrors = services[MirrorService]
        self._stream_admin = streams
        self._replicas = services[PartitionService].replicas
        self._inventories = InventoryCollector(
            self._controller, self._replicas, services[ClusterService].cluster.requests
        )

    def _overlap_warnings(self, name: str) -> list[str]:
        stream = self._controller.state.streams.get(name)
        return [] if stream is None else warn_about_overlap(self._replicas, stream)

    async def Status(
        self, input_message: cluster_pb2.StatusRequest, request: RpcRequest
    ) -> cluster_pb2.StatusResponse:
        return await describe_cluster(self._controller, self._data.cluster_id, self._reports, self._upgrade)

    async def DescribeStreams(
        self, input_message: cluster_pb2.DescribeStreamsRequest, request: RpcRequest
    ) -> cluster_pb2.DescribeStreamsResponse:
        return await self._describer.describe(input_message)

    async def FetchInventory(
        self, input_message: cluster_pb2.FetchInventoryRequest, request: RpcRequest
    ) -> cluster_pb2.FetchInventoryResponse:
        return await self._inventories.fetch(input_message)

    async def DrainBroker(
        self, input_message: cluster_pb2.DrainBrokerRequest, request: RpcRequest
    ) -> cluster_pb2.DrainBrokerResponse:
        await self._admin.drain(input_message.broker, end=input_message.end)
        return cluster_pb2.DrainBrokerResponse()

    async def FinishUpgrade(
        self, input_message: cluster_pb2.FinishUpgradeRequest, request: RpcRequest
    ) -> cluster_pb2.FinishUpgradeResponse:
        await self._upgrade.finish()
        return cluster_pb2.FinishUpgradeResponse(upgrade=await self._upgrade.status())

    async def HoldUpgrade(
        self, input_message: cluster_pb2.HoldUpgradeRequest, request: RpcRequest
    ) -> cluster_pb2.HoldUpgradeResponse:
        await self._upgrade.hold()
        return cluster_pb2.HoldUpgradeResponse(upgrade=await self._upgrade.status())

    async def RemoveBroker(
        self, input_message: cluster_pb2.RemoveBrokerRequest, request: RpcRequest
    ) -> cluster_pb2.RemoveBrokerResponse:
        given_up = await self._admin.remove(
            input_message.broker, end=input_message.end, accept_loss=input_message.accept_loss
        )
        return cluster_pb2.RemoveBrokerResponse(given_up=given_up)

    async def Rebalance(
        self, input_message: cluster_pb2.RebalanceRequest, request: RpcRequest
    ) -> cluster_pb2.RebalanceResponse:
        if input_message.end:
            await self._admin.end_rebalancing()
            return cluster_pb2.RebalanceResponse()
        moves = await self._admin.rebalance(dry_run=input_message.dry_run)
        return cluster_pb2.RebalanceResponse(moves=map(_describe_move, moves))

    async def ElectLeaders(
        self, input_message: cluster_pb2.ElectLeadersRequest, request: RpcRequest
    ) -> cluster_pb2.ElectLeadersResponse:
        elect = self._admin.elect_uncleanly if input_message.unclean else self._admin.elect
        if not input_message.stream and (input_message.unclean or input_message.partitions):
            raise invalid("name a stream: a list of partitions or an unclean election applies to one stream")
        elected = await elect(input_message.stream, input_message.partitions, input_message.leader)
        return cluster_pb2.ElectLeadersResponse(partitions=elected)

    async def ReassignPartitions(
        self, input_message: cluster_pb2.ReassignPartitionsRequest, request: RpcRequest
    ) -> cluster_pb2.ReassignPartitionsResponse:
        stream = input_message.stream
        moves = list(map(_move_of, input_message.moves))
        if bool(moves) == bool(stream):
            raise invalid("give either moves, or a stream and its replication factor")
        if stream:
            begun = await self._admin.resize(stream, input_message.replication_factor)
        else:
            begun = await self._admin.reassign(moves)
        return cluster_pb2.ReassignPartitionsResponse(moves=map(_describe_move, begun))

    async def AddPartitions(
        self, input_message: cluster_pb2.AddPartitionsRequest, request: RpcRequest
    ) -> cluster_pb2.AddPartitionsResponse:
        refused = await self._admin.add_partitions(input_message.stream, input_message.partitions)
        reordered = await self._queues.order_warnings(input_message.stream)
        return cluster_pb2.AddPartitionsResponse(
            warnings=refused + reordered + self._overlap_warnings(input_message.stream)
        )

    async def DescribeGroups(
        self, input_message: cluster_pb2.DescribeGroupsRequest, request: RpcRequest
    ) -> cluster_pb2.DescribeGroupsResponse:
        return await self._groups.describe(input_message)

    async def ResetGroup(
        self, input_message: cluster_pb2.ResetGroupRequest, request: RpcRequest
    ) -> cluster_pb2.ResetGroupResponse:
        return await self._groups.reset(input_message)

    async def DeleteGroup(
        self, input_message: cluster_pb2.DeleteGroupRequest, request: RpcRequest
    ) -> cluster_pb2.DeleteGroupResponse:
        return cluster_pb2.DeleteGroupResponse(positions=await self._groups.delete(input_message.group))

    async def DeleteGroupStream(
        self, input_message: cluster_pb2.DeleteGroupStreamRequest, request: RpcRequest
    ) -> cluster_pb2.DeleteGroupStreamResponse:
        count = await self._groups.delete_stream(input_message.group, input_message.stream)
        return cluster_pb2.DeleteGroupStreamResponse(positions=count)

    async def SkipMessage(
        self, input_message: cluster_pb2.SkipMessageRequest, request: RpcRequest
    ) -> cluster_pb2.SkipMessageResponse:
        return await self._groups.skip(input_message)

    async def DescribeReaders(
        self, input_message: cluster_pb2.DescribeReadersRequest, request: RpcRequest
    ) -> cluster_pb2.DescribeReadersResponse:
        return await self._readers.describe(input_message)

    async def ExportStream(
        self, input_message: cluster_pb2.ExportStreamRequest, request: RpcRequest
    ) -> cluster_pb2.ExportStreamResponse:
        return await self._restoring.export(input_message)

    async def PlanRestore(
        self, input_message: cluster_pb2.PlanRestoreRequest, request: RpcRequest
    ) -> cluster_pb2.PlanRestoreResponse:
        return await self._restoring.plan(input_message)

    async def RestoreState(
        self, input_message: cluster_pb2.RestoreStateRequest, request: RpcRequest
    ) -> cluster_pb2.RestoreStateResponse:
        await self._restoring.store_state(input_message)
        return cluster_pb2.RestoreStateResponse()

    async def BeginRestore(
        self, input_message: cluster_pb2.BeginRestoreRequest, request: RpcRequest
    ) -> cluster_pb2.BeginRestoreResponse:
        return await self._restoring.begin(input_message.definition, input_message.restore_id)

    @forwarded
    async def RestoreMessages(
        self, input_message: cluster_pb2.RestoreMessagesRequest, request: RpcRequest
    ) -> cluster_pb2.RestoreMessagesResponse:
        if self._quotas is not None and input_message.messages:
            streams = self._controller.state.streams.keys() & {input_message.stream}
            size = input_message.ByteSize()
            count = len(input_message.messages)
            await self._quotas.wait(request.context, size, streams, count)
        next_offset = await self._restoring.store(input_message)
        return cluster_pb2.RestoreMessagesResponse(next_offset=next_offset)

    async def CreateMirror(
        self, input_message: cluster_pb2.CreateMirrorRequest, request: RpcRequest
    ) -> cluster_pb2.CreateMirrorResponse:
        return await self._mirrors.creation.create(input_message, requested_settings(input_message.settings))

    async def PromoteMirror(
        self, input_message: cluster_pb2.PromoteMirrorRequest, request: RpcRequest
    ) -> cluster_pb2.PromoteMirrorResponse:
        response = await self._mirrors.promotion.promote(input_message)
        response.warnings.extend(self._overlap_warnings(input_message.stream))
        return response

    async def EditStream(
        self, input_message: cluster_pb2.EditStreamRequest, request: RpcRequest
    ) -> cluster_pb2.EditStreamResponse:
        return await self._stream_admin.edit(input_message)

    async def ExplainMessage(
        self, input_message: cluster_pb2.ExplainMessageRequest, request: RpcRequest
    ) -> cluster_pb2.ExplainMessageResponse:
        return await self._explaining.explain(input_message)

    async def DeleteMessages(
        self, input_message: cluster_pb2.DeleteMessagesRequest, request: RpcRequest
    ) -> cluster_pb2.DeleteMessagesResponse:
        return await self._erasing.erase(input_message, request.context)

    async def PurgeStream(
        self, input_message: cluster_pb2.PurgeStreamRequest, request: RpcRequest
    ) -> cluster_pb2.PurgeStreamResponse:
        return cluster_pb2.PurgeStreamResponse(partitions=await self._stream_admin.purge(input_message))


def _move_of(message: cluster_pb2.Move) -> PlannedReplicaMove:
    return PlannedReplicaMove(message.stream, message.partition, tuple(message.replicas))


def _describe_move(move: PlannedReplicaMove) -> cluster_pb2.Move:
    return cluster_pb2.Move(
        stream=move.stream, partition=move.partition, replicas=move.replicas, before=move.before
    )

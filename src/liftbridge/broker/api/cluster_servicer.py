"""The servicer of `liftbridge.cluster.Cluster`, the service for operators.

Each method passes its call to the handler in the package of its feature. A `MetadataError` becomes the status
of the call. `Status` works even without a controller, because that is when operators need it most.

Tests: tests/client/cluster_api/test_client_operators.py.
"""

from __future__ import annotations

from liftbridge.broker.authz.access import AccessControlService
from liftbridge.broker.authz.listings import check_whole_group, visible_part
from liftbridge.broker.authz.questions import check_access
from liftbridge.broker.authz.recording import RecordingPermission
from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.cluster_admin.access import AccessAdmin
from liftbridge.broker.cluster_admin.brokers import BrokerAdmin
from liftbridge.broker.cluster_admin.leaders import LeaderElector
from liftbridge.broker.cluster_admin.moves import ReplicaMover
from liftbridge.broker.erasure.handler import EraseHandler
from liftbridge.broker.forwarding.forwarder import RpcForwarder, forwarded
from liftbridge.broker.groups.admin import GroupAdmin
from liftbridge.broker.mirrors.service import MirrorService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.broker.restoring.handler import RestoreHandler
from liftbridge.broker.services import ServiceRegistry
from liftbridge.broker.status.cluster_status import describe_cluster
from liftbridge.broker.status.explaining import ExplainHandler
from liftbridge.broker.status.reports import HealthReportCollector
from liftbridge.broker.status.stream_readers import DescribeReadersHandler
from liftbridge.broker.stream_admin.creation import StreamCreator
from liftbridge.broker.stream_admin.definitions import fetch_definitions
from liftbridge.broker.stream_admin.edit_plans import StreamEditPlanner
from liftbridge.broker.stream_admin.editing import StreamEditor
from liftbridge.broker.stream_admin.purging import StreamPurger
from liftbridge.broker.stream_info.describer import StreamDescriber
from liftbridge.broker.stream_info.inventories import InventoryCollector
from liftbridge.net.rpc import RpcRequest
from liftbridge.proto import cluster_grpc, cluster_pb2


class ClusterServicer(cluster_grpc.ClusterServicer):
    """The implementation of the gRPC service `liftbridge.cluster.Cluster`."""

    def __init__(
        self,
        services: ServiceRegistry,
        *,
        access: AccessAdmin,
        creator: StreamCreator,
        editor: StreamEditor,
        edit_planner: StreamEditPlanner,
        purger: StreamPurger,
        reports: HealthReportCollector,
        describer: StreamDescriber,
        groups: GroupAdmin,
        readers: DescribeReadersHandler,
        restoring: RestoreHandler,
        erasing: EraseHandler,
        explaining: ExplainHandler,
        forwarder: RpcForwarder,
    ) -> None:
        self.forwarder = forwarder
        self._authorizer = services[AccessControlService].authorizer
        self._access = access
        self._config = services.config
        self._data = services.data
        self._controller = services[ClusterService].controller
        self._mover = ReplicaMover(services[ClusterService])
        self._elector = LeaderElector(services, self._mover)
        self._brokers = BrokerAdmin(services[ClusterService], self._elector)
        self._upgrade = services[ClusterService].upgrade
        self._erasing = erasing
        self._explaining = explaining
        self._reports = reports
        self._describer = describer
        self._groups = groups
        self._readers = readers
        self._restoring = restoring
        self._mirrors = services[MirrorService]
        self._creator = creator
        self._editor = editor
        self._edit_planner = edit_planner
        self._purger = purger
        self._inventories = InventoryCollector(
            self._controller, services[PartitionService].replicas, services[ClusterService].cluster.requests
        )

    async def Status(
        self, input_message: cluster_pb2.StatusRequest, request: RpcRequest
    ) -> cluster_pb2.StatusResponse:
        return await describe_cluster(self._controller, self._data.cluster_id, self._reports, self._upgrade)

    async def DescribeStreams(
        self, input_message: cluster_pb2.DescribeStreamsRequest, request: RpcRequest
    ) -> cluster_pb2.DescribeStreamsResponse:
        response = await self._describer.describe(input_message)
        return visible_part(self._authorizer, request.context, input_message, response)

    async def CheckAccess(
        self, input_message: cluster_pb2.CheckAccessRequest, request: RpcRequest
    ) -> cluster_pb2.CheckAccessResponse:
        return check_access(self._authorizer, input_message)

    async def FetchInventory(
        self, input_message: cluster_pb2.FetchInventoryRequest, request: RpcRequest
    ) -> cluster_pb2.FetchInventoryResponse:
        return await self._inventories.fetch(input_message)

    async def DrainBroker(
        self, input_message: cluster_pb2.DrainBrokerRequest, request: RpcRequest
    ) -> cluster_pb2.DrainBrokerResponse:
        await self._brokers.drain(input_message.broker, end=input_message.end)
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

    async def ListAccess(
        self, input_message: cluster_pb2.ListAccessRequest, request: RpcRequest
    ) -> cluster_pb2.ListAccessResponse:
        return await self._access.describe()

    async def ChangeGrants(
        self, input_message: cluster_pb2.ChangeGrantsRequest, request: RpcRequest
    ) -> cluster_pb2.ChangeGrantsResponse:
        return await self._access.change_grants(input_message, request.context)

    async def CreateToken(
        self, input_message: cluster_pb2.CreateTokenRequest, request: RpcRequest
    ) -> cluster_pb2.CreateTokenResponse:
        return await self._access.create_token(input_message, request.context)

    async def RevokeTokens(
        self, input_message: cluster_pb2.RevokeTokensRequest, request: RpcRequest
    ) -> cluster_pb2.RevokeTokensResponse:
        return await self._access.revoke_tokens(input_message, request.context)

    async def ExportAccess(
        self, input_message: cluster_pb2.ExportAccessRequest, request: RpcRequest
    ) -> cluster_pb2.ExportAccessResponse:
        return await self._access.export()

    async def RestoreAccess(
        self, input_message: cluster_pb2.RestoreAccessRequest, request: RpcRequest
    ) -> cluster_pb2.RestoreAccessResponse:
        return await self._access.restore(input_message.access, request.context)

    async def RemoveBroker(
        self, input_message: cluster_pb2.RemoveBrokerRequest, request: RpcRequest
    ) -> cluster_pb2.RemoveBrokerResponse:
        given_up = await self._brokers.remove(
            input_message.broker, end=input_message.end, accept_loss=input_message.accept_loss
        )
        return cluster_pb2.RemoveBrokerResponse(given_up=given_up)

    async def Rebalance(
        self, input_message: cluster_pb2.RebalanceRequest, request: RpcRequest
    ) -> cluster_pb2.RebalanceResponse:
        return await self._mover.rebalance(input_message)

    async def ElectLeaders(
        self, input_message: cluster_pb2.ElectLeadersRequest, request: RpcRequest
    ) -> cluster_pb2.ElectLeadersResponse:
        return await self._elector.elect(input_message)

    async def ReassignPartitions(
        self, input_message: cluster_pb2.ReassignPartitionsRequest, request: RpcRequest
    ) -> cluster_pb2.ReassignPartitionsResponse:
        return await self._mover.reassign(input_message)

    async def AddPartitions(
        self, input_message: cluster_pb2.AddPartitionsRequest, request: RpcRequest
    ) -> cluster_pb2.AddPartitionsResponse:
        permission = RecordingPermission(self._authorizer, request.context)
        return await self._creator.add_partitions(input_message, permission)

    async def DescribeGroups(
        self, input_message: cluster_pb2.DescribeGroupsRequest, request: RpcRequest
    ) -> cluster_pb2.DescribeGroupsResponse:
        response = await self._groups.describe(input_message)
        return visible_part(self._authorizer, request.context, input_message, response)

    async def ResetGroup(
        self, input_message: cluster_pb2.ResetGroupRequest, request: RpcRequest
    ) -> cluster_pb2.ResetGroupResponse:
        await check_whole_group(self._authorizer, request.context, input_message, self._groups.streams_of)
        return await self._groups.reset(input_message)

    async def DeleteGroup(
        self, input_message: cluster_pb2.DeleteGroupRequest, request: RpcRequest
    ) -> cluster_pb2.DeleteGroupResponse:
        await check_whole_group(self._authorizer, request.context, input_message, self._groups.streams_of)
        return cluster_pb2.DeleteGroupResponse(positions=await self._groups.delete(input_message.group))

    async def DeleteGroupStream(
        self, input_message: cluster_pb2.DeleteGroupStreamRequest, request: RpcRequest
    ) -> cluster_pb2.DeleteGroupStreamResponse:
        count = await self._groups.delete_stream(input_message.group, input_message.stream)
        return cluster_pb2.DeleteGroupStreamResponse(positions=count)

    async def SkipMessage(
        self, input_message: cluster_pb2.SkipMessageRequest, request: RpcRequest
    ) -> cluster_pb2.SkipMessageResponse:
        await check_whole_group(self._authorizer, request.context, input_message, self._groups.streams_of)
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
        permission = RecordingPermission(self._authorizer, request.context)
        return await self._restoring.begin(input_message.definition, input_message.restore_id, permission)

    @forwarded
    async def RestoreMessages(
        self, input_message: cluster_pb2.RestoreMessagesRequest, request: RpcRequest
    ) -> cluster_pb2.RestoreMessagesResponse:
        next_offset = await self._restoring.store(input_message, request.context)
        return cluster_pb2.RestoreMessagesResponse(next_offset=next_offset)

    async def CreateMirror(
        self, input_message: cluster_pb2.CreateMirrorRequest, request: RpcRequest
    ) -> cluster_pb2.CreateMirrorResponse:
        permission = RecordingPermission(self._authorizer, request.context)
        return await self._mirrors.creation.create(input_message, permission)

    async def PromoteMirror(
        self, input_message: cluster_pb2.PromoteMirrorRequest, request: RpcRequest
    ) -> cluster_pb2.PromoteMirrorResponse:
        permission = RecordingPermission(self._authorizer, request.context)
        return await self._mirrors.promotion.promote(input_message, permission)

    async def EditStream(
        self, input_message: cluster_pb2.EditStreamRequest, request: RpcRequest
    ) -> cluster_pb2.EditStreamResponse:
        permission = RecordingPermission(self._authorizer, request.context)
        return await self._editor.edit(input_message, permission)

    async def PlanStreamEdit(
        self, input_message: cluster_pb2.PlanStreamEditRequest, request: RpcRequest
    ) -> cluster_pb2.PlanStreamEditResponse:
        return await self._edit_planner.plan(input_message)

    async def EditQueue(
        self, input_message: cluster_pb2.EditQueueRequest, request: RpcRequest
    ) -> cluster_pb2.EditQueueResponse:
        return await self._editor.edit_queue(input_message)

    async def FetchDefinitions(
        self, input_message: cluster_pb2.FetchDefinitionsRequest, request: RpcRequest
    ) -> cluster_pb2.FetchDefinitionsResponse:
        response = await fetch_definitions(self._config, self._controller)
        return visible_part(self._authorizer, request.context, input_message, response)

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
        return await self._purger.purge(input_message)

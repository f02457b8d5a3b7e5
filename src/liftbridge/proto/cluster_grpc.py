import purerpc
import liftbridge.proto.cluster_pb2 as liftbridge_dot_proto_dot_cluster__pb2


class ClusterServicer(purerpc.Servicer):
    async def Status(self, input_message):
        raise NotImplementedError()

    async def DrainBroker(self, input_message):
        raise NotImplementedError()

    async def RemoveBroker(self, input_message):
        raise NotImplementedError()

    async def FinishUpgrade(self, input_message):
        raise NotImplementedError()

    async def HoldUpgrade(self, input_message):
        raise NotImplementedError()

    async def ListAccess(self, input_message):
        raise NotImplementedError()

    async def ChangeGrants(self, input_message):
        raise NotImplementedError()

    async def CreateToken(self, input_message):
        raise NotImplementedError()

    async def RevokeTokens(self, input_message):
        raise NotImplementedError()

    async def ExportAccess(self, input_message):
        raise NotImplementedError()

    async def RestoreAccess(self, input_message):
        raise NotImplementedError()

    async def Rebalance(self, input_message):
        raise NotImplementedError()

    async def ElectLeaders(self, input_message):
        raise NotImplementedError()

    async def ReassignPartitions(self, input_message):
        raise NotImplementedError()

    async def AddPartitions(self, input_message):
        raise NotImplementedError()

    async def DescribeStreams(self, input_message):
        raise NotImplementedError()

    async def FetchInventory(self, input_message):
        raise NotImplementedError()

    async def CheckAccess(self, input_message):
        raise NotImplementedError()

    async def DescribeGroups(self, input_message):
        raise NotImplementedError()

    async def ResetGroup(self, input_message):
        raise NotImplementedError()

    async def DeleteGroup(self, input_message):
        raise NotImplementedError()

    async def DeleteGroupStream(self, input_message):
        raise NotImplementedError()

    async def SkipMessage(self, input_message):
        raise NotImplementedError()

    async def DescribeReaders(self, input_message):
        raise NotImplementedError()

    async def ExportStream(self, input_message):
        raise NotImplementedError()

    async def PlanRestore(self, input_message):
        raise NotImplementedError()

    async def BeginRestore(self, input_message):
        raise NotImplementedError()

    async def RestoreMessages(self, input_message):
        raise NotImplementedError()

    async def RestoreState(self, input_message):
        raise NotImplementedError()

    async def CreateMirror(self, input_message):
        raise NotImplementedError()

    async def PromoteMirror(self, input_message):
        raise NotImplementedError()

    async def EditStream(self, input_message):
        raise NotImplementedError()

    async def PlanStreamEdit(self, input_message):
        raise NotImplementedError()

    async def EditQueue(self, input_message):
        raise NotImplementedError()

    async def FetchDefinitions(self, input_message):
        raise NotImplementedError()

    async def PurgeStream(self, input_message):
        raise NotImplementedError()

    async def DeleteMessages(self, input_message):
        raise NotImplementedError()

    async def ExplainMessage(self, input_message):
        raise NotImplementedError()

    @property
    def service(self) -> purerpc.Service:
        service_obj = purerpc.Service(
            "liftbridge.cluster.Cluster"
        )
        service_obj.add_method(
            "Status",
            self.Status,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.StatusRequest,
                liftbridge_dot_proto_dot_cluster__pb2.StatusResponse,
            )
        )
        service_obj.add_method(
            "DrainBroker",
            self.DrainBroker,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.DrainBrokerRequest,
                liftbridge_dot_proto_dot_cluster__pb2.DrainBrokerResponse,
            )
        )
        service_obj.add_method(
            "RemoveBroker",
            self.RemoveBroker,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.RemoveBrokerRequest,
                liftbridge_dot_proto_dot_cluster__pb2.RemoveBrokerResponse,
            )
        )
        service_obj.add_method(
            "FinishUpgrade",
            self.FinishUpgrade,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.FinishUpgradeRequest,
                liftbridge_dot_proto_dot_cluster__pb2.FinishUpgradeResponse,
            )
        )
        service_obj.add_method(
            "HoldUpgrade",
            self.HoldUpgrade,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.HoldUpgradeRequest,
                liftbridge_dot_proto_dot_cluster__pb2.HoldUpgradeResponse,
            )
        )
        service_obj.add_method(
            "ListAccess",
            self.ListAccess,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.ListAccessRequest,
                liftbridge_dot_proto_dot_cluster__pb2.ListAccessResponse,
            )
        )
        service_obj.add_method(
            "ChangeGrants",
            self.ChangeGrants,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.ChangeGrantsRequest,
                liftbridge_dot_proto_dot_cluster__pb2.ChangeGrantsResponse,
            )
        )
        service_obj.add_method(
            "CreateToken",
            self.CreateToken,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.CreateTokenRequest,
                liftbridge_dot_proto_dot_cluster__pb2.CreateTokenResponse,
            )
        )
        service_obj.add_method(
            "RevokeTokens",
            self.RevokeTokens,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.RevokeTokensRequest,
                liftbridge_dot_proto_dot_cluster__pb2.RevokeTokensResponse,
            )
        )
        service_obj.add_method(
            "ExportAccess",
            self.ExportAccess,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.ExportAccessRequest,
                liftbridge_dot_proto_dot_cluster__pb2.ExportAccessResponse,
            )
        )
        service_obj.add_method(
            "RestoreAccess",
            self.RestoreAccess,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.RestoreAccessRequest,
                liftbridge_dot_proto_dot_cluster__pb2.RestoreAccessResponse,
            )
        )
        service_obj.add_method(
            "Rebalance",
            self.Rebalance,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.RebalanceRequest,
                liftbridge_dot_proto_dot_cluster__pb2.RebalanceResponse,
            )
        )
        service_obj.add_method(
            "ElectLeaders",
            self.ElectLeaders,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.ElectLeadersRequest,
                liftbridge_dot_proto_dot_cluster__pb2.ElectLeadersResponse,
            )
        )
        service_obj.add_method(
            "ReassignPartitions",
            self.ReassignPartitions,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.ReassignPartitionsRequest,
                liftbridge_dot_proto_dot_cluster__pb2.ReassignPartitionsResponse,
            )
        )
        service_obj.add_method(
            "AddPartitions",
            self.AddPartitions,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.AddPartitionsRequest,
                liftbridge_dot_proto_dot_cluster__pb2.AddPartitionsResponse,
            )
        )
        service_obj.add_method(
            "DescribeStreams",
            self.DescribeStreams,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.DescribeStreamsRequest,
                liftbridge_dot_proto_dot_cluster__pb2.DescribeStreamsResponse,
            )
        )
        service_obj.add_method(
            "FetchInventory",
            self.FetchInventory,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.FetchInventoryRequest,
                liftbridge_dot_proto_dot_cluster__pb2.FetchInventoryResponse,
            )
        )
        service_obj.add_method(
            "CheckAccess",
            self.CheckAccess,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.CheckAccessRequest,
                liftbridge_dot_proto_dot_cluster__pb2.CheckAccessResponse,
            )
        )
        service_obj.add_method(
            "DescribeGroups",
            self.DescribeGroups,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.DescribeGroupsRequest,
                liftbridge_dot_proto_dot_cluster__pb2.DescribeGroupsResponse,
            )
        )
        service_obj.add_method(
            "ResetGroup",
            self.ResetGroup,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.ResetGroupRequest,
                liftbridge_dot_proto_dot_cluster__pb2.ResetGroupResponse,
            )
        )
        service_obj.add_method(
            "DeleteGroup",
            self.DeleteGroup,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.DeleteGroupRequest,
                liftbridge_dot_proto_dot_cluster__pb2.DeleteGroupResponse,
            )
        )
        service_obj.add_method(
            "DeleteGroupStream",
            self.DeleteGroupStream,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.DeleteGroupStreamRequest,
                liftbridge_dot_proto_dot_cluster__pb2.DeleteGroupStreamResponse,
            )
        )
        service_obj.add_method(
            "SkipMessage",
            self.SkipMessage,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.SkipMessageRequest,
                liftbridge_dot_proto_dot_cluster__pb2.SkipMessageResponse,
            )
        )
        service_obj.add_method(
            "DescribeReaders",
            self.DescribeReaders,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.DescribeReadersRequest,
                liftbridge_dot_proto_dot_cluster__pb2.DescribeReadersResponse,
            )
        )
        service_obj.add_method(
            "ExportStream",
            self.ExportStream,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.ExportStreamRequest,
                liftbridge_dot_proto_dot_cluster__pb2.ExportStreamResponse,
            )
        )
        service_obj.add_method(
            "PlanRestore",
            self.PlanRestore,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.PlanRestoreRequest,
                liftbridge_dot_proto_dot_cluster__pb2.PlanRestoreResponse,
            )
        )
        service_obj.add_method(
            "BeginRestore",
            self.BeginRestore,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.BeginRestoreRequest,
                liftbridge_dot_proto_dot_cluster__pb2.BeginRestoreResponse,
            )
        )
        service_obj.add_method(
            "RestoreMessages",
            self.RestoreMessages,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.RestoreMessagesRequest,
                liftbridge_dot_proto_dot_cluster__pb2.RestoreMessagesResponse,
            )
        )
        service_obj.add_method(
            "RestoreState",
            self.RestoreState,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.RestoreStateRequest,
                liftbridge_dot_proto_dot_cluster__pb2.RestoreStateResponse,
            )
        )
        service_obj.add_method(
            "CreateMirror",
            self.CreateMirror,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.CreateMirrorRequest,
                liftbridge_dot_proto_dot_cluster__pb2.CreateMirrorResponse,
            )
        )
        service_obj.add_method(
            "PromoteMirror",
            self.PromoteMirror,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.PromoteMirrorRequest,
                liftbridge_dot_proto_dot_cluster__pb2.PromoteMirrorResponse,
            )
        )
        service_obj.add_method(
            "EditStream",
            self.EditStream,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.EditStreamRequest,
                liftbridge_dot_proto_dot_cluster__pb2.EditStreamResponse,
            )
        )
        service_obj.add_method(
            "PlanStreamEdit",
            self.PlanStreamEdit,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.PlanStreamEditRequest,
                liftbridge_dot_proto_dot_cluster__pb2.PlanStreamEditResponse,
            )
        )
        service_obj.add_method(
            "EditQueue",
            self.EditQueue,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.EditQueueRequest,
                liftbridge_dot_proto_dot_cluster__pb2.EditQueueResponse,
            )
        )
        service_obj.add_method(
            "FetchDefinitions",
            self.FetchDefinitions,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.FetchDefinitionsRequest,
                liftbridge_dot_proto_dot_cluster__pb2.FetchDefinitionsResponse,
            )
        )
        service_obj.add_method(
            "PurgeStream",
            self.PurgeStream,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.PurgeStreamRequest,
                liftbridge_dot_proto_dot_cluster__pb2.PurgeStreamResponse,
            )
        )
        service_obj.add_method(
            "DeleteMessages",
            self.DeleteMessages,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.DeleteMessagesRequest,
                liftbridge_dot_proto_dot_cluster__pb2.DeleteMessagesResponse,
            )
        )
        service_obj.add_method(
            "ExplainMessage",
            self.ExplainMessage,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.ExplainMessageRequest,
                liftbridge_dot_proto_dot_cluster__pb2.ExplainMessageResponse,
            )
        )
        return service_obj


class ClusterStub:
    def __init__(self, channel):
        self._client = purerpc.Client(
            "liftbridge.cluster.Cluster",
            channel
        )
        self.Status = self._client.get_method_stub(
            "Status",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.StatusRequest,
                liftbridge_dot_proto_dot_cluster__pb2.StatusResponse,
            )
        )
        self.DrainBroker = self._client.get_method_stub(
            "DrainBroker",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.DrainBrokerRequest,
                liftbridge_dot_proto_dot_cluster__pb2.DrainBrokerResponse,
            )
        )
        self.RemoveBroker = self._client.get_method_stub(
            "RemoveBroker",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.RemoveBrokerRequest,
                liftbridge_dot_proto_dot_cluster__pb2.RemoveBrokerResponse,
            )
        )
        self.FinishUpgrade = self._client.get_method_stub(
            "FinishUpgrade",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.FinishUpgradeRequest,
                liftbridge_dot_proto_dot_cluster__pb2.FinishUpgradeResponse,
            )
        )
        self.HoldUpgrade = self._client.get_method_stub(
            "HoldUpgrade",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.HoldUpgradeRequest,
                liftbridge_dot_proto_dot_cluster__pb2.HoldUpgradeResponse,
            )
        )
        self.ListAccess = self._client.get_method_stub(
            "ListAccess",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.ListAccessRequest,
                liftbridge_dot_proto_dot_cluster__pb2.ListAccessResponse,
            )
        )
        self.ChangeGrants = self._client.get_method_stub(
            "ChangeGrants",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.ChangeGrantsRequest,
                liftbridge_dot_proto_dot_cluster__pb2.ChangeGrantsResponse,
            )
        )
        self.CreateToken = self._client.get_method_stub(
            "CreateToken",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.CreateTokenRequest,
                liftbridge_dot_proto_dot_cluster__pb2.CreateTokenResponse,
            )
        )
        self.RevokeTokens = self._client.get_method_stub(
            "RevokeTokens",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.RevokeTokensRequest,
                liftbridge_dot_proto_dot_cluster__pb2.RevokeTokensResponse,
            )
        )
        self.ExportAccess = self._client.get_method_stub(
            "ExportAccess",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.ExportAccessRequest,
                liftbridge_dot_proto_dot_cluster__pb2.ExportAccessResponse,
            )
        )
        self.RestoreAccess = self._client.get_method_stub(
            "RestoreAccess",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.RestoreAccessRequest,
                liftbridge_dot_proto_dot_cluster__pb2.RestoreAccessResponse,
            )
        )
        self.Rebalance = self._client.get_method_stub(
            "Rebalance",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.RebalanceRequest,
                liftbridge_dot_proto_dot_cluster__pb2.RebalanceResponse,
            )
        )
        self.ElectLeaders = self._client.get_method_stub(
            "ElectLeaders",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.ElectLeadersRequest,
                liftbridge_dot_proto_dot_cluster__pb2.ElectLeadersResponse,
            )
        )
        self.ReassignPartitions = self._client.get_method_stub(
            "ReassignPartitions",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.ReassignPartitionsRequest,
                liftbridge_dot_proto_dot_cluster__pb2.ReassignPartitionsResponse,
            )
        )
        self.AddPartitions = self._client.get_method_stub(
            "AddPartitions",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.AddPartitionsRequest,
                liftbridge_dot_proto_dot_cluster__pb2.AddPartitionsResponse,
            )
        )
        self.DescribeStreams = self._client.get_method_stub(
            "DescribeStreams",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.DescribeStreamsRequest,
                liftbridge_dot_proto_dot_cluster__pb2.DescribeStreamsResponse,
            )
        )
        self.FetchInventory = self._client.get_method_stub(
            "FetchInventory",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.FetchInventoryRequest,
                liftbridge_dot_proto_dot_cluster__pb2.FetchInventoryResponse,
            )
        )
        self.CheckAccess = self._client.get_method_stub(
            "CheckAccess",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.CheckAccessRequest,
                liftbridge_dot_proto_dot_cluster__pb2.CheckAccessResponse,
            )
        )
        self.DescribeGroups = self._client.get_method_stub(
            "DescribeGroups",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.DescribeGroupsRequest,
                liftbridge_dot_proto_dot_cluster__pb2.DescribeGroupsResponse,
            )
        )
        self.ResetGroup = self._client.get_method_stub(
            "ResetGroup",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.ResetGroupRequest,
                liftbridge_dot_proto_dot_cluster__pb2.ResetGroupResponse,
            )
        )
        self.DeleteGroup = self._client.get_method_stub(
            "DeleteGroup",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.DeleteGroupRequest,
                liftbridge_dot_proto_dot_cluster__pb2.DeleteGroupResponse,
            )
        )
        self.DeleteGroupStream = self._client.get_method_stub(
            "DeleteGroupStream",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.DeleteGroupStreamRequest,
                liftbridge_dot_proto_dot_cluster__pb2.DeleteGroupStreamResponse,
            )
        )
        self.SkipMessage = self._client.get_method_stub(
            "SkipMessage",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.SkipMessageRequest,
                liftbridge_dot_proto_dot_cluster__pb2.SkipMessageResponse,
            )
        )
        self.DescribeReaders = self._client.get_method_stub(
            "DescribeReaders",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.DescribeReadersRequest,
                liftbridge_dot_proto_dot_cluster__pb2.DescribeReadersResponse,
            )
        )
        self.ExportStream = self._client.get_method_stub(
            "ExportStream",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.ExportStreamRequest,
                liftbridge_dot_proto_dot_cluster__pb2.ExportStreamResponse,
            )
        )
        self.PlanRestore = self._client.get_method_stub(
            "PlanRestore",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.PlanRestoreRequest,
                liftbridge_dot_proto_dot_cluster__pb2.PlanRestoreResponse,
            )
        )
        self.BeginRestore = self._client.get_method_stub(
            "BeginRestore",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.BeginRestoreRequest,
                liftbridge_dot_proto_dot_cluster__pb2.BeginRestoreResponse,
            )
        )
        self.RestoreMessages = self._client.get_method_stub(
            "RestoreMessages",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.RestoreMessagesRequest,
                liftbridge_dot_proto_dot_cluster__pb2.RestoreMessagesResponse,
            )
        )
        self.RestoreState = self._client.get_method_stub(
            "RestoreState",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.RestoreStateRequest,
                liftbridge_dot_proto_dot_cluster__pb2.RestoreStateResponse,
            )
        )
        self.CreateMirror = self._client.get_method_stub(
            "CreateMirror",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.CreateMirrorRequest,
                liftbridge_dot_proto_dot_cluster__pb2.CreateMirrorResponse,
            )
        )
        self.PromoteMirror = self._client.get_method_stub(
            "PromoteMirror",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.PromoteMirrorRequest,
                liftbridge_dot_proto_dot_cluster__pb2.PromoteMirrorResponse,
            )
        )
        self.EditStream = self._client.get_method_stub(
            "EditStream",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.EditStreamRequest,
                liftbridge_dot_proto_dot_cluster__pb2.EditStreamResponse,
            )
        )
        self.PlanStreamEdit = self._client.get_method_stub(
            "PlanStreamEdit",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.PlanStreamEditRequest,
                liftbridge_dot_proto_dot_cluster__pb2.PlanStreamEditResponse,
            )
        )
        self.EditQueue = self._client.get_method_stub(
            "EditQueue",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.EditQueueRequest,
                liftbridge_dot_proto_dot_cluster__pb2.EditQueueResponse,
            )
        )
        self.FetchDefinitions = self._client.get_method_stub(
            "FetchDefinitions",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.FetchDefinitionsRequest,
                liftbridge_dot_proto_dot_cluster__pb2.FetchDefinitionsResponse,
            )
        )
        self.PurgeStream = self._client.get_method_stub(
            "PurgeStream",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.PurgeStreamRequest,
                liftbridge_dot_proto_dot_cluster__pb2.PurgeStreamResponse,
            )
        )
        self.DeleteMessages = self._client.get_method_stub(
            "DeleteMessages",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.DeleteMessagesRequest,
                liftbridge_dot_proto_dot_cluster__pb2.DeleteMessagesResponse,
            )
        )
        self.ExplainMessage = self._client.get_method_stub(
            "ExplainMessage",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_cluster__pb2.ExplainMessageRequest,
                liftbridge_dot_proto_dot_cluster__pb2.ExplainMessageResponse,
            )
        )
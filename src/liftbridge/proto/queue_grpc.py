import purerpc
import liftbridge.proto.queue_pb2 as liftbridge_dot_proto_dot_queue__pb2


class QueueServicer(purerpc.Servicer):
    async def Work(self, input_messages):
        raise NotImplementedError()

    async def Extend(self, input_message):
        raise NotImplementedError()

    async def ListQueues(self, input_message):
        raise NotImplementedError()

    async def DescribeQueues(self, input_message):
        raise NotImplementedError()

    async def RetryDeadJobs(self, input_message):
        raise NotImplementedError()

    async def PurgeQueue(self, input_message):
        raise NotImplementedError()

    async def ListDeadJobs(self, input_message):
        raise NotImplementedError()

    async def RetryJob(self, input_message):
        raise NotImplementedError()

    async def DropJob(self, input_message):
        raise NotImplementedError()

    async def SetQueuePaused(self, input_message):
        raise NotImplementedError()

    async def SeekQueue(self, input_message):
        raise NotImplementedError()

    @property
    def service(self) -> purerpc.Service:
        service_obj = purerpc.Service(
            "liftbridge.queue.Queue"
        )
        service_obj.add_method(
            "Work",
            self.Work,
            purerpc.RPCSignature(
                purerpc.Cardinality.STREAM_STREAM,
                liftbridge_dot_proto_dot_queue__pb2.WorkRequest,
                liftbridge_dot_proto_dot_queue__pb2.WorkResponse,
            )
        )
        service_obj.add_method(
            "Extend",
            self.Extend,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.ExtendRequest,
                liftbridge_dot_proto_dot_queue__pb2.ExtendResponse,
            )
        )
        service_obj.add_method(
            "ListQueues",
            self.ListQueues,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.ListQueuesRequest,
                liftbridge_dot_proto_dot_queue__pb2.ListQueuesResponse,
            )
        )
        service_obj.add_method(
            "DescribeQueues",
            self.DescribeQueues,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.DescribeQueuesRequest,
                liftbridge_dot_proto_dot_queue__pb2.DescribeQueuesResponse,
            )
        )
        service_obj.add_method(
            "RetryDeadJobs",
            self.RetryDeadJobs,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.RetryDeadJobsRequest,
                liftbridge_dot_proto_dot_queue__pb2.RetryDeadJobsResponse,
            )
        )
        service_obj.add_method(
            "PurgeQueue",
            self.PurgeQueue,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.PurgeQueueRequest,
                liftbridge_dot_proto_dot_queue__pb2.PurgeQueueResponse,
            )
        )
        service_obj.add_method(
            "ListDeadJobs",
            self.ListDeadJobs,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.ListDeadJobsRequest,
                liftbridge_dot_proto_dot_queue__pb2.ListDeadJobsResponse,
            )
        )
        service_obj.add_method(
            "RetryJob",
            self.RetryJob,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.RetryJobRequest,
                liftbridge_dot_proto_dot_queue__pb2.RetryJobResponse,
            )
        )
        service_obj.add_method(
            "DropJob",
            self.DropJob,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.DropJobRequest,
                liftbridge_dot_proto_dot_queue__pb2.DropJobResponse,
            )
        )
        service_obj.add_method(
            "SetQueuePaused",
            self.SetQueuePaused,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.SetQueuePausedRequest,
                liftbridge_dot_proto_dot_queue__pb2.SetQueuePausedResponse,
            )
        )
        service_obj.add_method(
            "SeekQueue",
            self.SeekQueue,
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.SeekQueueRequest,
                liftbridge_dot_proto_dot_queue__pb2.SeekQueueResponse,
            )
        )
        return service_obj


class QueueStub:
    def __init__(self, channel):
        self._client = purerpc.Client(
            "liftbridge.queue.Queue",
            channel
        )
        self.Work = self._client.get_method_stub(
            "Work",
            purerpc.RPCSignature(
                purerpc.Cardinality.STREAM_STREAM,
                liftbridge_dot_proto_dot_queue__pb2.WorkRequest,
                liftbridge_dot_proto_dot_queue__pb2.WorkResponse,
            )
        )
        self.Extend = self._client.get_method_stub(
            "Extend",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.ExtendRequest,
                liftbridge_dot_proto_dot_queue__pb2.ExtendResponse,
            )
        )
        self.ListQueues = self._client.get_method_stub(
            "ListQueues",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.ListQueuesRequest,
                liftbridge_dot_proto_dot_queue__pb2.ListQueuesResponse,
            )
        )
        self.DescribeQueues = self._client.get_method_stub(
            "DescribeQueues",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.DescribeQueuesRequest,
                liftbridge_dot_proto_dot_queue__pb2.DescribeQueuesResponse,
            )
        )
        self.RetryDeadJobs = self._client.get_method_stub(
            "RetryDeadJobs",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.RetryDeadJobsRequest,
                liftbridge_dot_proto_dot_queue__pb2.RetryDeadJobsResponse,
            )
        )
        self.PurgeQueue = self._client.get_method_stub(
            "PurgeQueue",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.PurgeQueueRequest,
                liftbridge_dot_proto_dot_queue__pb2.PurgeQueueResponse,
            )
        )
        self.ListDeadJobs = self._client.get_method_stub(
            "ListDeadJobs",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.ListDeadJobsRequest,
                liftbridge_dot_proto_dot_queue__pb2.ListDeadJobsResponse,
            )
        )
        self.RetryJob = self._client.get_method_stub(
            "RetryJob",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.RetryJobRequest,
                liftbridge_dot_proto_dot_queue__pb2.RetryJobResponse,
            )
        )
        self.DropJob = self._client.get_method_stub(
            "DropJob",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.DropJobRequest,
                liftbridge_dot_proto_dot_queue__pb2.DropJobResponse,
            )
        )
        self.SetQueuePaused = self._client.get_method_stub(
            "SetQueuePaused",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.SetQueuePausedRequest,
                liftbridge_dot_proto_dot_queue__pb2.SetQueuePausedResponse,
            )
        )
        self.SeekQueue = self._client.get_method_stub(
            "SeekQueue",
            purerpc.RPCSignature(
                purerpc.Cardinality.UNARY_UNARY,
                liftbridge_dot_proto_dot_queue__pb2.SeekQueueRequest,
                liftbridge_dot_proto_dot_queue__pb2.SeekQueueResponse,
            )
        )
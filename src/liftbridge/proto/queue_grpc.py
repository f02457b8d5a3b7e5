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
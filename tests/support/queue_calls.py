"""The queue service through grpcio, as a client in another language would call it."""

from __future__ import annotations

import itertools
import queue
import threading
from typing import Any

import grpc
from calls import TIMEOUT, RequestQueue, create, fresh, publish_many, until

from liftbridge.proto import cluster_pb2
from liftbridge.proto import queue_pb2 as pb

SERVICE = pb.DESCRIPTOR.services_by_name["Queue"]


def call(api: Any, method: str, **fields: Any) -> Any:
    """Call a unary method."""
    described = SERVICE.methods_by_name[method]
    request = getattr(pb, described.input_type.name)(**fields).SerializeToString()
    answer = api.channel.unary_unary(f"/{SERVICE.full_name}/{method}")(request, timeout=TIMEOUT)
    return getattr(pb, described.output_type.name).FromString(answer)


def figures(api: Any, stream: str, group: str = "g", partition: int = 0) -> pb.QueuePartition:
    """The description of a queue in one partition."""
    (described,) = call(api, "DescribeQueues", stream=stream, group=group).queues
    return described.partitions[partition]


def wait_figures(api: Any, stream: str, group: str = "g", **expected: Any) -> pb.QueuePartition:
    """Wait until partition 0 of a queue has these figures."""

    def reached() -> list[pb.QueuePartition]:
        found = figures(api, stream, group)
        return [found] if not found.error and all(getattr(found, k) == v for k, v in expected.items()) else []

    return until(reached)[0]


def filled(api, count, **fields):
    stream = create(api, **fields)
    publish_many(api, stream, [b"job %d" % number for number in range(count)])
    return stream


def fail(*offsets, **fields):
    return [pb.Failure(offset=offset, **fields) for offset in offsets]


def operate(api, method, request):
    api.channel.unary_unary(f"/liftbridge.cluster.Cluster/{method}")(
        request.SerializeToString(), timeout=TIMEOUT
    )


def purge_stream(api, stream):
    operate(api, "PurgeStream", cluster_pb2.PurgeStreamRequest(stream=stream, everything=True))


def problems(api: Any, cause: str) -> str:
    """The problems of the servers with a cause, one in each line."""
    status = api.channel.unary_unary("/liftbridge.cluster.Cluster/Status")(b"", timeout=TIMEOUT)
    found = (
        each for broker in cluster_pb2.StatusResponse.FromString(status).brokers for each in broker.problems
    )
    return "\n".join(f"{each.reason}; {each.advice}" for each in found if each.cause == cause)


class Worker:
    """A `Work` call. It sends heartbeats, and does nothing else by itself."""

    def __init__(self, api: Any, stream: str, credit: int = 10, **asked: Any) -> None:
        self.open = pb.Open(**{"stream": stream, "group": "g", "worker": fresh("w"), **asked})
        self.lost: list[int] = []
        self.limits: list[str] = []
        self.deliveries: dict[int, int] = {}
        self.received = self.confirmed = 0
        self.opened: pb.Opened | None = None
        self._jobs: queue.Queue[pb.Job] = queue.Queue()
        self._requests, self._sequences = RequestQueue(), itertools.count(1)
        self._sending, self._ended = threading.Lock(), threading.Event()
        self._call = api.channel.stream_stream(
            f"/{SERVICE.full_name}/Work",
            request_serializer=pb.WorkRequest.SerializeToString,
            response_deserializer=pb.WorkResponse.FromString,
        )(iter(self._requests))
        self.send(open=self.open, credit=credit)
        for task in (self._read, self._beat):
            threading.Thread(target=task, daemon=True).start()
        until(lambda: self.opened is not None or self._ended.is_set())
        if self.opened is None:
            self._requests.close()
            raise self._call

    def __enter__(self) -> Worker:
        return self

    def __exit__(self, *args: object) -> None:
        self.kill()

    def _read(self) -> None:
        try:
            for response in self._call:
                self.lost += response.lost
                for job, delivery in itertools.zip_longest(response.jobs, response.deliveries, fillvalue=1):
                    self.deliveries[job.offset] = delivery
                    self._jobs.put(job)
                if response.HasField("limit"):
                    self.limits.append(response.limit)
                if response.HasField("opened"):
                    self.opened = response.opened
                self.received = max(self.received, response.received)
                self.confirmed = max(self.confirmed, response.confirmed)
        except grpc.RpcError:
            pass  # `status` has it
        finally:
            self._ended.set()

    def _beat(self) -> None:
        while not self._ended.wait(0.1):
            self.send(extend=True)

    def send(self, **fields: Any) -> int:
        """Send a request, and return its sequence."""
        with self._sending:
            request = pb.WorkRequest(**{"sequence": next(self._sequences), **fields})
            self._requests.put(request)
        return request.sequence

    def tell(self, **fields: Any) -> None:
        """Send a request, and wait until the server has read it."""
        sequence = self.send(extend=True, **fields)
        until(lambda: self.received >= sequence)

    def settle(self, **fields: Any) -> None:
        """Send results, and wait for their confirmation."""
        sequence = self.send(**fields)
        until(lambda: self.confirmed >= sequence)

    def jobs(self, count: int) -> list[pb.Job]:
        """Wait for jobs."""
        return [self._jobs.get(timeout=TIMEOUT) for _ in range(count)]

    def offsets(self, count: int) -> list[int]:
        """Wait for jobs, and return their offsets."""
        return [job.offset for job in self.jobs(count)]

    def has_no_jobs(self) -> bool:
        """Whether the server sends nothing, although it has read all requests."""
        self.tell()
        return self._jobs.empty()

    def status(self) -> tuple[grpc.StatusCode, str]:
        """Wait for the end of the call."""
        assert self._ended.wait(TIMEOUT)
        return self._call.code(), self._call.details()

    def leave(self) -> None:
        """End the call in order."""
        self._requests.close()
        assert self.status()[0] is grpc.StatusCode.OK

    def kill(self) -> None:
        """Break the call."""
        self._call.cancel()
        self._requests.close()

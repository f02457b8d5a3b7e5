"""Lists, describes and purges queues, and retries their dead jobs, whichever servers lead their partitions.

A queue exists as soon as one of its partitions has a state. In the others, all messages are waiting.

Tests: tests/server/test_server_queues.py, tests/clustering/test_queue_cluster.py.
"""

from __future__ import annotations

from collections.abc import Sequence

import trio

from liftbridge.broker.partitions.partition import State
from liftbridge.broker.queues.dead_letters import SUFFIX
from liftbridge.broker.queues.description import describe, open_jobs
from liftbridge.broker.queues.queues import Queues, fence_of
from liftbridge.broker.queues.running import now
from liftbridge.metadata.errors import MetadataError
from liftbridge.metadata.validation import shown
from liftbridge.proto import queue_pb2 as pb
from liftbridge.proto import queue_state_pb2
from liftbridge.proto.queue_state_pb2 import Name, PartitionRequest
from liftbridge.queues.state import QueueState
from liftbridge.queues.stored import HEAD, decode
from liftbridge.queues.table import Request
from liftbridge.rpc import RpcFailedError, Status, StatusCode, rpc_error
from liftbridge.rpc.errors import status_of

DESCRIBE, CHANGE = "queues.describe", "queues.change"
DESCRIBE_SECONDS = 3.0
CHANGE_SECONDS = 60.0
PARTITIONS_AT_ONCE = 64
_PURGES = {
    pb.PurgeQueueRequest.OPEN: PartitionRequest.PURGE_OPEN,
    pb.PurgeQueueRequest.DEAD: PartitionRequest.PURGE_DEAD,
    pb.PurgeQueueRequest.QUEUE: PartitionRequest.DELETE,
}


class QueueAdmin:
    """See the module. Methods raise RpcFailedError and MetadataError."""

    def __init__(self, queues: Queues) -> None:
        self._queues = queues
        self._leaders = queues.leaders
        self.check_usable = queues.check_usable
        self._leaders.serve(DESCRIBE, PartitionRequest, self._answer_describe)
        self._leaders.serve(CHANGE, PartitionRequest, self._answer_change)

    async def names(self, stream: str = "", group: str = "") -> list[tuple[str, str]]:
        """Return the streams and groups of the queues that match. An empty name matches all."""
        self._queues.check_usable()
        store, found = self._queues.store, set()
        for number in [store.partition_of(stream)] if stream else range(len(store.cursors().partitions)):
            found |= {(name.stream, name.group) for name in await store.names(number, stream)}
        if any(name not in self._leaders.state.streams for name, _ in found):
            await self._leaders.refresh()
        streams = self._leaders.state.streams
        return sorted(each for each in found if each[0] in streams and group in ("", each[1]))

    async def describe(self, stream: str, group: str) -> pb.DescribeQueuesResponse:
        """Describe the queues that match. A partition without an answer has an error."""
        response, limiter = pb.DescribeQueuesResponse(), trio.Semaphore(PARTITIONS_AT_ONCE)

        async def fill(queue: pb.QueueDescription, partition: pb.QueuePartition) -> None:
            name = Name(stream=queue.stream, partition=partition.partition, group=queue.group)
            try:
                async with limiter:
                    where, request = (name.stream, name.partition), PartitionRequest(name=name)
                    answer = await self._leaders.ask(
                        where, DESCRIBE, request, pb.QueueDescription, DESCRIBE_SECONDS
                    )
            except (RpcFailedError, MetadataError) as error:
                partition.error = _status(error).status_message
                return
            partition.CopyFrom(answer.partitions.pop())
            queue.MergeFrom(answer)

        names = await self.names(stream, group)
        async with trio.open_nursery() as nursery:
            for name, of in names:
                queue = response.queues.add(stream=name, group=of, dead_stream=name + SUFFIX)
                for model in self._leaders.state.streams[name].partitions:
                    nursery.start_soon(
                        fill, queue, queue.partitions.add(partition=model.id, leader=model.leader)
                    )
        return response

    async def _answer_describe(self, request: PartitionRequest) -> pb.QueueDescription:
        name, limit = request.name, ""
        partition = self._leaders.streams.partition(name.stream, name.partition)
        state: QueueState | None = None
        if partition is not None and partition.state is State.PAUSED:  # looking at it must not resume it
            asked = Request(kind=Request.READ, fence=fence_of(partition, name.group))
            parts = (await self._queues.store.ask(asked)).parts
            state = await trio.to_thread.run_sync(decode, parts, now()) if HEAD in parts else None
            if partition.data.bounds is None:
                text = (
                    f"{partition} is paused, and was not open since its server started; a worker resumes it"
                )
                raise rpc_error(StatusCode.FAILED_PRECONDITION, text)
        else:
            queue = await self._queues.get((name.stream, name.partition, name.group), create=False)
            if queue is None:
                partition, _ = await self._leaders.leading(name.stream, name.partition)
            else:
                queue.tick()
                partition, state, limit = queue.partition, queue.core.state, queue.limit
        answer = pb.QueueDescription(**vars(state.settings) if state else {})
        shown_jobs = open_jobs(state) if state else []
        answer.partitions.append(await describe(state or QueueState(), partition, limit))
        answer.partitions[0].open_jobs.extend(shown_jobs)
        return answer

    async def retry(self, request: pb.RetryDeadJobsRequest) -> pb.RetryDeadJobsResponse:
        """Open the dead jobs of a queue again."""
        done = await self._change(request.stream, request.group, PartitionRequest.RETRY)
        return pb.RetryDeadJobsResponse(
            retried=sum(each.jobs for each in done),
            remaining=sum(each.remaining for each in done),
            missing=sum(each.missing for each in done),
        )

    async def purge(self, request: pb.PurgeQueueRequest) -> pb.PurgeQueueResponse:
        """Drop jobs of a queue."""
        if request.what not in _PURGES:
            raise rpc_error(StatusCode.INVALID_ARGUMENT, f"`what` is {request.what}, not OPEN, DEAD or QUEUE")
        done = await self._change(request.stream, request.group, _PURGES[request.what])
        return pb.PurgeQueueResponse(purged=sum(each.jobs for each in done))

    async def _change(
        self, stream: str, group: str, kind: PartitionRequest.Kind
    ) -> Sequence[queue_state_pb2.Changed]:
        if not stream or not group:
            raise rpc_error(StatusCode.INVALID_ARGUMENT, "a queue is named by a stream and a group")
        if not await self.names(stream, group):
            text = f"stream {shown(stream)} has no queue {shown(group)}; `liftbridge queue list` shows all"
            raise rpc_error(StatusCode.NOT_FOUND, text)
        done: list[queue_state_pb2.Changed] = []
        failed: dict[int, Status] = {}
        limiter = trio.Semaphore(PARTITIONS_AT_ONCE)

        async def change(number: int) -> None:
            request = PartitionRequest(kind=kind, name=Name(stream=stream, partition=number, group=group))
            try:
                async with limiter:
                    ask = self._leaders.ask
                    done.append(
                        await ask((stream, number), CHANGE, request, queue_state_pb2.Changed, CHANGE_SECONDS)
                    )
            except (RpcFailedError, MetadataError) as error:
                failed[number] = _status(error)

        async with trio.open_nursery() as nursery:
            for model in self._leaders.state.stream(stream).partitions:
                nursery.start_soon(change, model.id)
        if failed:
            first = failed[min(failed)]
            text = (
                f"{len(done)} partitions are changed, and {len(failed)} may not be; partition {min(failed)}"
            )
            raise rpc_error(first.status_code, f"{text}: {first.status_message}")
        return done

    async def _answer_change(self, request: PartitionRequest) -> queue_state_pb2.Changed:
        name, kind = request.name, request.kind
        purges = kind in (PartitionRequest.PURGE_OPEN, PartitionRequest.DELETE)
        queue = await self._queues.get((name.stream, name.partition, name.group), create=purges)
        if queue is None:
            return queue_state_pb2.Changed()
        if kind == PartitionRequest.RETRY:
            retried, remaining, missing = await queue.retry_dead()
            return queue_state_pb2.Changed(jobs=retried, remaining=remaining, missing=missing)
        if kind == PartitionRequest.PURGE_DEAD:
            return queue_state_pb2.Changed(jobs=await queue.purge_dead())
        queue.tick()
        count = queue.core.purge()
        if kind == PartitionRequest.DELETE:
            count += queue.core.forget_dead() + len(queue.core.state.jobs.dying)
            await queue.delete()
        else:
            await queue.stored()
        return queue_state_pb2.Changed(jobs=count)


def _status(error: RpcFailedError | MetadataError) -> Status:
    status = status_of(error)
    assert status is not None, "both kinds have a status"
    return status

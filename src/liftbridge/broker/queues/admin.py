"""Handles operators' requests about work queues, on whichever servers lead their partitions.

A queue exists as soon as it has stored state in one partition. In its other partitions, all messages count
as waiting jobs.

Tests: tests/system/server/test_server_queues.py, tests/virtual/test_virtual_consumers.py.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, TypeVar

import trio
from google.protobuf.message import Message

from liftbridge.broker.partitions.reading.availability import confirm_leader
from liftbridge.broker.partitions.replica.partition import PartitionReplica, ReplicaState
from liftbridge.broker.queues.commands import change_job, seek
from liftbridge.broker.queues.description import describe, open_jobs
from liftbridge.broker.queues.leaders import error_status, or_status
from liftbridge.broker.queues.queues import QueueManager, fence_of
from liftbridge.broker.queues.running import RunningQueue, now
from liftbridge.broker.requests import BYTES, PeerRequest
from liftbridge.core.metadata.pausing import chosen_partitions
from liftbridge.core.metadata.validation import CURSORS_STREAM, shown
from liftbridge.core.queues import commands
from liftbridge.core.queues.state import QueueState
from liftbridge.core.queues.stored import HEAD, decode
from liftbridge.core.queues.table import Request
from liftbridge.net.rpc import RpcFailedError, Status, rpc_error
from liftbridge.net.rpc.errors import reason_of, relayed_error
from liftbridge.proto import queue_pb2 as pb
from liftbridge.proto.queue_state_pb2 import Changed, Name, PartitionRequest
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.protocol.reasons import Reason
from liftbridge.util.concurrency import visit_all

Answer = TypeVar("Answer", bound=Message)

DESCRIBE = PeerRequest("queues.describe", PartitionRequest, or_status(pb.QueueDescription))
# The type of the answer depends on `PartitionRequest.kind`.
CHANGE = PeerRequest("queues.change", PartitionRequest, or_status(BYTES))
DESCRIBE_TIMEOUT = 3.0
CHANGE_TIMEOUT = 60.0
DEFAULT_LISTED = 100
MAX_LISTED = 1000
_PURGES = {
    pb.PurgeQueueRequest.OPEN: PartitionRequest.PURGE_OPEN,
    pb.PurgeQueueRequest.DEAD: PartitionRequest.PURGE_DEAD,
    pb.PurgeQueueRequest.QUEUE: PartitionRequest.DELETE,
    pb.PurgeQueueRequest.LOST: PartitionRequest.FORGET_LOST,
}
# Requests that are no-ops in a partition where the queue has no stored state yet.
_NEED_NO_STATE = (
    PartitionRequest.RETRY,
    PartitionRequest.PURGE_DEAD,
    PartitionRequest.FORGET_LOST,
    PartitionRequest.RESUME,
)
# Requests that load a queue in order to change it, which ends the copying of a mirror's queue.
_NEED_OWN_QUEUE = (
    PartitionRequest.RETRY_JOB,
    PartitionRequest.DROP_JOB,
    PartitionRequest.PAUSE,
    PartitionRequest.SEEK,
)


class QueueAdmin:
    """The handler of operators' queue requests. Methods raise RpcFailedError and MetadataError."""

    def __init__(self, queues: QueueManager) -> None:
        self._queues = queues
        self._leaders = queues.leaders
        self._leaders.serve(DESCRIBE, self._answer_describe)
        self._leaders.serve(CHANGE, self._answer_change)

    async def names(self, stream: str = "", group: str = "") -> list[tuple[str, str]]:
        """Return the streams and groups of the queues that match. An empty name matches all."""
        store = self._queues.store
        cursors = store.cursors()
        numbers = [store.partition_of(stream)] if stream else range(len(cursors.partitions))
        stored = await visit_all(lambda number: store.names(number, stream), numbers)
        queue_names = {(name.stream, name.group) for names in stored for name in names}
        if any(name not in self._leaders.state.streams for name, _ in queue_names):
            await self._leaders.refresh()
        streams = self._leaders.state.streams
        return sorted(each for each in queue_names if each[0] in streams and group in ("", each[1]))

    async def describe(self, stream: str, group: str) -> pb.DescribeQueuesResponse:
        """Describe the matching queues. A partition whose leader does not respond has its `error` set."""
        response = pb.DescribeQueuesResponse()

        async def fill(part: tuple[pb.QueueDescription, pb.QueuePartition]) -> None:
            queue, partition = part
            name = Name(stream=queue.stream, partition=partition.partition, group=queue.group)
            try:
                where = (name.stream, name.partition)
                request = PartitionRequest(name=name)
                answer = await self._leaders.ask(where, DESCRIBE, request, DESCRIBE_TIMEOUT)
            except (RpcFailedError, MetadataError) as error:
                partition.error = error_status(error).status_message
                return
            partition.CopyFrom(answer.partitions.pop())
            queue.MergeFrom(answer)

        parts = []
        for name, of in await self.names(stream, group):
            queue = response.queues.add(stream=name, group=of, dead_stream=name + DEAD_LETTER_SUFFIX)
            parts += [
                (queue, queue.partitions.add(partition=metadata.id, leader=metadata.leader))
                for metadata in self._leaders.state.streams[name].partitions
            ]
        await visit_all(fill, parts)
        return response

    async def order_warnings(self, stream: str) -> list[str]:
        """Return what an operator who adds partitions to a stream has to know about its ordered queues."""
        if CURSORS_STREAM not in self._leaders.state.streams:
            return []
        subjects = ["the stream may have an ordered queue (its queues could not be read)"]
        with trio.move_on_after(2 * DESCRIBE_TIMEOUT), suppress(RpcFailedError, MetadataError):
            queues = (await self.describe(stream, "")).queues
            subjects = []
            for queue in queues:
                if any(each.ordered for each in queue.partitions):
                    subjects.append(f"queue {queue.group!r} is ordered")
                elif any(each.error for each in queue.partitions):
                    subjects.append(f"queue {queue.group!r} may be ordered (it could not be read)")
        return [
            f"{subject}, and adding partitions moves keys, so a new job can overtake the unfinished jobs of "
            f"its key; to keep the order, publish nothing to {stream!r} until `liftbridge queue list` shows "
            "that those have ended"
            for subject in subjects
        ]

    async def _state(self, name: Name) -> tuple[PartitionReplica, QueueState | None, RunningQueue | None]:
        """Return the partition, the state and, if loaded, the running instance of a locally led queue.

        This is read-only: it neither resumes a paused partition nor loads the copied queue of a mirror.
        """
        partition = self._leaders.replicas.partition(name.stream, name.partition)
        if partition is None or partition.state is not ReplicaState.PAUSED:
            queue = await self._queues.get((name.stream, name.partition, name.group), create=False)
            if queue is not None:
                queue.tick()
                return queue.partition, queue.core.state, queue
            partition, _ = await self._leaders.led_partition(name.stream, name.partition)
        asked = Request(kind=Request.READ, fence=fence_of(partition, name.group))
        parts = (await self._queues.store.ask(asked)).parts
        return partition, await trio.to_thread.run_sync(decode, parts, now()) if HEAD in parts else None, None

    async def _answer_describe(self, request: PartitionRequest) -> pb.QueueDescription:
        partition, state, queue = await self._state(request.name)
        await confirm_leader(partition)
        if queue is not None:
            queue.check()
        if partition.replica_log.bounds is None:
            text = f"{partition} is paused, and was not open since its server started; a worker resumes it"
            raise rpc_error(Reason.PARTITION_PAUSED, text)
        described = state or QueueState()
        if queue is None:
            described.declared = partition.stream.queue_settings(request.name.group)
        answer = pb.QueueDescription(**vars(state.retries) if state else {})
        shown_jobs = open_jobs(described)
        answer.partitions.append(await describe(described, partition, queue.limit if queue else ""))
        answer.partitions[0].open_jobs.extend(shown_jobs)
        return answer

    async def dead_jobs(self, request: pb.ListDeadJobsRequest) -> pb.ListDeadJobsResponse:
        """List the dead jobs of a queue, in the order of their dead letters."""
        if request.limit > MAX_LISTED:
            raise rpc_error(
                Reason.INVALID_ARGUMENT, f"the limit is {request.limit}; at most {MAX_LISTED} is allowed"
            )
        limit = request.limit or DEFAULT_LISTED
        request.limit = limit + 1
        answers = await self._ask_all(request, PartitionRequest.LIST_DEAD, pb.ListDeadJobsResponse)
        jobs = heapq.nsmallest(
            limit + 1, (job for each in answers for job in each.jobs), key=lambda job: job.letter
        )
        return pb.ListDeadJobsResponse(jobs=jobs[:limit], next=jobs[-1].letter if len(jobs) > limit else 0)

    async def retry(self, request: pb.RetryDeadJobsRequest) -> pb.RetryDeadJobsResponse:
        """Reopen the dead jobs of a queue."""
        done = await self._ask_all(request, PartitionRequest.RETRY, Changed)
        return pb.RetryDeadJobsResponse(
            retried=sum(each.jobs for each in done),
            remaining=sum(each.remaining for each in done),
            missing=sum(each.missing for each in done),
        )

    async def purge(self, request: pb.PurgeQueueRequest) -> pb.PurgeQueueResponse:
        """Drop open or dead jobs, delete the queue, or clear its count of lost jobs."""
        if request.what not in _PURGES:
            text = f"`what` is {request.what}, not OPEN, DEAD, QUEUE or LOST"
            raise rpc_error(Reason.INVALID_ARGUMENT, text)
        done = await self._ask_all(request, _PURGES[request.what], Changed)
        return pb.PurgeQueueResponse(purged=sum(each.jobs for each in done))

    async def retry_job(self, request: pb.RetryJobRequest) -> pb.RetryJobResponse:
        """Make one delayed or dead job available to workers now."""
        kind = PartitionRequest.RETRY_JOB
        partitions = [request.partition]
        return (await self._ask_all(request, kind, pb.RetryJobResponse, partitions))[0]

    async def drop_job(self, request: pb.DropJobRequest) -> pb.DropJobResponse:
        kind = PartitionRequest.DROP_JOB
        partitions = [request.partition]
        return (await self._ask_all(request, kind, pb.DropJobResponse, partitions))[0]

    async def set_paused(self, request: pb.SetQueuePausedRequest) -> pb.SetQueuePausedResponse:
        kind = PartitionRequest.PAUSE if request.paused else PartitionRequest.RESUME
        return pb.SetQueuePausedResponse(
            held=sum(each.jobs for each in await self._ask_all(request, kind, Changed))
        )

    async def seek(self, request: pb.SeekQueueRequest) -> pb.SeekQueueResponse:
        """Move a queue to another position in its stream."""
        target = request.WhichOneof("target")
        if target is None or (target in ("earliest", "latest") and not getattr(request, target)):
            raise rpc_error(Reason.INVALID_ARGUMENT, "give one of earliest, latest, offset and time")
        if request.offset < 0:
            raise rpc_error(Reason.INVALID_ARGUMENT, f"an offset cannot be negative, got {request.offset}")
        positions = await self._ask_all(request, PartitionRequest.SEEK, pb.QueuePosition, request.partitions)
        positions.sort(key=lambda each: each.partition)
        return pb.SeekQueueResponse(positions=positions)

    async def _ask_all(
        self,
        request: Any,
        kind: PartitionRequest.Kind,
        answer_type: type[Answer],
        partitions: Sequence[int] = (),
    ) -> list[Answer]:
        """Send an operator's request to the leaders of the given partitions of its queue, by default all."""
        stream = request.stream
        group = request.group
        if not stream or not group:
            raise rpc_error(Reason.INVALID_ARGUMENT, "a queue is named by a stream and a group")
        if not await self.names(stream, group):
            text = f"stream {shown(stream)} has no queue {shown(group)}; `liftbridge queue list` shows all"
            raise rpc_error(Reason.QUEUE_NOT_FOUND, text)
        numbers = chosen_partitions(self._leaders.state.stream(stream), partitions)
        done: list[Answer] = []
        failed: dict[int, Status] = {}
        encoded = request.SerializeToString()

        async def ask(number: int) -> None:
            name = Name(stream=stream, partition=number, group=group)
            asked = PartitionRequest(kind=kind, name=name, request=encoded)
            try:
                answer = await self._leaders.ask((stream, number), CHANGE, asked, CHANGE_TIMEOUT)
                done.append(answer_type.FromString(answer))
            except (RpcFailedError, MetadataError) as error:
                failed[number] = error_status(error)

        await visit_all(ask, numbers)
        if failed:
            first = failed[min(failed)]
            text = f"partition {min(failed)}"
            if kind != PartitionRequest.LIST_DEAD and len(numbers) > 1:
                text = f"{len(done)} partitions are changed, and {len(failed)} may not be; {text}"
            raise relayed_error(first.int_value, f"{text}: {first.status_message}", reason_of(first))
        return done

    async def _answer_change(self, request: PartitionRequest) -> bytes:
        return (await self._change_partition(request)).SerializeToString()

    async def _change_partition(self, request: PartitionRequest) -> Message:
        name = request.name
        kind = request.kind
        if kind == PartitionRequest.LIST_DEAD:
            return await self._list_dead(name, pb.ListDeadJobsRequest.FromString(request.request))
        if kind not in PartitionRequest.Kind.values():
            raise rpc_error(Reason.UNIMPLEMENTED, f"this server does not know request {kind} for queues")
        key = name.stream, name.partition, name.group
        if kind in _NEED_OWN_QUEUE and self._leaders.state.stream(name.stream).mirror is not None:
            # These changes would load the queue, and a loaded queue no longer receives updates from the
            # mirror's source. So allow them only if a worker has already started to use the queue in this
            # cluster.
            if (queue := await self._queues.get(key, create=False)) is None:
                text = (
                    f"stream {name.stream!r} is a mirror, and this queue follows its source; change it "
                    "there, or run `liftbridge mirror promote` first"
                )
                raise rpc_error(Reason.FAILED_PRECONDITION, text)
        elif (queue := await self._queues.get(key, create=kind not in _NEED_NO_STATE)) is None:
            return Changed()
        if kind == PartitionRequest.RETRY:
            return await queue.dead_jobs.retry_all()
        if kind == PartitionRequest.PURGE_DEAD:
            return Changed(jobs=await queue.dead_jobs.drop_all())
        if kind == PartitionRequest.RETRY_JOB:
            offset = pb.RetryJobRequest.FromString(request.request).offset
            return pb.RetryJobResponse(before=await change_job(queue, offset, retry=True))
        if kind == PartitionRequest.DROP_JOB:
            offset = pb.DropJobRequest.FromString(request.request).offset
            return pb.DropJobResponse(before=await change_job(queue, offset, retry=False))
        if kind == PartitionRequest.SEEK:
            return await seek(queue, pb.SeekQueueRequest.FromString(request.request))
        return Changed(jobs=await _change(queue, kind))

    async def _list_dead(self, name: Name, request: pb.ListDeadJobsRequest) -> pb.ListDeadJobsResponse:
        partition, state, queue = await self._state(name)
        if queue is not None and queue.core.state.jobs.dying:
            # Jobs whose dead letters are not stored yet already count as dead, so store those dead letters
            # first. If that fails, list the other dead jobs anyway.
            with trio.move_on_after(DESCRIBE_TIMEOUT), suppress(RpcFailedError, MetadataError):
                async with queue.dead_jobs.settled():
                    pass
        if state is None:
            return pb.ListDeadJobsResponse()
        # Omit erased jobs, because their failure reasons may quote the erased content.
        erased = set(partition.metadata.erasures.offsets)
        jobs = await self._queues.dead_letters.find(
            partition, name.group, state.letters, request.start, request.limit, skip=erased
        )
        return pb.ListDeadJobsResponse(jobs=jobs)


async def _change(queue: RunningQueue, kind: PartitionRequest.Kind) -> int:
    """Delete, purge, pause or resume a queue, or reset its lost count. Returns the job count to report."""
    queue.tick()
    core = queue.core
    if kind == PartitionRequest.DELETE:
        count = commands.purge(core) + core.forget_dead() + len(core.state.jobs.dying)
        await queue.delete()
        return count
    if kind == PartitionRequest.PURGE_OPEN:
        count = commands.purge(core)
    elif kind == PartitionRequest.FORGET_LOST:
        count = commands.forget_lost(core)
    else:
        count = commands.set_paused(core, paused=kind == PartitionRequest.PAUSE)
    await queue.stored()
    return count

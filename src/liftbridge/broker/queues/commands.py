"""Retries or drops a single job of a running queue, and seeks the queue.

This module does the I/O for `core/queues/commands.py`. Each function returns when its change is stored, and
raises RpcFailedError and MetadataError.

Tests: tests/system/server/test_server_queue_commands.py.
"""

from __future__ import annotations

import trio

from liftbridge.broker.queues.description import count_unread
from liftbridge.broker.queues.running import RunningQueue, now, read_jobs
from liftbridge.core.queues import commands
from liftbridge.log import LogError
from liftbridge.net.rpc import rpc_error
from liftbridge.proto import queue_pb2 as pb
from liftbridge.protocol.reasons import Reason
from liftbridge.util.quantities import INT64_MAX


async def change_job(queue: RunningQueue, offset: int, *, retry: bool) -> pb.JobState:
    """Retry or drop a job, and return its previous state."""
    before = await _state_of(queue, offset)
    if before in (pb.DEAD, pb.FINISHED):
        async with queue.dead_jobs.settled():
            if (before := await _state_of(queue, offset)) == pb.FINISHED:
                before = await _change_dead_job(queue, offset, retry=retry)
            else:
                _change_open_job(queue, offset, before, retry=retry)
    else:
        _change_open_job(queue, offset, before, retry=retry)
    await queue.stored()
    return before


def _change_open_job(queue: RunningQueue, offset: int, state: pb.JobState, *, retry: bool) -> None:
    if not retry:
        commands.drop(queue.core, offset)
    elif state in (pb.DELAYED, pb.DEAD):
        commands.make_due(queue.core, offset)


async def _change_dead_job(queue: RunningQueue, offset: int, *, retry: bool) -> pb.JobState:
    if not (dead := await queue.dead_jobs.find(job=offset)):
        return pb.FINISHED
    revived = queue.dead_jobs.revive(dead) if retry else 0
    queue.core.settle_letters([each.letter for each in dead], dropped=1 - revived)
    return pb.FINISHED if retry and not revived else pb.DEAD


async def _state_of(queue: RunningQueue, offset: int) -> pb.JobState:
    """Return the current state of a job. A dead job whose dead letter is stored counts as finished."""
    core = queue.core
    queue.tick()
    while commands.is_unopened(core, offset):
        if offset >= core.end:
            return pb.FINISHED
        jobs = read_jobs((await queue.read(offset, offset + 1))[0])
        if commands.is_unopened(core, offset):
            due = jobs.dues.get(offset, 0)
            is_delayed = isinstance(due, int) and due > now().wall
            return pb.FINISHED if offset not in jobs.offsets else pb.DELAYED if is_delayed else pb.WAITING
    await _unpack(queue, offset)
    return commands.state_of(core, offset)


async def _unpack(queue: RunningQueue, offset: int) -> None:
    """If `offset` is in a range of delayed jobs that is tracked only as a summary, load each of its jobs."""
    spans = queue.core.state.spans
    while (span := spans.containing(offset)) is not None:
        frames, next_offset = await queue.read(span.first, span.end)
        if spans.starting_at(span.first) is span:
            queue.core.unpack(span, next_offset, read_jobs(frames).dues, INT64_MAX, now())


async def seek(queue: RunningQueue, request: pb.SeekQueueRequest) -> pb.QueuePosition:
    """Move a queue to the requested position in one partition."""
    core = queue.core
    partition = queue.partition
    async with queue.dead_jobs.settled():
        queue.tick()
        start = partition.replica_log.start_offset
        end = core.end
        offset = max(start, min(await _target(queue, request), end))
        jobs = await count_unread(partition, offset, end)
        # Dead jobs at or after the new position become new jobs.
        reopened: list[int] = []
        position = 0
        while not request.dry_run and (dead := await queue.dead_jobs.find(start=position)):
            reopened += (each.letter for each in dead if each.offset >= offset)
            position = dead[-1].letter + 1
        await _unpack(queue, offset)
        unread = max(start, core.state.next)
        dropped = commands.count_below(core, offset) - sum(each < offset for each in core.state.ahead)
        dropped = max(0, dropped + await count_unread(partition, unread, offset))
        if not request.dry_run:
            queue.check()
            commands.seek(core, offset, dropped=dropped, absent=max(0, end - offset - jobs))
            core.settle_letters(reopened, dropped=len(reopened))
        await queue.stored()
    return pb.QueuePosition(partition=partition.metadata.id, offset=offset, dropped=dropped, jobs=jobs)


async def _target(queue: RunningQueue, request: pb.SeekQueueRequest) -> int:
    if not request.HasField("time"):
        return INT64_MAX if request.latest else request.offset
    try:
        return await trio.to_thread.run_sync(queue.partition.log.reader.offset_at_or_after, request.time)
    except (OSError, LogError) as error:
        queue.check()
        text = f"{queue.partition} cannot be searched by time: {error}"
        raise rpc_error(Reason.INTERNAL, text) from error

"""The changes that operators make to the open jobs of a queue in one partition.

The caller does any log reads that a change needs. It also handles dead jobs, which exist only
as dead letters.

Tests: tests/system/server/test_server_queue_commands.py.
"""

from __future__ import annotations

from liftbridge.core.queues.core import QueueStateMachine
from liftbridge.proto import queue_pb2 as pb
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason


def purge(queue: QueueStateMachine) -> int:
    """Drop all jobs except those whose dead letters are pending, and return how many were dropped."""
    state = queue.state
    jobs = queue.state.jobs
    dropped = (jobs.plain | jobs.tracked.keys()) - jobs.dying.keys()
    queue.revoke(dropped)
    count = len(dropped) + _clear_spans(queue) + queue.drop_backlog(0, state.next)
    count += queue.advance(max(queue.end, state.next), 0)
    _count_dropped(queue, count)
    return count


def set_paused(queue: QueueStateMachine, *, paused: bool) -> int:
    """Pause or resume deliveries, and return how many jobs the workers hold.

    Workers keep their reserved jobs, because they may be starting them at this moment.
    """
    queue.state.paused = paused
    queue.changed = True
    return sum(worker.held for worker in queue.state.workers.values())


def forget_lost(queue: QueueStateMachine) -> int:
    """Reset the count of jobs lost to retention, and return its previous value."""
    count = queue.state.counts.lost
    queue.state.counts.lost = 0
    queue.changed = True
    return count


def count_below(queue: QueueStateMachine, offset: int) -> int:
    """Count the open jobs below `offset`, leaving out any range of delayed jobs that extends past it."""
    state = queue.state
    jobs = queue.state.jobs
    below = sum(each < offset and each not in jobs.dying for each in (*jobs.plain, *jobs.tracked))
    below += state.order.count_below(offset)
    return below + sum(span.count for span in state.spans if span.end <= offset)


def seek(queue: QueueStateMachine, offset: int, *, dropped: int, absent: int) -> None:
    """Make every message from `offset` on a new job, and drop the open jobs before it.

    Earlier jobs whose dead letters are pending are kept.

    Arguments:
        dropped: the number of dropped jobs, for the statistics.
        absent: how many offsets from `offset` on have no message.
    """
    state = queue.state
    jobs = queue.state.jobs
    queue.revoke((jobs.plain | jobs.tracked.keys()) - {each for each in jobs.dying if each < offset})
    _clear_spans(queue)
    queue.drop_backlog(0, state.next)
    state.next = offset
    state.absent = absent
    state.ahead = set()
    _count_dropped(queue, dropped)


def is_unopened(queue: QueueStateMachine, offset: int) -> bool:
    """Return whether a job is unread or in the backlog of its key, so only its message tells its state."""
    return not queue.was_read(offset) or offset in queue.state.order.backlog


def state_of(queue: QueueStateMachine, offset: int) -> pb.JobState:
    """Return the state of a job. A job whose dead letter is already stored is reported as FINISHED.

    The result is not valid for delayed jobs that are stored only as an offset range (`spans.py`).
    """
    jobs = queue.state.jobs
    if is_unopened(queue, offset):
        return pb.WAITING
    if offset not in jobs:
        return pb.FINISHED
    if offset in jobs.dying:
        return pb.DEAD
    if offset in jobs.delayed:
        return pb.DELAYED
    started = any(offset in worker.started for worker in queue.state.workers.values())
    return pb.IN_PROGRESS if started else pb.WAITING


def make_due(queue: QueueStateMachine, offset: int) -> None:
    """Make a job deliverable now, even if it is delayed or has not been read from the log yet.

    A job that is about to be dead-lettered is reset to a new job. Raises MetadataError.
    """
    state = queue.state
    jobs = queue.state.jobs
    if state.ordered and is_unopened(queue, offset):
        raise MetadataError(
            Reason.FAILED_PRECONDITION,
            f"the queue is ordered, and has not reached job {offset} yet; retry it when a worker is "
            "connected and the earlier jobs of its key have ended",
        )
    if not queue.was_read(offset):
        state.ahead.add(offset)
    elif offset in jobs.dying:
        queue.revoke({offset})
        queue.enter_order((offset,))
    jobs.withdraw({offset})
    jobs.change(offset).due = 0
    jobs.make_ready((offset,))
    queue.changed = True


def drop(queue: QueueStateMachine, offset: int) -> None:
    """Drop one unfinished job. If it has not been read from the log yet, it will be skipped."""
    if offset in queue.state.order.backlog:
        queue.drop_backlog(offset, offset + 1)
    elif queue.was_read(offset):
        queue.revoke({offset})
    else:
        queue.state.ahead.add(offset)
    _count_dropped(queue, 1)


def _count_dropped(queue: QueueStateMachine, count: int) -> None:
    queue.state.counts.purged += count
    queue.changed = True
    if queue.state.ordered:  # otherwise a new leader could run a dropped job after a later one of its key
        queue.store_before_delivering()


def _clear_spans(queue: QueueStateMachine) -> int:
    spans = queue.state.spans
    count = queue.state.spans.count
    for span in list(spans):
        spans.remove(span)
    queue.state.longest_delays.pairs.clear()
    return count

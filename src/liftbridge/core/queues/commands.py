"""The changes that operators make to the open jobs of a queue in one partition.

The caller reads what they need from the log, and handles the dead jobs, which it finds by their letters.

Tests: tests/system/server/test_server_queue_commands.py.
"""

from __future__ import annotations

from liftbridge.core.queues.core import Queue
from liftbridge.proto import queue_pb2 as pb


def purge(queue: Queue) -> int:
    """Drop all jobs but the dying ones. Returns their number."""
    state, jobs = queue.state, queue.state.jobs
    dropped = (jobs.plain | jobs.tracked.keys()) - jobs.dying.keys()
    queue.revoke(dropped)
    count = len(dropped) + _clear_spans(queue) + queue.advance(max(queue.end, state.next), 0)
    state.counts.purged += count
    queue.changed = True
    return count


def set_paused(queue: Queue, *, paused: bool) -> int:
    """Stop or continue delivering. Returns how many jobs the workers hold.

    They keep their reserves, because they may be starting these jobs right now.
    """
    queue.state.paused, queue.changed = paused, True
    return sum(worker.held for worker in queue.state.workers.values())


def forget_lost(queue: Queue) -> int:
    """End the report of the jobs that retention has removed. Returns their number."""
    count, queue.state.counts.lost = queue.state.counts.lost, 0
    queue.changed = True
    return count


def count_below(queue: Queue, offset: int) -> int:
    """Return how many jobs below an offset were read and are open. A span counts if all of it is below."""
    state, jobs = queue.state, queue.state.jobs
    below = sum(each < offset and each not in jobs.dying for each in (*jobs.plain, *jobs.tracked))
    return below + sum(span.count for span in state.spans if span.end <= offset)


def seek(queue: Queue, offset: int, *, dropped: int, absent: int) -> None:
    """Make each message from an offset on a new job, and drop the open jobs before it, but not dying ones.

    Arguments:
        dropped: the number of those jobs.
        absent: how many offsets from there on have no message.
    """
    state, jobs = queue.state, queue.state.jobs
    queue.revoke((jobs.plain | jobs.tracked.keys()) - {each for each in jobs.dying if each < offset})
    _clear_spans(queue)
    state.next, state.absent, state.ahead = offset, absent, set()
    state.counts.purged += dropped
    queue.changed = True


def state_of(queue: Queue, offset: int) -> pb.JobState:
    """Return the state of a job that is not in a span. A dead one counts as finished, unless it is dying."""
    jobs = queue.state.jobs
    if not queue.was_read(offset):
        return pb.WAITING
    if offset not in jobs:
        return pb.FINISHED
    if offset in jobs.dying:
        return pb.DEAD
    if offset in jobs.delayed:
        return pb.DELAYED
    started = any(offset in worker.started for worker in queue.state.workers.values())
    return pb.IN_PROGRESS if started else pb.WAITING


def make_due(queue: Queue, offset: int) -> None:
    """Let a delayed job wait for a worker, also if it is not read yet. A dying one begins anew."""
    state, jobs = queue.state, queue.state.jobs
    if not queue.was_read(offset):
        state.ahead.add(offset)
    elif offset in jobs.dying:
        queue.revoke({offset})
    jobs.withdraw({offset})
    jobs.change(offset).due = 0
    jobs.make_ready((offset,))
    queue.changed = True


def drop(queue: Queue, offset: int) -> None:
    """Drop an open job, also if it is not read yet."""
    if queue.was_read(offset):
        queue.revoke({offset})
    else:
        queue.state.ahead.add(offset)
    queue.state.counts.purged += 1
    queue.changed = True


def _clear_spans(queue: Queue) -> int:
    spans, count = queue.state.spans, queue.state.spans.count
    for span in list(spans):
        spans.remove(span)
    queue.state.longest_delays.pairs.clear()
    return count

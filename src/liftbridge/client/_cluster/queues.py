"""Work queues for operators: the methods of `client.cluster` that describe, pause and move queues, and retry
and drop their jobs.

A queue is a stream and a group. It exists from its first worker until it is deleted.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from liftbridge.client._cluster.calls import OperatorCalls, value_of
from liftbridge.client._cluster.groups import ResetTarget, set_target
from liftbridge.client._queues.calls import SERVICE, no_queues
from liftbridge.client.errors import UnsupportedError
from liftbridge.proto import queue_pb2

_PAGE = 1000
_OF_FIRST_VERSION = ("DescribeQueues", "RetryDeadJobs", "PurgeQueue")
_SUMMED = (
    *("waiting", "in_progress", "delayed", "dead"),
    *("done", "deliveries", "redeliveries", "removed", "purged", "dead_letters"),
    *("suspects", "lost"),
)


class JobState(enum.Enum):
    """The state of a job in a queue."""

    FINISHED = "finished"
    """Done, dropped, removed or erased, or there never was such a message."""
    WAITING = "waiting"
    IN_PROGRESS = "in_progress"
    DELAYED = "delayed"
    DEAD = "dead"


@dataclass(frozen=True, slots=True)
class OpenJob:
    """A job that has had a delivery and is not finished."""

    offset: int
    deliveries: int
    worker: str
    """Empty if it is not in progress."""
    due: int
    """When it comes again, in ns since the epoch; 0 if it is not delayed."""


@dataclass(frozen=True, slots=True)
class _JobCounts:
    waiting: int
    """Jobs that are due and not started."""
    in_progress: int
    delayed: int
    """Jobs that are not due yet, by `deliver_at` or after a failure."""
    dead: int
    """Dead letters that were neither retried nor purged."""
    oldest_timestamp: int
    """Of the oldest job that is waiting or in progress, in ns since the epoch; 0 if there is none."""
    workers: tuple[str, ...]
    done: int
    """This and the following count since the queue was created."""
    deliveries: int
    redeliveries: int
    """Of the deliveries, the second and later ones of a job."""
    removed: int
    """Jobs whose messages were removed first, for example by retention."""
    purged: int
    dead_letters: int
    paused: bool = field(default=False, kw_only=True)
    """Whether `pause_queue` keeps jobs from the workers; for a whole queue, in any of its partitions."""
    suspects: int = field(default=0, kw_only=True)
    """Open jobs that were running when a worker died, and are retried in isolation."""
    lost: int = field(default=0, kw_only=True)
    """Jobs that retention has removed recently. It returns to 0 a day after the last one."""
    longest_delay: float = field(default=0.0, kw_only=True)
    """The longest time in seconds from the timestamp of a delayed job until it is due."""

    @property
    def deliveries_per_job(self) -> float | None:
        """The average over the jobs that were started; None before the first."""
        jobs = self.deliveries - self.redeliveries
        return self.deliveries / jobs if jobs > 0 else None


@dataclass(frozen=True, slots=True)
class QueuePartition(_JobCounts):
    """The jobs of a queue in one partition."""

    partition: int
    leader: str
    error: str
    """Why the numbers are unknown; empty if they are known."""
    limit: str
    """Why the queue takes no further messages from the partition; empty if it does."""
    open_jobs: tuple[OpenJob, ...]
    """Up to 20, those with the most deliveries first."""


@dataclass(frozen=True, slots=True)
class QueueDescription(_JobCounts):
    """A queue. Its numbers are those of the partitions without an `error`, together."""

    stream: str
    group: str
    dead_stream: str
    max_deliver: int
    retry_delay: float
    """In seconds, as is the next."""
    max_retry_delay: float
    partitions: tuple[QueuePartition, ...]


@dataclass(frozen=True, slots=True)
class RetriedJobs:
    """What became of the dead jobs of a queue."""

    retried: int
    remaining: int
    """The queue has no room for these now. Call again when it has fewer open jobs."""
    missing: int
    """They were erased, or their letters were removed from the dead-letter stream."""


@dataclass(frozen=True, slots=True)
class DeadJob:
    """A job that became a dead letter, and was neither retried nor dropped."""

    partition: int
    offset: int
    reason: str
    """Of its last failure."""
    deliveries: int
    died: int
    """In ns since the epoch."""
    letter: int
    """The offset of its dead letter in `<stream>.dead`."""


@dataclass(frozen=True, slots=True)
class QueuePosition:
    """Where `seek_queue` has moved a queue in one partition."""

    partition: int
    offset: int
    """Of the next job."""
    dropped: int
    """Jobs before it that were waiting, delayed or in progress."""
    jobs: int
    """Messages from it on."""


class QueueCalls(OperatorCalls):
    """The part of `Cluster` for work queues."""

    async def queues(
        self, stream: str = "", group: str = "", *, timeout: float | None = None
    ) -> list[QueueDescription]:
        """Return the queues with their jobs, sorted by stream and group. An empty name stands for all."""
        request = queue_pb2.DescribeQueuesRequest(stream=stream, group=group)
        found = await self._call_for_queues("DescribeQueues", request, timeout)
        return [_queue_of(each) for each in found.queues]

    async def retry_dead_jobs(self, stream: str, group: str, *, timeout: float | None = None) -> RetriedJobs:
        """Give the dead jobs of a queue to its workers again, with no deliveries counted.

        Raises:
            NotFoundError: there is no such queue.
        """
        request = queue_pb2.RetryDeadJobsRequest(stream=stream, group=group)
        return value_of(RetriedJobs, await self._call_for_queues("RetryDeadJobs", request, timeout))

    async def purge_queue(
        self,
        stream: str,
        group: str,
        what: Literal["open", "dead", "queue", "lost"] = "open",
        *,
        timeout: float | None = None,
    ) -> int:
        """Drop jobs of a queue, and return how many. The messages stay, and other groups keep their jobs.

        Args:
            what: the jobs that are waiting, delayed or in progress; the dead ones; or both and the queue
                itself. A later worker then creates it anew, and gets the jobs that were done as well. "lost"
                drops nothing: it resets `QueueDescription.lost`, which the servers report as a problem.

        Raises:
            NotFoundError: there is no such queue.
        """
        if what not in ("open", "dead", "queue", "lost"):
            raise ValueError(f"what is purged is 'open', 'dead', 'queue' or 'lost', not {what!r}")
        request = queue_pb2.PurgeQueueRequest(stream=stream, group=group, what=what.upper())
        purged: int = (await self._call_for_queues("PurgeQueue", request, timeout)).purged
        return purged

    async def dead_jobs(
        self, stream: str, group: str, *, limit: int | None = 100, timeout: float | None = None
    ) -> list[DeadJob]:
        """Return the first `limit` dead jobs of a queue, or all for None, in the order in which they died.

        Raises:
            NotFoundError: there is no such queue.
        """
        jobs: list[DeadJob] = []
        request = queue_pb2.ListDeadJobsRequest(stream=stream, group=group)
        while limit is None or len(jobs) < limit:
            request.limit = _PAGE if limit is None else min(_PAGE, limit - len(jobs))
            page = await self._call_for_queues("ListDeadJobs", request, timeout)
            jobs += (value_of(DeadJob, each) for each in page.jobs)
            if not page.next:
                break
            request.start = page.next
        return jobs

    async def retry_job(
        self, stream: str, group: str, offset: int, *, partition: int = 0, timeout: float | None = None
    ) -> JobState:
        """Make one dead or delayed job due now, and return the state that it had. Others stay as they are.

        Raises:
            NotFoundError: there is no such queue or partition.
        """
        request = queue_pb2.RetryJobRequest(stream=stream, group=group, partition=partition, offset=offset)
        return _state_of(await self._call_for_queues("RetryJob", request, timeout))

    async def drop_job(
        self, stream: str, group: str, offset: int, *, partition: int = 0, timeout: float | None = None
    ) -> JobState:
        """Drop one open or dead job, and return the state that it had. Its message and dead letter stay.

        Raises:
            NotFoundError: there is no such queue or partition.
        """
        request = queue_pb2.DropJobRequest(stream=stream, group=group, partition=partition, offset=offset)
        return _state_of(await self._call_for_queues("DropJob", request, timeout))

    async def pause_queue(self, stream: str, group: str, *, timeout: float | None = None) -> int:
        """Give no more jobs to the workers until `resume_queue`. Returns how many they hold, and will finish.

        Raises:
            NotFoundError: there is no such queue.
        """
        request = queue_pb2.SetQueuePausedRequest(stream=stream, group=group, paused=True)
        held: int = (await self._call_for_queues("SetQueuePaused", request, timeout)).held
        return held

    async def resume_queue(self, stream: str, group: str, *, timeout: float | None = None) -> None:
        """End the pause of a queue, if it has one.

        Raises:
            NotFoundError: there is no such queue.
        """
        request = queue_pb2.SetQueuePausedRequest(stream=stream, group=group, paused=False)
        await self._call_for_queues("SetQueuePaused", request, timeout)

    async def seek_queue(
        self,
        stream: str,
        group: str,
        to: ResetTarget,
        *,
        partitions: Sequence[int] = (),
        dry_run: bool = False,
        timeout: float | None = None,
    ) -> tuple[QueuePosition, ...]:
        """Move a queue. Every message from there on is a new job, even if it was done or dead.

        The open jobs before the new position are dropped, and workers lose the jobs that they hold.

        Args:
            to: the next job: "earliest", "latest", an offset or a time.
            partitions: none for all.
            dry_run: change nothing.

        Raises:
            NotFoundError: there is no such queue or partition.
        """
        request = queue_pb2.SeekQueueRequest(
            stream=stream, group=group, partitions=partitions, dry_run=dry_run
        )
        set_target(request, to)
        response = await self._call_for_queues("SeekQueue", request, timeout)
        return tuple(value_of(QueuePosition, each) for each in response.positions)

    async def _call_for_queues(self, method: str, request: Any, timeout: float | None) -> Any:
        payload = request.SerializeToString()
        try:
            raw = await self._router.call(SERVICE + method, payload, timeout or self._options.timeout)
        except UnsupportedError as error:
            if method in _OF_FIRST_VERSION:
                raise no_queues(error) from None
            text = f"this server is of an earlier version, which does not have {method}; upgrade it first"
            raise UnsupportedError(error.code, text) from None
        return getattr(queue_pb2, f"{method}Response").FromString(raw)


def _state_of(response: Any) -> JobState:
    return JobState[queue_pb2.JobState.Name(response.before)]


def _queue_of(found: Any) -> QueueDescription:
    partitions = tuple(
        value_of(
            QueuePartition,
            each,
            open_jobs=tuple(value_of(OpenJob, job) for job in each.open_jobs),
            longest_delay=each.longest_delay_ms / 1000,
        )
        for each in found.partitions
    )
    return value_of(
        QueueDescription,
        found,
        partitions=partitions,
        retry_delay=found.retry_delay_ms / 1000,
        max_retry_delay=found.max_retry_delay_ms / 1000,
        oldest_timestamp=min(filter(None, (each.oldest_timestamp for each in partitions)), default=0),
        paused=any(each.paused for each in partitions),
        longest_delay=max((each.longest_delay for each in partitions), default=0.0),
        workers=tuple(sorted({worker for each in partitions for worker in each.workers})),
        **{name: sum(getattr(each, name) for each in partitions) for name in _SUMMED},
    )

"""The work queue methods of `client.cluster`, which inspect, pause and seek queues and retry or drop jobs.

A queue is identified by a stream and a group. It exists from its first worker until it is deleted.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from liftbridge.client._cluster.calls import ClusterMixinBase, dataclass_of
from liftbridge.client._cluster.groups import ResetTarget, set_target
from liftbridge.client._queues.methods import check_numbers
from liftbridge.client._subscribe.coverage import period_between, report_uncovered
from liftbridge.proto import cluster_pb2, queue_pb2
from liftbridge.protocol.coverage import UncoveredPeriod, by_partition
from liftbridge.protocol.names import QUEUE_SERVICE
from liftbridge.protocol.queue_settings import QUEUE_SETTINGS

_DEAD_JOBS_PAGE_SIZE = 1000
_SUMMED_FIELDS = (
    *("waiting", "in_progress", "delayed", "dead"),
    *("done", "deliveries", "redeliveries", "removed", "purged", "dead_letters"),
    *("suspects", "lost"),
)


class JobState(enum.Enum):
    """The state of a job in a queue."""

    FINISHED = "finished"
    """The job was done, dropped, removed or erased, or its message never existed."""
    WAITING = "waiting"
    IN_PROGRESS = "in_progress"
    DELAYED = "delayed"
    DEAD = "dead"


@dataclass(frozen=True, slots=True)
class OpenJob:
    """A job that was delivered at least once and is not finished."""

    offset: int
    deliveries: int
    worker: str
    """The worker that is running the job, or empty if it is not in progress."""
    due: int
    """When the job is redelivered, in ns since the epoch, or 0 if it is not delayed."""


@dataclass(frozen=True, slots=True)
class _JobCounts:
    waiting: int
    """The number of jobs that are due but not started."""
    in_progress: int
    delayed: int
    """The number of jobs that are not due yet, because of `deliver_at` or a failure."""
    dead: int
    """The number of dead letters that were neither retried nor purged."""
    oldest_timestamp: int
    """The timestamp of the oldest waiting or running job, in ns since the epoch, or 0 if there is none."""
    workers: tuple[str, ...]
    done: int
    """The number of finished jobs. This and the next five counters are totals since the queue's creation."""
    deliveries: int
    redeliveries: int
    """The number of deliveries that were not a job's first."""
    removed: int
    """The number of jobs whose messages were removed before they finished, for example by retention."""
    purged: int
    dead_letters: int
    paused: bool = field(default=False, kw_only=True)
    """Whether `pause_queue` has paused this partition. For a whole queue, whether any partition is paused."""
    ordered: bool = field(default=False, kw_only=True)
    """Whether the jobs of each key run one at a time. For a whole queue, whether they do in any partition."""
    suspects: int = field(default=0, kw_only=True)
    """The number of open jobs that were running when a worker died, and are retried in isolation."""
    lost: int = field(default=0, kw_only=True)
    """The number of unfinished jobs that retention deleted. It resets to 0 a day after the last deletion."""
    longest_delay: float = field(default=0.0, kw_only=True)
    """The longest time in seconds from the timestamp of a delayed job until it is due."""

    @property
    def deliveries_per_job(self) -> float | None:
        """The average number of deliveries per started job, or None before the first delivery."""
        jobs = self.deliveries - self.redeliveries
        return self.deliveries / jobs if jobs > 0 else None


@dataclass(frozen=True, slots=True)
class QueuePartition(_JobCounts):
    """The job counts of a queue in one partition."""

    partition: int
    leader: str
    error: str
    """Why the counts are unknown, or empty if they are known."""
    limit: str
    """A description of the limit that stops the queue from taking more jobs of this partition, or empty."""
    open_jobs: tuple[OpenJob, ...]
    """Up to 20 open jobs, starting with the most often delivered."""


@dataclass(frozen=True, slots=True)
class QueueDescription(_JobCounts):
    """The settings of a queue, and its job counts summed over the partitions without an `error`."""

    stream: str
    group: str
    dead_stream: str
    max_deliver: int
    retry_delay: float
    """The delay after a job's first failure. Like `max_retry_delay`, it is in seconds."""
    max_retry_delay: float
    partitions: tuple[QueuePartition, ...]


@dataclass(frozen=True, slots=True)
class RetriedJobs:
    """The result of `Cluster.retry_dead_jobs`."""

    retried: int
    remaining: int
    """The number of dead jobs that were not requeued because the queue has too many open jobs."""
    missing: int
    """The number of jobs that were erased, or whose dead letters were removed."""


@dataclass(frozen=True, slots=True)
class DeadJob:
    """A job that became a dead letter, and was neither retried nor dropped."""

    partition: int
    offset: int
    reason: str
    """The reason of the job's last failure."""
    deliveries: int
    died: int
    """When the job became a dead letter, in ns since the epoch."""
    letter: int
    """The offset of its dead letter in `<stream>.dead`."""


@dataclass(frozen=True, slots=True)
class QueuePosition:
    """The new position of a queue in one partition, after `Cluster.seek_queue`."""

    partition: int
    offset: int
    """The offset of the next job."""
    dropped: int
    """The number of waiting, delayed or running jobs before `offset` that were dropped."""
    jobs: int
    """The number of messages from `offset` on."""
    uncovered: tuple[UncoveredPeriod, ...] = ()
    """For a seek to a time, the parts of the period since then that may lack messages."""


class ClusterQueueAdminMixin(ClusterMixinBase):
    """The work queue methods of `Cluster`."""

    async def queues(
        self, stream: str = "", group: str = "", *, timeout: float | None = None
    ) -> list[QueueDescription]:
        """Return the queues with their job counts, sorted by stream and group. An empty name matches all."""
        request = queue_pb2.DescribeQueuesRequest(stream=stream, group=group)
        found = await self._call_for_queues("DescribeQueues", request, timeout)
        return [_queue_of(each) for each in found.queues]

    async def edit_queue(
        self,
        stream: str,
        group: str,
        *,
        max_deliver: int | None = None,
        retry_delay: float | None = None,
        max_retry_delay: float | None = None,
        ordered: bool | None = None,
        reset: Collection[str] = (),
        timeout: float | None = None,
    ) -> bool:
        """Change the settings of a queue, even before its first worker, and return whether any has changed.

        The settings are those of `Client.queue`, and None leaves one unchanged. They take precedence over the
        values that workers ask for.

        Args:
            ordered: False ends the order. Workers that ask for it then fail with FAILED_PRECONDITION.
            reset: The names of settings to leave to the workers again. An ordered queue stays ordered.

        Raises:
            NotFoundError: The stream does not exist.
            ValueError: A number is out of range, or there is no such setting.
        """
        check_numbers(max_deliver=max_deliver, retry_delay=retry_delay, max_retry_delay=max_retry_delay)
        if unknown := set(reset) - QUEUE_SETTINGS.keys():
            raise ValueError(f"queues have no setting {min(unknown)!r}")
        settings = cluster_pb2.QueueSettings(
            group=group,
            max_deliver=max_deliver,
            retry_delay_ms=None if retry_delay is None else round(retry_delay * 1000),
            max_retry_delay_ms=None if max_retry_delay is None else round(max_retry_delay * 1000),
        )
        if ordered is not None:
            settings.ordered = ordered
        fields = sorted(QUEUE_SETTINGS[name].field for name in reset)
        request = cluster_pb2.EditQueueRequest(stream=stream, settings=settings, reset=fields)
        return bool((await self._call("EditQueue", request, timeout)).changed)

    async def retry_dead_jobs(self, stream: str, group: str, *, timeout: float | None = None) -> RetriedJobs:
        """Requeue the dead jobs of a queue, with their delivery counts reset.

        Raises:
            NotFoundError: The queue does not exist.
        """
        request = queue_pb2.RetryDeadJobsRequest(stream=stream, group=group)
        return dataclass_of(RetriedJobs, await self._call_for_queues("RetryDeadJobs", request, timeout))

    async def purge_queue(
        self,
        stream: str,
        group: str,
        what: Literal["open", "dead", "queue", "lost"] = "open",
        *,
        timeout: float | None = None,
    ) -> int:
        """Drop jobs of a queue, and return how many. The messages and the jobs of other groups remain.

        Args:
            what: "open" drops the waiting, delayed and running jobs, and "dead" the dead ones. "queue"
                deletes the whole queue, so a later worker recreates it and also receives the finished jobs
                again. "lost" only resets `QueueDescription.lost`, which the servers report as a problem.

        Raises:
            NotFoundError: The queue does not exist.
        """
        if what not in ("open", "dead", "queue", "lost"):
            raise ValueError(f"`what` must be 'open', 'dead', 'queue' or 'lost', not {what!r}")
        request = queue_pb2.PurgeQueueRequest(stream=stream, group=group, what=what.upper())
        purged: int = (await self._call_for_queues("PurgeQueue", request, timeout)).purged
        return purged

    async def dead_jobs(
        self, stream: str, group: str, *, limit: int | None = 100, timeout: float | None = None
    ) -> list[DeadJob]:
        """Return the first `limit` dead jobs of a queue, or all for None, in the order in which they died.

        Raises:
            NotFoundError: The queue does not exist.
        """
        jobs: list[DeadJob] = []
        request = queue_pb2.ListDeadJobsRequest(stream=stream, group=group)
        while limit is None or len(jobs) < limit:
            request.limit = (
                _DEAD_JOBS_PAGE_SIZE if limit is None else min(_DEAD_JOBS_PAGE_SIZE, limit - len(jobs))
            )
            page = await self._call_for_queues("ListDeadJobs", request, timeout)
            jobs += (dataclass_of(DeadJob, each) for each in page.jobs)
            if not page.next:
                break
            request.start = page.next
        return jobs

    async def retry_job(
        self, stream: str, group: str, offset: int, *, partition: int = 0, timeout: float | None = None
    ) -> JobState:
        """Make one dead or delayed job due now, and return its previous state.

        A job in any other state is not changed.

        Raises:
            NotFoundError: The queue or partition does not exist.
        """
        request = queue_pb2.RetryJobRequest(stream=stream, group=group, partition=partition, offset=offset)
        return _state_of(await self._call_for_queues("RetryJob", request, timeout))

    async def drop_job(
        self, stream: str, group: str, offset: int, *, partition: int = 0, timeout: float | None = None
    ) -> JobState:
        """Drop one open or dead job, and return its previous state. Its message and dead letter remain.

        Raises:
            NotFoundError: The queue or partition does not exist.
        """
        request = queue_pb2.DropJobRequest(stream=stream, group=group, partition=partition, offset=offset)
        return _state_of(await self._call_for_queues("DropJob", request, timeout))

    async def pause_queue(self, stream: str, group: str, *, timeout: float | None = None) -> int:
        """Stop delivering jobs until `resume_queue`, and return the number of jobs that workers still hold.

        Raises:
            NotFoundError: The queue does not exist.
        """
        request = queue_pb2.SetQueuePausedRequest(stream=stream, group=group, paused=True)
        held: int = (await self._call_for_queues("SetQueuePaused", request, timeout)).held
        return held

    async def resume_queue(self, stream: str, group: str, *, timeout: float | None = None) -> None:
        """Resume the delivery of jobs, if the queue is paused.

        Raises:
            NotFoundError: The queue does not exist.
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
        """Set the position of a queue. Every message from there on becomes a new job, even a finished one.

        Open jobs before the new position are dropped, and workers lose the jobs that they hold.

        Args:
            to: The next job: "earliest", "latest", an offset or a time.
            partitions: The partitions to change. Defaults to all.
            dry_run: Only return what would change.

        Raises:
            NotFoundError: The queue or partition does not exist.
        """
        request = queue_pb2.SeekQueueRequest(
            stream=stream, group=group, partitions=partitions, dry_run=dry_run
        )
        set_target(request, to)
        response = await self._call_for_queues("SeekQueue", request, timeout)
        numbers = [each.partition for each in response.positions]
        period = period_between(to, None)
        uncovered = by_partition(
            await report_uncovered(self._router, stream, numbers, period, self._options.timeout)
        )
        return tuple(
            dataclass_of(QueuePosition, each, uncovered=uncovered[stream, each.partition])
            for each in response.positions
        )

    async def _call_for_queues(self, method: str, request: Any, timeout: float | None) -> Any:
        payload = request.SerializeToString()
        raw = await self._router.call(QUEUE_SERVICE + method, payload, timeout or self._options.timeout)
        return getattr(queue_pb2, f"{method}Response").FromString(raw)


def _state_of(response: Any) -> JobState:
    return JobState[queue_pb2.JobState.Name(response.before)]


def _queue_of(found: Any) -> QueueDescription:
    partitions = tuple(
        dataclass_of(
            QueuePartition,
            each,
            open_jobs=tuple(dataclass_of(OpenJob, job) for job in each.open_jobs),
            longest_delay=each.longest_delay_ms / 1000,
        )
        for each in found.partitions
    )
    return dataclass_of(
        QueueDescription,
        found,
        partitions=partitions,
        retry_delay=found.retry_delay_ms / 1000,
        max_retry_delay=found.max_retry_delay_ms / 1000,
        oldest_timestamp=min(filter(None, (each.oldest_timestamp for each in partitions)), default=0),
        paused=any(each.paused for each in partitions),
        ordered=any(each.ordered for each in partitions),
        longest_delay=max((each.longest_delay for each in partitions), default=0.0),
        workers=tuple(sorted({worker for each in partitions for worker in each.workers})),
        **{name: sum(getattr(each, name) for each in partitions) for name in _SUMMED_FIELDS},
    )

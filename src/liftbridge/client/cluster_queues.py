"""Work queues for operators: `client.cluster.queues()`, `retry_dead_jobs()` and `purge_queue()`.

A queue is a stream and a group. It exists from its first worker until it is deleted.

Tests: tests/client/test_client_queues.py.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from liftbridge.client.cluster_calls import OperatorCalls, value_of
from liftbridge.client.errors import UnsupportedError
from liftbridge.client.queues.calls import SERVICE, no_queues
from liftbridge.proto import queue_pb2

_SUMMED = (
    *("waiting", "in_progress", "delayed", "dead"),
    *("done", "deliveries", "redeliveries", "removed", "purged", "dead_letters"),
)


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
    """Their letters were removed from the dead-letter stream."""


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
        what: Literal["open", "dead", "queue"] = "open",
        *,
        timeout: float | None = None,
    ) -> int:
        """Drop jobs of a queue, and return how many. The messages stay, and other groups keep their jobs.

        Args:
            what: the jobs that are waiting, delayed or in progress; the dead ones; or both and the queue
                itself. A later worker then creates it anew, and gets the jobs that were done as well.

        Raises:
            NotFoundError: there is no such queue.
        """
        if what not in ("open", "dead", "queue"):
            raise ValueError(f"what is purged is 'open', 'dead' or 'queue', not {what!r}")
        request = queue_pb2.PurgeQueueRequest(stream=stream, group=group, what=what.upper())
        purged: int = (await self._call_for_queues("PurgeQueue", request, timeout)).purged
        return purged

    async def _call_for_queues(self, method: str, request: Any, timeout: float | None) -> Any:
        payload = request.SerializeToString()
        try:
            raw = await self._router.call(SERVICE + method, payload, timeout or self._options.timeout)
        except UnsupportedError as error:
            raise no_queues(error) from None
        return getattr(queue_pb2, f"{method}Response").FromString(raw)


def _queue_of(found: Any) -> QueueDescription:
    partitions = tuple(
        value_of(QueuePartition, each, open_jobs=tuple(value_of(OpenJob, job) for job in each.open_jobs))
        for each in found.partitions
    )
    return value_of(
        QueueDescription,
        found,
        partitions=partitions,
        retry_delay=found.retry_delay_ms / 1000,
        max_retry_delay=found.max_retry_delay_ms / 1000,
        oldest_timestamp=min(filter(None, (each.oldest_timestamp for each in partitions)), default=0),
        workers=tuple(sorted({worker for each in partitions for worker in each.workers})),
        **{name: sum(getattr(each, name) for each in partitions) for name in _SUMMED},
    )

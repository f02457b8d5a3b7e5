"""The `Job` that an application receives: a message with the methods `done`, `retry` and `reject`.

A worker can take a hundred thousand jobs per second, so a job decodes its fields only when they are read.
"""

from __future__ import annotations

from datetime import timedelta

from liftbridge.client._queues.delays import checked_delay
from liftbridge.client._queues.fetcher import WorkerJobFetcher
from liftbridge.client._queues.holdings import JobDelivery, JobResult


class JobPropertiesMixin:
    """The properties shared by the async and the synchronous `Job`."""

    __slots__ = ("_delivery",)
    _delivery: JobDelivery

    @property
    def value(self) -> bytes:
        """The message value."""
        return self._delivery.message.value

    @property
    def key(self) -> bytes:
        """The message key, or empty if there is none."""
        return self._delivery.message.key

    @property
    def headers(self) -> dict[str, bytes]:
        """The message headers."""
        return dict(self._delivery.message.headers)

    @property
    def stream(self) -> str:
        """The name of the stream."""
        return self._delivery.holdings.stream

    @property
    def partition(self) -> int:
        """The partition of the message."""
        return self._delivery.holdings.partition

    @property
    def offset(self) -> int:
        """The message offset. With the stream and partition, it identifies the job across deliveries."""
        return self._delivery.offset

    @property
    def timestamp(self) -> int:
        """When the partition leader received the message, in nanoseconds since the epoch."""
        return self._delivery.message.timestamp

    @property
    def subject(self) -> str:
        """The NATS subject on which the message arrived."""
        return self._delivery.message.subject

    @property
    def reply_subject(self) -> str:
        """The NATS reply subject, or empty if there is none."""
        return self._delivery.message.replySubject

    @property
    def delivery(self) -> int:
        """The number of this delivery attempt, starting at 1."""
        return self._delivery.number

    @property
    def lost(self) -> bool:
        """Whether the worker has lost the job, because its lease expired or the queue was purged."""
        return self._delivery.lost

    def __repr__(self) -> str:
        return f"<{self._delivery}, delivery {self.delivery}>"


class Job(JobPropertiesMixin):
    """A message that this worker must handle and finish with one of `done`, `retry` and `reject`.

    These methods wait until the server has stored the result, even through a long outage. Cancelling the
    wait does not withdraw the result. They raise `JobLostError` if the worker no longer holds the job, and
    ValueError if the job already has a different result.
    """

    __slots__ = ("_fetcher",)

    def __init__(self, intake: WorkerJobFetcher, delivery: JobDelivery) -> None:
        self._fetcher = intake
        self._delivery = delivery
        if intake.spans is not None:  # the span becomes current in the task or thread that creates the job
            intake.spans.begin(delivery, self)

    async def done(self) -> None:
        """Acknowledge the job. Once this returns, no worker of the group receives it again."""
        await self._fetcher.settle(self._delivery, JobResult.DONE)

    async def retry(self, reason: str = "", *, after: float | timedelta | None = None) -> None:
        """Fail the job, so that it is redelivered later. After `max_deliver` deliveries it is a dead letter.

        Args:
            reason: The failure reason to record in the dead letter.
            after: Seconds until the redelivery. By default, the delay doubles with each failure.
        """
        if not isinstance(reason, str):
            raise TypeError(f"the reason must be a str, not {reason!r}: for a delay, write retry(after=...)")
        delay = None if after is None else checked_delay("after", after)
        await self._fetcher.settle(self._delivery, JobResult.RETRY, reason, delay)

    async def reject(self, reason: str = "") -> None:
        """Turn the job into a dead letter immediately, because it can never succeed."""
        await self._fetcher.settle(self._delivery, JobResult.REJECT, str(reason))

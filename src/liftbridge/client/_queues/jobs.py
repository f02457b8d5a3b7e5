"""A job as the program sees it: a message, and the three things that can become of it.

A worker can take a hundred thousand jobs per second, so a job decodes its fields only when they are read.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from liftbridge.client._queues.delays import checked_delay
from liftbridge.client._queues.holdings import Delivery, Result

if TYPE_CHECKING:
    from liftbridge.client._queues.intake import Intake


class JobFields:
    """What the jobs of both clients tell. The fields are those of a `Message`."""

    __slots__ = ("_delivery",)
    _delivery: Delivery

    @property
    def value(self) -> bytes:
        return self._delivery.message.value

    @property
    def key(self) -> bytes:
        return self._delivery.message.key

    @property
    def headers(self) -> dict[str, bytes]:
        return dict(self._delivery.message.headers)

    @property
    def stream(self) -> str:
        return self._delivery.holdings.stream

    @property
    def partition(self) -> int:
        return self._delivery.holdings.partition

    @property
    def offset(self) -> int:
        """With stream and partition it identifies the job, in all its deliveries."""
        return self._delivery.offset

    @property
    def timestamp(self) -> int:
        return self._delivery.message.timestamp

    @property
    def subject(self) -> str:
        return self._delivery.message.subject

    @property
    def reply_subject(self) -> str:
        return self._delivery.message.replySubject

    @property
    def delivery(self) -> int:
        """Which delivery of the job this is, from 1 on."""
        return self._delivery.number

    @property
    def lost(self) -> bool:
        """Whether the job was taken from this worker, because its lease has ended or the queue was purged."""
        return self._delivery.lost

    def __repr__(self) -> str:
        return f"<{self._delivery}, delivery {self.delivery}>"


class Job(JobFields):
    """A message that this worker has to handle. It has one result: `done`, `retry` or `reject`.

    These return when the server has stored the result, however long it is away. Cancelling the wait does not
    take the result back. They raise `JobLostError` if the worker does not hold the job any more, and
    ValueError if the job has another result already.
    """

    __slots__ = ("_intake",)

    def __init__(self, intake: Intake, delivery: Delivery) -> None:
        """Made in the task or thread that gets the job, because its span is current there from now on."""
        self._intake = intake
        self._delivery = delivery
        if intake.spans is not None:
            intake.spans.begin(delivery, self)

    async def done(self) -> None:
        """Confirm the job. When this returns, no worker of the group gets it again."""
        await self._intake.settle(self._delivery, Result.DONE)

    async def retry(self, reason: str = "", *, after: float | timedelta | None = None) -> None:
        """Let the job come again later. After `max_deliver` deliveries it becomes a dead letter.

        Args:
            reason: for the dead letter.
            after: seconds until it comes again. Without it, the delay doubles with each failure.
        """
        if not isinstance(reason, str):
            raise TypeError(f"the reason is a text, not {reason!r}: for a delay, write retry(after=...)")
        delay = None if after is None else checked_delay("after", after)
        await self._intake.settle(self._delivery, Result.RETRY, reason, delay)

    async def reject(self, reason: str = "") -> None:
        """Make a dead letter of the job at once, because it can never succeed."""
        await self._intake.settle(self._delivery, Result.REJECT, str(reason))

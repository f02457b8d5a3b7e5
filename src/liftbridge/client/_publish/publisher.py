"""The pipelined publisher, which sends many messages over one call without waiting for each ack.

`Publisher` encodes messages (`per_message.py`) and puts them into its outbox (`outbox.py`). The tasks of
`pipeline.py` keep a call open (`calls.py`), on which `dispatcher.py` sends the messages and `responses.py`
settles them.

Invariants:
- A partition's messages are sent in the order of `send`. After a failure, unacknowledged ones are resent
  first, in the same order. With sequence numbers (`producers.py`), they are stored once and in that order.
- A rejection affects only the rejected message.
- Every future gets a result: an ack, a rejection, an ack timeout, or an error after no server was
  reachable for `Options.retry_timeout`.
- At most `max_in_flight` messages and `max_bytes` bytes await acks. `send` waits at these limits. Messages
  for offline partitions that round robin skips may take as much again.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping

import anyio

from liftbridge.client._connections.routing import RpcRouter
from liftbridge.client._publish.encoding import RequestEncoder
from liftbridge.client._publish.expected_offsets import require_offset_checks
from liftbridge.client._publish.future import PublishFuture
from liftbridge.client._publish.outbox import Outbox, PublisherSettings
from liftbridge.client._publish.partitioners import PartitionChooser, Partitioner
from liftbridge.client._publish.per_message import MessageIntake
from liftbridge.client._publish.pipeline import PublishPipeline
from liftbridge.client._util.background import protected
from liftbridge.client._util.exit_status import fail_at_exit
from liftbridge.client.errors import Reason, UnknownOutcomeError
from liftbridge.client.options import Options
from liftbridge.client.values import AckPolicy, Outgoing

logger = logging.getLogger("liftbridge.client")


class Publisher:
    """A pipelined publisher for one stream, created by `Client.publisher`."""

    def __init__(
        self,
        router: RpcRouter,
        stream: str,
        options: Options,
        *,
        policy: AckPolicy,
        partitioner: Partitioner | None,
        max_in_flight: int,
        max_bytes: int,
        ack_timeout: float,
        at_least_once: bool,
        retry_timeout: float = Options.retry_timeout,
        numbered: bool = False,
    ) -> None:
        if max_in_flight < 1 or max_bytes < 1 or not ack_timeout > 0:
            raise ValueError("max_in_flight, max_bytes and ack_timeout must be positive")
        self._router = router
        self._settings = PublisherSettings(stream, options, policy, ack_timeout, retry_timeout, at_least_once)
        self._partitions = PartitionChooser(router, stream, partitioner)
        self._outbox = Outbox(self._settings, numbered=numbered)
        self._encoder = RequestEncoder(stream, policy)
        self._pipeline = PublishPipeline(
            router, self._settings, self._outbox, self._partitions, self._encoder
        )
        self._intake = MessageIntake(
            self._outbox, self._partitions, self._encoder.messages, max_in_flight, max_bytes
        )
        self._has_abandoned_messages = False
        self._close_reason = ""

    async def send(
        self,
        value: bytes,
        *,
        key: bytes | None = b"",
        headers: Mapping[str, bytes] | None = None,
        partition: int | None = None,
        expected_offset: int = -1,
    ) -> PublishFuture:
        """Queue a message for sending. This waits only while `max_in_flight` or `max_bytes` is reached.

        Args:
            key: The message key, which chooses the partition, and which compaction uses.
            headers: Headers to deliver to subscribers with the message.
            partition: The target partition, or None to let the key or the partitioner choose.
            expected_offset: The offset that the message must get, or -1 for any, as in `Client.publish`.

        Returns:
            A future for the ack. If it fails and is not awaited, a warning is logged, and `flush` raises.

        Raises:
            NotFoundError: A key or the partitioner needs the number of partitions, and the stream does not
                exist.
            InvalidArgumentError: There is an expected offset, but the stream does not check offsets.
            ClientClosedError: The publisher is closed.
        """
        if key is None:
            key = b""
        future: PublishFuture | None = self._intake.add(value, key, headers, partition, expected_offset)
        while future is None:
            await self._make_ready(key, partition, expected_offset)
            future = self._intake.add(value, key, headers, partition, expected_offset)
        return future

    async def send_batch(self, messages: Iterable[bytes | Outgoing]) -> list[PublishFuture]:
        """Queue many messages for sending, waiting whenever `max_in_flight` or `max_bytes` is reached.

        Args:
            messages: Plain values, or `Outgoing` messages with keys and headers.

        Returns:
            The futures for the acks, in the same order.

        Raises:
            LiftbridgeError: As in `send`. The messages before the failing one are still sent.
        """
        self._intake.take_staged()
        futures: list[PublishFuture] = []
        for message in messages:
            if isinstance(message, Outgoing):
                value, key, headers, partition = message
                if key is None:
                    key = b""
            else:
                value = message
                key = b""
                headers = None
                partition = None
            while (future := self._intake.add(value, key, headers, partition, -1)) is None:
                await self._make_ready(key, partition, -1)
            futures.append(future)
        return futures

    async def flush(self) -> None:
        """Wait until every message is acknowledged or has failed.

        With `AckPolicy.NONE`, wait until the server has read all messages.

        Raises:
            LiftbridgeError: The first error of a message whose future was not awaited.
        """
        while True:
            self._intake.take_staged()
            while self._outbox.outstanding:
                await self._outbox.settled.wait()
            if self._settings.policy is not AckPolicy.NONE or not self._pipeline.has_call:
                break
            await self._pipeline.end_call()
            # Messages that the server rejected may have been resent on a new call, which must then be flushed
            # too.
            if not self.outstanding and not self._outbox.fire_and_forget.unconfirmed:
                break
        self._outbox.failures.raise_first()

    @property
    def outstanding(self) -> int:
        """The number of messages that are neither acknowledged nor failed."""
        return len(self._intake.staged) + self._outbox.outstanding

    @property
    def maybe_lost(self) -> int:
        """With `AckPolicy.NONE`, the number of messages that were rejected or sent on a call that broke."""
        return self._outbox.fire_and_forget.maybe_lost

    async def _finish(self) -> None:
        """Stop accepting messages, so that other tasks cannot prolong the wait, and then flush."""
        self._intake.is_closed = True
        await self.flush()

    async def _make_ready(self, key: bytes, partition: int | None, expected: int) -> None:
        """Wait for room, and look up what a message needs."""
        if expected != -1 and not self._intake.stream_checks_offsets:
            await require_offset_checks(self._router, self._settings.stream, expected)
            self._intake.stream_checks_offsets = True  # the server refuses the messages if that changes
        self._intake.take_staged()
        while self._intake.is_full() and not self._intake.is_closed:
            await self._outbox.settled.wait()
        if partition is None and (key or self._partitions.has_partitioner) and self._partitions.is_expired:
            await self._partitions.refresh()

    def _take_or_fail_staged(self) -> None:
        if self._close_reason:  # the publisher was closed while another thread encoded a message
            self.close(self._close_reason)
        else:
            self._intake.take_staged()

    async def run(self) -> None:
        """Send queued messages until cancelled. `Client.publisher` runs this; applications do not."""
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(protected(self._outbox.failures.log_forever))
                await self._pipeline.run()
        finally:
            self.close("the publisher has ended")
            if self._has_abandoned_messages and self._router.tasks.loop_has_ended:
                # For example, another task has called `sys.exit(0)`. A loop that ends discards exceptions.
                stream = self._settings.stream
                fail_at_exit(f"the event loop ended before the publisher of stream {stream!r} had its acks")

    def close(self, reason: str) -> None:
        """Stop accepting messages and fail the outstanding ones. Leaving the block calls this."""
        self._intake.is_closed = True
        self._close_reason = reason
        self._intake.take_staged()
        self._outbox.failures.stop_logging()
        self._outbox.fire_and_forget.call_broke(reason)
        if self._outbox.last_refusal:
            reason += f" while the server refused them ({self._outbox.last_refusal})"
        if self.outstanding:  # the block exited with an exception, so the futures may never be awaited
            self._has_abandoned_messages = True
            logger.warning(
                "publisher of stream %r: %d messages have no ack and may be lost, because %s; call `flush` "
                "first to wait for them",
                self._settings.stream,
                self.outstanding,
                reason,
            )
        self._outbox.fail_all(UnknownOutcomeError.of(Reason.CANCELLED, reason, may_have_run=True))

"""The publisher for traced programs, which gives each message a span from `send` to its ack.

It is a subclass so that untraced programs pay nothing for tracing per message.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from liftbridge.client._publish.future import BatchAcks, PublishFuture
from liftbridge.client._publish.publisher import Publisher
from liftbridge.client.errors import LiftbridgeError
from liftbridge.client.values import Ack

if TYPE_CHECKING:
    from liftbridge.client._tracing.spans import PublishTraceSpan, SpanFactory


class TracedPublisher(Publisher):
    """A `Publisher` that creates a `send` span for each message."""

    def __init__(self, spans: SpanFactory, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._spans = spans

    def _enqueue(
        self, value: bytes, key: bytes, headers: Mapping[str, bytes] | None, partition: int, expected: int
    ) -> PublishFuture:
        sending = self._spans.sending(self._settings.stream, headers)
        try:
            plain = super()._enqueue(value, key, sending.headers, partition, expected)
        except BaseException as error:
            sending.end(None, error)
            raise
        future = self._outbox.unsent[-1] = _TracedFuture(plain, sending)
        return future


class _TracedFuture(PublishFuture):
    """A `PublishFuture` that ends its message's span when it gets its result."""

    __slots__ = ("_sending",)

    def __init__(self, plain: PublishFuture, sending: PublishTraceSpan) -> None:
        super().__init__(plain.correlation_id, plain.frame, plain.partition)
        self._sending: PublishTraceSpan | None = sending

    def settle(
        self, ack: Ack | BatchAcks | None, error: LiftbridgeError | None = None, index: int = 0
    ) -> None:
        super().settle(ack, error, index)
        if self._sending is not None:  # with `AckPolicy.NONE`, a resent message is settled twice
            sending = self._sending
            self._sending = None
            sending.end(self._built_ack(), error)

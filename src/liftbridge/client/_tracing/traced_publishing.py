"""The publisher of a program that traces: each message has a span from `send` to its ack.

It is a class of its own, so that the publisher of other programs does not look at tracing for each message.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from liftbridge.client._publish.future import PublishFuture
from liftbridge.client._publish.publisher import Publisher
from liftbridge.client.errors import LiftbridgeError
from liftbridge.client.values import Ack

if TYPE_CHECKING:
    from liftbridge.client._tracing.spans import Sending, Spans


class TracedPublisher(Publisher):
    """See the module. The other arguments are those of `Publisher`."""

    def __init__(self, spans: Spans, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._spans = spans

    def _enqueue(
        self, value: bytes, key: bytes, headers: Mapping[str, bytes] | None, partition: int, expected: int
    ) -> PublishFuture:
        sending = self._spans.sending(self._stream, headers)
        try:
            plain = super()._enqueue(value, key, sending.headers, partition, expected)
        except BaseException as error:
            sending.end(None, error)
            raise
        future = self._unsent[-1] = _TracedFuture(plain, sending)
        return future


class _TracedFuture(PublishFuture):
    """Ends the span of its message."""

    __slots__ = ("_sending",)

    def __init__(self, plain: PublishFuture, sending: Sending) -> None:
        super().__init__(plain.correlation_id, plain.frame, plain.partition)
        self._sending: Sending | None = sending

    def settle(self, ack: Ack | None, error: LiftbridgeError | None = None) -> None:
        super().settle(ack, error)
        if self._sending is not None:  # a message without an ack is settled again if it is sent again
            sending, self._sending = self._sending, None
            sending.end(ack, error)

"""The publisher for traced programs, which gives each message a span from `send` to its ack.

It is a subclass so that untraced programs pay nothing for tracing per message.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from liftbridge.client._publish.future import PublishFuture
from liftbridge.client._publish.publisher import Publisher

if TYPE_CHECKING:
    from liftbridge.client._tracing.spans import PublishTraceSpan, SpanFactory


class TracedPublisher(Publisher):
    """A `Publisher` that creates a `send` span for each message."""

    def __init__(self, spans: SpanFactory, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._spans = spans
        self._intake.encode = self._encode_with_span

    def _encode_with_span(
        self, value: bytes, key: bytes, headers: Mapping[str, bytes] | None, partition: int, expected: int
    ) -> PublishFuture:
        sending = self._spans.sending(self._settings.stream, headers)
        try:
            future: PublishFuture = self._encoder.messages.message(
                value, key, sending.headers, partition, expected
            )
        except BaseException as error:
            sending.end(None, error)
            raise
        future.on_result = partial(_end_span, sending)
        return future


def _end_span(sending: PublishTraceSpan, future: PublishFuture) -> None:
    sending.end(future._built_ack(), future.error)

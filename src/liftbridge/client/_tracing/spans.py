"""The client's spans, following OpenTelemetry's semantic conventions for messaging.

`tracing.py` imports this module only if the program has set a tracer provider.

A `send` span lasts until the ack, and the program's propagators write its context into the message headers. A
`process` span is a child of that span and links to it. It is the current span from when a loop receives the
message until the loop requests the next one or its block exits.

OpenTelemetry's attach and detach calls must nest, which a loop over messages cannot guarantee: another task
may request the next message, and the loops of two readers may interleave. This module therefore never
detaches. Instead, the context of a `process` span refers to its enclosing context, and contexts whose spans
have ended are skipped.

Invariants:
- The caller's headers are never modified, and unreadable headers never stop a reader.
- Where OpenTelemetry suppresses instrumentation, no span is created and no header is added.
- Spans contain no keys, values or subjects of stored messages, which may be personal data.
"""

from __future__ import annotations

import enum
import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Protocol

from opentelemetry import context, propagate, trace

from liftbridge.client.values import Ack, Message
from liftbridge.protocol.names import MESSAGE_ID_HEADER

# The SDK's default limit of links per span.
MAX_LINKS = 128

_PARTITION = "messaging.destination.partition.id"
_OFFSET = "messaging.liftbridge.offset"
_PROCESSING = context.create_key("liftbridge-processing")

Headers = Mapping[str, bytes]
Attributes = dict[str, str | int | bool]

logger = logging.getLogger("liftbridge.client")


class TracedMessage(Protocol):
    """The fields of a message or job that its span records."""

    @property
    def stream(self) -> str: ...
    @property
    def partition(self) -> int: ...
    @property
    def offset(self) -> int: ...
    @property
    def headers(self) -> Headers: ...


class TracedDelivery(Protocol):
    """The fields of a job delivery that its span records."""

    number: int

    @property
    def result(self) -> enum.Enum | None: ...


class SpanFactory:
    """A factory of the client's spans for one tracer."""

    def __init__(self, tracer: trace.Tracer) -> None:
        self._tracer = tracer

    def sending(self, name: str, headers: Headers | None, *, is_subject: bool = False) -> PublishTraceSpan:
        """Start the span of a message that is published to a stream or a subject."""
        return PublishTraceSpan(self._tracer, name, headers or {}, is_subject=is_subject)

    def reading(self, group: str = "", consumer: str = "") -> SubscriberSpanTracker:
        """Return the span tracker for one subscription or consumer."""
        return SubscriberSpanTracker(self._tracer, _member_attributes(group, consumer) if group else {})

    def jobs(self, group: str, worker: str) -> JobTraceSpanTracker:
        """Return the span tracker for one worker."""
        return JobTraceSpanTracker(self._tracer, _member_attributes(group, worker))


class PublishTraceSpan:
    """The `send` span of a published message.

    Attributes:
        headers: The caller's headers plus those that carry the trace context.
    """

    def __init__(self, tracer: trace.Tracer, name: str, headers: Headers, *, is_subject: bool) -> None:
        parent = context.get_current()
        if _is_suppressed(parent):
            self._span = trace.INVALID_SPAN
            self.headers = headers
            return
        ours = _span_context(parent)
        theirs = _span_context(_extracted(headers, context.Context()))
        # If the headers already carry another trace, as in a message relayed from an outbox, keep it.
        foreign = theirs.is_valid and theirs.trace_id != ours.trace_id
        if foreign and not ours.is_valid:
            parent = _extracted(headers, parent)
        self._span = tracer.start_span(
            "send" if is_subject else f"send {name}",  # subjects vary too much to be span names
            parent,
            trace.SpanKind.CLIENT if foreign else trace.SpanKind.PRODUCER,
            _attributes("send", name, headers),
            [trace.Link(theirs)] if foreign else None,
        )
        self.headers = (
            headers if foreign else _injected(headers, trace.set_span_in_context(self._span, parent))
        )

    def end(self, ack: Ack | None, error: BaseException | None = None) -> None:
        """End the span, recording the ack or the error."""
        if ack is not None and ack.partition >= 0:
            self._span.set_attributes({_PARTITION: str(ack.partition), _OFFSET: ack.offset})
        if ack is not None and ack.duplicate:
            self._span.set_attribute("messaging.liftbridge.duplicate", True)
        _end(self._span, error)


@dataclass(eq=False)
class _ProcessingTraceSpan:
    """A `process` span, and the context that was current before it."""

    reader: object
    span: trace.Span
    outer: context.Context
    ended: bool = False

    def end(self, error: BaseException | None) -> None:
        self.ended = True
        _end(self.span, error)


class SubscriberSpanTracker:
    """The spans of one subscription or consumer. On exit from a `with` block, the open span is ended."""

    def __init__(self, tracer: trace.Tracer, member: Attributes) -> None:
        self._tracer = tracer
        self._member = member
        self._current: _ProcessingTraceSpan | None = None

    def __enter__(self) -> SubscriberSpanTracker:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.finish(error)

    def begin(self, message: Message) -> Message:
        """Start a message's `process` span, make it current, and return the message."""
        self._current = _begin(self, self._tracer, message, self._member)
        return message

    def finish(self, error: BaseException | None = None) -> None:
        """End the span of the last message, if there is one."""
        processing = self._current
        self._current = None
        if processing is not None:
            processing.end(error)
            context.attach(_without_ended(context.get_current()))

    def received(self, messages: list[Message], since: int) -> list[Message]:
        """Record a `receive` span that starts at `since` (ns since the epoch), and return `messages`."""
        if not messages or _is_suppressed(context.get_current()):
            return messages
        created = (
            (_span_context(_extracted(each.headers, context.Context())), each)
            for each in messages[:MAX_LINKS]
        )
        stream = messages[0].stream
        self._tracer.start_span(
            f"receive {stream}",
            kind=trace.SpanKind.CLIENT,
            attributes=_attributes("receive", stream, {}) | {"messaging.batch.message_count": len(messages)},
            links=[
                trace.Link(context, _position_attributes(message))
                for context, message in created
                if context.is_valid
            ],
            start_time=since,
        ).end()
        return messages


class JobTraceSpanTracker:
    """The spans of one worker. Its jobs run concurrently, so each span lasts until its job has a result."""

    def __init__(self, tracer: trace.Tracer, member: Attributes) -> None:
        self._tracer = tracer
        self._member = member
        self._open: dict[TracedDelivery, _ProcessingTraceSpan] = {}

    def begin(self, delivery: TracedDelivery, job: TracedMessage) -> None:
        """Start a job's `process` span and make it current."""
        self.leave()
        attributes = self._member | {"messaging.liftbridge.delivery": delivery.number}
        self._open[delivery] = _begin(self, self._tracer, job, attributes)

    def leave(self) -> None:
        """Deactivate the last job's span without ending it, since another task may still work on that job."""
        current = _without_ended(context.get_current())
        processing = _processing_in(current)
        if processing is not None and processing.reader is self:
            current = _without_ended(processing.outer)
        context.attach(current)

    def end(self, delivery: TracedDelivery, error: BaseException | None = None) -> None:
        """End the span of a job, unless it has ended."""
        processing = self._open.pop(delivery, None)
        if processing is not None:
            if delivery.result is not None:
                processing.span.set_attribute("messaging.liftbridge.result", delivery.result.value)
            if error is not None:
                _record(processing.span, error)
            processing.end(None)

    def end_all(self) -> None:
        """End the spans of all unfinished jobs."""
        for delivery in list(self._open):
            self.end(delivery)


def _begin(
    reader: object, tracer: trace.Tracer, message: TracedMessage, more: Attributes
) -> _ProcessingTraceSpan:
    """Start a `process` span and make it current."""
    outer = _without_ended(context.get_current())
    headers = message.headers
    around = _outside_process_spans(outer)
    parent = _extracted(headers, around)
    created = _span_context(parent)
    ambient = _span_context(around)
    # OpenTelemetry's conventions ask for links to both the producer's span and the reader's current span.
    links = [] if created == ambient else [trace.Link(each) for each in (created, ambient) if each.is_valid]
    attributes = _attributes("process", message.stream, headers) | more | _position_attributes(message)
    if _is_suppressed(outer):
        span = trace.NonRecordingSpan(created)
    else:
        name = f"process {message.stream}"
        span = tracer.start_span(name, parent, trace.SpanKind.CONSUMER, attributes, links)
    processing = _ProcessingTraceSpan(reader, span, outer)
    context.attach(context.set_value(_PROCESSING, processing, trace.set_span_in_context(span, parent)))
    return processing


def _processing_in(given: context.Context) -> _ProcessingTraceSpan | None:
    """Return the `process` span of a context, or None if another span or none is current there."""
    processing = given.get(_PROCESSING)
    return (
        processing
        if isinstance(processing, _ProcessingTraceSpan) and processing.span is trace.get_current_span(given)
        else None
    )


def _without_ended(given: context.Context) -> context.Context:
    while (processing := _processing_in(given)) is not None and processing.ended:
        given = processing.outer
    return given


def _outside_process_spans(given: context.Context) -> context.Context:
    """Return the context that was current before any of the enclosing `process` spans began.

    Those spans belong to other messages, so they must not become the parent of the next message's span. Ended
    spans are removed from the chain of contexts, which would otherwise grow without limit when several
    readers take turns.
    """
    while (processing := _processing_in(given)) is not None:
        given = processing.outer = _without_ended(processing.outer)
    return given


def _attributes(operation: str, destination: str, headers: Headers) -> Attributes:
    attributes: Attributes = {
        "messaging.system": "liftbridge",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": destination,
    }
    if isinstance(given := headers.get(MESSAGE_ID_HEADER), bytes):
        attributes["messaging.message.id"] = given.decode(errors="backslashreplace")
    return attributes


def _member_attributes(group: str, name: str) -> Attributes:
    return {"messaging.consumer.group.name": group, "messaging.client.id": name}


def _position_attributes(message: TracedMessage) -> Attributes:
    return {_PARTITION: str(message.partition), _OFFSET: message.offset}


def _end(span: trace.Span, error: BaseException | None) -> None:
    if isinstance(error, Exception):  # a cancellation or Ctrl-C is not a failure of the message
        _record(span, error)
    span.end()


def _record(span: trace.Span, error: BaseException) -> None:
    span.set_attribute("error.type", type(error).__qualname__)
    span.set_status(trace.Status(trace.StatusCode.ERROR))
    with suppress(Exception):  # both statements call the exception's `__str__`, which may raise
        span.set_status(trace.Status(trace.StatusCode.ERROR, str(error)))
        span.record_exception(error)


def _is_suppressed(given: context.Context) -> bool:
    """Return whether instrumentation is suppressed in a context.

    The SDK suppresses it during an export, because the exporter's own spans would be exported in turn. The
    context key has a random suffix and no public name.
    """
    return any(value for key, value in given.items() if str(key).startswith("suppress_instrumentation"))


def _span_context(given: context.Context) -> Any:
    return trace.get_current_span(given).get_span_context()


def _extracted(headers: Headers, into: context.Context) -> Any:
    """Return `into` with the trace context from message headers added.

    Header names are case-insensitive, as in HTTP, because NATS clients also write `Traceparent`.
    """
    if not headers:
        return into
    carrier = {
        str(name).lower(): value.decode(errors="replace")
        for name, value in headers.items()
        if isinstance(value, bytes)  # the publish itself reports values of other types
    }
    try:
        return propagate.extract(carrier, into)
    except Exception:  # a failing propagator plugin must not block the reader on this message forever
        logger.warning("the trace context in the headers of a message cannot be read", exc_info=True)
        return into


def _injected(headers: Headers, given: context.Context) -> Headers:
    """Return a copy of the headers that carries the given trace context in place of any existing one."""
    fields: dict[str, str] = {}
    propagate.inject(fields, given)
    replaced = {name.lower() for name in fields}
    kept = {name: value for name, value in headers.items() if str(name).lower() not in replaced}
    return kept | {name: value.encode() for name, value in fields.items()}

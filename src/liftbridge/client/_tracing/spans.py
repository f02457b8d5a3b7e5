"""The spans of the client, by OpenTelemetry's semantic conventions for messaging.

Only `tracing.py` imports this module, and only in a program that has set a tracer provider.

A `send` span lasts until the ack. The headers of the message carry its context, in the format of the
program's propagators. A `process` span is a child of that span, and has a link to it. It is the current span
from the moment when a loop gets its message until the loop asks for the next one, or its block is left.

A loop has no `with` block of its own, so it cannot rely on the tokens of contexts: another task may ask for
the next message, and the loops of two readers may take turns. Instead, the context of a `process` span refers
to the one around it, and contexts whose spans have ended are skipped.

Invariants:
- The caller's headers are never changed, and headers that cannot be read never stop a reader.
- Where OpenTelemetry suppresses instrumentation, there is no span, and no header is added.
- Spans have no keys, values or subjects of stored messages, which may be personal data.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from opentelemetry import context, propagate, trace

from liftbridge.client.values import Ack, Message

if TYPE_CHECKING:
    from liftbridge.client._queues.holdings import Delivery
    from liftbridge.client._queues.jobs import JobFields

# The SDK keeps so many links of a span, unless it is configured otherwise.
MAX_LINKS = 128

_PARTITION = "messaging.destination.partition.id"
_OFFSET = "messaging.liftbridge.offset"
_PROCESSING = context.create_key("liftbridge-processing")

Headers = Mapping[str, bytes]
Attributes = dict[str, str | int | bool]

logger = logging.getLogger("liftbridge.client")


class Spans:
    """Makes spans with one tracer."""

    def __init__(self, tracer: trace.Tracer) -> None:
        self._tracer = tracer

    def sending(self, name: str, headers: Headers | None, *, is_subject: bool = False) -> Sending:
        """Begin the span of a message to a stream or a subject."""
        return Sending(self._tracer, name, headers or {}, is_subject=is_subject)

    def reading(self, group: str = "", consumer: str = "") -> Reading:
        """Return what makes the spans of one reader."""
        return Reading(self._tracer, _member(group, consumer) if group else {})

    def jobs(self, group: str, worker: str) -> JobSpans:
        """Return what makes the spans of one worker."""
        return JobSpans(self._tracer, _member(group, worker))


class Sending:
    """The span of a message that is published.

    Attributes:
        headers: the caller's, and those with the context.
    """

    def __init__(self, tracer: trace.Tracer, name: str, headers: Headers, *, is_subject: bool) -> None:
        parent = context.get_current()
        if _is_suppressed(parent):
            self._span, self.headers = trace.INVALID_SPAN, headers
            return
        ours, theirs = _span_context(parent), _span_context(_extracted(headers, context.Context()))
        # A message that belongs to another trace stays there, as when a program relays an outbox.
        foreign = theirs.is_valid and theirs.trace_id != ours.trace_id
        if foreign and not ours.is_valid:
            parent = _extracted(headers, parent)
        self._span = tracer.start_span(
            "send" if is_subject else f"send {name}",  # subjects often have ids, and names must be few
            parent,
            trace.SpanKind.CLIENT if foreign else trace.SpanKind.PRODUCER,
            _attributes("send", name, headers),
            [trace.Link(theirs)] if foreign else None,
        )
        self.headers = (
            headers if foreign else _injected(headers, trace.set_span_in_context(self._span, parent))
        )

    def end(self, ack: Ack | None, error: BaseException | None = None) -> None:
        """End the span with the ack, or with what went wrong."""
        if ack is not None and ack.partition >= 0:
            self._span.set_attributes({_PARTITION: str(ack.partition), _OFFSET: ack.offset})
        if ack is not None and ack.duplicate:
            self._span.set_attribute("messaging.liftbridge.duplicate", True)
        _end(self._span, error)


@dataclass(eq=False)
class _Processing:
    """A `process` span, and the context that was current before it."""

    reader: object
    span: trace.Span
    outer: context.Context
    ended: bool = False

    def end(self, error: BaseException | None) -> None:
        self.ended = True
        _end(self.span, error)


class Reading:
    """The spans of one reader. As a context manager, it ends the last one with the error of the block."""

    def __init__(self, tracer: trace.Tracer, member: Attributes) -> None:
        self._tracer = tracer
        self._member = member
        self._current: _Processing | None = None

    def __enter__(self) -> Reading:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.finish(error)

    def begin(self, message: Message) -> Message:
        """Make the span of a message the current one, and return the message."""
        self._current = _begin(self, self._tracer, message, self._member)
        return message

    def finish(self, error: BaseException | None = None) -> None:
        """End the span of the last message, if there is one."""
        processing, self._current = self._current, None
        if processing is not None:
            processing.end(error)
            context.attach(_without_ended(context.get_current()))

    def received(self, messages: list[Message], since: int) -> list[Message]:
        """Record a batch that was asked for at a time, in ns since the epoch, and return it."""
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
            links=[trace.Link(found, _place(message)) for found, message in created if found.is_valid],
            start_time=since,
        ).end()
        return messages


class JobSpans:
    """The spans of one worker. Its jobs run side by side, in any tasks or threads, so each span lasts until
    its job has a result."""

    def __init__(self, tracer: trace.Tracer, member: Attributes) -> None:
        self._tracer = tracer
        self._member = member
        self._open: dict[Delivery, _Processing] = {}

    def begin(self, delivery: Delivery, job: JobFields) -> None:
        """Make the span of a job the current one."""
        self.leave()
        attributes = self._member | {"messaging.liftbridge.delivery": delivery.number}
        self._open[delivery] = _begin(self, self._tracer, job, attributes)

    def leave(self) -> None:
        """Let the span of the last job be current no more. Another task may still work on that job."""
        current = _without_ended(context.get_current())
        processing = _processing_in(current)
        if processing is not None and processing.reader is self:
            current = _without_ended(processing.outer)
        context.attach(current)

    def end(self, delivery: Delivery, error: BaseException | None = None) -> None:
        """End the span of a job, unless it has ended."""
        processing = self._open.pop(delivery, None)
        if processing is not None:
            if delivery.result is not None:
                processing.span.set_attribute("messaging.liftbridge.result", delivery.result.value)
            if error is not None:
                _record(processing.span, error)
            processing.end(None)

    def end_all(self) -> None:
        """End the spans of the jobs that are given back."""
        for delivery in list(self._open):
            self.end(delivery)


def _begin(
    reader: object, tracer: trace.Tracer, message: Message | JobFields, more: Attributes
) -> _Processing:
    """Begin a `process` span, and make it the current one."""
    outer, headers = _without_ended(context.get_current()), message.headers
    around = _around_all_messages(outer)
    parent = _extracted(headers, around)
    created, ambient = _span_context(parent), _span_context(around)
    # The conventions also ask for a link to the span that the new one would have had as its parent.
    links = [] if created == ambient else [trace.Link(each) for each in (created, ambient) if each.is_valid]
    attributes = _attributes("process", message.stream, headers) | more | _place(message)
    if _is_suppressed(outer):
        span = trace.NonRecordingSpan(created)
    else:
        name = f"process {message.stream}"
        span = tracer.start_span(name, parent, trace.SpanKind.CONSUMER, attributes, links)
    processing = _Processing(reader, span, outer)
    context.attach(context.set_value(_PROCESSING, processing, trace.set_span_in_context(span, parent)))
    return processing


def _processing_in(given: context.Context) -> _Processing | None:
    """Return the `process` span that is current in a context. None also if the program has begun a span
    within it."""
    found = given.get(_PROCESSING)
    return found if isinstance(found, _Processing) and found.span is trace.get_current_span(given) else None


def _without_ended(given: context.Context) -> context.Context:
    while (processing := _processing_in(given)) is not None and processing.ended:
        given = processing.outer
    return given


def _around_all_messages(given: context.Context) -> context.Context:
    """Return the context outside of the messages of other readers, which say nothing about the next one.
    Ended spans on the way are forgotten, so that readers that take turns keep no growing chain."""
    while (processing := _processing_in(given)) is not None:
        given = processing.outer = _without_ended(processing.outer)
    return given


def _attributes(operation: str, destination: str, headers: Headers) -> Attributes:
    found: Attributes = {
        "messaging.system": "liftbridge",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": destination,
    }
    if isinstance(given := headers.get("Nats-Msg-Id"), bytes):
        found["messaging.message.id"] = given.decode(errors="backslashreplace")
    return found


def _member(group: str, name: str) -> Attributes:
    return {"messaging.consumer.group.name": group, "messaging.client.id": name}


def _place(message: Message | JobFields) -> Attributes:
    return {_PARTITION: str(message.partition), _OFFSET: message.offset}


def _end(span: trace.Span, error: BaseException | None) -> None:
    if isinstance(error, Exception):  # a cancellation or Ctrl-C is no fault of the message
        _record(span, error)
    span.end()


def _record(span: trace.Span, error: BaseException) -> None:
    span.set_attribute("error.type", type(error).__qualname__)
    span.set_status(trace.Status(trace.StatusCode.ERROR))
    with suppress(Exception):  # both call the `__str__` of the program's exception
        span.set_status(trace.Status(trace.StatusCode.ERROR, str(error)))
        span.record_exception(error)


def _is_suppressed(given: context.Context) -> bool:
    """Whether libraries must make no spans in a context. The SDK marks that of an export, because the spans
    of an exporter would be exported in turn. Its key has a random suffix, and no public name."""
    return any(value for key, value in given.items() if str(key).startswith("suppress_instrumentation"))


def _span_context(given: context.Context) -> Any:
    return trace.get_current_span(given).get_span_context()


def _extracted(headers: Headers, into: context.Context) -> Any:
    """Return a context with what headers carry. Their names count in any case, as in HTTP: clients of NATS
    also write `Traceparent`."""
    if not headers:
        return into
    carrier = {
        str(name).lower(): value.decode(errors="replace")
        for name, value in headers.items()
        if isinstance(value, bytes)  # the publish refuses others, and says why
    }
    try:
        return propagate.extract(carrier, into)
    except Exception:  # propagators are plugins, and a message that stops its reader would stop it for good
        logger.warning("the trace context in the headers of a message cannot be read", exc_info=True)
        return into


def _injected(headers: Headers, given: context.Context) -> Headers:
    """Return headers with a context instead of the one that they have."""
    fields: dict[str, str] = {}
    propagate.inject(fields, given)
    replaced = {name.lower() for name in fields}
    kept = {name: value for name, value in headers.items() if str(name).lower() not in replaced}
    return kept | {name: value.encode() for name, value in fields.items()}

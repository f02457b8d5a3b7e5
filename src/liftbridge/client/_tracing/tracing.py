"""Detection of OpenTelemetry, and the tracing hooks that the rest of the client calls.

A traced program has already imported OpenTelemetry to set its tracer provider. The client therefore checks
only `sys.modules`, and merely having the package installed costs nothing.

Invariant: without a tracer provider, nothing of OpenTelemetry is imported, and no header is added.
"""

from __future__ import annotations

import functools
import sys
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, cast

from liftbridge.client.options import Options
from liftbridge.client.values import Ack, Message

if TYPE_CHECKING:
    from liftbridge.client._tracing.spans import SpanFactory, SubscriberSpanTracker

P = ParamSpec("P")
T = TypeVar("T")
Publish = TypeVar("Publish", bound=Callable[..., Coroutine[Any, Any, Ack | None]])


def spans_of(options: Options | None = None) -> SpanFactory | None:
    """Return the span factory, or None if the program has no tracer or `options` disable tracing."""
    api = sys.modules.get("opentelemetry.trace")
    # `get_tracer_provider` is missing if OpenTelemetry is not imported, or if another thread is still
    # importing it.
    if not hasattr(api, "get_tracer_provider") or (options is not None and not options.tracing):
        return None
    assert api is not None
    return _spans(api.get_tracer_provider())


@functools.lru_cache(maxsize=1)
def _spans(provider: Any) -> SpanFactory | None:
    api = sys.modules["opentelemetry.trace"]
    if isinstance(provider, api.ProxyTracerProvider):  # a placeholder until the program sets a provider
        return None
    from liftbridge import __version__

    tracer = provider.get_tracer("liftbridge.client", __version__)
    if isinstance(tracer, api.NoOpTracer):  # as with OTEL_SDK_DISABLED
        return None
    from liftbridge.client._tracing.spans import SpanFactory

    return SpanFactory(tracer)


def reading_of(options: Options, group: str = "", consumer: str = "") -> SubscriberSpanTracker | None:
    """Return the span tracker for one subscription or consumer, or None without tracing."""
    spans = spans_of(options)
    return None if spans is None else spans.reading(group, consumer)


def receiving(reading: SubscriberSpanTracker | None) -> Callable[[list[Message]], list[Message]]:
    """Start timing a batch request. Return a function that records the batch's span and returns the batch."""
    if reading is None:
        return lambda messages: messages
    reading.finish()
    return functools.partial(reading.received, since=time.time_ns())


@contextmanager
def process_span(message: Message) -> Iterator[None]:
    """Continue a message's trace during a block: `with process_span(message): ...`.

    Iterating a subscription or consumer does this automatically. Use it for messages from `batch`, and for
    messages that other tasks or threads handle. It does nothing if the program does not use OpenTelemetry.
    """
    spans = spans_of()
    if spans is None:
        yield
        return
    with spans.reading() as reading:
        reading.begin(message)
        yield


def with_send_span(to: str) -> Callable[[Publish], Publish]:
    """Decorate a publish method with a `send` span. `to` names its first argument: `stream` or `subject`."""

    def decorate(publish: Publish) -> Publish:
        @functools.wraps(publish)
        async def traced(client: Any, *args: Any, **kwargs: Any) -> Ack | None:
            spans = spans_of(client._options)
            if spans is None:
                return await publish(client, *args, **kwargs)
            name = args[0] if args else kwargs.get(to, "")
            sending = spans.sending(name, kwargs.get("headers"), is_subject=to == "subject")
            try:
                ack = await publish(client, *args, **kwargs | {"headers": sending.headers})
            except BaseException as error:
                sending.end(None, error)
                raise
            sending.end(ack)
            return ack

        return cast("Publish", traced)

    return decorate


def in_callers_trace(function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Wrap a coroutine function so that it continues this thread's trace when another thread runs it."""
    contexts = sys.modules.get("opentelemetry.context")
    if contexts is None or not hasattr(contexts, "attach") or not (current := contexts.get_current()):
        return function

    async def continued(*args: P.args, **kwargs: P.kwargs) -> T:
        contexts.attach(current)  # no detach is needed, as the context ends with the task
        return await function(*args, **kwargs)

    return continued

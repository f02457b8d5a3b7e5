"""Decides whether the client takes part in traces of OpenTelemetry. `spans.py` makes the spans.

A program that traces has imported OpenTelemetry to set its tracer provider. So the client only looks among
the imported modules, and an installed package alone costs nothing.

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
    from liftbridge.client._tracing.spans import Reading, Spans

P = ParamSpec("P")
T = TypeVar("T")
Publish = TypeVar("Publish", bound=Callable[..., Coroutine[Any, Any, Ack | None]])


def spans_of(options: Options | None = None) -> Spans | None:
    """Return what makes spans; None if the program does not trace now, or not with these options."""
    api = sys.modules.get("opentelemetry.trace")
    # Another thread may be in the middle of the import.
    if not hasattr(api, "get_tracer_provider") or (options is not None and not options.tracing):
        return None
    assert api is not None
    return _spans(api.get_tracer_provider())


@functools.lru_cache(maxsize=1)
def _spans(provider: Any) -> Spans | None:
    api = sys.modules["opentelemetry.trace"]
    if isinstance(provider, api.ProxyTracerProvider):  # stands in until the program sets one
        return None
    from liftbridge import __version__

    tracer = provider.get_tracer("liftbridge.client", __version__)
    if isinstance(tracer, api.NoOpTracer):  # as with OTEL_SDK_DISABLED
        return None
    from liftbridge.client._tracing.spans import Spans

    return Spans(tracer)


def reading_of(options: Options, group: str = "", consumer: str = "") -> Reading | None:
    """Return what makes the spans of one reader, or None."""
    spans = spans_of(options)
    return None if spans is None else spans.reading(group, consumer)


def receiving(reading: Reading | None) -> Callable[[list[Message]], list[Message]]:
    """Note that a reader asks for a batch. The result records the batch that it gets, and returns it."""
    if reading is None:
        return lambda messages: messages
    reading.finish()
    return functools.partial(reading.received, since=time.time_ns())


@contextmanager
def process_span(message: Message) -> Iterator[None]:
    """Continue the trace of a message during a block: `with process_span(message): ...`.

    A loop over a subscription or a consumer does this by itself. Use it for the messages of `batch`, and for
    those that other tasks or threads handle. It does nothing in a program that does not trace.
    """
    spans = spans_of()
    if spans is None:
        yield
        return
    with spans.reading() as reading:
        reading.begin(message)
        yield


def with_send_span(to: str) -> Callable[[Publish], Publish]:
    """Give a method of the client a span. `to` names its first argument: `stream` or `subject`."""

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
    """Let a coroutine function that a task of another thread runs continue the trace of this thread."""
    contexts = sys.modules.get("opentelemetry.context")
    if contexts is None or not hasattr(contexts, "attach") or not (current := contexts.get_current()):
        return function

    async def continued(*args: P.args, **kwargs: P.kwargs) -> T:
        contexts.attach(current)  # it ends with the task
        return await function(*args, **kwargs)

    return continued

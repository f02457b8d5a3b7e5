"""`liftbridge events`: prints the decoded events of the activity stream. Other commands use its events
too."""

from __future__ import annotations

import argparse
from collections import deque
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import TYPE_CHECKING, NamedTuple

from liftbridge.cli.common.deferred import lc
from liftbridge.cli.common.exits import CommandError, Exit
from liftbridge.cli.common.output import Output, as_json, note, plain, time_as_text
from liftbridge.cli.common.session import Parser, add_connection, run
from liftbridge.cli.reading.positions import Last, add_positions, check_positions
from liftbridge.cli.reading.subscribe import batches, watching
from liftbridge.cli.reading.time_order import begin_of_newest
from liftbridge.util.words import ACTIVITY_STREAM

if TYPE_CHECKING:
    from liftbridge.client import StartPosition, StopPosition

OFF = "the server has no activity stream: set activity.stream.enabled in its configuration and start it again"
_REMEMBERED = 100  # events
# Those of the API's ActivityStreamOp, in its order.
OPS = (
    "create-stream",
    "delete-stream",
    "pause-stream",
    "resume-stream",
    "set-stream-readonly",
    "join-consumer-group",
    "leave-consumer-group",
)


class Event(NamedTuple):
    """One event of the activity stream."""

    offset: int
    timestamp: int
    id: int
    op: str
    """Such as `create-stream`."""
    detail: dict[str, object]
    """The fields of the operation."""


def parser() -> argparse.ArgumentParser:
    top = Parser(
        prog="liftbridge events",
        description="Print what happened to streams and consumer groups, then what happens.",
    )
    add_positions(top)
    chosen = top.add_argument_group("filters", "An event is printed when all of them fit.")
    chosen.add_argument("--op", action="append", choices=sorted(OPS), help="may be repeated: any of them")
    chosen.add_argument("--stream", metavar="NAME", help="of this stream")
    chosen.add_argument("--group", metavar="ID", help="of this consumer group")
    add_connection(top)
    top.set_defaults(
        run=lambda options: run(options, _print, endless=options.stop is None, outlast=options.follow)
    )
    return top


async def events(
    client: lc.Client, start: StartPosition, stop: StopPosition, live: list[lc.Subscription] | None = None
) -> AsyncIterator[list[Event]]:
    """Events as they come, some at a time; each once, as an event may be stored twice.

    The second one comes soon after the first and has the same content. The id alone does not tell: whoever
    can publish on the subject can use any. Raises CommandError if there is no activity stream.
    """
    seen: deque[bytes] = deque(maxlen=_REMEMBERED)
    subscription = client.subscribe(ACTIVITY_STREAM, start=start, stop=stop)
    try:
        async for batch in batches(subscription, stop, [] if live is None else live):
            found = []
            for message in batch:
                event = _decoded(message)
                if event is not None and message.value not in seen:
                    seen.append(message.value)
                    found.append(event)
            yield found
    except lc.StreamDeletedError:
        raise
    except lc.NotFoundError as error:
        raise CommandError(OFF, Exit.NOT_FOUND) from error


def _decoded(message: lc.Message) -> Event | None:
    """The event in a message; None if it is none: whoever can publish on the subject can put it there."""
    from google.protobuf.message import DecodeError

    from liftbridge.proto import api_pb2

    try:
        event = api_pb2.ActivityStreamEvent.FromString(message.value)
    except DecodeError:
        return None
    detail: dict[str, object] = {}
    for described, value in event.ListFields():
        if described.message_type is not None:
            # All of them, also those that have their default value.
            for entry in described.message_type.fields:
                found = getattr(value, entry.name)
                detail[_snake(entry.name)] = found if isinstance(found, (str, int)) else list(found)
    op = OPS[event.op] if 0 <= event.op < len(OPS) else f"op-{event.op}"
    return Event(message.offset, message.timestamp, event.id, op, detail)


def _snake(name: str) -> str:
    return "".join(f"_{c.lower()}" if c.isupper() else c for c in name)


async def _print(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    start, stop = check_positions(options)
    if isinstance(start, Last):
        start = await _begin_of_newest(client, start.count, options)
    live: list[lc.Subscription] = []
    async with watching(live):
        async for found in events(client, start, stop, live):
            lines = [_line(event, output) for event in found if _wanted(event, options)]
            if lines:
                await output.stream(b"".join(lines))
    if stop is None:
        note("the activity stream is read-only and was read to its end")


async def _begin_of_newest(client: lc.Client, count: int, options: argparse.Namespace) -> StartPosition:
    """The position of the first of the newest events that are wanted."""

    def wanted(message: lc.Message) -> bool:
        event = _decoded(message)
        return event is not None and _wanted(event, options)

    newest = client.subscribe(ACTIVITY_STREAM, start="latest", reverse=True)
    try:
        async with aclosing(batches(newest, None, [])) as messages:
            begins = await begin_of_newest({0: messages}, count, wanted)
    except lc.NotFoundError as error:
        raise CommandError(OFF, Exit.NOT_FOUND) from error
    return begins.get(0, "earliest")


def _wanted(event: Event, options: argparse.Namespace) -> bool:
    if options.op is not None and event.op not in options.op:
        return False
    detail = event.detail
    streams = detail.get("streams", ())
    assert isinstance(streams, (list, tuple))
    if options.stream is not None and options.stream not in (detail.get("stream"), *streams):
        return False
    return options.group is None or detail.get("group_id") == options.group


def _line(event: Event, output: Output) -> bytes:
    if output.as_json:
        known = {
            "id": event.id,
            "op": event.op,
            "timestamp": event.timestamp,
            "time": time_as_text(event.timestamp),
        }
        return as_json(known | event.detail)
    return f"{time_as_text(event.timestamp)}\t{event.id}\t{event.op}\t{_words(event)}\n".encode(
        errors="backslashreplace"
    )


def _words(event: Event) -> str:
    parts = []
    for name, value in event.detail.items():
        shown = ",".join(map(str, value)) if isinstance(value, list) else str(value)
        if isinstance(value, bool):
            shown = str(value).lower()
        parts.append(f"{name}={plain(shown)}")
    return " ".join(parts)

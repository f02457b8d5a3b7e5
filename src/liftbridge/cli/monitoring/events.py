"""`liftbridge events`: prints the decoded events of the activity stream."""

from __future__ import annotations

import argparse
from contextlib import aclosing
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import as_json, plain
from liftbridge.admin.reading.activity import ACTIVITY_DISABLED, OPS, ActivityEvent, decode_event, events
from liftbridge.admin.reading.subscriptions import LastNStartPosition, batches
from liftbridge.admin.reading.time_order import start_of_newest
from liftbridge.cli.common.output import CommandOutput, note
from liftbridge.cli.common.parsing import CommandParser
from liftbridge.cli.common.session import add_connection, run
from liftbridge.cli.messages.positions import add_positions, check_positions
from liftbridge.cli.messages.subscribe import reporting_outages
from liftbridge.protocol.names import ACTIVITY_STREAM
from liftbridge.util.formatting import time_as_text

if TYPE_CHECKING:
    from liftbridge.client import StartPosition


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge events",
        description="Print past stream and consumer group events, then new ones as they happen.",
    )
    add_positions(top)
    chosen = top.add_argument_group("filters", "An event is printed only if it matches all filters.")
    chosen.add_argument(
        "--op", action="append", choices=sorted(OPS.values()), help="only this operation; may be repeated"
    )
    chosen.add_argument("--stream", metavar="NAME", help="only events of this stream")
    chosen.add_argument("--group", metavar="ID", help="only events of this consumer group")
    add_connection(top)
    top.set_defaults(
        run=lambda options: run(
            options, _print, endless=options.stop is None, retry_forever=options.follow, streaming=True
        )
    )
    return top


async def _print(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    start, stop = check_positions(options)
    if isinstance(start, LastNStartPosition):
        start = await _start_of_newest(client, start.count, options)
    live: list[lc.Subscription] = []
    async with reporting_outages(live):
        async for found in events(client, start, stop, live):
            lines = [_line(event, output) for event in found if _is_selected(event, options)]
            if lines:
                await output.stream(b"".join(lines))
    if stop is None:
        note("the activity stream is read-only and was read to its end")


async def _start_of_newest(client: lc.Client, count: int, options: argparse.Namespace) -> StartPosition:
    """Return the position of the oldest of the last `count` events that match the filters."""

    def has_selected_event(message: lc.Message) -> bool:
        event = decode_event(message)
        return event is not None and _is_selected(event, options)

    newest = client.subscribe(ACTIVITY_STREAM, start="latest", reverse=True)
    try:
        async with aclosing(batches(newest, [])) as messages:
            begins = await start_of_newest({0: messages}, count, has_selected_event)
    except lc.NotFoundError as error:
        raise CommandError(ACTIVITY_DISABLED, ExitStatus.NOT_FOUND) from error
    return begins.get(0, "earliest")


def _is_selected(event: ActivityEvent, options: argparse.Namespace) -> bool:
    if options.op is not None and event.op not in options.op:
        return False
    detail = event.detail
    streams = detail.get("streams", ())
    assert isinstance(streams, (list, tuple))
    if options.stream is not None and options.stream not in (detail.get("stream"), *streams):
        return False
    return options.group is None or detail.get("group_id") == options.group


def _line(event: ActivityEvent, output: CommandOutput) -> bytes:
    if output.as_json:
        known = {
            "id": event.id,
            "op": event.op,
            "timestamp": event.timestamp,
            "time": time_as_text(event.timestamp),
        }
        return as_json(known | event.detail)
    return f"{time_as_text(event.timestamp)}\t{event.id}\t{event.op}\t{_detail_text(event)}\n".encode(
        errors="backslashreplace"
    )


def _detail_text(event: ActivityEvent) -> str:
    parts = []
    for name, value in event.detail.items():
        shown = ",".join(map(str, value)) if isinstance(value, list) else str(value)
        if isinstance(value, bool):
            shown = str(value).lower()
        parts.append(f"{name}={plain(shown)}")
    return " ".join(parts)

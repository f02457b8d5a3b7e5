"""`liftbridge stream readers`, and the summary of readers in `stream info`.

`stream readers` prints a row for each reader and partition, whereas the summary has one row per reader.
On a terminal, a table of publishers follows. A pipe gets only one table, so that its rows stay alike.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.formatting import plain, rate_text, size_text
from liftbridge.admin.streams.readers import member_name, readers_document, sources_text, summary_of
from liftbridge.cli.common.output import CommandOutput
from liftbridge.util.formatting import time_as_text

if TYPE_CHECKING:
    from liftbridge.client import StreamReaders

SUMMARY_ROWS = 20
_NO_READERS = "no groups, queues, cursors or subscriptions"


async def show_readers(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    found = await client.cluster.readers(options.name, options.partition)
    output.document({"stream": options.name, **readers_document(found)})
    if options.publishers:
        show_publishers(output, found)
        return
    rows = [["-" if cell in (None, "") else cell for cell in row] for row in _rows(found)]
    headings = ("KIND", "NAME", "PARTITION", "POSITION", "LAG", "MEMBER", "ADDRESS", "SERVER", "SINCE")
    output.table(headings, rows, "" if found.incomplete else f"The stream has {_NO_READERS}.")
    for reason in found.incomplete:
        output.note(reason)
    if output.terminal:
        output.line("")
        show_publishers(output, found, SUMMARY_ROWS)


def show_publishers(output: CommandOutput, found: StreamReaders, limit: int | None = None) -> None:
    """Print the fastest publishers, and the sources of the stream's messages."""
    rows = [
        (
            each.client or ("-" if each.address else "(others)"),
            each.address or "-",
            each.broker,
            rate_text(each.messages_per_second),
            size_text(round(each.bytes_per_second)) if output.terminal else round(each.bytes_per_second),
            each.messages,
            time_as_text(each.since),
            each.agent.partition(" ")[0] or "-",
        )
        for each in found.publishers[:limit]
    ]
    if rows:
        output.table(
            ("PUBLISHER", "ADDRESS", "SERVER", "MSG/S", "BYTES/S", "MESSAGES", "SINCE", "AGENT"), rows
        )
    if omitted := len(found.publishers) - len(rows):
        output.line(f"and {omitted} more; `liftbridge stream readers --publishers` lists all")
    if found.sources is not None and not output.as_json:
        (output.line if output.terminal else output.note)(sources_text(found.sources))
    for reason in found.publishers_incomplete:
        output.note(reason)


def _rows(found: StreamReaders) -> Iterable[Sequence[object]]:
    for name, group in found.groups.items():
        owners = {
            number: member.id
            for member in group.members
            for each in member.streams.values()
            for number in each
        }
        for at in group.positions:
            yield "group", name, at.partition, at.position, at.lag, owners.get(at.partition), "", "", ""
    for queue in found.queues:
        yield "queue", queue.group, queue.partition, None, queue.lag, ",".join(queue.workers), "", "", ""
    for name, positions in found.cursors.items():
        for at in positions:
            yield "cursor", name, at.partition, at.position, at.lag, "", "", "", ""
    for each in found.subscriptions:
        position = each.next + 1 if each.reverse else each.next - 1
        where = each.address, each.broker, time_as_text(each.since)
        yield "subscription", each.client, each.partition, position, each.lag, member_name(each), *where


def show_summary(output: CommandOutput, found: StreamReaders) -> None:
    """Print a table of the most lagging readers, up to `SUMMARY_ROWS` for each kind of reader."""
    readers = summary_of(found)
    shown = [
        reader
        for kind in dict.fromkeys(each.kind for each in readers)
        for reader in [each for each in readers if each.kind == kind][:SUMMARY_ROWS]
    ]
    if shown:
        rows = [["-" if cell in (None, "") else cell for cell in reader] for reader in shown]
        output.table(("READER", "NAME", "PARTITIONS", "LAG", "DETAILS"), rows)
    elif not found.incomplete:
        output.line(f"readers  {_NO_READERS}")
    if len(readers) > len(shown):
        output.line(f"and {len(readers) - len(shown)} more; `liftbridge stream readers` lists all")
    for reason in found.incomplete:
        output.line(f"readers  {plain(reason)}")

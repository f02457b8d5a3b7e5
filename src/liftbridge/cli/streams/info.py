"""`liftbridge stream info`: shows the settings, partitions and readers of a stream.

A value that no server could provide is shown as `unknown`, or as null in JSON. Scripts parse piped output by
line position, so the readers and publishers appear only on a terminal and in JSON.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from liftbridge.admin.deferred import lc
from liftbridge.admin.formatting import more_subjects, plain, size_text
from liftbridge.admin.streams.contents import (
    PartitionSummary,
    describe_stream,
    partitions_of,
    query_leaders,
    sum_messages,
)
from liftbridge.admin.streams.partition_fields import partition_document, partition_table
from liftbridge.admin.streams.readers import find_readers, readers_document
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.streams.readers import SUMMARY_ROWS, show_publishers, show_summary
from liftbridge.cli.streams.settings import settings_document, shown_settings
from liftbridge.cli.transfer.mirror import mirror_document, mirror_lines
from liftbridge.util.formatting import time_as_text


async def show(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    info = await client.stream(options.name)
    described = await describe_stream(client, info.name)
    contents = None
    if described is None:
        info = await query_leaders(client, info)
    else:
        contents = {(info.name, number): each for number, each in described.partitions.items()}
    partitions = partitions_of(info, contents)
    settings = None if described is None else described.settings
    if output.as_json:
        output.document(
            {
                "stream": info.name,
                "subject": info.subject,
                **more_subjects(info.subjects),
                "created": info.creation_timestamp,
                "partitions": [partition_document(partition) for partition in partitions],
                "bytes": _size_of(partitions),
                "mirror": mirror_document(info, partitions),
                "settings": None if settings is None else settings_document(settings),
                "readers": readers_document(await find_readers(client, info.name)),
            }
        )
        return
    size = _size_of(partitions)
    output.line(f"stream   {plain(info.name)}")
    for subject in info.subjects:
        output.line(f"subject  {plain(subject)}")
    for line in mirror_lines(info, partitions):
        output.line(line)
    output.line(f"created  {time_as_text(info.creation_timestamp)}\n")
    output.table(*partition_table(partitions, terminal=output.terminal))
    remark = " (one replica)" if output.terminal and size is not None else ""
    output.line(f"\nsize     {'unknown' if size is None else size_text(size)}{remark}")
    if output.terminal:
        output.line(f"messages {sum_messages(each.total for each in partitions)}")
    output.line("")
    if described is None:
        output.line("settings unknown: this client has no grant on the stream, or the server is too old")
    elif settings is None:
        output.line("settings unknown: no leader has reported them")
    else:
        output.table(("SETTING", "VALUE", "SET FOR"), list(shown_settings(settings)))
    if output.terminal:
        output.line("")
        readers = await find_readers(client, info.name)
        show_summary(output, readers)
        output.line("")
        show_publishers(output, readers, SUMMARY_ROWS)


def _size_of(partitions: Sequence[PartitionSummary]) -> int | None:
    """Return the size of one replica of all partitions in bytes, or None if one size is unknown."""
    sizes = [None if each.contents is None else each.contents.size_bytes for each in partitions]
    return None if None in sizes else sum(filter(None, sizes))

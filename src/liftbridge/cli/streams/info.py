"""`liftbridge stream info`: the settings of a stream, what its partitions have, and who reads it.

The leaders of the partitions know this, and the asked server collects it. What no server could tell is
`unknown`, and null in JSON.

Scripts read the lines in a pipe by their place, so only terminals and JSON get the readers.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from liftbridge.cli.common.deferred import anyio, lc
from liftbridge.cli.common.output import Output, plain, time_as_text
from liftbridge.cli.streams.contents import Partition, partitions_of
from liftbridge.cli.streams.partition_fields import partition_document, partition_table
from liftbridge.cli.streams.readers import find_readers, readers_document, show_summary
from liftbridge.cli.streams.settings import settings_document, shown_settings, size_text
from liftbridge.cli.transfer.mirror import mirror_document, mirror_lines

if TYPE_CHECKING:
    from liftbridge.client import StreamDescription, StreamInfo

AT_A_TIME = 16  # calls to leaders


async def show(options: argparse.Namespace, client: lc.Client, output: Output) -> None:
    """Print a stream."""
    info = await client.stream(options.name)
    described = await _describe(client, info.name)
    contents = None
    if described is None:
        info = await _ask_leaders(client, info)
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
    output.table(*partition_table(partitions, people=output.terminal))
    output.line(f"\nsize     {'unknown' if size is None else size_text(size)}\n")
    if settings is None:
        output.line("settings unknown: no leader has told them")
    else:
        output.table(("SETTING", "VALUE", "SET FOR"), list(shown_settings(settings)))
    if output.terminal:
        output.line("")
        show_summary(output, await find_readers(client, info.name))


def more_subjects(subjects: Sequence[str]) -> dict[str, Sequence[str]]:
    """The field of JSON that a stream has if it records more than its first subject."""
    return {"more_subjects": subjects[1:]} if len(subjects) > 1 else {}


async def _describe(client: lc.Client, name: str) -> StreamDescription | None:
    """What the leaders tell of a stream; None when the server does not tell it."""
    try:
        found = await client.cluster.streams([name])
    except (lc.UnsupportedError, lc.PermissionDeniedError):
        return None
    return found.get(name, lc.StreamDescription(name))


async def _ask_leaders(client: lc.Client, info: StreamInfo) -> StreamInfo:
    """A stream as the leaders of its partitions know it, one by one; as the server asked first does, where a
    leader cannot be asked: the partition is paused, or it is away, or does not talk to this client."""
    found = dict(info.partitions)
    limit = anyio.CapacityLimiter(AT_A_TIME)

    async def ask(number: int) -> None:
        async with limit:
            try:
                found[number] = await client.partition(info.name, number)
            except lc.RpcError:
                return

    async with anyio.create_task_group() as tasks:
        for number, partition in info.partitions.items():
            if not partition.paused:
                tasks.start_soon(ask, number)
    return replace(info, partitions=found)


def _size_of(partitions: Sequence[Partition]) -> int | None:
    """The bytes of all partitions together; None if one of them is not known."""
    sizes = [None if each.contents is None else each.contents.size_bytes for each in partitions]
    return None if None in sizes else sum(filter(None, sizes))

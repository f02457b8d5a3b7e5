"""`liftbridge subscribe --source`: prints the messages of a backup or a data directory, without a server."""

from __future__ import annotations

import argparse
from contextlib import closing
from itertools import islice

from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.reading.subscriptions import LastNStartPosition
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.messages.filters import SubscribeCommandFilter
from liftbridge.cli.messages.formats import formatter_of
from liftbridge.cli.messages.positions import check_offsets_name_partition, check_positions

_WRITE_BYTES = 64 << 10


def print_stored(options: argparse.Namespace) -> None:
    """Run the command. Raises CommandError and LiftbridgeError."""
    from liftbridge.client.arrow.query import TableQuery
    from liftbridge.tables.messages import StoredMessages

    for flag in ("group", "follow", "reverse", "resume", "read_replica"):
        if getattr(options, flag):
            text = f"--{flag.replace('_', '-')} needs a running server; leave it or --source out"
            raise CommandError(text, ExitStatus.USAGE)
    start, stop = check_positions(options)
    if isinstance(start, LastNStartPosition) or (isinstance(start, str) and start != "earliest"):
        raise CommandError("with --source, --from must be earliest, an offset or a time", ExitStatus.USAGE)
    filters = SubscribeCommandFilter(options)
    query = TableQuery.of(
        options.stream,
        partitions=options.partition,
        start="earliest" if start is None or isinstance(start, str) else start,
        stop=stop,
        subjects=filters.subjects,
        keys=filters.keys,
        headers=filters.headers,
    )
    output = CommandOutput(as_json=options.json)
    with output.warnings_as_notes():
        stored = StoredMessages(options.source, query, output.note)
        check_offsets_name_partition(options, start, stop, stored.partition_count if stored.is_merged else 1)
        formatted = formatter_of(options, several=stored.is_merged)
        pending = bytearray()
        with closing(stored.read()) as messages:
            for message in islice(filter(filters.matches, messages), options.count):
                pending += formatted(message)
                if len(pending) >= _WRITE_BYTES:
                    output.write(bytes(pending))
                    pending.clear()
            output.write(bytes(pending))

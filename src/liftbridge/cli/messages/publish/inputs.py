"""Turns the flags and the input of `liftbridge publish` into the messages to send."""

from __future__ import annotations

import argparse
import os
import stat
from collections.abc import AsyncGenerator, Mapping
from functools import cache, partial
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.formatting import plain
from liftbridge.admin.publishing.input_formats import (
    MessageDefaults,
    PublishInputReader,
    RateLimiter,
    key_separator,
    open_input,
)
from liftbridge.admin.values import raw_bytes
from liftbridge.cli.common.output import note
from liftbridge.util.progress import ProgressBar

if TYPE_CHECKING:
    from liftbridge.client import AckPolicy, Outgoing


def ack_policy(options: argparse.Namespace) -> AckPolicy:
    """Return the ack policy that --ack names."""
    return lc.AckPolicy[options.ack.upper()]


async def input_batches(options: argparse.Namespace) -> AsyncGenerator[list[Outgoing], None]:
    """Yield batches of input messages at the requested rate, with a progress bar for a regular file."""
    headers: Mapping[str, bytes] = dict(options.header) | (options.delay or {})
    separator = None if options.key_separator is None else key_separator(options.key_separator)
    defaults = MessageDefaults(raw_bytes(options.key or ""), headers, options.partition, separator)
    if options.value is not None:
        if options.value == "-":
            note("the message is a dash; leave it out to publish standard input")
        yield [defaults.outgoing(raw_bytes(options.value), "VALUE")]
        return
    name = "standard input" if options.file in (None, "-") else options.file
    async with open_input(options.file) as descriptor:
        if os.isatty(descriptor):
            note("reading one message per line from the terminal; press Ctrl-D to finish")
        status = os.fstat(descriptor)
        size = status.st_size if stat.S_ISREG(status.st_mode) else 0
        reader = partial(
            PublishInputReader,
            descriptor,
            name,
            options.input or "lines",
            defaults,
            cache(note),  # each warning appears once
            encoding=options.encoding,
            exact=options.exact,
            key_column=options.key_column,
            separator=options.separator,
            unescape=options.unescape,
        )
        if options.input is None and name.lower().endswith((".csv", ".tsv")):
            note(f"each line of {name} is published as it is; --input csv reads its header and columns")
        if options.input == "csv" and size:
            # Check the whole file first, because a wrong row often shows that the earlier ones were misread.
            start = os.lseek(descriptor, 0, os.SEEK_CUR)
            async for _ in reader().batches():
                pass
            os.lseek(descriptor, start, os.SEEK_SET)
        source = reader()
        found = False
        pace = RateLimiter(options.rate)
        with ProgressBar(size, f"publishing {plain(name)}", enabled=size > 0) as progress:
            async for batch in source.batches():
                found = True
                async for part in pace.parts(batch):
                    yield part
                progress.update(source.bytes_read)
    if source.blank:
        note(f"{source.blank} blank lines were skipped; --exact publishes them as empty messages")
    if not found:
        note(f"{name} has no messages: nothing was sent")

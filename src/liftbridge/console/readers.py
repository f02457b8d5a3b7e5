"""The readers of a stream for its page: the summary of `liftbridge stream info`, cut into pages."""

from __future__ import annotations

import time

from liftbridge import client as lc
from liftbridge.cli.streams.readers import summary_of

_IDLE = 10  # the page waits so many times as long as the servers have worked for it


async def readers_document(client: lc.Client, stream: str, first: int, count: int) -> dict[str, object]:
    """A part of the list, and why it may lack readers."""
    begun = time.monotonic()
    found = await client.cluster.readers(stream)
    readers = summary_of(found)
    return {
        "found": len(readers),
        "first": first,
        "rows": [each._asdict() for each in readers[first : first + count]],
        "incomplete": found.incomplete,
        "interval": (time.monotonic() - begun) * _IDLE * 1000,
    }

"""A nursery for the background work of backups and restores, whose callers handle errors by their type."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from liftbridge.util.exception_groups import leaves


@asynccontextmanager
async def open_tasks() -> AsyncIterator[trio.Nursery]:
    """Open a nursery that raises its first error as itself, and not in an exception group."""
    try:
        async with trio.open_nursery() as tasks:
            yield tasks
    except BaseException as group:
        errors = leaves(group)
    else:
        return
    # Ctrl-C takes precedence over a failure, and a failure over a cancellation, which Trio raises again.
    raise min(errors, key=lambda each: (isinstance(each, trio.Cancelled), isinstance(each, Exception)))

"""Collects the warnings that the client logs during an action, so that the page can show them.

Invariant: all requests share one client, but an action gets only the warnings of its own task.

Tests: tests/console/test_console_browser.py.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_collecting: ContextVar[list[str] | None] = ContextVar("action_warnings", default=None)


@contextmanager
def collected_warnings() -> Iterator[list[str]]:
    """Yield a list that receives the warnings of the block. They are still logged."""
    warnings: list[str] = []

    def collect(record: logging.LogRecord) -> bool:
        if record.levelno >= logging.WARNING and _collecting.get() is warnings:
            warnings.append(record.getMessage())
        return True

    logger = logging.getLogger("liftbridge.client")
    token = _collecting.set(warnings)
    logger.addFilter(collect)
    try:
        yield warnings
    finally:
        logger.removeFilter(collect)
        _collecting.reset(token)

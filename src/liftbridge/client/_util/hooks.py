"""Calls the hooks of `Options`, with which a program collects metrics.

Invariant: a hook that fails changes the result of no message and of no call.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

logger = logging.getLogger("liftbridge.client")


def report(hook: Callable[..., object] | None, *facts: object) -> None:
    """Call a hook, if there is one. Code that runs for each message checks that itself, to save the call."""
    if hook is not None:
        try:
            hook(*facts)
        except Exception:
            logger.exception("the hook %r has failed", hook)

"""Recognizes, counts and logs the publishes that the permissions of NATS do not allow.

NATS reports each in an `-ERR` line, and keeps the connection open.
"""

from __future__ import annotations

import ast
import logging
import re
from collections.abc import Callable

import trio

# Refused publishes are logged at most this often, because clients can cause them at will.
LOG_INTERVAL = 1.0

_NO_PUBLISH = re.compile(r"permissions violation for publish(?: to (?P<subject>\".*\"))?", re.IGNORECASE)


class RefusedPublishes:
    """The publishes of one connection that NATS has refused.

    Attributes:
        on_refused: called with the subject of each. If it returns True, the refusal is ignored. In a server,
            `NatsPublisher` in `broker/partitions/nats` sets it.
    """

    def __init__(self, log: logging.Logger) -> None:
        self.count = 0
        self.on_refused: Callable[[str], bool | None] | None = None
        self._log = log
        self._unlogged = 0
        self._logged_at = -LOG_INTERVAL

    def on_error(self, text: str) -> bool:
        """Handle an `-ERR` line. Returns False if the error does not concern a publish."""
        refused = _NO_PUBLISH.search(text)
        if not refused:
            return False
        if refused["subject"] and self.on_refused and self.on_refused(_unquoted(refused["subject"])):
            return True
        self.count += 1
        self._unlogged += 1
        now = trio.current_time()
        if now - self._logged_at >= LOG_INTERVAL:
            advice = "let the NATS user of this server publish there"
            self._log.error(
                "NATS says: %s; %s (%d such refusals since the last report)", text, advice, self._unlogged
            )
            self._unlogged = 0
            self._logged_at = now
        return True


def _unquoted(subject: str) -> str:
    """Unquote a subject from a NATS error. Go's string quoting is compatible with Python's."""
    try:
        return str(ast.literal_eval(subject))
    except (SyntaxError, ValueError):
        return subject

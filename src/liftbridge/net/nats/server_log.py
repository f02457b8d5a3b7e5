"""Decides at which level the lines that the embedded nats-server logs are passed on.

A line keeps its own level, with three exceptions. A slow consumer is at least a warning, because it means
lost messages. A route that does not connect is a warning only once it has failed for a while, because servers
start and restart one after the other. Passwords in a file that other users cannot read are no cause for one.

Tests: tests/net/nats/test_nats_server_log.py.
"""

from __future__ import annotations

import logging
import re
from typing import NamedTuple

# nats-server tries a route about once per second.
PATIENT_ATTEMPTS = 30
RELOADED = "Reloaded server configuration"
RELOAD_FAILED = "Failed to reload server configuration: "

_LINE = re.compile(r"\[\d+\] (?:\d{4}/\d\d/\d\d \d\d:\d\d:\d\d(?:\.\d+)?(?: \S+)? )?\[([A-Z]{3})\] (.*)")
_LOSS = re.compile(r"slow consumer", re.IGNORECASE)
_ROUTE = re.compile(r"Error trying to connect to route \(attempt (\d+)\): (.*)")
_PASSWORDS = "Plaintext passwords detected"
_LEVELS = {
    "TRC": logging.DEBUG,
    "DBG": logging.DEBUG,
    "INF": logging.INFO,
    "WRN": logging.WARNING,
    "ERR": logging.ERROR,
    "FTL": logging.CRITICAL,
}


class NatsLogLine(NamedTuple):
    """A line to log. `is_wait` marks one that explains a delay, and is shown even without `logging.nats`."""

    level: int
    message: str
    is_wait: bool = False


def read_line(text: str, *, has_private_config: bool) -> NatsLogLine:
    """Return the level and the message for a line of nats-server."""
    match = _LINE.fullmatch(text)
    level = _LEVELS.get(match[1], logging.WARNING) if match else logging.WARNING
    message = (match[2] if match else text).strip()
    if route := _ROUTE.fullmatch(message):
        attempt, cause = int(route[1]), route[2]
        if attempt < PATIENT_ATTEMPTS:
            return NatsLogLine(logging.INFO, f"waiting for another NATS server: {cause}", attempt == 1)
        advice = "start that server, or open its route port to this machine"
        return NatsLogLine(logging.WARNING, f"another NATS server cannot be reached: {cause}; {advice}")
    if has_private_config and message.startswith(_PASSWORDS):
        return NatsLogLine(logging.DEBUG, message)
    return NatsLogLine(max(level, logging.WARNING) if _LOSS.search(message) else level, message)

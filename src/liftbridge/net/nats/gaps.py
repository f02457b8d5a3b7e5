"""Remembers when plain NATS messages may have been lost on their way to this server.

NATS delivers at most once. It keeps nothing for a connection that was lost, and it closes connections that
do not read. Publishers that wait for acks notice that. Others do not, so the server has to say it.

Tests: tests/net/nats/test_nats_move.py, tests/broker/cluster/test_nats_paths.py.
"""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass
from datetime import datetime, timezone

# How long a gap is shown as a problem.
SHOWN_SECONDS = 900

logger = logging.getLogger("liftbridge.nats")


@dataclass(frozen=True)
class Gap:
    """A time (ns since the epoch) from which messages may be missing, and why NATS did not deliver them."""

    begin: int
    end: int
    reason: str

    def __str__(self) -> str:
        return (
            f"messages that programs published on NATS between {_clock(self.begin)} and {_clock(self.end)} "
            f"UTC may be missing: {self.reason}"
        )


class Gaps:
    """The gaps of a server: how many there were since the start, and the last one."""

    def __init__(self) -> None:
        self.count = 0
        self.last: Gap | None = None

    def add(self, gap: Gap) -> None:
        """Note and log a gap."""
        self.count += 1
        self.last = gap
        logger.warning("%s; publishers that wait for acks know which of theirs", gap)

    @property
    def shown(self) -> Gap | None:
        """The newest gap, if it ended within SHOWN_SECONDS."""
        if self.last is None or time.time_ns() - self.last.end > SHOWN_SECONDS * 10**9:
            return None
        return self.last


def _clock(timestamp: int) -> str:
    return datetime.fromtimestamp(timestamp / 1e9, timezone.utc).strftime("%H:%M:%S.%f")[:-5]

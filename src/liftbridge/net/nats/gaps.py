"""Tracks the periods in which plain NATS messages may have been lost on their way to this server.

NATS delivers at most once: it buffers nothing for a lost connection, and it disconnects slow consumers. Only
publishers that wait for acks notice such a loss, so the server has to report it.

Tests: tests/net/nats/test_nats_move.py, tests/broker/cluster/test_nats_paths.py.
"""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass
from datetime import datetime, timezone

# How long a gap is reported as a health problem after it has ended.
SHOWN_SECONDS = 900

logger = logging.getLogger("liftbridge.nats")


@dataclass(frozen=True)
class DeliveryGap:
    """A period in which messages from NATS may have been lost. Times are in ns since the epoch."""

    begin: int
    end: int
    reason: str

    def __str__(self) -> str:
        return (
            f"messages that programs published on NATS between {_clock(self.begin)} and {_clock(self.end)} "
            f"UTC may be missing: {self.reason}"
        )


class DeliveryGapTracker:
    """The number of delivery gaps since the server started, and the most recent one."""

    def __init__(self) -> None:
        self.count = 0
        self.last: DeliveryGap | None = None

    def add(self, gap: DeliveryGap) -> None:
        self.count += 1
        self.last = gap
        logger.warning("%s; publishers that wait for acks can tell which of their messages were lost", gap)

    @property
    def shown(self) -> DeliveryGap | None:
        """The newest gap, if it ended within SHOWN_SECONDS."""
        if self.last is None or time.time_ns() - self.last.end > SHOWN_SECONDS * 10**9:
            return None
        return self.last


def _clock(timestamp: int) -> str:
    return datetime.fromtimestamp(timestamp / 1e9, timezone.utc).strftime("%H:%M:%S.%f")[:-5]

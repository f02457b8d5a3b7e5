"""Shows the periods in which plain NATS messages may have been lost, in the log, the status and the metrics.

NATS delivers at most once: it buffers nothing for a lost connection, and it disconnects slow consumers. Only
publishers that wait for acks notice such a loss, so the server has to report it.

Tests: tests/virtual/test_virtual_gaps.py, tests/broker/cluster/test_nats_paths.py.
"""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass, replace
from datetime import datetime, timezone

from liftbridge.core.metadata.nats_gaps import SHOWN_NS

# The number of partitions whose newest gap is kept.
MAX_KEPT = 1000

logger = logging.getLogger("liftbridge.nats")


@dataclass(frozen=True)
class DeliveryGap:
    """A period in which messages from NATS may have been lost. Times are in ns since the epoch.

    `partition` is a stream's name and a number, or None for all partitions that this server leads.
    """

    begin: int
    end: int
    reason: str
    partition: tuple[str, int] | None = None

    def __str__(self) -> str:
        where = "" if self.partition is None else " from {}/{}".format(*self.partition)
        return (
            f"messages that programs published on NATS between {_clock(self.begin)} and {_clock(self.end)} "
            f"UTC may be missing{where}: {self.reason}"
        )

    def log(self) -> None:
        logger.warning("%s; publishers that wait for acks can tell which of their messages were lost", self)


class DeliveryGapTracker:
    """The number of gaps since the server started, and a period with the recent ones of each partition."""

    def __init__(self) -> None:
        self.count = 0
        self._newest: dict[tuple[str, int] | None, DeliveryGap] = {}

    def show(self, gap: DeliveryGap, *, is_new: bool) -> None:
        """Show a gap. It is not new if it has only become longer, or another server has counted it."""
        self.count += is_new
        before = self._newest.pop(gap.partition, None)
        if before is not None and before.begin <= gap.end + SHOWN_NS and gap.begin <= before.end + SHOWN_NS:
            gap = replace(gap, begin=min(before.begin, gap.begin), end=max(before.end, gap.end))
        elif before is not None and gap.end < before.begin:
            gap = before
        self._newest[gap.partition] = gap
        if len(self._newest) > MAX_KEPT:
            del self._newest[next(iter(self._newest))]

    def forget_stream(self, name: str) -> None:
        self._newest = {key: gap for key, gap in self._newest.items() if key is None or key[0] != name}

    @property
    def shown(self) -> list[DeliveryGap]:
        """The gaps that ended within SHOWN_NS, the newest first."""
        oldest = time.time_ns() - SHOWN_NS
        return [gap for gap in reversed(self._newest.values()) if gap.end >= oldest]


def _clock(timestamp: int) -> str:
    return datetime.fromtimestamp(timestamp / 1e9, timezone.utc).strftime("%Y-%m-%d %H:%M:%S.%f")[:-5]

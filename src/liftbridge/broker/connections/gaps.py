"""Shows the periods in which plain NATS messages may have been lost, in the log, the status and the metrics.

NATS delivers at most once: it buffers nothing for a lost connection, and it disconnects slow consumers. Only
publishers that wait for acks notice such a loss, so the server has to report it.

Tests: tests/virtual/test_virtual_gaps.py, tests/broker/cluster/health/test_nats_paths.py.
"""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass, replace
from datetime import datetime, timezone

from liftbridge.core.metadata.nats_gaps import SHOWN_NS, Gap

# The number of partitions whose newest gap is kept.
MAX_KEPT = 1000

logger = logging.getLogger("liftbridge.nats")


@dataclass(frozen=True)
class DeliveryGap:
    """A period in which messages from NATS may have been lost.

    `partition` is a stream's name and a number, or None for all partitions that this server leads.
    """

    period: Gap
    partition: tuple[str, int] | None = None

    def __str__(self) -> str:
        where = "" if self.partition is None else " from {}/{}".format(*self.partition)
        since_ns, until_ns, reason = self.period
        return (
            f"messages that programs published on NATS between {_clock(since_ns)} and {_clock(until_ns)} "
            f"UTC may be missing{where}: {reason}"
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
        if before is not None:
            period = before.period.followed_by(gap.period)
            # An old gap may be reported late, and must not hide a recent one.
            gap = before if period.until_ns < before.period.since_ns else replace(gap, period=period)
        self._newest[gap.partition] = gap
        if len(self._newest) > MAX_KEPT:
            del self._newest[next(iter(self._newest))]

    def forget_stream(self, name: str) -> None:
        self._newest = {key: gap for key, gap in self._newest.items() if key is None or key[0] != name}

    @property
    def shown(self) -> list[DeliveryGap]:
        """The gaps that ended within SHOWN_NS, the newest first."""
        oldest = time.time_ns() - SHOWN_NS
        return [gap for gap in reversed(self._newest.values()) if gap.period.until_ns >= oldest]


def _clock(timestamp: int) -> str:
    return datetime.fromtimestamp(timestamp / 1e9, timezone.utc).strftime("%Y-%m-%d %H:%M:%S.%f")[:-5]

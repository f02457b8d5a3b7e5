"""Samples the progress of the mirrors that this server leads, and reports those that stay behind.

`lag_trend.py` has the rule. A partition that does not copy at all is left to its copier, which knows why.

Tests: tests/virtual/test_virtual_far_mirrors.py.
"""

from __future__ import annotations

import logging
import time
import uuid
from collections import defaultdict
from collections.abc import Iterable, Sequence

import trio

from liftbridge.broker.mirrors.lag_trend import BEHIND_SECONDS, LagSample, LagTrend
from liftbridge.broker.mirrors.target import MirrorWriter
from liftbridge.broker.partition_health import PartitionHealthProblem, PartitionProblemCategory
from liftbridge.core.metadata.mirrors import mirror_of

_logger = logging.getLogger("liftbridge.mirrors")


class MirrorLagMonitor:
    """The trends of the mirrors that are behind. Call `check` every few seconds."""

    def __init__(self) -> None:
        self._trends: dict[uuid.UUID, LagTrend] = {}

    def check(self, writers: Iterable[MirrorWriter]) -> None:
        """Set or clear the problem of each partition that a writer leads."""
        by_mirror = defaultdict[uuid.UUID, list[MirrorWriter]](list)
        for writer in writers:
            writer.count_commits()
            if writer.is_leading:
                by_mirror[writer.partition.stream.stream_id].append(writer)
        self._trends = {key: trend for key, trend in self._trends.items() if key in by_mirror}
        for stream_id, led in by_mirror.items():
            problem = self._sample(stream_id, [each for each in led if each.progress.copying])
            for writer in led:
                own = problem if problem and _is_behind(writer) else None
                writer.partition.replica_log.problems.set(PartitionProblemCategory.MIRROR_LAG, own)

    def _sample(self, stream_id: uuid.UUID, copying: Sequence[MirrorWriter]) -> PartitionHealthProblem | None:
        trend = self._trends.pop(stream_id, None)
        if not any(map(_is_behind, copying)):
            return None
        stream = copying[0].partition.stream
        partitions = frozenset(each.number for each in copying)
        if trend is None or trend.partitions != partitions:
            trend = LagTrend(stream.name, mirror_of(stream).source, partitions)
        self._trends[stream_id] = trend
        before = trend.problem
        committed = sum(each.partition.replica_log.high_watermark + 1 for each in copying)
        lag = sum(map(_lag_of, copying))
        waits = not all(each.has_room() for each in copying)
        trend.add(LagSample(trio.current_time(), committed + lag, committed, waits))
        if trend.problem is not None and before is None:
            _logger.warning("%s", trend.problem)
        return trend.problem


def _lag_of(writer: MirrorWriter) -> int:
    return writer.progress.lag(writer.partition.replica_log.high_watermark) or 0


def _is_behind(writer: MirrorWriter) -> bool:
    return _lag_of(writer) > 0 and time.time_ns() - writer.progress.complete_ns > BEHIND_SECONDS * 1e9

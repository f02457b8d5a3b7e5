"""Decides whether a mirror that is copying stays behind its source, and why. Times are arguments.

The partitions that one server leads are judged together. On a narrow link they take turns, so one of them may
get nothing for a while although the mirror gains on its source.

Invariant: a mirror that catches up is not reported, however large its backlog is, unless it would need more
than `MAX_CATCH_UP_SECONDS`.

Tests: tests/broker/test_mirror_lag_trend.py, tests/virtual/test_virtual_far_mirrors.py.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from liftbridge.broker.mirrors.errors import MirrorError
from liftbridge.broker.partition_health import PartitionHealthProblem
from liftbridge.protocol.conditions import StatusCondition

# A partition is behind if it lacks messages that its source had this long ago.
BEHIND_SECONDS = 5.0
# A mirror is reported if it gains in neither half of this period, so a single burst in the source does not
# count. The report ends when it has gained over the whole period.
SHORT_PERIOD = 20.0
# A mirror that gains only between bursts is reported if it has gained nothing over this period.
LONG_PERIOD = 600.0
MAX_CATCH_UP_SECONDS = 24 * 3600.0
# A mirror that is faster than its source by less than this fraction only keeps pace, within the noise.
_MIN_LEAD = 0.05
_MIN_SAMPLE_INTERVAL = 1.0


@dataclass(frozen=True, slots=True)
class LagSample:
    """The progress of a mirror that is behind, summed over its partitions.

    Attributes:
        source_end, committed: the next offsets of the source and of the mirror.
        waits_for_commits: whether a partition has stopped reading because too much is uncommitted.
    """

    time: float
    source_end: int
    committed: int
    waits_for_commits: bool = False

    @property
    def lag(self) -> int:
        return self.source_end - self.committed


class LagTrend:
    """The samples of one mirror, for as long as it is behind with the same `partitions` on this server.

    Attributes:
        problem: what to report, or None. Its figures are renewed once in `SHORT_PERIOD`.
    """

    def __init__(self, name: str, source: str, partitions: frozenset[int]) -> None:
        self.partitions = partitions
        self.problem: PartitionHealthProblem | None = None
        self._name = name
        self._source = source
        self._samples: deque[LagSample] = deque()
        self._described_at = 0.0

    def add(self, sample: LagSample) -> None:
        samples = self._samples
        if samples and sample.time < samples[-1].time + _MIN_SAMPLE_INTERVAL:
            return
        samples.append(sample)
        while len(samples) > 1 and samples[1].time <= sample.time - LONG_PERIOD:
            samples.popleft()
        start, middle = self._ago(SHORT_PERIOD), self._ago(SHORT_PERIOD / 2)
        if start is None or middle is None:
            return
        if self.problem is None:
            is_slow = not _gains(start, middle) and not _gains(middle, sample)
        else:
            is_slow = not _gains(start, sample)
        first = start if is_slow else self._ago(LONG_PERIOD)
        if first is None or _gains(first, sample):
            self.problem = None
        elif self.problem is None or sample.time >= self._described_at + SHORT_PERIOD:
            self.problem = self._describe(first)
            self._described_at = sample.time

    def _ago(self, seconds: float) -> LagSample | None:
        """Return the newest sample that is at least this much older than the last."""
        time = self._samples[-1].time - seconds
        return next((each for each in reversed(self._samples) if each.time <= time), None)

    def _describe(self, first: LagSample) -> PartitionHealthProblem:
        last = self._samples[-1]
        seconds = last.time - first.time
        copied = (last.committed - first.committed) / seconds
        added = (last.source_end - first.source_end) / seconds
        waits = [each.waits_for_commits for each in self._samples if each.time >= first.time]
        if 2 * sum(waits) >= len(waits):
            cause = "this cluster commits its messages too slowly"
            advice = "check the disks of its replicas and the links between them"
        else:
            cause = "its messages arrive too slowly"
            advice = (
                "check the bandwidth to the source and what else uses it, the quotas of the login there, and "
                "the processors of both leaders"
            )
        reason = (
            f"mirror {self._name} stays behind source {self._source}, because {cause}: it copies "
            f"{copied:.0f} a second while the source gets {added:.0f}"
        )
        return MirrorError(StatusCondition.MIRROR_BEHIND, reason, advice).problem


def _gains(first: LagSample, last: LagSample) -> bool:
    """Return whether the lag has shrunk fast enough between two samples."""
    to_finish_in_time = last.lag * (last.time - first.time) / MAX_CATCH_UP_SECONDS
    return first.lag - last.lag >= max(to_finish_in_time, (last.source_end - first.source_end) * _MIN_LEAD)

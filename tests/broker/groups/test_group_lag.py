"""Group lag for metrics. Its refresh does not resume paused cursor partitions."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest

from liftbridge.broker.cursors.listing import ConsumerGroupPositions
from liftbridge.broker.groups.backlogs import Backlog, ReaderPosition
from liftbridge.broker.groups.lag import GroupLagMonitor
from liftbridge.broker.groups.stuck import GroupProgress, StuckGroupDetector
from liftbridge.broker.stream_info.offsets import OffsetRange


class Cluster:
    """Cursors in two partitions, one of which this server leads, and the messages of a stream."""

    def __init__(self) -> None:
        self.asked: list[int] = []
        self.handled = 3
        self.groups = {}
        own = SimpleNamespace(id=1, leader="own", leader_epoch=5, paused=False)
        other = SimpleNamespace(id=0, leader="other", leader_epoch=5, paused=False)
        self.partition = own
        self.streams = {"__cursors": SimpleNamespace(partitions=[other, own]), "orders": None}

    async def of_partition(self, number: int) -> ConsumerGroupPositions:
        self.asked.append(number)
        found = ConsumerGroupPositions()
        found.by_group["g"] |= {("orders", 0): self.handled, ("deleted", 0): 1}
        return found

    async def bounds(self, streams: set[str]) -> dict[tuple[str, int], OffsetRange]:
        assert streams <= {"orders"}
        return {("orders", 0): OffsetRange(0, 10)}

    async def after(self, positions, bounds):
        return {each: Backlog(9 - each.offset) for each in positions if each.where in bounds}

    def local_high_watermark(self, where):
        return self.handled


async def refreshed(monitor):
    await monitor.refresh()
    return [each.backlog.messages for each in monitor.current]


@pytest.fixture
def cluster():
    return Cluster()


async def test_lag_refresh_does_not_resume_a_paused_cursor_partition(cluster):
    lags = GroupLagMonitor("own", cluster, cluster, cluster, cluster, StuckGroupDetector())
    assert await refreshed(lags) == [6]
    cluster.handled = 4  # just before the pause
    cluster.partition.paused = True
    assert await refreshed(lags) == [5]
    assert (await refreshed(lags), cluster.asked) == ([5], [1, 1])
    # Another server has led since, and may have changed them.
    cluster.partition.leader_epoch = 6
    await lags.refresh()
    assert cluster.asked == [1, 1, 1]


async def test_lag_is_reported_only_by_the_leader_of_the_cursors(cluster):
    lags = GroupLagMonitor("own", cluster, cluster, cluster, cluster, StuckGroupDetector())
    await lags.refresh()
    cluster.partition.leader = "other"
    assert await refreshed(lags) == []


async def test_empty_cursor_partition_is_not_read(cluster):
    cluster.handled = -1
    lags = GroupLagMonitor("own", cluster, cluster, cluster, cluster, StuckGroupDetector())
    assert (await refreshed(lags), cluster.asked) == ([], [])


def waiting(partition, offset, owner="one", age=1000):
    backlog = Backlog(5, oldest_ns=time.time_ns() - age * 10**9)
    return GroupProgress(ReaderPosition(("orders", partition), offset, "g"), backlog, owner)


@pytest.mark.parametrize(
    ("observed", "stuck"),
    [
        pytest.param(lambda step: [waiting(0, step // 6)], [], id="slow"),
        pytest.param(lambda step: [waiting(0, -1), waiting(1, -2)], [1], id="no stored start"),
        pytest.param(lambda step: [waiting(0, 0, "one" * (step > 25))], [], id="just joined"),
        pytest.param(lambda step: [waiting(0, 0, "one" * (step % 2))], [0], id="crashes"),
        pytest.param(lambda step: [waiting(0, 0), waiting(1, step)], [], id="busy elsewhere"),
        pytest.param(lambda step: [waiting(0, 0), waiting(1, step, age=0)], [0], id="keeps up elsewhere"),
        pytest.param(lambda step: [waiting(0, 0), waiting(1, step, "two")], [0], id="another is busy"),
        pytest.param(lambda step: [waiting(0, 0, "one" if step < 28 else "")], [0], id="just left"),
        pytest.param(lambda step: [waiting(0, 0, "one" if step < 25 else "")], [], id="left for good"),
        pytest.param(lambda step: [waiting(0, 0, "" if 20 < step < 28 else "one")], [], id="back later"),
    ],
)
def test_stuck_partitions(observed, stuck):
    detector = StuckGroupDetector()
    for step in range(30):
        detector.observe(observed(step), 10)
    assert [each.position.where[1] for each, _ in detector.stuck] == stuck


def test_member_that_has_left_is_not_called_stuck():
    detector = StuckGroupDetector()
    for owner in ["one"] * 20 + [""]:
        detector.observe([waiting(0, 0, owner)], 10)
    assert [each.consumer for each in detector.describe()] == [""]

"""Group lag for metrics. Its refresh does not resume paused cursor partitions."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from liftbridge.broker.api.group_lag import GroupLag, GroupLagMonitor
from liftbridge.broker.api.partition_offsets import OffsetRange
from liftbridge.broker.internal_streams.cursor_listing import ConsumerGroupPositions


class Cluster:
    """Cursors in two partitions, one of which this server leads, and the messages of a stream."""

    def __init__(self) -> None:
        self.asked: list[int] = []
        self.handled = 3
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

    async def lags(self, positions, bounds):
        return {(where, offset): bounds[where].lag(offset) for where, offset in positions if where in bounds}


@pytest.fixture
def cluster():
    return Cluster()


async def test_lag_refresh_does_not_resume_a_paused_cursor_partition(cluster):
    lags = GroupLagMonitor("own", cluster, cluster, cluster)
    await lags.refresh()
    assert lags.current == (GroupLag("g", "orders", 0, 6),)
    cluster.handled = 4
    await lags.refresh()
    assert lags.current == (GroupLag("g", "orders", 0, 5),)
    cluster.partition.paused = True
    await lags.refresh()
    assert (lags.current, cluster.asked) == ((GroupLag("g", "orders", 0, 5),), [1, 1])
    # Another server has led since, and may have changed them.
    cluster.partition.leader_epoch = 6
    await lags.refresh()
    assert cluster.asked == [1, 1, 1]


async def test_lag_is_reported_only_by_the_leader_of_the_cursors(cluster):
    lags = GroupLagMonitor("own", cluster, cluster, cluster)
    await lags.refresh()
    cluster.partition.leader = "other"
    await lags.refresh()
    assert lags.current == ()


def test_lag_counts_stored_messages_after_the_position():
    assert [OffsetRange(5, 10).lag(position) for position in (-2, -1, 3, 5, 9, 12)] == [5, 5, 5, 4, 0, 0]

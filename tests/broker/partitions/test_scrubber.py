"""The scrubber checks stored messages and compares the replicas."""

import time
from functools import partial
from types import SimpleNamespace

import pytest
import trio
from log_helpers import numbered, open_log
from replicas_support import LIMITS, RECORDS, Cluster

from liftbridge.broker.partitions.maintenance.scrubber import LogScrubber
from liftbridge.broker.partitions.replica.partition import ReplicaState
from liftbridge.broker.partitions.replica.problems import PartitionProblems
from liftbridge.broker.replication import range_comparison
from liftbridge.broker.replication.range_comparison import ReplicaRangeComparator
from liftbridge.broker.replication.value_comparison import CurrentValueComparator
from liftbridge.log import CleaningStoppedError, DiskBandwidthThrottle


class Compared(Cluster):
    """Servers that also answer questions for comparisons."""

    def __init__(self, directory):
        super().__init__(directory)
        self.damaged = []
        self.comparisons = {
            name: ReplicaRangeComparator(
                self.routers[name],
                lambda key, name=name: self.replicas[name],
                lambda size: None,
                lambda replica, offset: self.damaged.append(offset),
            )
            for name in self.replicas
        }
        self.values = CurrentValueComparator(self.routers["s0"], lambda key: self.replicas["s0"])
        for name, replica in self.replicas.items():
            replica.leader_role, replica.settings = None, SimpleNamespace(log=replica.log.options)
            replica.problems = PartitionProblems(None, None, None, lambda: None)
            replica.state = ReplicaState.LEADING if name == "s0" else ReplicaState.FOLLOWING
            replica.report_damage = lambda offset, finder: self.damaged.append((offset, finder))
            replica.differences_changed = partial(setattr, replica, "differences")

    def replace_log(self, name, *changed):
        """Give a server a log with other messages at some offsets."""
        before = self.replicas[name].log
        log = open_log(before.directory.with_name(f"{name}-other"), **LIMITS)
        for first in range(0, RECORDS, 3):
            log.writer.append(numbered(first, 3, size=19 if first in changed else 20), epoch=1)
        log.writer.sync()
        self.replicas[name].log = log

    async def compare(self, first=0, following=RECORDS):
        return await self.comparisons["s0"].compare(self.replicas["s0"], first, following)


def later():
    """A time at which every segment is due."""
    return time.time() + 1000.0


@pytest.fixture
def cluster(tmp_path):
    return Compared(tmp_path)


async def test_equal_replicas_do_not_differ(cluster):
    assert await cluster.compare() == []


async def test_report_names_replicas_that_agree(cluster):
    cluster.replace_log("s1", 3, 6, 21)
    found = await cluster.compare()
    assert [(each.first, each.last, each.groups) for each in found] == [
        (3, 8, (("s0", "s2"), ("s1",))),
        (21, 23, (("s0", "s2"), ("s1",))),
    ]
    assert str(found[0]) == (
        "replicas have different messages at the offsets 3 to 8: those of s0, s2 and those of s1"
    )


@pytest.mark.parametrize(("round_trip", "requests"), [(0.1, 4), (2, RECORDS // 3)])
async def test_ranges_grow_while_replicas_answer_quickly(
    cluster, monkeypatch, mock_clock, round_trip, requests
):
    monkeypatch.setattr(range_comparison, "RANGE_BYTES", 1)  # one batch
    ask = cluster.routers["s0"].ask
    asked = []

    async def ask_far(broker, *arguments):
        asked.append(broker)
        mock_clock.jump(round_trip / 2)  # for each of the two replicas
        return await ask(broker, *arguments)

    monkeypatch.setattr(cluster.routers["s0"], "ask", ask_far)
    cluster.replace_log("s1", 3, 6, 21)
    assert [(each.first, each.last) for each in await cluster.compare()] == [(3, 8), (21, 23)]
    assert asked.count("s1") == requests


async def test_removed_messages_are_not_a_difference(cluster):
    cluster.replicas["s1"].log.retention.drop_before(20)
    cluster.replicas["s1"].leader_start = 20
    assert await cluster.compare() == []
    cluster.replicas["s0"].log.retention.drop_before(20)
    assert await cluster.compare() == []


async def scrub(scrubber):
    """Run until everything is checked."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(scrubber.run)
        with trio.fail_after(10):
            while not (scrubber.progress.stored and scrubber.progress.checked == scrubber.progress.stored):
                await trio.sleep(0.01)
        nursery.cancel_scope.cancel()


async def test_each_segment_is_checked_once_per_interval(cluster):
    replica, clock = cluster.replicas["s0"], partial(float, later())
    cluster.replace_log("s2", 3)
    scrubber = LogScrubber(
        [replica],
        cluster.comparisons["s0"],
        cluster.values,
        DiskBandwidthThrottle(),
        interval=100.0,
        clock=clock,
    )
    await scrub(scrubber)
    assert scrubber.checked_bytes == sum(each.size for each in replica.log.segments.sealed)
    assert len(replica.differences) == 1
    assert "the offsets 3 to 5" in replica.differences[0]
    assert scrubber.differing_offsets == 3
    await scrub(
        LogScrubber(
            [replica],
            cluster.comparisons["s0"],
            cluster.values,
            DiskBandwidthThrottle(),
            interval=100.0,
            clock=clock,
        )
    )
    read = scrubber.checked_bytes
    await scrubber._check(replica)
    assert scrubber.checked_bytes == read


async def test_damage_is_reported(cluster):
    replica = cluster.replicas["s1"]
    cluster.lose("s1", 6)
    scrubber = LogScrubber(
        [replica],
        cluster.comparisons["s1"],
        cluster.values,
        DiskBandwidthThrottle(),
        interval=100.0,
        clock=later,
    )
    await scrub(scrubber)
    assert cluster.damaged == [(0, "scrub")]
    assert scrubber.damaged_segments == 1


async def test_stop_ends_a_slow_check(cluster, nursery):
    throttle = DiskBandwidthThrottle(1)
    scrubber = LogScrubber(
        [cluster.replicas["s0"]],
        cluster.comparisons["s0"],
        cluster.values,
        throttle,
        interval=100.0,
        clock=later,
    )
    nursery.start_soon(scrubber.run)
    while not scrubber.checked_bytes:
        await trio.sleep(0.01)
    throttle.stop()
    with pytest.raises(CleaningStoppedError):
        throttle.take(1)
    nursery.cancel_scope.cancel()

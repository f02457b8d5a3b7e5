"""The tables by which a simulated leader recognises messages that are sent again."""

from __future__ import annotations

from liftbridge.sim.cluster.known_messages import (
    GAP,
    NEXT,
    MessageIdTable,
    ProducerSequenceTable,
    SequencePosition,
)
from liftbridge.sim.cluster.replica_log import ReplicaLog, SimulatedBatch
from liftbridge.sim.disk import FsyncLatencySettings, SimulatedDisk
from liftbridge.sim.world import SimulatedWorld


def lane(*offsets):
    """Return the table of a log with messages of the lane 7 at these offsets."""
    producers = ProducerSequenceTable()
    for number, offset in enumerate(offsets):
        producers.add(7, number, 0, offset, 0)
    return producers


def test_ids_are_known_until_they_are_truncated():
    ids = MessageIdTable()
    ids.add(1, 10, 0)
    ids.add(2, 12, 0)
    assert [ids.find(each, 0) for each in (1, 2, 3)] == [10, 12, NEXT]
    ids.truncate(12)
    assert [ids.find(each, 0) for each in (1, 2, 3)] == [10, NEXT, NEXT]


def test_lane_continues_with_the_next_number():
    producers = lane(10, 12)
    assert [producers.find(7, number, 1, 0) for number in range(4)] == [10, 12, NEXT, GAP]
    assert [producers.find(8, number, 1, 0) for number in range(2)] == [NEXT, GAP]
    producers.truncate(11)
    assert [producers.find(7, number, 1, 0) for number in range(4)] == [10, NEXT, GAP, GAP]
    producers.truncate(0)
    assert producers.find(7, 0, 0, 0) == NEXT


def test_missing_messages_are_no_gap_if_nobody_waits_for_them():
    producers = lane(10, 12)
    assert producers.find(7, 5, 0, 0) == NEXT
    producers.add(7, 5, 0, 13, 0)
    assert [producers.find(7, number, 0, 0) for number in range(7)] == [10, 12, GAP, GAP, GAP, 13, NEXT]
    assert producers.find(8, 5, 0, 0) == NEXT


def test_log_knows_what_it_has():
    world = SimulatedWorld(1)
    disk = SimulatedDisk(world.scheduler, world.random, FsyncLatencySettings())

    def known(log):
        return log.ids.find(100, 0), log.producers.find(7, 0, 0, 0)

    log = ReplicaLog(disk)
    log.append(SimulatedBatch(0, 1, (100, 101), message_id=100))
    log.append(SimulatedBatch(2, 1, (200,), place=SequencePosition(7, 0, 0)))
    assert known(log) == known(ReplicaLog(disk)) == (0, 2)
    log.truncate(2)
    assert known(log) == known(ReplicaLog(disk)) == (0, NEXT)
    log.restart(5)
    assert known(log) == (NEXT, NEXT)

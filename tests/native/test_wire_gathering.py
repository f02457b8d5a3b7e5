"""When a leader appends its batch. The tests simulate publishers and commits, in seconds."""

import heapq
import itertools
import statistics

import pytest

from liftbridge.native._wire import BatchGatherer

COMMIT = 0.001


def simulate(arrivals, answer=None, seconds=2.0):
    """Return the size of each batch and the latency of each message.

    `answer` is the time that a publisher needs to send its next message after an ack, one after the other.
    Commits do not overlap, like syncs.
    """
    gatherer, order = BatchGatherer(), itertools.count()
    events = [(time, next(order), None) for time in arrivals]
    batch, unacked, disk_free, timer, sizes, latencies = [], 0, 0.0, None, [], []
    while events and events[0][0] < seconds:
        now, _, event = heapq.heappop(events)
        if event is None:
            batch.append(now)
            unacked += 1
        elif event == "timer":
            if now != timer:
                continue
        else:
            gatherer.measured(now - event[-1])
            gatherer.acked(unacked, now)
            unacked -= len(event)
            latencies += [now - each for each in event]
            for number in range(len(event) if answer else 0):
                heapq.heappush(events, (now + answer * (number + 1), next(order), None))
        if event != "timer" and (delay := gatherer.delay(len(batch), now)):
            timer = now + delay
            heapq.heappush(events, (timer, next(order), "timer"))
        elif batch:
            gatherer.appended(len(batch), unacked, now)
            if disk_free - COMMIT < now:  # otherwise the batch joins a sync that has not begun yet
                disk_free = max(disk_free, now) + COMMIT
            timer = None
            heapq.heappush(events, (disk_free, next(order), batch))
            sizes.append(len(batch))
            batch = []
    return sizes, latencies


def test_a_single_publisher_never_waits():
    _, latencies = simulate([0.0], answer=0.0002)
    assert max(latencies) == pytest.approx(COMMIT)


@pytest.mark.parametrize("publishers", [2, 4, 16, 64])
def test_publishers_that_wait_for_their_acks_come_to_share_one_commit(publishers):
    sizes, _ = simulate([number * 0.0003 for number in range(publishers)], answer=0.00004)
    assert set(sizes[len(sizes) // 2 :]) == {publishers}


@pytest.mark.parametrize("gap", [0.0001, 0.0005, 0.0009, 0.0011, 0.0015, 0.003])
def test_a_steady_publisher_waits_only_for_the_commit_before_its_own(gap):
    burst = [0.0] * 10  # must not leave the leader waiting for ten messages ever after
    _, latencies = simulate(burst + [number * gap for number in range(int(2 / gap))])
    assert statistics.quantiles(latencies, n=20)[-1] <= 2.01 * COMMIT
    assert max(latencies) <= 4 * COMMIT + 64 * 0.00005


def test_a_stuck_commit_delays_the_next_batch_briefly():
    gatherer = BatchGatherer()
    gatherer.measured(30.0)
    gatherer.appended(1, 1, 0.0)
    assert 0 < gatherer.delay(1, 0.001) <= 0.02
    assert gatherer.delay(1, 0.02) == 0


def test_batches_of_a_pipelining_publisher_do_not_wait():
    gatherer = BatchGatherer()
    gatherer.measured(COMMIT)
    gatherer.appended(100, 100, 0.0)
    assert gatherer.delay(1, 0.0) == 0
    gatherer.acked(100, COMMIT)
    assert gatherer.delay(1, COMMIT) == 0


def test_messages_whose_acks_need_no_commit_do_not_wait():
    gatherer = BatchGatherer()
    gatherer.measured(COMMIT)
    gatherer.acked(5, 0.0)
    gatherer.appended(5, 0, 0.0)
    assert gatherer.delay(1, 0.0) == 0


def test_a_partition_waits_only_while_it_gets_a_large_share_of_the_batches():
    gatherer, number = BatchGatherer(), 0
    gatherer.measured(COMMIT)
    gatherer.appended(1, 1, 0.0)
    for interval, waits in ((1, True), (100, False), (3, True)):
        for _ in range(20):
            number += interval
            gatherer.record_batch_number(number)
        assert (gatherer.delay(1, 0.0) > 0) == waits


@pytest.mark.parametrize(("round_trip", "waits"), [(0.0002, True), (0.002, True), (0.03, False)])
def test_one_of_many_partitions_waits_for_a_slow_commit_only_if_its_followers_are_near(round_trip, waits):
    gatherer = BatchGatherer()
    gatherer.record_batch_number(100)
    gatherer.set_round_trip(round_trip)
    gatherer.measured(0.05)
    assert gatherer.keeps_one_in_flight() == waits


def test_distance_does_not_lengthen_the_wait_for_more_messages():
    gatherer = BatchGatherer()
    gatherer.set_round_trip(0.1)
    gatherer.measured(0.1 + COMMIT)
    gatherer.appended(1, 1, 0.0)
    assert gatherer.delay(1, 0.0) == pytest.approx(2 * COMMIT)

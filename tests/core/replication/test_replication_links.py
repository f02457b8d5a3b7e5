"""Leases, ack limits, and the credit of links."""

from __future__ import annotations

from collections import Counter, deque

from hypothesis import given
from hypothesis import strategies as st

from liftbridge.core.replication.lease import PartitionLeaderLease
from liftbridge.native._replication import (
    BACKLOG,
    AckLimitTracker,
    CreditScheduler,
    HighestAckableOffsets,
)

# -- lease


def test_lease_starts_when_heartbeat_is_sent():
    lease = PartitionLeaderLease(2.0)
    assert not lease.is_valid(0.0)
    lease.renew(0, 10.0)
    assert lease.until == 12.0
    assert lease.is_valid(11.9)
    assert not lease.is_valid(12.0)
    lease.renew(0, 9.0)  # an answer that was overtaken
    assert lease.is_valid(11.9)


def test_lease_ends_with_the_registration():
    lease = PartitionLeaderLease(2.0)
    lease.set_broker_epoch(4)
    lease.renew(3, 10.0)
    assert not lease.is_valid(10.5)
    lease.renew(4, 10.0)
    lease.set_broker_epoch(4)
    assert lease.is_valid(10.5)
    lease.set_broker_epoch(7)
    assert not lease.is_valid(10.5)


def test_in_sync_replicas_extend_lease_without_controller():
    lease = PartitionLeaderLease(2.0)
    lease.renew(0, 10.0)
    assert lease.is_valid(12.5, [11.0, 12.0])
    assert not lease.is_valid(13.0, [11.0, 12.0])
    assert not lease.is_valid(12.5, [])


# -- acks


def test_ack_limits_do_not_fall():
    gate = AckLimitTracker(unclean=False)
    assert gate.limits(8, 4, acks_ahead=True, confirmed=True) == HighestAckableOffsets(7, 4)
    assert gate.limits(7, 3, acks_ahead=True, confirmed=True) == HighestAckableOffsets(7, 4)
    assert gate.limits(9, 6, acks_ahead=False, confirmed=False) == HighestAckableOffsets(7, 6)
    gate.close()
    assert gate.limits(9, 8, acks_ahead=True, confirmed=True) == HighestAckableOffsets(-1, -1)


# -- credit


def test_bytes_in_flight_are_bounded_by_window():
    link = CreditScheduler(100, 60)
    link.offer("p")
    assert link.next() == ("p", 60)
    link.sent("p", 60, more=True)
    assert link.next() == ("p", 40)
    link.sent("p", 40, more=True)
    assert link.next() is None
    link.grant(30)
    assert link.next() == ("p", 30)


def test_batch_larger_than_window_is_sent():
    link = CreditScheduler(100, 10)
    link.offer("p")
    assert link.next() == ("p", 10)
    link.sent("p", 5000, more=True)
    assert link.credit == -4900
    assert link.next() is None
    link.grant(5000)
    assert link.next() == ("p", 10)


def test_partition_that_sent_too_much_waits_for_others():
    link = CreditScheduler(1_000_000, 10)
    link.offer("big")
    link.offer("small")
    assert link.next() == ("big", 10)
    link.sent("big", 35, more=True)
    turns = []
    for _ in range(6):
        key, size = link.next()  # type: ignore[misc]
        turns.append(key)
        link.sent(key, size, more=True)
    assert turns == ["small", "small", "small", "small", "big", "small"]


def take_turns(link, count, size=10):
    turns = []
    for _ in range(count):
        turns.append(link.next()[0])
        link.sent(turns[-1], size, more=True)
    return turns


def test_partition_that_has_sent_little_goes_ahead_of_the_busy_ones():
    link = CreditScheduler(1_000_000, 10)
    for key in range(50):
        link.offer(key)
    take_turns(link, 50)
    for _ in range(5):
        link.offer("live")
        assert link.next() == ("live", 10)
        link.sent("live", 1, more=False)
        take_turns(link, 50)


def test_partition_that_sends_little_goes_ahead_of_a_burst_after_a_pause():
    link = CreditScheduler(1_000_000, 10)
    for key in (*range(50), "live"):
        link.offer(key)
        link.sent(link.next()[0], 1 if key == "live" else 10, more=False)
    for key in (*range(50), "live"):
        link.offer(key)
    assert take_turns(link, 51) == ["live", *range(50)]


def test_several_small_messages_go_ahead_of_the_same_burst():
    link = CreditScheduler(1_000_000, 10)
    link.offer("live")
    link.sent(link.next()[0], 1, more=False)
    for key in range(50):
        link.offer(key)
    for _ in range(5):
        take_turns(link, 5)
        link.offer("live")
        assert link.next() == ("live", 10)
        link.sent("live", 1, more=False)


def test_backlog_gets_an_eighth_of_a_busy_link_and_all_of_an_idle_one():
    link = CreditScheduler(1_000_000, 10)
    link.offer(BACKLOG)
    assert take_turns(link, 100) == [BACKLOG] * 100
    for key in range(50):
        link.offer(key)
    assert 99 <= take_turns(link, 800).count(BACKLOG) <= 101


def test_backlog_that_loses_its_credit_during_its_turn_is_still_queued():
    """Otherwise the link's task would not sleep, but offer it again and again."""
    link = CreditScheduler(100, 10)
    link.offer(BACKLOG)
    assert link.next() == (BACKLOG, 10)
    link.grant(-100)
    assert link.has_backlog


def test_deferred_partitions_and_the_backlog_wait_for_the_split_batch():
    link = CreditScheduler(1_000_000, 10)
    link.splitter = "split"
    for key in ("split", "large", "small", BACKLOG):
        link.offer(key)
    link.defer("large")
    link.offer("large")
    assert set(take_turns(link, 20)) == {"split", "small"}
    link.splitter = None
    assert take_turns(link, 1, size=100) + take_turns(link, 1) == [BACKLOG, "large"]


def test_partition_without_data_is_not_chosen():
    link = CreditScheduler(100, 10)
    assert link.next() is None
    link.offer("p")
    link.offer("p")
    assert link.next() == ("p", 10)
    link.sent("p", 4, more=False)
    assert link.next() is None
    link.offer("p")
    link.remove("p")
    assert link.next() is None


@given(
    st.dictionaries(st.integers(0, 5), st.lists(st.integers(1, 500), min_size=1, max_size=30), min_size=1),
    st.integers(1, 200),
    st.integers(1, 100),
)
def test_partitions_send_everything_in_fair_shares(batches, window, quantum):
    link = CreditScheduler(window, quantum)
    left = {key: deque(sizes) for key, sizes in batches.items()}
    largest = max(max(sizes) for sizes in batches.values())
    sent: Counter[int] = Counter()
    for key in left:
        link.offer(key)
    while any(left.values()):
        turn = link.next()
        if turn is None:
            link.grant(window - link.credit)
            continue
        key, limit = turn
        assert limit >= 1
        size = left[key].popleft()
        while left[key] and size + left[key][0] <= limit:
            size += left[key].popleft()
        assert link.credit > 0
        link.sent(key, size, more=bool(left[key]))
        assert link.credit > -largest
        sent[key] += size
        waiting = [sent[other] for other in left if left[other]]
        if waiting:
            assert max(waiting) - min(waiting) <= 2 * (quantum + largest)
    assert link.next() is None


def test_partition_withdrawn_while_sending_uses_credit():
    """A follower may drop a partition while the leader reads a batch for it, and then fetch it again."""
    link = CreditScheduler(100, 60)
    for again in (False, True):
        link.offer("a")
        assert link.next() == ("a", min(60, link.credit))
        link.offer("b")
        link.remove("a")
        if again:
            link.offer("a")
        link.sent("a", 10, more=True)
        turn = link.next()
        assert turn is not None
        assert turn[0] == "b"
        link.sent("b", 10, more=False)
    assert link.credit == 60
    assert link.next() == ("a", 60)

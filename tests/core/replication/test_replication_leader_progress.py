"""When a follower reports its leader as stalled."""

from __future__ import annotations

from liftbridge.core.replication.leader_progress import LeaderStallTimer


def test_responsive_leader_without_backlog_is_not_stalled():
    watch = LeaderStallTimer(10.0)
    assert watch.observe(15.0, answers=True, waits=False, committed=7) == 0
    assert watch.observe(20.0, answers=True, waits=False, committed=7) == 0


def test_unresponsive_leader_is_stalled():
    watch = LeaderStallTimer(10.0)
    assert watch.observe(15.0, answers=False, waits=False, committed=7) == 5
    assert watch.observe(16.0, answers=True, waits=False, committed=7) == 0


def test_leader_that_commits_nothing_is_stalled():
    watch = LeaderStallTimer(10.0)
    assert watch.observe(11.0, answers=True, waits=True, committed=7) == 0
    assert watch.observe(12.0, answers=True, waits=True, committed=7) == 1
    assert watch.observe(15.0, answers=True, waits=True, committed=7) == 4
    # One message in a while is enough: it is slow, not still.
    assert watch.observe(16.0, answers=True, waits=True, committed=8) == 0


def test_another_follower_may_hold_back_the_leader_for_a_while():
    """Its disk is slow, and the leader removes it from the ISR after the maximum lag."""
    watch = LeaderStallTimer(10.0)
    for now in (20.0, 25.0):
        assert watch.observe(now, answers=True, waits=True, committed=-1, patience=15.0) <= 0
    assert watch.observe(29.0, answers=True, waits=True, committed=-1, patience=15.0) == 4
    # Silence is the leader's own fault.
    assert LeaderStallTimer(10.0).observe(12.0, answers=False, waits=True, committed=-1, patience=15.0) == 2

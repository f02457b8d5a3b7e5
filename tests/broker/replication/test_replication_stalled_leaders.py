"""Timeouts of followers for unresponsive leaders, on a simulated clock."""

from __future__ import annotations

import trio
from replication_cases import STREAM, data, follower, log_of

from liftbridge.broker.replication.fetcher import ReplicaFetcher
from liftbridge.broker.replication.stalled_leaders import StalledLeaderDetector


class Followed:
    """The part of a follower that is watched. `again` has the times at which it fetched again."""

    def __init__(self) -> None:
        self.partition = None  # used only after an exception
        self.key = STREAM, 0
        self.machine = follower(log_of((5, 3)))
        self.asked = trio.current_time()
        self.again: list[float] = []
        self._began = self.asked
        self._answered_at = self.asked
        self.link = object()

    def begin(self) -> None:
        self.asked = trio.current_time()
        self.again.append(self.asked - self._began)
        self.machine.begin()

    def answered(self) -> None:
        """The leader answers the last fetch."""
        self.machine.receive(data(session=1 + len(self.again)))

    is_served, stalled_for = ReplicaFetcher.is_served, ReplicaFetcher.stalled_for


def watched(nursery: trio.Nursery, **times: float) -> tuple[Followed, StalledLeaderDetector]:
    followed = Followed()
    leaders = StalledLeaderDetector(
        lambda: [followed], set, **{"fetch_timeout": 0, "leader_timeout": 0, **times}
    )
    nursery.start_soon(leaders.run)
    return followed, leaders


async def test_follower_without_answer_asks_again(autojump_clock, nursery):
    followed, _ = watched(nursery, fetch_timeout=2.0)
    await trio.sleep(5)
    assert followed.again == [2, 4]
    followed.answered()
    await trio.sleep(100)
    assert followed.again == [2, 4]


async def test_unresponsive_leader_is_reported_until_it_answers(autojump_clock, nursery):
    followed, leaders = watched(nursery, leader_timeout=8.0)
    await trio.sleep(7)
    assert leaders.stalled == {}
    await trio.sleep(2)
    assert leaders.stalled == {(STREAM, 0): (followed.machine.epoch, True)}
    followed.answered()
    await trio.sleep(3)
    assert leaders.stalled == {}


async def test_zero_timeouts_disable_the_detection(autojump_clock, nursery):
    followed, leaders = watched(nursery)
    await trio.sleep(1e6)
    assert (followed.again, leaders.stalled) == ([], {})

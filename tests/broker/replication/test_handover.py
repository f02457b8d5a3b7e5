"""A leader that gives up all partitions waits until its followers have what it has acked, or have stalled."""

import uuid
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from liftbridge.broker.replication.handover import SHORT_STALL_TIMEOUT, STALL_TIMEOUT, Handover


class Followers:
    """The followers of a partition that `a` leads, with the number of acked offsets that each one lacks."""

    def __init__(self, **lacking):
        self.lacking = lacking
        self.handovers = 0
        self.key = uuid.uuid4(), 0
        isr = SimpleNamespace(committed=["a", *lacking])
        self.machine = SimpleNamespace(broker="a", epoch=1, isr=isr, lacking_acked=lacking.get)

    def awaited_successors(self):
        return self.lacking.keys()

    def lacking_acked(self):
        return sum(self.lacking.values())

    def begin_handover(self):
        self.handovers += 1

    def end_handover(self):
        self.handovers -= 1


def seconds_to_hand_over(partitions, *changes):
    """Return how long the wait takes. A change is a time, a partition, and what its followers then lack."""

    async def apply_changes():
        for time, followers, lacking in changes:
            await trio.sleep_until(time)
            followers.lacking.update(lacking)

    async def hand_over():
        with Handover() as handover:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(apply_changes)
                await handover.wait_for_all_followers(lambda: partitions)
                assert [each.handovers for each in partitions] == [1] * len(partitions)
                nursery.cancel_scope.cancel()
        assert not any(each.handovers for each in partitions)
        return trio.current_time()

    return trio.run(hand_over, clock=MockClock(autojump_threshold=0))


def test_wait_covers_a_partition_that_gets_a_lagging_successor_just_before_the_others_catch_up():
    first, second = Followers(b=5), Followers()
    changes = (1.1, second, {"c": 3}), (1.2, first, {"b": 0}), (4, second, {"c": 0})
    assert seconds_to_hand_over([first, second], *changes) == pytest.approx(4, abs=0.05)


def test_followers_that_make_progress_are_never_given_up():
    followers = Followers(b=3)
    changes = [(step * (STALL_TIMEOUT - 1), followers, {"b": 3 - step}) for step in (1, 2, 3)]
    assert seconds_to_hand_over([followers], *changes) == pytest.approx(changes[-1][0], abs=0.05)


@pytest.mark.parametrize(("other_lacks", "timeout"), [(0, SHORT_STALL_TIMEOUT), (1, STALL_TIMEOUT)])
def test_stalled_follower_is_given_up_sooner_if_another_one_has_everything(other_lacks, timeout, caplog):
    assert seconds_to_hand_over([Followers(b=5, c=other_lacks)]) == pytest.approx(timeout)
    assert "followers have stopped copying" in caplog.text

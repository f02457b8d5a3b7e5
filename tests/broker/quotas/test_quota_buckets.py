"""Token buckets, on a clock that jumps."""

import pytest
import trio

from liftbridge.broker.quotas.buckets import RECENT_SECONDS, TokenBucketQuota


async def test_unused_quota_counts_for_one_second(autojump_clock):
    quota = TokenBucketQuota("q", 100)
    quota.charge("ann", 1)
    await trio.sleep(3600)
    began = trio.current_time()
    for _ in range(1101):
        await quota.take("ann", 1, "a")
    assert trio.current_time() - began == pytest.approx(10)
    assert quota.delay_seconds == pytest.approx(10)
    assert quota.take_at_once("bob", 100)
    assert quota.slowed() == ["ann"]


async def test_amount_above_the_quota_passes_and_the_next_one_waits(autojump_clock):
    quota, began = TokenBucketQuota("q", 100), trio.current_time()
    assert quota.take_at_once("ann", 1000)
    assert not quota.take_at_once("ann", 1)
    with trio.move_on_after(5):
        await quota.take("ann", 5000, "a")  # it is cancelled, and takes nothing
    await quota.take("ann", 1, "a")
    assert trio.current_time() - began == pytest.approx(9)


async def test_senders_take_turns_and_keep_their_order(autojump_clock):
    quota, passed = TokenBucketQuota("q", 1), []
    quota.charge("orders", 2)

    async def take(name):
        await quota.take("orders", 1, name[0])
        passed.append(name)

    async with trio.open_nursery() as nursery:
        for name in ("a1", "a2", "a3", "a4", "b1", "b2"):
            nursery.start_soon(take, name)
            await trio.sleep(0.01)
    assert passed == ["a1", "b1", "a2", "b2", "a3", "a4"]


async def test_idle_owners_are_forgotten_but_not_their_debts(autojump_clock):
    quota = TokenBucketQuota("q", 1)
    quota.charge("ann", 1)
    quota.charge("bob", 100)
    await trio.sleep(RECENT_SECONDS)
    quota.forget_idle()
    assert list(quota.buckets) == ["bob"]
    assert not quota.take_at_once("bob", 1)

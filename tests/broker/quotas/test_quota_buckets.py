"""Token buckets, on a clock that jumps."""

import pytest
import trio

from liftbridge._wire import measure_request, measure_requests
from liftbridge.broker.quotas.buckets import RECENT_SECONDS, Quota
from liftbridge.grpc_messages import message_frame
from liftbridge.proto.api_pb2 import PublishRequest


async def test_unused_quota_counts_for_one_second(autojump_clock):
    quota = Quota("q", 100)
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
    quota, began = Quota("q", 100), trio.current_time()
    assert quota.take_at_once("ann", 1000)
    assert not quota.take_at_once("ann", 1)
    with trio.move_on_after(5):
        await quota.take("ann", 5000, "a")  # it is cancelled, and takes nothing
    await quota.take("ann", 1, "a")
    assert trio.current_time() - began == pytest.approx(9)


async def test_senders_take_turns_and_keep_their_order(autojump_clock):
    quota, passed = Quota("q", 1), []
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
    quota = Quota("q", 1)
    quota.charge("ann", 1)
    quota.charge("bob", 100)
    await trio.sleep(RECENT_SECONDS)
    quota.forget_idle()
    assert len(quota) == 1
    assert not quota.take_at_once("bob", 1)


def test_requests_are_measured_within_limits():
    requests = [PublishRequest(stream=name, correlationId="c", value=b"x" * 10) for name in "aaba"]
    size = requests[0].ByteSize()
    frames = [message_frame(each.SerializeToString()) for each in requests]
    batch, one = b"".join(frames), len(frames[0])
    assert measure_requests(batch, 1000, 1000) == (4 * one, 4, {b"a": 3 * size, b"b": size}, b"c")
    assert measure_requests(batch, 3 * one - 1, 1000)[:2] == (2 * one, 2)
    assert measure_requests(batch, 1, 1000)[:2] == measure_requests(batch, 1000, 1)[:2] == (one, 1)
    assert measure_requests(batch[:-1], 1000, 1000)[1] == 3
    assert measure_requests(message_frame(b"\xff") + batch, 1000, 1000)[:2] == (0, 0)
    assert measure_request(requests[2].SerializeToString()) == b"b"
    assert measure_request(b"\xff") is None

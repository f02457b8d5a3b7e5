"""Auto-pause of idle partitions, without a server."""

from __future__ import annotations

import time
import uuid
from types import SimpleNamespace

import trio
import trio.testing

from liftbridge.broker.partitions.auto_pause import AutoPause, is_idle
from liftbridge.broker.partitions.partition import State
from liftbridge.metadata.errors import MetadataCode, MetadataError

MILLISECOND = 1_000_000


class Fake:
    """The part of a partition that auto-pause uses, without a log and NATS."""

    def __init__(self, number=0, stream=None, *, limit_ms=1000, idle_seconds=0.0, unless_subscribed=False):
        self.stream = stream or SimpleNamespace(name="orders", stream_id=uuid.UUID(int=1), mirror=None)
        self.model = SimpleNamespace(id=number, moving=False)
        self.settings = SimpleNamespace(
            auto_pause_time=limit_ms * MILLISECOND, auto_pause_disable_if_subscribers=unless_subscribed
        )
        self.state = State.LEADING
        self.closing = False
        self.subscribers = 0
        self.data = SimpleNamespace(active_at=time.monotonic() - idle_seconds)


async def paused_by(autopause, nursery, count):
    """Run until so many partitions are paused. Returns them, with one list for each call."""
    calls = []
    done = trio.Event()

    async def pause(partitions):
        calls.append(list(partitions))
        for partition in partitions:
            partition.state = State.PAUSED
            autopause.discard(partition)
        if sum(map(len, calls)) >= count:
            done.set()

    nursery.start_soon(autopause.run, pause)
    await done.wait()
    nursery.cancel_scope.cancel()
    return calls


def test_partition_is_idle_without_messages_and_subscribers():
    assert is_idle(Fake(idle_seconds=1.1))
    assert not is_idle(Fake(idle_seconds=0.9))
    watched = Fake(idle_seconds=9, unless_subscribed=True)
    assert is_idle(watched)
    watched.subscribers = 1
    assert not is_idle(watched)
    watched.settings.auto_pause_disable_if_subscribers = False
    assert is_idle(watched)
    for change in ({"closing": True}, {"state": State.OPENING}, {"state": State.OFFLINE}):
        partition = Fake(idle_seconds=9)
        vars(partition).update(change)
        assert not is_idle(partition)


async def test_idle_partitions_of_a_stream_are_paused_together(nursery):
    autopause = AutoPause()
    orders = [Fake(number, idle_seconds=5) for number in range(10_000)]
    other = Fake(
        stream=SimpleNamespace(name="other", stream_id=uuid.UUID(int=2), mirror=None), idle_seconds=5
    )
    fresh = Fake(10_000)
    never = Fake(10_001, limit_ms=0, idle_seconds=5)
    for partition in (*orders, other, fresh, never):
        autopause.add(partition)
    calls = await paused_by(autopause, nursery, 10_001)
    assert sorted(map(len, calls)) == [1, 10_000]
    assert (fresh.state, never.state) == (State.LEADING, State.LEADING)
    assert len(autopause) == 1


async def test_message_postpones_the_pause(nursery):
    autopause = AutoPause()
    partition = Fake(limit_ms=200, idle_seconds=0.15)
    autopause.add(partition)
    active = partition.data.active_at = time.monotonic()
    await paused_by(autopause, nursery, 1)
    assert time.monotonic() - active >= 0.2


async def test_idle_partition_that_is_moving_is_paused_afterwards(nursery):
    autopause = AutoPause()
    partition = Fake(idle_seconds=5)
    partition.model.moving = True
    autopause.add(partition)

    async def end_move():
        await trio.testing.wait_all_tasks_blocked()
        partition.model.moving = False

    nursery.start_soon(end_move)
    assert await paused_by(autopause, nursery, 1) == [[partition]]


async def test_shorter_limit_interrupts_a_longer_wait(nursery):
    autopause = AutoPause()
    autopause.add(Fake(limit_ms=3_600_000))
    soon = Fake(limit_ms=50)

    async def add_later():
        await trio.testing.wait_all_tasks_blocked()
        autopause.add(soon)

    nursery.start_soon(add_later)
    assert await paused_by(autopause, nursery, 1) == [[soon]]


async def test_failed_pause_is_retried(nursery):
    autopause = AutoPause()
    partition = Fake(limit_ms=1, idle_seconds=5)
    autopause.add(partition)
    attempts = []
    done = trio.Event()

    async def pause(partitions):
        attempts.append(time.monotonic())
        if len(attempts) == 2:
            done.set()
        raise MetadataError(MetadataCode.INTERNAL, "no known metadata leader")

    nursery.start_soon(autopause.run, pause)
    await done.wait()
    assert attempts[1] - attempts[0] >= 1.0
    nursery.cancel_scope.cancel()


def test_discarded_partitions_take_no_memory():
    autopause = AutoPause()
    for _ in range(10_000):
        partition = Fake(limit_ms=3_600_000)
        autopause.add(partition)
        autopause.discard(partition)
    assert len(autopause) == 0
    assert len(autopause._heap) <= 65

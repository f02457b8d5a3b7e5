"""Auto-pause of idle partitions, without a server."""

from __future__ import annotations

import math
import time
import uuid
from types import SimpleNamespace

import trio

from liftbridge.broker.partitions.auto_pause import (
    RETRY_DELAY,
    IdlePartitionPauser,
    is_idle,
    seconds_until_idle,
)
from liftbridge.broker.partitions.replica.partition import ReplicaState
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

MILLISECOND = 1_000_000


class Fake:
    """The part of a partition that auto-pause uses, without a log and NATS."""

    def __init__(self, number=0, stream=None, *, limit_ms=1000, idle_seconds=0.0, unless_subscribed=False):
        self.stream = stream or SimpleNamespace(name="orders", stream_id=uuid.UUID(int=1), mirror=None)
        self.metadata = SimpleNamespace(id=number, moving=False)
        streams = SimpleNamespace(
            auto_pause_time=limit_ms * MILLISECOND, auto_pause_disable_if_subscribers=unless_subscribed
        )
        self.settings = SimpleNamespace(streams=streams)
        self.state = ReplicaState.LEADING
        self.closing = False
        self.subscribers = 0
        self.replica_log = SimpleNamespace(
            active_at=time.monotonic() - idle_seconds, copied=0, high_watermark=-1
        )


def test_partition_is_idle_without_messages_and_subscribers():
    assert is_idle(Fake(limit_ms=1_000_000, idle_seconds=1100))
    assert not is_idle(Fake(limit_ms=1_000_000, idle_seconds=900))
    watched = Fake(idle_seconds=9, unless_subscribed=True)
    assert is_idle(watched)
    watched.subscribers = 1
    assert not is_idle(watched)
    watched.settings.streams.auto_pause_disable_if_subscribers = False
    assert is_idle(watched)
    for change in ({"closing": True}, {"state": ReplicaState.OPENING}, {"state": ReplicaState.OFFLINE}):
        partition = Fake(idle_seconds=9)
        vars(partition).update(change)
        assert not is_idle(partition)


def test_message_postpones_the_pause():
    partition = Fake(limit_ms=3_600_000, idle_seconds=3000)
    assert 0 < seconds_until_idle(partition) <= 600
    partition.replica_log.active_at = time.monotonic()
    assert 600 < seconds_until_idle(partition) <= 3600
    assert seconds_until_idle(Fake(limit_ms=0, idle_seconds=5)) == math.inf


def test_idle_partition_that_is_moving_is_paused_afterwards():
    partition = Fake(idle_seconds=5)
    partition.metadata.moving = True
    assert seconds_until_idle(partition) == RETRY_DELAY
    partition.metadata.moving = False
    assert is_idle(partition)


def test_idle_partition_that_owes_copies_is_paused_afterwards():
    partition = Fake(idle_seconds=5)
    partition.replica_log.high_watermark = 0
    assert seconds_until_idle(partition) == RETRY_DELAY
    partition.replica_log.copied = 1
    assert is_idle(partition)


async def test_idle_partitions_of_a_stream_are_paused_together(nursery, autojump_clock):
    autopause, calls = IdlePartitionPauser(), []
    other = SimpleNamespace(name="other", stream_id=uuid.UUID(int=2), mirror=None)

    async def pause(partitions):
        calls.append(len(partitions))

    nursery.start_soon(autopause.run, pause)
    await trio.sleep(1)
    async with trio.open_nursery() as requests:
        for partition in (*map(Fake, range(100)), Fake(stream=other)):
            requests.start_soon(autopause.request, partition)
    assert sorted(calls) == [1, 100]


async def test_failed_pause_is_retried_after_a_delay(nursery, autojump_clock):
    autopause, attempts = IdlePartitionPauser(), []

    async def pause(partitions):
        attempts.append(trio.current_time())
        raise MetadataError(Reason.INTERNAL, "no known metadata leader")

    nursery.start_soon(autopause.run, pause)
    await autopause.request(Fake())
    await autopause.request(Fake())
    assert attempts[1] - attempts[0] >= RETRY_DELAY

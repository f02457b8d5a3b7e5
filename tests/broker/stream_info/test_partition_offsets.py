"""Offsets of partitions that are paused."""

from __future__ import annotations

from types import SimpleNamespace

import trio
from routers import Routers

from liftbridge.broker.stream_info.offsets import PartitionOffsetLookup
from liftbridge.proto import cluster_pb2


async def test_paused_partitions_are_resumed_together():
    """One after the other, thousands would take minutes."""
    resuming = 0
    together = trio.Event()

    async def resumed(name: str, number: int) -> None:
        nonlocal resuming
        resuming += 1
        if resuming == 100:
            together.set()
        await together.wait()

    async def describe(_: object) -> cluster_pb2.DescribeStreamsResponse:
        return cluster_pb2.DescribeStreamsResponse()

    state = SimpleNamespace(partition=lambda *_: SimpleNamespace(paused=True))
    offsets = PartitionOffsetLookup(
        SimpleNamespace(state=state),
        None,
        SimpleNamespace(resumed=resumed),
        SimpleNamespace(describe=describe),
        Routers("s0")["s0"],
    )
    with trio.fail_after(30):
        assert await offsets.bounds_of([("s", number) for number in range(100)]) == {}
    assert resuming == 100

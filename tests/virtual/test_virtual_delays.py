"""Acks, messages and jobs that have to wait. With real servers, a slow machine could explain each delay."""

import time

import pytest
import trio
from virtual_cluster import calls
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import prepare
from virtual_cluster.workers import worker_at

from liftbridge.client import StatusCode


@scenario
async def test_ack_waits_for_the_time_of_its_batch(cluster):
    await cluster.form({"batch.max.time": "1s", "batch.max.messages": 5}, size=1)
    await calls.create("s1")
    began = trio.current_time()
    await calls.send("s1", ackPolicy="LEADER")
    assert trio.current_time() - began == pytest.approx(1, abs=0.1)


@scenario
async def test_job_is_delivered_when_it_is_due(cluster):
    await cluster.form({"cursors.stream.partitions": 1}, size=1)
    await calls.create("s1")
    due = time.time() + 3
    await calls.send("s1", headers={"liftbridge-deliver-at": str(due).encode()})
    async with worker_at("s1") as worker:
        assert await worker.offsets(1) == [0]
    assert due <= time.time() < due + 1


@scenario
async def test_uncommitted_message_is_neither_acked_nor_delivered(cluster):
    await cluster.form()
    leader = await prepare(cluster, "controller", min_isr=3)
    cluster.kill(cluster.others(leader)[0])
    with calls.refused(StatusCode.DEADLINE_EXCEEDED):
        await calls.send(leader, timeout=10)
    assert (await calls.described(leader)).newestOffset == 10
    first_offsets = {"EARLIEST": 0, "TIMESTAMP": 0, "OFFSET": 10, "NEW_ONLY": 10}
    for position, first in first_offsets.items():
        offsets = []
        async with calls.subscription(
            leader, startPosition=position, startOffset=10, startTimestamp=1
        ) as call:
            with trio.move_on_after(1):
                while True:
                    offsets.append((await call.receive()).offset)
        assert offsets == list(range(first, 10)), position

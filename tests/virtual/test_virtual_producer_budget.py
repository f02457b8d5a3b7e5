"""A server forgets idle producers to stay within its budget, but not those that may still resend."""

import pytest
import trio
from batch_calls import BY_KEY
from virtual_cluster.calls import create
from virtual_cluster.raw_rpc import open_call
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import STREAM

MESSAGES = [{"key": b"%d" % number} for number in range(100)]


async def upload(producer, age=0):
    fields = {"stream": STREAM, "partition": BY_KEY, "ackPolicy": "ALL", "producer": producer, "age": age}
    async with open_call("s1", "PublishBatches", messages=MESSAGES, **fields) as call:
        return await call.receive()


@pytest.mark.parametrize("budget", ["1MiB", "32MiB"])
@scenario
async def test_idle_producers_are_forgotten_only_beyond_the_budget(cluster, budget):
    await form_quiet(cluster, {"streams.producers.max.bytes": budget}, size=1)
    await create("s1", partitions=30)
    first = await upload(1)
    for producer in range(2, 300):
        await upload(producer)
    await trio.sleep(600)  # while its partitions store nothing, a producer may be waiting for them
    assert (await upload(1, age=600_000)).offsets == first.offsets
    for producer in range(300, 303):
        await upload(producer)
        await trio.sleep(60)
    resent = await upload(1, age=800_000)
    if budget == "1MiB":
        assert {each.error.reasonCode for each in resent.refusals} == {"PRODUCER_FORGOTTEN"}
    else:
        assert resent.offsets == first.offsets
    assert not (await upload(999, age=90_000)).refusals

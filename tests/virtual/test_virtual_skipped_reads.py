"""A partition's leader omits skipped messages from the subscriptions of their group."""

import pytest
from virtual_cluster.calls import create, send_all, subscription
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import STREAM

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.core.metadata.stream_operations import SkipMessageOperation
from liftbridge.proto.api_pb2 import EARLIEST, LATEST


async def skip(cluster, *offsets):
    with cluster.inside("s1") as services:
        controller = services[ClusterService].controller
        stream = controller.state.stream(STREAM)
        epoch = stream.partitions[0].leader_epoch
        for offset in offsets:
            await controller.propose(SkipMessageOperation(STREAM, stream.stream_id, "g", 0, offset, epoch))


def reader(group, start=EARLIEST, **fields):
    return subscription(
        "s1", STREAM, startPosition=start, consumer={"groupId": group, "consumerId": "c"}, **fields
    )


async def expect(call, offsets):
    assert [(await call.receive()).offset for _ in offsets] == list(offsets)


@pytest.mark.parametrize("fields", [{}, {"subjects": [STREAM]}], ids=["all", "filtered"])
@scenario
async def test_only_the_group_misses_exactly_the_skipped_messages(cluster, fields):
    await form_quiet(cluster, size=1)
    await create("s1")
    await send_all("s1", [b"event"] * 7)
    await skip(cluster, 0, 3, 4, 6, 8)  # 8 is above the high watermark, as it can be on a new leader
    async with reader("", **fields) as plain, reader("h", **fields) as other, reader("g", **fields) as own:
        await expect(own, [1, 2, 5])
        await send_all("s1", [b"event"] * 3)
        await expect(own, [7, 9])
        await send_all("s1", [b"event"])
        await expect(own, [10])
        await expect(plain, range(11))
        await expect(other, range(11))
    async with reader("g", LATEST, reverse=True, **fields) as backward:
        await expect(backward, [10, 9, 7, 5, 2, 1])


@scenario
async def test_running_subscription_omits_a_message_that_it_has_not_sent(cluster):
    await form_quiet(cluster, size=1)
    await create("s1")
    for _ in range(200):
        await send_all("s1", [bytes(16_000)])
    async with reader("g") as call:
        await skip(cluster, 198)
        await expect(call, [*range(198), 199])

"""NATS keeps delivering to deposed leaders and to broken connections, which must not harm publishers."""

import pytest
import trio
from virtual_cluster.nats_client import nats_subscriber
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM, leader_of, numbers, prepare, publish, read_all, until, within

from liftbridge.client import AckPolicy, AckTimeoutError
from liftbridge.proto import api_pb2


@pytest.mark.parametrize("how", ["forgotten", "silent"])
@scenario
async def test_broken_connection_gets_no_share_of_the_messages(cluster, how):
    await cluster.form()
    leader = await prepare(cluster)
    if how == "forgotten":
        cluster.network.forget(leader, cluster.nats)
    else:
        cluster.lose_nats(leader, how)
    await trio.sleep(10)
    async with cluster.client(*cluster.others(leader)) as client:
        with within(2, "every message is acked at its first attempt"):
            await publish(client, numbers(11, 40))
    async with nats_subscriber(cluster, "acks") as nats:
        with within(2, "every message that passes through NATS is acked"):
            for number in numbers(41, 60):
                await nats.publish(STREAM, api_pb2.Message(value=b"%d" % number, ackInbox="acks"))
                assert not api_pb2.Ack.FromString(await nats.receive()).ackError
    assert await read_all(cluster, *cluster.others(leader)) == numbers(1, 60)


@scenario
async def test_deposed_leader_does_not_judge_expected_offsets(cluster):
    await cluster.form()
    leader = await prepare(cluster, optimistic_concurrency_control=True)
    cluster.cut_off(leader, keep_nats=True)
    async with cluster.client(*cluster.others(leader)) as client:

        async def has_moved():
            return await leader_of(client) not in (leader, "")

        # Only the old leader gets this message, so its log is one offset ahead from here on.
        with pytest.raises(AckTimeoutError):
            await publish(client, [0], timeout=1)
        await until(has_moved)
        await trio.sleep(0.5)
        for offset in range(10, 30):
            ack = await client.publish(
                STREAM, b"%d" % offset, ack_policy=AckPolicy.ALL, expected_offset=offset
            )
            assert ack.offset == offset
            await trio.sleep(0.5)


@scenario
async def test_woken_leader_refuses_nothing_that_its_successor_has_stored(cluster):
    await cluster.form()
    leader = await prepare(cluster, optimistic_concurrency_control=True)
    cluster.pause(leader)
    async with cluster.client(*cluster.others(leader)) as client, nats_subscriber(cluster, "acks") as nats:

        async def has_moved():
            return await leader_of(client) not in (leader, "")

        await until(has_moved)
        await trio.sleep(0.5)
        await client.publish(STREAM, b"11", ack_policy=AckPolicy.ALL, expected_offset=10)
        # NATS keeps this message for the old leader too, whose log is one offset behind.
        await nats.publish(STREAM, api_pb2.Message(value=b"12", offset=11, ackInbox="acks", ackPolicy="ALL"))
        ack = api_pb2.Ack.FromString(await nats.receive())
        assert (ack.ackError, ack.offset) == (api_pb2.Ack.OK, 11)
        cluster.resume(leader)
        with trio.move_on_after(10):
            pytest.fail(f"the old leader has answered: {api_pb2.Ack.FromString(await nats.receive())}")

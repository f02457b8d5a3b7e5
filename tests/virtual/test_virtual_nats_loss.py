"""A leader without NATS hands its partitions to a replica that has it, and health checks agree."""

import pytest
import trio
from virtual_cluster.calls import all_values
from virtual_cluster.raw_rpc import CallEndedError, call
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import (
    STREAM,
    elect,
    leader_of,
    leaderships,
    numbers,
    prepare,
    publish,
    publish_until_acked,
    read_all,
    until,
    wait_healthy,
    within,
)
from virtual_cluster.world import world


@pytest.mark.sample("other-refused", "other-silent")
@pytest.mark.parametrize(
    ("leader", "how"), [("controller", "refused"), ("other", "refused"), ("other", "silent")]
)
@scenario
async def test_leader_without_nats_hands_over(cluster, leader, how):
    await cluster.form()
    leader = await prepare(cluster, leader)
    async with cluster.client(*cluster.others(leader)) as client:

        async def has_moved():
            return await leader_of(client) not in (leader, "")

        cluster.lose_nats(leader, how)
        with within(10, "another server leads"):
            await until(has_moved)
        moved = world.now()
        with within(2, "acks resume"):
            await publish_until_acked(client, 11)
        await trio.sleep(20)  # longer than a preferred leader needs to return
        assert await has_moved()
        assert not leaderships(since=moved + 1)
    assert sorted(set(await read_all(cluster))) == numbers(1, 11)


@scenario
async def test_leader_without_nats_keeps_the_partitions_that_do_not_use_it(cluster):
    await cluster.form()
    leader = await prepare(cluster, nats_copies=False)
    async with cluster.client() as client:
        await client.create_stream("recording", "events", nats_copies=False)
        await elect(client, leader, "recording")
        began = world.now()
        cluster.lose_nats(leader)
        await trio.sleep(20)
        assert await leader_of(client, "recording") not in (leader, "")
        with within(1, "the message is acked"):
            await publish(client, [11])
    assert not leaderships(since=began), leaderships(since=began)


@pytest.mark.sample("0", "1")
@pytest.mark.parametrize("phase", ["0", "0.5", "1", "1.5"])
@scenario
async def test_silent_nats_leaves_a_margin_below_the_limit_of_ten_seconds(cluster, phase):
    await cluster.form()
    leader = await prepare(cluster, "other")
    async with cluster.client(*cluster.others(leader)) as client:

        async def has_moved():
            return await leader_of(client) not in (leader, "")

        await trio.sleep(float(phase))
        cluster.lose_nats(leader, "silent")
        with within(8, "another server leads"):
            await until(has_moved)


@pytest.mark.sample("5")
@pytest.mark.parametrize("delay", ["4", "5", "6"])
@scenario
async def test_transfer_from_a_leader_with_silent_nats_does_not_keep_publishers_blocked(cluster, delay):
    """The transfer begins shortly before the leader notices the silence and hands over by itself."""
    await cluster.form()
    leader = await prepare(cluster)
    other = cluster.others(leader)[0]
    async with cluster.client(other) as client, trio.open_nursery() as tasks:

        async def has_moved():
            return await leader_of(client) not in (leader, "")

        async def ask_for_transfer():
            await trio.sleep(float(delay))
            await client.cluster.elect(STREAM, leader=other)

        cluster.lose_nats(leader, "silent")
        tasks.start_soon(ask_for_transfer)
        with within(10, "another server leads"):
            await until(has_moved)
        with within(1.5, "acks resume"):
            await publish_until_acked(client, 11)
    assert await read_all(cluster) == numbers(1, 11)


@pytest.mark.sample("silent")
@pytest.mark.parametrize("how", ["refused", "silent"])
@scenario
async def test_nothing_moves_if_no_replica_has_nats(cluster, how):
    await cluster.form()
    await prepare(cluster)
    began = world.now()
    for name in cluster.names:
        cluster.lose_nats(name, how)
    await trio.sleep(20)
    assert all(cluster.readiness(name).ready for name in cluster.names), "a balancer would lock readers out"
    assert await read_all(cluster) == numbers(1, 10)

    cluster.network.heal()
    await wait_healthy(cluster)
    async with cluster.client() as client:
        with within(1, "the message is acked"):
            await publish_until_acked(client, 11)
    assert not leaderships(since=began), leaderships(since=began)


@pytest.mark.parametrize("lost", ["majority", "nats", "majority-and-nats"])
@scenario
async def test_grpc_health_agrees_with_readiness(cluster, lost):
    async def wait_for_agreement(*, ready):
        with within(10, f"/readyz says {'ready' if ready else 'not ready'}"):
            await until(lambda: cluster.readiness("s1").ready == ready)
        await trio.sleep(1)
        for _ in range(3):
            assert cluster.readiness("s1").ready == ready
            health = await cluster.health("s1")
            assert health == ("SERVING" if ready else "NOT_SERVING"), f"{health}, {cluster.readiness('s1')}"
            await trio.sleep(1)

    await cluster.form()
    await wait_for_agreement(ready=True)
    if "majority" in lost:
        cluster.network.cut("s1", "s2", "s3")
    if "nats" in lost:
        cluster.lose_nats("s1")
    await wait_for_agreement(ready=False)
    cluster.network.heal()
    await wait_for_agreement(ready=True)


@pytest.mark.parametrize("lost", ["nats", "majority-and-nats"])
@scenario
async def test_publishers_to_subjects_get_an_error_at_a_server_whose_nats_is_silent(cluster, lost):
    await cluster.form()
    name = cluster.others(await prepare(cluster))[0]
    if "majority" in lost:
        cluster.cut_off(name)
    else:
        cluster.lose_nats(name, "silent")
    await trio.sleep(10)
    with within(1, "the call fails"), pytest.raises(CallEndedError, match="no connection to NATS"):
        await call(name, "PublishToSubject", metadata={"grpc-timeout": "5S"}, subject=STREAM, value=b"11")


@scenario
async def test_new_stream_stores_the_late_copies_of_a_former_leader_once(cluster):
    """They arrive on its old connection and on its new one, after copies with higher producer numbers."""
    await cluster.form()
    leader = await prepare(cluster, "other")
    async with cluster.client(*cluster.others(leader)) as client, client.publisher(STREAM) as publisher:
        for value in numbers(11, 400):
            await publisher.send(b"%d" % value)
            await trio.sleep(0.05)
            if value == 50:
                cluster.lose_nats(leader, "silent")
            elif value == 300:
                await client.create_stream("second", STREAM)
            elif value == 320:
                cluster.network.heal()
        await publisher.flush()
    await trio.sleep(10)
    stored = [int(value) for value in await all_values(cluster.others(leader)[0], stream="second")]
    assert min(stored) < 300, "no late copy has arrived"
    assert len(stored) == len(set(stored)), stored

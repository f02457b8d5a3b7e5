"""Where no follower listens, the plain messages that a full disk or a transfer may lose are reported."""

import re

import pytest
import trio
from chaos.gaps import DAY, check_losses
from virtual_cluster import servers
from virtual_cluster.faults import FAULTS
from virtual_cluster.plain_stream import PLAIN
from virtual_cluster.scenarios import scenario
from virtual_cluster.standby_steps import FAILOVER, LEADER, create, delayed_transfer
from virtual_cluster.steps import elect, wait_healthy, wait_line
from virtual_cluster.world import world

OFF = {"nats.standby.max.bytes": 0}
ALONE = {"replication_factor": 1, "min_isr": 1}
SETUPS = {"alone": ALONE, "off": {"config": OFF}, "group": {"group": "g"}}


@pytest.mark.sample("alone-full-disk", "group-full-disk", "off-syncs-fail")
@pytest.mark.parametrize(
    ("setup", "fault"),
    [*((setup, "full-disk") for setup in SETUPS), ("alone", "syncs-fail"), ("off", "syncs-fail")],
)
@scenario
async def test_refused_messages_are_a_gap(cluster, setup, fault):
    plain = await create(cluster, **SETUPS[setup])
    plain.start(0.1)
    await trio.sleep(1)
    FAULTS[fault].begin(cluster, leader := await servers.leader(cluster, PLAIN))
    await trio.sleep(6)
    if setup == "alone":
        end = plain.gauge('nats_gap_end_time_seconds{stream="plain",partition="0"}')
        assert end > world.time_ns() / 1e9 - 1
    FAULTS[fault].end(cluster, leader)
    await wait_healthy(cluster)
    await trio.sleep(1)
    assert await plain.finish(allow_gaps=True) == []
    assert 1 <= plain.gauge("nats_gaps_total") <= (1 if (setup, fault) == ("alone", "full-disk") else 4)


@pytest.mark.sample("kill", "cut-from-servers")
@pytest.mark.parametrize("fault", ["kill", "pause", "cut-from-servers"])
@scenario
async def test_time_without_a_leader_is_a_gap_in_a_load_balance_group(cluster, fault):
    plain = await create(cluster, group="g")
    plain.start(0.1)
    await trio.sleep(1)
    FAULTS[fault].begin(cluster, LEADER)
    await trio.sleep(2 * FAILOVER)
    FAULTS[fault].end(cluster, LEADER)
    await wait_healthy(cluster)
    assert await plain.finish(allow_gaps=True) == []
    assert "other streams of the load-balance group" in "".join(world.lines)


@pytest.mark.sample
@pytest.mark.parametrize("transfers", [0, 1, 2])
@pytest.mark.parametrize("settings", ["default", "shared"])
@scenario
async def test_gap_is_reported_by_the_leader_that_gets_the_next_plain_message(cluster, settings, transfers):
    shared = {"partitions": 2, "key_from_subject": 2} if settings == "shared" else {}
    plain = await create(cluster, nats_acks=True, **shared)
    await plain.send(b"acked", reply="inbox")
    await trio.sleep(1)
    FAULTS["kill"].begin(cluster, LEADER)
    await plain.send(b"lost")
    await trio.sleep(FAILOVER)
    FAULTS["kill"].end(cluster, LEADER)
    await wait_healthy(cluster)
    successor = await servers.leader(cluster, PLAIN)
    async with cluster.client() as client:
        for server in [LEADER, successor][: int(transfers)]:
            await elect(client, server, PLAIN)
            await trio.sleep(2)
    assert plain.gaps == []
    await plain.send(b"next")
    await trio.sleep(1)
    assert await plain.stored() == [b"acked", b"next"]
    assert len(plain.gaps) == shared.get("partitions", 1)  # s2 has led them all


@scenario
async def test_unreported_gap_outlasts_further_failures(cluster):
    plain = await create(cluster, nats_acks=True)
    cluster.kill(LEADER)
    await trio.sleep(1.5)
    lost_at = world.time_ns() / 1e9
    await plain.send(b"lost")
    await trio.sleep(FAILOVER)
    await plain.send(b"acked", reply="inbox")
    await trio.sleep(3)
    cluster.kill(*cluster.others(LEADER))
    await servers.start(cluster, *cluster.names)
    await wait_healthy(cluster)
    assert plain.gaps == []
    await plain.send(b"next")
    await trio.sleep(1)
    assert await plain.stored() == [b"acked", b"next"]
    assert check_losses({b"lost": (lost_at, lost_at)}, [], plain.gaps) == []


@pytest.mark.parametrize("closed", ["readonly", "paused"])
@scenario
async def test_closing_a_partition_without_a_leader_does_not_hide_its_gap(cluster, closed):
    plain = await create(cluster, **ALONE)
    plain.start(0.5)
    await trio.sleep(1)
    cluster.kill(leader := await servers.leader(cluster, PLAIN))
    await trio.sleep(FAILOVER)
    plain.stop()
    async with cluster.client(*cluster.others(leader)) as client:
        await (client.set_readonly if closed == "readonly" else client.pause_stream)(PLAIN)
        await servers.start(cluster, leader)
        await wait_healthy(cluster)
        await client.set_readonly(PLAIN, readonly=False)
        await client.publish(PLAIN, b"resumed-1")
    await plain.send(b"next-1")
    assert await plain.finish(allow_gaps=True) == []


@scenario
async def test_status_shows_a_dated_gap_through_further_failures_until_the_stream_is_deleted(cluster):
    plain = await create(cluster, **ALONE)
    plain.start(0.1)
    await trio.sleep(1)
    cluster.lose_nats(leader := await servers.leader(cluster, PLAIN))
    await trio.sleep(1)
    cluster.network.heal()
    await wait_line("may be missing from plain/0")
    assert await plain.finish(allow_gaps=True) == []
    ((begin, _),) = plain.gaps
    await servers.restart(cluster, leader)
    await wait_healthy(cluster)
    assert plain.gauge('nats_gap_start_time_seconds{stream="plain",partition="0"}') % DAY < begin + 0.1
    async with cluster.client() as client:
        assert re.search(r"between \d{4}-\d\d-\d\d ", repr(await client.cluster.status()))
        cluster.lose_nats(leader)
        await trio.sleep(1)
        cluster.network.heal()
        await trio.sleep(3)
        assert len(plain.gaps) > 1
        assert plain.gauge('nats_gap_start_time_seconds{stream="plain",partition="0"}') % DAY < begin + 0.1
        await client.delete_stream(PLAIN)
        await trio.sleep(1)
        assert "may be missing" not in repr(await client.cluster.status())


@pytest.mark.sample("kill", "full-disk")
@pytest.mark.parametrize("fault", ["kill", "nats-refused", "nats-forgotten", "full-disk"])
@scenario
async def test_stream_with_only_its_own_acks_raises_no_alarm(cluster, fault):
    plain = await create(cluster, nats_acks=True)
    async with cluster.client() as client:
        await client.create_stream("audit", ">", replication_factor=3)  # which sends no such acks
    FAULTS[fault].begin(cluster, LEADER)
    for _ in range(20):
        await plain.send(b"acked", reply="inbox")
        await trio.sleep(0.5)
    FAULTS[fault].end(cluster, LEADER)
    await wait_healthy(cluster)
    assert await plain.stored()
    assert plain.gaps == []


@scenario
async def test_refusals_that_publishers_learn_of_are_no_gap(cluster):
    plain = await create(cluster, nats_acks=True, **ALONE)
    await plain.send(b"first")
    await trio.sleep(1)
    FAULTS["full-disk"].begin(cluster, await servers.leader(cluster, PLAIN))
    await wait_line("messages are refused until")
    await plain.send(b"refused", reply="inbox")
    await trio.sleep(2)
    assert (await plain.stored(), plain.gaps) == ([b"first"], [])


@pytest.mark.parametrize(
    ("setup", "nats", "outcome"),
    [
        ("off", "single", "none"),
        ("off", "routes", "none"),
        ("off", "leaves", "gap"),
        ("group", "routes", "none"),
        ("group", "gateways", "gap"),
        ("listening", "leaves", "none"),
        ("acks", "leaves", "none"),
    ],
)
@scenario
async def test_transfer_in_a_queue_group_is_a_gap_unless_nats_reroutes(cluster, setup, nats, outcome):
    def rename_nats(target, data):
        name = "nats" if nats == "single" else f"nats-{target}"
        more = {"routes": ', "cluster": "all"', "gateways": f', "cluster": "{target}"'}.get(nats, "")
        return data.replace(b'"server_name": "nats"', f'"server_name": "{name}"{more}'.encode())

    cluster.network.rewrite = rename_nats
    plain = await create(cluster, nats_acks=True, **SETUPS.get(setup, {}))
    await plain.send(b"first", reply="inbox" if setup == "acks" else "")
    await trio.sleep(2)
    earlier = len(plain.gaps)  # from the transfer that has made s2 the leader
    async with cluster.client() as client:
        await elect(client, "s1", PLAIN)
    await trio.sleep(1)
    assert (
        len(plain.gaps) - earlier == "".join(world.lines).count("leaf node or gateway") == (outcome == "gap")
    )


@pytest.mark.sample("kill", "nats-forgotten")
@pytest.mark.parametrize("fault", ["kill", "pause", "nats-forgotten"])
@scenario
async def test_messages_that_a_predecessor_fails_to_hand_over_are_a_gap(cluster, fault):
    plain = await create(cluster, OFF)
    plain.start(0.02)
    await trio.sleep(1)
    subscribed = trio.Event()

    def watch(target, data):
        if b"SUB plain.*" in data:
            subscribed.set()
        return data

    cluster.network.rewrite = watch
    async with cluster.client() as client, trio.open_nursery() as tasks:
        tasks.start_soon(elect, client, "s1", PLAIN)
        await subscribed.wait()
        FAULTS[fault].begin(cluster, LEADER)
        tasks.cancel_scope.cancel()
    await trio.sleep(FAILOVER)
    FAULTS[fault].end(cluster, LEADER)
    await wait_healthy(cluster)
    assert await plain.finish(allow_gaps=True) == []
    assert "has not sent the messages that it held" in "".join(world.lines)
    assert max(end - begin for begin, end in plain.gaps) < FAILOVER


@scenario
async def test_messages_that_neither_leader_can_hold_are_a_gap(cluster):
    plain = await create(cluster, OFF)
    await plain.send(b"first")
    await trio.sleep(1)
    async with delayed_transfer(cluster):
        for _ in range(18):
            await plain.send(bytes(10**6))
    assert len(await plain.stored()) == 17
    assert "than a leader can hold" in "".join(world.lines)

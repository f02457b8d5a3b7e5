"""Followers listen on NATS, so that plain messages outlast the failures and transfers of their leader."""

import itertools
import re
from collections import Counter
from datetime import timedelta

import pytest
import trio
from chaos.gaps import check_once_and_in_order
from virtual_cluster import servers
from virtual_cluster.calls import described, poll
from virtual_cluster.faults import FAULTS
from virtual_cluster.nats_client import nats_subscriber
from virtual_cluster.plain_stream import PLAIN
from virtual_cluster.scenarios import scenario
from virtual_cluster.standby_steps import FAILOVER, LEADER, create, delayed_transfer
from virtual_cluster.steps import elect, leader_of, wait_healthy, wait_line, within
from virtual_cluster.world import world

from liftbridge.client import Move
from liftbridge.proto import api_pb2


async def listening(cluster, **settings):
    """Return a stream whose followers listen, and which has the message `first`."""
    plain = await create(cluster, **settings)
    await plain.send(b"first")
    await plain.wait_standbys()
    return plain


async def flowing(cluster, config=None, *, pause=0.05, values=None, **settings):
    plain = await create(cluster, config, **settings)
    plain.start(pause, values)
    await plain.wait_standbys(settings.get("replication_factor", 3) - 1)
    return plain


async def fail_over(cluster, plain):
    """Kill the leader, publish `last`, and return what the next leader has."""
    cluster.kill(LEADER)
    await plain.send(b"last")
    await trio.sleep(FAILOVER)
    return await plain.stored()


@pytest.mark.sample(
    "kill-14", "pause-14", "syncs-hang-14", "full-disk-14", "nats-forgotten-14", "nats-refused-0.7"
)
@pytest.mark.parametrize(
    ("fault", "seconds"),
    [
        *(
            (fault, "14")
            for fault in ("kill", "stop", "pause", "cut-from-servers", "syncs-hang", "syncs-fail")
        ),
        *((fault, "14") for fault in ("full-disk", "nats-refused", "nats-silent", "nats-forgotten")),
        *((fault, "0.7") for fault in ("kill", "full-disk", "nats-refused")),
    ],
)
@scenario
async def test_leader_fails(cluster, fault, seconds):
    plain = await flowing(cluster)
    FAULTS[fault].begin(cluster, LEADER)
    await trio.sleep(float(seconds))
    FAULTS[fault].end(cluster, LEADER)
    await wait_healthy(cluster)
    assert await plain.finish() == []


@pytest.mark.quick
@scenario
async def test_successor_fails_before_it_has_replicated_what_it_held(cluster):
    plain = await flowing(cluster)
    cluster.kill(LEADER)
    await wait_line("plain/0 has stored")
    successor = next(line for line in reversed(world.lines) if "plain/0 has stored" in line).split()[1]
    cluster.kill(successor, power_lost=True)
    await servers.start(cluster, LEADER, successor)
    await wait_healthy(cluster)
    assert await plain.finish() == []


@pytest.mark.sample("s3")
@pytest.mark.parametrize("deaf", ["s1", "s3"])
@scenario
async def test_any_follower_may_be_elected_if_one_has_listened(cluster, deaf):
    plain = await flowing(cluster, pause=0.02)
    cluster.kill(LEADER)
    cluster.lose_nats(deaf)
    await trio.sleep(0.5)
    cluster.network.heal()
    await trio.sleep(FAILOVER)
    assert await plain.finish() == []


@pytest.mark.sample
@pytest.mark.parametrize("fault", ["pause", "cut-from-servers"])
@pytest.mark.parametrize("standby", ["s1", "s3"])
@scenario
async def test_leader_waits_for_the_only_standby_while_that_is_in_sync(cluster, fault, standby):
    plain = await flowing(cluster)
    FAULTS[fault].begin(cluster, standby)
    for name in cluster.others(standby):
        cluster.lose_nats(name)
    await trio.sleep(0.2)
    cluster.network.heal(cluster.nats)
    await trio.sleep(1.8)
    FAULTS[fault].end(cluster, standby)
    await wait_healthy(cluster)
    assert await plain.finish() == []


@pytest.mark.parametrize("standby", ["out-of-sync", "in-sync"])
@scenario
async def test_standby_stores_nothing_that_the_leader_has_skipped_in_its_absence(cluster, standby):
    plain = await flowing(cluster)
    async with cluster.client() as client:
        await client.cluster.reassign([Move(PLAIN, 0, (LEADER, "s3"))])
    await trio.sleep(2)
    cluster.network.cut("s3", *([LEADER] if standby == "in-sync" else cluster.others("s3")))
    await trio.sleep(0.2)
    cluster.lose_nats(LEADER)
    await trio.sleep(0.2)
    cluster.network.heal(cluster.nats)
    await wait_line("no other replica was listening")
    await trio.sleep(0 if standby == "in-sync" else FAILOVER)
    newest, replicated = plain.sent[-10], trio.Event()

    def watch(target, data):
        if target == "s3" and newest in data:
            replicated.set()
        return data

    cluster.network.rewrite = watch
    cluster.network.heal()
    await replicated.wait()
    cluster.kill(LEADER)
    await trio.sleep(FAILOVER)
    await servers.start(cluster, LEADER)
    await wait_healthy(cluster)
    assert await plain.finish(allow_gaps=True) == []


@pytest.mark.parametrize("standby", ["out-of-sync", "in-sync"])
@scenario
async def test_skipped_message_does_not_follow_a_later_acked_one(cluster, standby):
    """No later plain message shows the standby that the log has gone past the one that it holds."""
    plain = await listening(cluster, nats_acks=True)
    async with cluster.client() as client:
        await client.cluster.reassign([Move(PLAIN, 0, (LEADER, "s3"))])
        await client.cluster.edit_stream(PLAIN, min_isr=1)
    await trio.sleep(2)
    cluster.network.cut("s3", *([LEADER] if standby == "in-sync" else cluster.others("s3")))
    await plain.send(b"second")  # a standby whose log lags cannot help, even through a detour
    await trio.sleep(0.2)
    cluster.lose_nats(LEADER)
    await plain.send(b"skipped")
    await trio.sleep(0.2)
    cluster.network.heal(cluster.nats)
    with within(20, "the leader gives up"):
        await wait_line("no other replica was listening")
    await plain.send(b"acked", reply="inbox")
    await trio.sleep(0.1)
    replicated = trio.Event()

    def watch(target, data):
        if target == "s3" and b"acked" in data:
            replicated.set()
        return data

    cluster.network.rewrite = watch
    cluster.network.heal()
    await replicated.wait()
    await trio.sleep(0.05)
    cluster.kill(LEADER)
    await trio.sleep(FAILOVER)
    await servers.start(cluster, LEADER)
    await wait_healthy(cluster)
    assert await plain.stored() == [b"first", b"second", b"acked"]


@pytest.mark.sample("0.3")
@pytest.mark.parametrize("delay", ["0.1", "0.3", "0.5"])
@scenario
async def test_acked_message_does_not_pass_those_held_while_all_disks_were_full(cluster, delay):
    plain = await listening(cluster, nats_acks=True)
    for name in cluster.names:
        FAULTS["full-disk"].begin(cluster, name)
    await wait_line("messages are refused until")
    await trio.sleep(1)
    await plain.send(b"older")
    await trio.sleep(2 + float(delay))
    for name in cluster.names:
        FAULTS["full-disk"].end(cluster, name)
    for _ in range(300):
        await plain.send(b"newer", reply="inbox")
        await trio.sleep(0.02)
    assert (await plain.stored())[:3] == [b"first", b"older", b"newer"]
    assert not plain.gaps


@pytest.mark.sample
@pytest.mark.parametrize("values", ["distinct", "repeated"])
@pytest.mark.parametrize("fault", ["full-disk", "nats-refused", "kill"])
@scenario
async def test_messages_with_and_without_acks_keep_the_order_of_their_publisher(cluster, fault, values):
    """Every fifth message asks for an ack, and may be refused or lost. The others are all stored."""
    plain = await listening(cluster, nats_acks=True)

    async def cause_fault():
        await trio.sleep(0.5)
        names = cluster.names if fault == "full-disk" else [LEADER]
        for name in names:
            FAULTS[fault].begin(cluster, name)
        await trio.sleep(0.7 if fault == "nats-refused" else 2)
        for name in names:
            FAULTS[fault].end(cluster, name)

    def is_awaited(value):
        return value.startswith(b"ack")

    cluster.tasks.start_soon(cause_fault)
    kinds = 7 if values == "repeated" else 10**6
    sent = [b"%d" % (number % kinds) if number % 5 else b"ack %d" % number for number in range(700)]
    for value in sent:
        await plain.send(value, reply="inbox" * is_awaited(value))
        await trio.sleep(0.01)
    await wait_healthy(cluster)
    stored = (await plain.stored())[1:]
    assert stored == [each for each in sent if each in stored or not is_awaited(each)]
    assert sent[-5] in stored and not plain.gaps


@scenario
async def test_incomplete_standby_stores_nothing_older_than_the_end_of_its_log(cluster):
    plain = await flowing(cluster, pause=0.002)
    for name in cluster.names:
        cluster.lose_nats(name)
    await trio.sleep(0.01)
    cluster.network.heal(cluster.nats, *cluster.others(LEADER))
    await trio.sleep(1)
    cluster.network.heal()
    await wait_line("no other replica was listening")
    await trio.sleep(0.02)
    cluster.kill(LEADER)
    plain.stop()
    await trio.sleep(FAILOVER)
    assert await plain.finish(allow_gaps=True) == []


@scenario
async def test_deposed_leader_reports_no_gap_for_what_its_successor_has_stored(cluster):
    plain = await flowing(cluster)
    cluster.cut_off(LEADER, keep_nats=True)
    await trio.sleep(2.5)
    cluster.lose_nats(LEADER)
    await trio.sleep(0.1)
    cluster.network.heal(LEADER, cluster.nats)
    await trio.sleep(FAILOVER)
    cluster.network.heal()
    await wait_healthy(cluster)
    assert await plain.finish() == []


@scenario
async def test_transfers_keep_the_order_of_messages_with_and_without_acks(cluster):
    plain = await listening(cluster, nats_acks=True)
    sent, is_over = [b"first"], False

    async def publish():
        while not is_over:
            sent.append(b"%d" % (len(sent) // 5))
            await plain.send(sent[-1], reply="" if len(sent) % 3 else f"inbox.{len(sent)}")
            await trio.sleep(0.003)

    async with cluster.client() as client, trio.open_nursery() as tasks:
        tasks.start_soon(publish)
        for leader in ("s1", "s2", "s3"):
            await elect(client, leader, PLAIN)
        await client.cluster.reassign([Move(PLAIN, 0, ("s1", "s2"))])
        await trio.sleep(2)
        assert await leader_of(client, PLAIN) != "s3"
        is_over = True
    await trio.sleep(1)
    assert await plain.stored() == sent
    assert not plain.gaps


@scenario
async def test_transfer_keeps_the_order_if_the_leaders_hear_publishers_in_different_orders(cluster):
    def hide(target, data):  # as if it had come first there, and had been stored but not replicated
        return re.sub(rb"MSG [^\r]*\r\nb-1\r\n", b"", data) if target == LEADER else data

    plain = await listening(cluster)
    await trio.sleep(1)
    cluster.network.rewrite = hide
    async with delayed_transfer(cluster):
        for value in (b"a-1", b"b-1", b"b-2"):
            await plain.send(value)
    assert await plain.stored() == [b"first", b"b-1", b"a-1", b"b-2"]


@pytest.mark.parametrize("standbys", ["on", "off"])
@scenario
async def test_predecessor_loses_nats_during_a_transfer(cluster, standbys):
    plain = await create(cluster, {"nats.standby.max.bytes": 0} if standbys == "off" else None)
    await plain.send(b"first")
    await trio.sleep(2)
    async with delayed_transfer(cluster):
        await plain.send(b"held")
        await trio.sleep(0.05)
        cluster.lose_nats(LEADER)
        await plain.send(b"missed")
    assert await plain.stored() == [b"first", b"held", *[b"missed"] * (standbys == "on")]
    assert len(plain.gaps) == (standbys == "off")


@scenario
async def test_repeating_payloads_are_never_lost_and_rarely_doubled(cluster):
    values = (b"%d" % world.choices.randrange(3) for _ in itertools.count())
    plain = await flowing(cluster, pause=0.002, values=values)
    async with cluster.client() as client:
        for _ in range(20):  # their records must cancel nothing
            await client.publish_to_subject("plain.a", b"0")
    cluster.kill(LEADER)
    await trio.sleep(0.5)
    plain.stop()
    await trio.sleep(FAILOVER)
    stored = await plain.stored()
    assert Counter(stored) >= Counter(plain.sent + [b"0"] * 20)
    assert len(stored) <= len(plain.sent) + 20 + 2
    assert stored[-200:] == plain.sent[-200:]


@pytest.mark.parametrize("removal", ["purge", "erase", "expire"])
@scenario
async def test_removed_messages_and_their_duplicates_do_not_return(cluster, removal):
    plain = await listening(cluster, key_from_subject=2, dedup_window=timedelta(seconds=1), compression="lz4")
    header = "Nats-Msg-Id: 1" + "\r\nNats-TTL: 1" * (removal == "expire")
    for _ in range(3):
        await plain.send(b"secret" * 200, "b", header=header)
    await trio.sleep(0.05)
    async with cluster.client() as client:
        if removal == "purge":
            await client.cluster.purge_stream(PLAIN, everything=True)
        elif removal == "erase":
            await client.cluster.erase_key(PLAIN, b"plain.b", wait=0)
    cluster.kill(LEADER)
    await plain.send(b"last")
    await wait_line("plain/0 has stored 1 held")
    await trio.sleep(0.5)
    assert [each for each in await plain.stored() if each not in (b"first", b"", None)] == [b"last"]


@scenario
async def test_refused_messages_do_not_return(cluster):
    plain = await listening(cluster, nats_acks=True)
    async with cluster.client() as client:
        await client.set_readonly(PLAIN)
        await poll(lambda: described(LEADER, PLAIN), lambda partition: partition.readonly)
        await plain.send(b"readonly")
        await trio.sleep(0.1)
        await client.set_readonly(PLAIN, readonly=False)
    await plain.wait_standbys()
    await plain.send(b"too early", header="Nats-Expected-Last-Sequence: 2")
    await plain.send(b"invalid", header="Nats-TTL: soon")
    await plain.send(b"second")
    await trio.sleep(0.1)
    assert await fail_over(cluster, plain) == [b"first", b"second", b"last"]
    assert not plain.gaps


@scenario
async def test_records_may_arrive_before_their_messages(cluster):
    plain = await listening(cluster)
    for follower in cluster.others(LEADER):
        cluster.network.cut_one_way(cluster.nats, follower)
    await plain.send(b"second")
    await trio.sleep(0.5)
    cluster.network.heal()
    assert await fail_over(cluster, plain) == [b"first", b"second", b"last"]


@scenario
async def test_anchors_for_leaf_nodes_outlast_transfers_and_end_with_the_stream(cluster):
    anchors, ended = [], []

    def add_leaf_node(target, data):
        anchors.extend(re.findall(rb"SUB plain\.\*  (\d+)", data))
        ended.extend(re.findall(rb"UNSUB (\d+)", data))
        return data.replace(b'"leafnodes":0', b'"leafnodes":1')

    cluster.network.rewrite = add_leaf_node
    plain = await flowing(cluster)
    async with cluster.client() as client:
        for leader in ("s1", "s3"):
            await elect(client, leader, PLAIN)
            await trio.sleep(1)
        assert len(anchors) == 3
        cluster.lose_nats("s3")
        await trio.sleep(0.5)
        cluster.network.heal()
        await trio.sleep(3)
        assert (await plain.finish(), plain.gauge("nats_gaps_total")) == ([], 0)
        ended.clear()
        await client.delete_stream(PLAIN)
    await trio.sleep(2)
    assert Counter(ended) >= Counter(anchors[:3])


@scenario
async def test_followers_ignore_streams_whose_publishers_wait_for_acks(cluster):
    plain = await create(cluster, nats_acks=True)
    await plain.send(b"1", reply="inbox")
    async with cluster.client() as client:
        await client.publish_to_subject("plain.a", b"2")
    await trio.sleep(3)
    assert plain.gauge("standby_partitions") == 0
    assert len(await plain.stored()) == 2


@pytest.mark.parametrize("cause", ["one-replica", "all-down", "overflow", "turned-off", "paused"])
@scenario
async def test_remaining_gaps_are_reported(cluster, cause):
    config = {"nats.standby.max.bytes": {"overflow": 8000, "turned-off": 0}.get(cause, 1 << 20)}
    plain = await create(
        cluster, config, **{"replication_factor": 1, "min_isr": 1} if cause == "one-replica" else {}
    )
    plain.start(0.05)
    await trio.sleep(2)
    victims = cluster.names if cause == "all-down" else [await servers.leader(cluster, PLAIN)]
    cluster.kill(*victims)
    await trio.sleep(2.4)
    plain.stop()
    if cause == "paused":
        async with cluster.client() as client:
            await client.pause_stream(PLAIN)
    await servers.start(cluster, *victims)
    await wait_healthy(cluster)
    if cause != "paused":
        assert await plain.finish(allow_gaps=True) == []
        assert len(await plain.stored()) < len(plain.sent)
    assert max(end - begin for begin, end in plain.gaps) < 10
    assert plain.gauge('nats_gap_end_time_seconds{stream="plain",partition="0"}')
    async with cluster.client() as client:
        assert "may be missing from plain/0" in repr(await client.cluster.status())
    assert ("raise nats.standby.max.bytes" in "".join(world.lines)) == (cause == "overflow")


@pytest.mark.sample("kill-", "nats-and-followers-", "move-", "stop-acks")
@pytest.mark.parametrize(
    ("event", "acks"),
    [
        *((event, "") for event in ("kill", "stop", "nats-forgotten", "nats-and-followers", "move")),
        *((event, "acks") for event in ("stop", "move")),
    ],
)
@scenario
async def test_partitions_by_subject_share_one_subscription_per_server(cluster, event, acks):
    replicas = 1 if event == "move" else 3
    settings = {"replication_factor": replicas, "min_isr": 1, "nats_acks": True, "nats_plain": True}
    plain = await create(cluster, partitions=6, key_from_subject=2, **settings)
    sent, is_over = [], False

    async def send():
        sent.append(b"%d-%d" % (key := len(sent) % 23, len(sent)))
        await plain.send(sent[-1], str(key), reply=acks and f"inbox.{len(sent)}")

    async def publish():
        while not is_over:
            await send()
            await trio.sleep(0.01 if acks else 0.04)

    for _ in range(2):
        before = plain.gauge(received := 'nats_messages_received_total{purpose="streams"}')
        for _ in range(100):
            await send()
        await trio.sleep(1)
    assert plain.gauge(received) - before < 350
    async with cluster.client() as client:
        async with trio.open_nursery() as tasks:
            tasks.start_soon(publish)
            if event == "move":
                await client.cluster.reassign([Move(PLAIN, number, ("s1",)) for number in range(6)])
            elif event == "nats-and-followers":
                cluster.cut_off(LEADER, keep_nats=True)
                cluster.lose_nats(LEADER)
                await trio.sleep(0.2)
                cluster.network.heal(cluster.nats)
                await trio.sleep(1.8)
                cluster.network.heal()
            else:
                FAULTS[event].begin(cluster, LEADER)
            await trio.sleep(3 if acks else 12)
            is_over = True
        await trio.sleep(1)
        assert (
            LEADER not in [(await client.partition(PLAIN, number)).leader for number in range(6)]
            or "nats" in event
        )
    stored = [value for number in range(6) for value in await plain.stored(number)]
    assert (set(stored), check_once_and_in_order(stored), plain.gaps) == (set(sent), [], [])
    assert not (acks and plain.gauge("standby_partitions"))


async def set_rule(client, rule, is_on):
    """Change something that decides whether a message with a reply subject or an ack inbox is awaited."""
    if rule == "nats-acks":
        await client.cluster.edit_stream(PLAIN, nats_acks=is_on)
    elif is_on:
        await client.create_stream("second", f"{PLAIN}.a")
    else:
        await client.delete_stream("second")


@pytest.mark.sample
@pytest.mark.parametrize("change", ["off", "on"])
@pytest.mark.parametrize("rule", ["second-stream", "nats-acks"])
@scenario
async def test_message_is_stored_once_if_its_kind_changes_during_a_transfer(cluster, rule, change):
    plain = await create(cluster)
    async with cluster.client("s1") as client, nats_subscriber(cluster, "acks") as nats:
        if change == "off":
            await set_rule(client, rule, True)
        await plain.send(b"first")
        await plain.wait_standbys()
        async with delayed_transfer(cluster), trio.open_nursery() as tasks:
            cluster.network.cut_one_way(LEADER, "s1")  # s1 waits for the held messages instead
            cluster.network.heal("s1", cluster.nats)
            await trio.sleep(0.05)
            await nats.publish(f"{PLAIN}.a", api_pb2.Message(value=b"envelope", ackInbox="acks"))
            await trio.sleep(0.01)
            await plain.send(b"request", reply="acks")
            await trio.sleep(0.04)
            tasks.start_soon(set_rule, client, rule, change == "on")
            await trio.sleep(0.1)
            cluster.network.heal()
    assert await plain.stored() == [b"first", b"envelope", b"request"]

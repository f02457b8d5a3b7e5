"""Plain messages outlast the failure of one of three NATS servers, alone or together with a server.

`search.py nats` runs `test_series_of_faults` with many seeds.
"""

import itertools
import math
from contextlib import suppress
from functools import partial

import pytest
import trio
from chaos.gaps import check_once_and_in_order
from virtual_cluster import servers
from virtual_cluster.faults import FAULTS, let_time_pass
from virtual_cluster.moments import sleep_briefly
from virtual_cluster.nats import ROUTE_TIMEOUT
from virtual_cluster.plain_stream import AUDIT, PLAIN, PlainStream
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import elect, until, wait_healthy, within
from virtual_cluster.world import world

from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.partitions.service import PartitionService
from liftbridge.client import AckPolicy, LiftbridgeError
from liftbridge.core.replication.nats_intake import IntakeState

LEADER = "s2"
FOLLOWER = "s3"
ORDERS = "orders"
FAULT_SECONDS = 14  # enough to notice a silent NATS server, and to replace a leader
NATS_FAULTS = ("nats-server-frozen", "nats-server-killed", "nats-machine-dies")
TRACEPARENT = "traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


def nats_in_use(cluster):
    """Return the NATS server from which each server receives the messages of its streams."""

    def of(name):
        with cluster.inside(name) as services:
            return services[ConnectionService].streams.server_name

    return list(map(of, cluster.names))


async def wait_spread(cluster):
    with within(20, "each server uses its first choice"):
        await until(lambda: nats_in_use(cluster) == list(map(cluster.nats_of, cluster.names)))
    await trio.sleep(1)  # for the old links to close


async def form(cluster, config=None):
    cluster.nats_cluster.grow()
    await servers.form_quiet(cluster, config)
    await wait_spread(cluster)


async def create(cluster, **settings):
    await form(cluster)
    plain = PlainStream(cluster)
    async with cluster.client() as client:
        await plain.create(client, LEADER, **settings)
    return plain


async def flowing(cluster, *, pause=0.25, header=""):
    plain = await create(cluster)
    plain.start(pause, header=header)
    await plain.wait_standbys()
    return plain


async def notices(cluster):
    async with cluster.client() as client:
        return "\n".join(
            each for broker in (await client.cluster.status()).brokers for each in broker.notices
        )


def reported_gaps():
    """Return the log lines about gaps, including those that name no partition."""
    return [line for line in world.lines if "may be missing" in line]


async def recover(cluster):
    await wait_healthy(cluster)
    await wait_spread(cluster)


async def expect_no_loss(cluster, plain):
    await recover(cluster)
    assert await plain.finish() == []
    assert reported_gaps() == []


async def restart_in_turn(cluster, names):
    """Restart servers as an orchestrator does, which waits for nothing but `/readyz`."""
    for name in names:
        await servers.restart(cluster, name)
        with within(30, f"{name} is ready"):
            while not cluster.readiness(name).ready:
                await trio.sleep(0.02)


# The choice of a NATS server.


@scenario
async def test_readonly_keeps_what_the_leader_holds_during_a_move(cluster):
    def is_migrating():
        with cluster.inside(LEADER) as services:
            return services[ConnectionService].streams.links.is_migrating

    plain = await flowing(cluster)
    cluster.nats_cluster.kill(own := cluster.nats_of(LEADER))
    await trio.sleep(6)
    plain.stop()
    cluster.nats_cluster.repair(own)
    async with cluster.client() as client:
        with within(20, "the leader returns to its first choice"):
            while not is_migrating():
                await trio.sleep(0.01)
        await plain.send(b"held-1", nats=cluster.nats_of(FOLLOWER))
        await trio.sleep(0.08)
        await client.set_readonly(PLAIN)
    await trio.sleep(2)
    assert (await plain.stored())[-1] == b"held-1"


@scenario
async def test_servers_spread_and_return_after_a_rolling_restart_of_nats(cluster):
    plain = await flowing(cluster)
    assert sorted(nats_in_use(cluster)) == cluster.nats_cluster.names
    for nats in cluster.nats_cluster.names:
        cluster.nats_cluster.kill(nats)
        await trio.sleep(2)
        assert nats not in nats_in_use(cluster)
        cluster.nats_cluster.repair(nats)
        await wait_spread(cluster)
    await expect_no_loss(cluster, plain)
    assert await notices(cluster) == ""


@scenario
async def test_new_stream_is_known_on_every_nats_server_when_it_has_been_created(cluster):
    await form(cluster)
    for number in range(12):
        async with cluster.client() as client:
            await client.create_stream(name := f"new{number}", f"{name}.*")
            await client.publish_to_subject(f"{name}.a", b"first", ack_policy=AckPolicy.ALL, timeout=2)


@scenario
async def test_new_leader_that_has_just_moved_reports_no_gap_if_its_standby_leaves(cluster):
    def state_of_successor():
        with cluster.inside(FOLLOWER) as services:
            intakes = services[PartitionService].intakes.watched
            return [(each.state, each.standby.state.is_complete) for each in intakes]

    plain = await flowing(cluster)
    await servers.restart(cluster, FOLLOWER)
    with within(20, "the restarted server listens on its first choice"):
        await until(lambda: nats_in_use(cluster)[2] == cluster.nats_of(FOLLOWER))
        await until(lambda: state_of_successor() == [(IntakeState.LISTENING, True)])
    async with cluster.client() as client, trio.open_nursery() as tasks:
        tasks.start_soon(partial(client.cluster.elect, PLAIN, leader=FOLLOWER))
        with within(5, "it fetches from a standby"):
            while state_of_successor() != [(IntakeState.RECOVERING, False)]:
                await trio.sleep(0.002)
        await servers.restart(cluster, "s1")
    await expect_no_loss(cluster, plain)


@scenario
async def test_leader_does_not_take_a_restarted_successor_for_a_standby(cluster):
    plain = await create(cluster, partitions=3, key_from_subject=2)
    plain.start(0.15)
    for _ in range(2):
        await recover(cluster)
        async with cluster.client() as client:
            for partition in range(3):
                await client.cluster.elect(PLAIN, [partition], leader=FOLLOWER)
        await plain.wait_standbys(6)
        await trio.sleep(1)
        await restart_in_turn(cluster, (LEADER, "s1", FOLLOWER))
    await expect_no_loss(cluster, plain)


@scenario
async def test_lists_that_begin_differently_are_kept(cluster):
    await form(cluster)
    urls, names = cluster.nats_cluster.urls, cluster.nats_cluster.names
    firsts = (2, 0, 0)
    await servers.stop(cluster, *cluster.names)
    for name, first in zip(cluster.names, firsts, strict=True):
        cluster.start(name, {"nats.servers": urls[first:] + urls[:first]})
    await wait_healthy(cluster)
    await trio.sleep(15)
    assert nats_in_use(cluster) == [names[first] for first in firsts]


@scenario
async def test_status_says_when_all_replicas_depend_on_one_nats_server(cluster):
    async def has_notice():
        return f"'plain' receive plain messages from the NATS server {remaining}," in await notices(cluster)

    plain = await flowing(cluster)
    remaining, *others = cluster.nats_cluster.names
    for nats in others:
        await trio.sleep(3)
        assert await notices(cluster) == ""
        cluster.nats_cluster.kill(nats)
    with within(10, "the status has a notice"):
        await until(has_notice)
    for nats in others:
        cluster.nats_cluster.repair(nats)
    await expect_no_loss(cluster, plain)
    assert await notices(cluster) == ""


# Faults.


@pytest.mark.sample
@pytest.mark.parametrize("under", [LEADER, FOLLOWER])
@pytest.mark.parametrize("fault", NATS_FAULTS)
@scenario
async def test_nats_server_fails(cluster, fault, under):
    plain = await flowing(cluster)
    FAULTS[fault].begin(cluster, under)
    await trio.sleep(FAULT_SECONDS)
    FAULTS[fault].end(cluster, under)
    await expect_no_loss(cluster, plain)


@pytest.mark.sample("nats-server-killed-0.01", "nats-server-frozen-beyond-timeout")
@pytest.mark.parametrize(
    ("fault", "seconds"),
    [("nats-server-killed", "0.01"), ("nats-server-frozen", "3"), ("nats-server-frozen", "beyond-timeout")],
)
@scenario
async def test_nats_server_of_the_leader_returns_early_or_late(cluster, fault, seconds):
    is_long = seconds == "beyond-timeout"
    plain = await flowing(cluster, pause=1 if is_long else 0.1)
    FAULTS[fault].begin(cluster, LEADER)
    await trio.sleep(ROUTE_TIMEOUT[1] + 1 if is_long else float(seconds))
    FAULTS[fault].end(cluster, LEADER)
    await trio.sleep(5)
    await expect_no_loss(cluster, plain)


@pytest.mark.sample(
    "nats-server-frozen-pause-s2-s2", "nats-server-killed-kill-s3-s2", "nats-machine-dies-power-loss-s2-s3"
)
@pytest.mark.parametrize(("under", "victim"), [(LEADER, LEADER), (FOLLOWER, LEADER), (LEADER, FOLLOWER)])
@pytest.mark.parametrize(
    ("fault", "own_fault"), list(zip(NATS_FAULTS, ("pause", "kill", "power-loss"), strict=True))
)
@scenario
async def test_nats_server_fails_together_with_a_server(cluster, fault, own_fault, under, victim):
    plain = await flowing(cluster)
    FAULTS[fault].begin(cluster, under)
    FAULTS[own_fault].begin(cluster, victim)
    await trio.sleep(FAULT_SECONDS)
    FAULTS[fault].end(cluster, under)
    FAULTS[own_fault].end(cluster, victim)
    await expect_no_loss(cluster, plain)


@scenario
async def test_gap_includes_what_only_standbys_had_before_they_lost_nats(cluster):
    """A NATS server that restarts has no route to a frozen one, so the leader misses its messages."""
    plain = await flowing(cluster)
    nats = cluster.nats_cluster
    nats.kill(cluster.nats_of("s1"))
    await trio.sleep(2)
    nats.freeze(cluster.nats_of(LEADER))
    nats.repair(cluster.nats_of("s1"))
    await trio.sleep(3.5)
    nats.repair(cluster.nats_of(LEADER))
    await trio.sleep(1)
    for name in cluster.names:
        cluster.lose_nats(name)
    await trio.sleep(1)
    cluster.network.heal()
    await recover(cluster)
    assert await plain.finish(allow_gaps=True) == []


@pytest.mark.quick
@scenario
async def test_machine_of_the_leader_dies_with_its_nats_server(cluster):
    plain = await flowing(cluster)
    FAULTS["power-loss-with-nats"].begin(cluster, LEADER)
    await trio.sleep(FAULT_SECONDS)
    assert plain.sent[-3] in await plain.stored()
    FAULTS["power-loss-with-nats"].end(cluster, LEADER)
    await expect_no_loss(cluster, plain)


@pytest.mark.sample("s3")
@pytest.mark.parametrize("paused", ["s1", FOLLOWER])
@scenario
async def test_leader_that_stops_without_nats_hands_over_nothing_out_of_order(cluster, paused):
    plain = await flowing(cluster, pause=0.05)
    FAULTS["pause"].begin(cluster, paused)
    FAULTS["nats-server-frozen"].begin(cluster, LEADER)
    await servers.stop(cluster, LEADER)
    FAULTS["pause"].end(cluster, paused)
    FAULTS["nats-server-frozen"].end(cluster, LEADER)
    await servers.start(cluster, LEADER)
    await recover(cluster)
    assert await plain.finish(allow_gaps=True) == []


@pytest.mark.sample("s3,s2,s1")
@pytest.mark.parametrize("order", ["s1,s2,s3", "s3,s2,s1"])
@scenario
async def test_rolling_restarts_wait_only_for_readiness(cluster, order):
    plain = await flowing(cluster, pause=0.05)
    await restart_in_turn(cluster, order.split(","))
    await expect_no_loss(cluster, plain)


@pytest.mark.sample("nats-server-killed")
@pytest.mark.parametrize("fault", ["kill", "nats-server-killed"])
@scenario
async def test_traced_messages_are_the_same_on_every_route(cluster, fault):
    plain = await flowing(cluster, header=TRACEPARENT)
    await trio.sleep(7)  # until a follower would report messages that it cannot match
    FAULTS[fault].begin(cluster, LEADER)
    await trio.sleep(6)
    FAULTS[fault].end(cluster, LEADER)
    await expect_no_loss(cluster, plain)
    async with (
        cluster.client() as client,
        client.subscribe(PLAIN, start="earliest", stop="latest") as messages,
    ):
        assert len({message.headers.get("Nats-Trace-Hop") async for message in messages}) > 1


# Streams for which nobody retries.


@pytest.mark.sample("append", "nats-acks")
@pytest.mark.parametrize("how", ["publish", "append", "envelope", "nats-acks"])
@scenario
async def test_audit_keeps_what_another_stream_acks_while_its_leader_dies(cluster, how):
    await form(cluster)
    plain, subject, sent = PlainStream(cluster), f"{PLAIN}.a", []
    async with cluster.client("s1") as client:
        settings = {"replication_factor": 3, "nats_acks": how == "nats-acks"}
        await client.create_stream(ORDERS, subject, keyed=how == "append", **settings)
        await elect(client, "s1", ORDERS)
        await plain.create(client, LEADER, AUDIT, **settings)

        async def publish(count):
            for _ in range(count):
                sent.append(value := b"p-%d" % len(sent))
                if how == "publish":
                    await client.publish(ORDERS, value, ack_policy=AckPolicy.LEADER)
                elif how == "append":
                    sent.append(b"p-%d" % len(sent))
                    await client.append(ORDERS, b"key", sent[-2:], ack_policy=AckPolicy.LEADER)
                elif how == "envelope":
                    await client.publish_to_subject(subject, value)
                else:
                    await plain.send(value, reply=f"inbox.{len(sent)}")
                await trio.sleep(0.1)

        await publish(20)
        cluster.kill(LEADER)
        await publish(80)
    await servers.start(cluster, LEADER)
    await wait_healthy(cluster)
    assert await plain.stored(stream=ORDERS) == sent
    assert await plain.stored(stream=AUDIT) == sent
    assert reported_gaps() == []


@scenario
async def test_leader_of_still_empty_partitions_dies(cluster):
    plain = await create(cluster, partitions=6, key_from_subject=2)
    await plain.send(b"first-0")
    await plain.wait_standbys(12)
    cluster.kill(LEADER)
    sent = [b"first-0"]
    for number in range(120):
        sent.append(b"%d-%d" % (key := number % 23, number))
        await plain.send(sent[-1], str(key))
        await trio.sleep(0.05)
    await servers.start(cluster, LEADER)
    await wait_healthy(cluster)
    partitions = [await plain.stored(number) for number in range(6)]
    stored = list(itertools.chain(*partitions))
    assert all(partitions)
    assert (sorted(stored), check_once_and_in_order(stored), reported_gaps()) == (sorted(sent), [], [])


# Losses that can only be reported.


@pytest.mark.sample("nats-machine-dies")
@pytest.mark.parametrize("fault", ["nats-server-killed", "nats-machine-dies"])
@scenario
async def test_only_replica_leaves_its_nats_server_and_reports_the_gap(cluster, fault):
    plain = await create(cluster, replication_factor=1, min_isr=1)
    plain.start(0.25)
    await trio.sleep(2)
    FAULTS[fault].begin(cluster, leader := await servers.leader(cluster, PLAIN))
    await trio.sleep(10)
    earlier = len(plain.sent)
    await trio.sleep(5)
    in_use = nats_in_use(cluster)[cluster.names.index(leader)]
    FAULTS[fault].end(cluster, leader)
    await trio.sleep(12)
    assert nats_in_use(cluster)[cluster.names.index(leader)] == in_use, "moving back could only reorder"
    assert await plain.finish(allow_gaps=True) == []
    assert set(plain.sent[earlier:]) <= set(await plain.stored())
    assert 0 < sum(end - begin for begin, end in plain.gaps) < 15


@pytest.mark.sample("power-loss-with-nats")
@pytest.mark.parametrize("fault", ["nats-machine-dies", "power-loss-with-nats"])
@scenario
async def test_load_balance_group_reports_a_period_with_all_its_losses(cluster, fault):
    plain = await create(cluster, group="g")
    plain.start(0.5)
    await trio.sleep(2)
    FAULTS[fault].begin(cluster, LEADER)
    await trio.sleep(20)
    FAULTS[fault].end(cluster, LEADER)
    await wait_healthy(cluster)
    assert await plain.finish(allow_gaps=True) == []
    assert plain.gaps


@scenario
async def test_leaders_take_precedence_at_the_subscription_limit(cluster):
    async def has_notice():
        return "cannot listen for plain messages" in await notices(cluster)

    async def send(value):
        for name in names:
            await plain.send(value, f"x.{name}")

    names = [f"stream{number}" for number in range(9)]
    replicas_per_server = 6
    await form(cluster)
    cluster.nats_cluster.max_subscriptions = replicas_per_server + 1  # one is for the probes of routes
    plain = PlainStream(cluster)
    async with cluster.client() as client:
        for name in names:
            await client.create_stream(name, f"{PLAIN}.x.{name}", replication_factor=3)
            await trio.sleep(0.1)
            await plain.send(b"first", f"x.{name}")
            await trio.sleep(1)  # its followers use up subscriptions before the next leader needs some
    with within(10, "the status has a notice"):
        await until(has_notice)
    assert plain.gauge("standby_partitions") == 3 * replicas_per_server - len(names)
    cluster.kill(LEADER)
    await trio.sleep(8)
    await send(b"second")
    await trio.sleep(1)
    for name in names:
        assert await plain.stored(stream=name) == [b"first", b"second"], name
    cluster.nats_cluster.max_subscriptions = math.inf
    await plain.wait_standbys(len(names))
    assert not await has_notice()


# The search.

SERVER_FAULTS = ("kill", "stop", "pause", "power-loss", "full-disk")
LINK_FAULTS = ("cut-from-servers", "nats-refused", "nats-silent", "nats-forgotten")


async def transfer(cluster):
    stream, successor = world.choices.choice((PLAIN, AUDIT)), world.choices.choice(cluster.names)
    world.log(f"begin a transfer of {stream} to {successor}")
    with suppress(LiftbridgeError):
        async with cluster.client() as client:
            await client.cluster.elect(stream, leader=successor)


def begin_fault(cluster, names, server):
    name = world.choices.choice(names)
    world.log(f"fault {name} of {server}")
    FAULTS[name].begin(cluster, server)
    return FAULTS[name], server


async def end_faults(cluster, faults):
    await world.choices.choice((let_time_pass, let_time_pass, lambda: trio.sleep(FAULT_SECONDS)))()
    for fault, server in world.choices.sample(faults, len(faults)):
        fault.end(cluster, server)
        await world.choices.choice((sleep_briefly, let_time_pass))()


async def separate_episode(cluster):
    """One replica keeps both its process and its NATS server, so there must be no gap."""
    kind = world.choices.choice(("transfer", "restarts", "nats", "nats", "server", "both", "both"))
    if kind == "transfer":
        await transfer(cluster)
    elif kind == "restarts":
        await restart_in_turn(cluster, world.choices.sample(cluster.names, 3))
    else:
        families = {"nats": [NATS_FAULTS], "server": [SERVER_FAULTS + LINK_FAULTS]}
        faults = [
            begin_fault(cluster, names, world.choices.choice(cluster.names))
            for names in families.get(kind, [NATS_FAULTS, SERVER_FAULTS])
        ]
        await end_faults(cluster, faults)
    await recover(cluster)
    await trio.sleep(2)  # for the followers to listen again


async def overlapping_episode(cluster):
    """Each server and each NATS server has at most one fault. The next episode may begin at once."""
    if world.choices.random() < 0.2:
        await restart_in_turn(cluster, world.choices.sample(cluster.names, world.choices.randint(1, 3)))
    targets = list(itertools.product((NATS_FAULTS, SERVER_FAULTS + LINK_FAULTS), cluster.names))
    faults = []
    for names, server in world.choices.sample(targets, world.choices.randint(1, 4)):
        if world.choices.random() < 0.3:
            cluster.tasks.start_soon(transfer, cluster)
            await sleep_briefly(0.3)
        faults.append(begin_fault(cluster, names, server))
        await world.choices.choice((sleep_briefly, let_time_pass))()
    await end_faults(cluster, faults)
    await wait_healthy(cluster)


@pytest.mark.sample("overlapping")
@pytest.mark.parametrize("faults", ["separate", "overlapping"])
@scenario
async def test_series_of_faults(cluster, faults):
    is_overlapping = faults == "overlapping"
    cluster.nats_cluster.prefers_local = world.choices.random() < 0.3
    await form(cluster, {"clustering.leader.rebalance.enabled": world.choices.random() < 0.5})
    plain, partitions = PlainStream(cluster), world.choices.choice((1, 1, 3))
    async with cluster.client() as client:
        settings = {"partitions": partitions, "key_from_subject": 2} if partitions > 1 else {}
        await plain.create(client, world.choices.choice(cluster.names), **settings)
        await plain.create(client, world.choices.choice(cluster.names), AUDIT)
    header = world.choices.choice(("", "", TRACEPARENT))
    plain.start(world.choices.choice((0.15, 0.5)), header=header, during_faults=is_overlapping)
    await plain.wait_standbys(2 * (partitions + 1))
    for _ in range(3):
        await (overlapping_episode if is_overlapping else separate_episode)(cluster)
    await recover(cluster)
    findings = await plain.finish(allow_gaps=is_overlapping)
    assert not findings, findings
    assert is_overlapping or reported_gaps() == []

"""The copies for NATS follow the committed log: NATS delays only them, and what is owed is not lost.

`search.py copies` runs `test_second_stream_has_each_message_once_after_faults` with many seeds.
"""

import re
from collections import Counter
from contextlib import asynccontextmanager, suppress
from functools import partial
from unittest.mock import patch

import pytest
import trio
from virtual_cluster import servers
from virtual_cluster.calls import all_values, create, described, poll, reassign, rpc, send, send_all, status
from virtual_cluster.faults import FAULTS, let_time_pass
from virtual_cluster.nats_client import nats_subscriber
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM, until, wait_healthy, within
from virtual_cluster.world import world

from liftbridge.broker.partitions.copies.copier import RECONNECT_GRACE, NatsCopier
from liftbridge.broker.partitions.copies.recorders import PATIENCE
from liftbridge.broker.partitions.copies.report import BEHIND_SECONDS
from liftbridge.proto import api_pb2

SECOND = "second"
RECONNECT_WAIT = 2.0  # as in the client libraries of NATS


def numbered(first, end):
    return [b"%d" % number for number in range(first, end)]


@asynccontextmanager
async def subscriber(cluster):
    """Yield the values that a subscriber of the stream's subject gets. It reconnects after a failure."""
    received = []

    async def listen(task_status):
        while True:
            with suppress(OSError, trio.BrokenResourceError):
                async with nats_subscriber(cluster, STREAM) as connection:
                    task_status.started()
                    task_status = trio.TASK_STATUS_IGNORED
                    while True:
                        received.append(api_pb2.Message.FromString(await connection.receive()).value)
            await trio.sleep(RECONNECT_WAIT)

    async with trio.open_nursery() as tasks:
        await tasks.start(listen)
        yield received
        tasks.cancel_scope.cancel()


async def expect(received, values):
    """Wait for the last of these values, and a while for repeats."""
    with within(30, f"the subscriber gets {values[-1]}"):
        await until(lambda: values[-1] in received)
    await trio.sleep(RECONNECT_GRACE + 1)
    assert received == values


class Load:
    """Publishes numbered messages, each once, and times their acks."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._is_stopping = False
        self._stopped = trio.Event()
        self.count = 0
        self.longest = 0.0
        cluster.tasks.start_soon(self._run)

    async def _run(self):
        async with self._cluster.client() as client, client.publisher(STREAM, ack_timeout=600) as publisher:
            while not self._is_stopping:
                began = world.now()
                for value in numbered(self.count, self.count + world.choices.choice((1, 1, 30))):
                    await publisher.send(value)
                    self.count += 1
                await publisher.flush()
                self.longest = max(self.longest, world.now() - began)
                await trio.sleep(world.choices.uniform(0, 0.3))
        self._stopped.set()

    async def stop(self):
        """Return all values."""
        self._is_stopping = True
        with within(60, "all messages are acked"):
            await self._stopped.wait()
        return numbered(0, self.count)


def metric(cluster, name):
    pages = "".join(map(cluster.metrics, filter(cluster.is_serving, cluster.names)))
    return sum(map(float, re.findall(rf"^liftbridge_{name} (\S+)$", pages, re.MULTILINE)))


async def reasons(cause, server="s1"):
    problems = [problem for broker in (await status(server)).brokers for problem in broker.problems]
    return [problem.reason for problem in problems if problem.cause == cause]


async def form(cluster, size=3, **settings):
    """Form a cluster in which s1 leads the stream."""
    await servers.form_quiet(cluster, size=size)
    await (servers.create_on(cluster, *cluster.names, **settings) if size > 1 else create("s1", **settings))


async def create_second(cluster, *replicas):
    await create("s1", SECOND, subject=STREAM, replicationFactor=len(replicas))
    await reassign("s1", replicas, SECOND)
    await servers.choose_leader(cluster, replicas[0], SECOND)


async def kill_nats(cluster):
    cluster.nats_cluster.kill(cluster.nats)
    await trio.sleep(0.1)


async def wait_second(values):
    found = await poll(lambda: all_values("s1", SECOND), lambda found: values[-1] in found, 60)
    assert found == values


@scenario
async def test_message_is_copied_only_when_it_is_committed(cluster):
    await form(cluster)
    async with subscriber(cluster) as received, trio.open_nursery() as tasks:
        await send("s1", b"0")
        await trio.sleep(0.01)
        assert received == [b"0"]
        cluster.network.delay("s1", ["s3"], 0.2)
        for value in b"1", b"2":
            tasks.start_soon(partial(send, "s1", value, ackPolicy="LEADER"))
            await trio.sleep(0.25)
        assert received == numbered(0, 2) and (await described("s1")).newestOffset == 2
        await expect(received, numbered(0, 3))


@scenario
async def test_subscriber_that_comes_during_a_trace_misses_nothing(cluster):
    await form(cluster, 1)
    await send_all("s1", numbered(0, 100))
    await trio.sleep(0.5)
    cluster.network.delay("s1", [cluster.nats], 0.1)
    await send_all("s1", numbered(100, 200))
    await trio.sleep(0.35)  # NATS has answered the trace, which follows the check for MQTT clients
    async with subscriber(cluster) as received:
        await send_all("s1", numbered(200, 300))
        await trio.sleep(2)
        assert received[-100:] == numbered(200, 300)


@pytest.mark.parametrize("has_second", ["no", "yes"])
@scenario
async def test_backlog_comes_back_from_nats_only_if_another_stream_needs_it(cluster, has_second):
    await form(cluster, 1)
    if has_second == "yes":
        await create("s1", SECOND, subject=STREAM)
    cluster.network.link("s1", [cluster.nats], 0.001, 1e6)
    async with subscriber(cluster) as received, cluster.client() as client:
        async with client.publisher(STREAM) as publisher:
            for number, value in enumerate(values := numbered(0, 5000)):
                await publisher.send(value)
                if number % 250 == 0:
                    await publisher.flush()
        await expect(received, values)
    if has_second == "yes":
        await wait_second(values)
    else:
        assert metric(cluster, "copies_returned_total") < len(values) / 2


@pytest.mark.parametrize("event", ["none", "stop", "kill", "pause"])
@scenario
async def test_single_server_sends_what_it_owes_when_nats_is_back(cluster, event):
    await form(cluster, 1)
    async with subscriber(cluster) as received:
        await send_all("s1", numbered(0, 100))
        await trio.sleep(2)
        await kill_nats(cluster)
        await send_all("s1", numbered(100, 200))
        await trio.sleep(BEHIND_SECONDS + 1)
        (reason,) = await reasons("nats_copies_behind")
        assert f"100 messages of {STREAM}/0" in reason
        assert metric(cluster, "copies_unconfirmed") == 100
        assert metric(cluster, "copies_lag_seconds") > BEHIND_SECONDS
        if event == "stop":
            await servers.stop(cluster, "s1")
        elif event == "kill":
            cluster.kill("s1", power_lost=True)
        elif event == "pause":
            await rpc("s1", "PauseStream", name=STREAM)
        cluster.nats_cluster.repair(cluster.nats)
        if event in ("stop", "kill"):
            await servers.start(cluster, "s1")
        await poll(lambda: send("s1", b"200"))
        await expect(received, numbered(0, 201))
    assert metric(cluster, "copies_unconfirmed") == 0 and not await reasons("nats_copies_behind")


@scenario
async def test_status_during_an_outage_names_only_partitions_that_owe_copies(cluster):
    await form(cluster, 1)
    await create("s1", SECOND, subject=STREAM)
    await send("s1", b"0")
    await trio.sleep(1)
    cluster.network.delay("s1", [cluster.nats], 0.1)
    await send("s1", b"1")
    await poll(lambda: all_values("s1", SECOND), lambda found: len(found) == 2)
    await kill_nats(cluster)
    await send("s1", b"2")
    await trio.sleep(BEHIND_SECONDS + 1)
    problems = {problem.cause: problem for problem in (await status("s1")).brokers[0].problems}
    behind = problems["nats_copies_behind"]
    assert f"{STREAM}/0" in behind.reason and SECOND not in behind.reason
    assert "when NATS is back" in behind.advice and "gRPC publishes go on" in problems["nats_down"].advice


@pytest.mark.sample("kill", "move")
@pytest.mark.parametrize("event", ["kill", "transfer", "move"])
@scenario
async def test_next_leader_sends_what_is_owed_and_nothing_else(cluster, event):
    await servers.form_quiet(cluster)
    await servers.create_on(cluster, *(["s1"] if event == "move" else cluster.names))
    async with subscriber(cluster) as received:
        await send_all("s1", numbered(0, 100))
        await trio.sleep(0.1)
        await kill_nats(cluster)
        await send_all("s1", numbered(100, 200))
        if event == "kill":
            cluster.kill("s1")
            assert await servers.leader(cluster) != "s1"
        cluster.nats_cluster.repair(cluster.nats)
        await trio.sleep(RECONNECT_WAIT + 0.1)  # the servers have reconnected, and have not sent anything yet
        if event == "transfer":
            await servers.choose_leader(cluster, "s2")
        elif event == "move":
            await reassign("s1", ["s2"])
        await expect(received, numbered(0, 200))


@pytest.mark.sample("transfer", "kill")
@pytest.mark.parametrize("event", ["stop", "transfer", "kill"])
@scenario
async def test_successor_that_drops_copies_is_waited_for_or_reported(cluster, event):
    await form(cluster)
    with patch.object(NatsCopier, "drops_copies", lambda _, server: server in ("s2", "s3")):
        async with subscriber(cluster) as received:
            await kill_nats(cluster)
            await send_all("s1", numbered(0, 100))
            cluster.nats_cluster.repair(cluster.nats)
            await trio.sleep(RECONNECT_WAIT + 0.1)
            if event == "kill":
                cluster.kill("s1")
                reason, *_ = await poll(lambda: reasons("nats_copies_lost", "s2"), bool, 30)
                assert "from offset 0 to 99: a server of release 0.9.0" in reason
                return
            if event == "stop":
                await servers.stop(cluster, "s1")
            else:  # it is refused until the copies are sent
                await poll(lambda: rpc("s1", "ElectLeaders", stream=STREAM, leader="s2"), lambda _: received)
                await servers.choose_leader(cluster, "s2")
            assert received == numbered(0, 100) and not await reasons("nats_copies_lost", "s2")


@scenario
async def test_copy_long_after_a_reconnect_is_not_delayed(cluster):
    await form(cluster, 1)
    await kill_nats(cluster)
    cluster.nats_cluster.repair(cluster.nats)
    await trio.sleep(3 * RECONNECT_GRACE)
    async with subscriber(cluster) as received:
        await send("s1", b"0")
        await trio.sleep(0.1)
        assert received == [b"0"]


@scenario
async def test_failover_of_an_idle_partition_repeats_nothing(cluster):
    await form(cluster)
    async with subscriber(cluster) as received:
        await send("s1", b"0")
        await trio.sleep(0.1)
        cluster.kill("s1")
        await send(await servers.leader(cluster), b"1")
        await expect(received, numbered(0, 2))


@scenario
async def test_copies_continue_behind_damage_that_cannot_be_repaired(cluster):
    await form(cluster, 1)
    async with subscriber(cluster) as received:
        await kill_nats(cluster)
        for value in b"first", b"damaged", b"last":
            await send("s1", value)
        (segment,) = servers.segments(cluster, "s1")
        servers.flip_bit(segment, segment.read_bytes().index(b"damaged"))
        cluster.nats_cluster.repair(cluster.nats)
        await expect(received, [b"first", b"last"])
    (reason,) = await reasons("nats_copies_lost")
    assert "from offset 1 to 1: they are damaged" in reason


@pytest.mark.sample("3")
@pytest.mark.parametrize("size", ["1", "3"])
@scenario
async def test_restarts_and_transfers_under_load_repeat_nothing(cluster, size):
    await form(cluster, int(size))
    async with subscriber(cluster) as received:
        load = Load(cluster)
        for name in cluster.names:
            await trio.sleep(1)
            await servers.restart(cluster, name)
            await wait_healthy(cluster)
        await expect(received, await load.stop())


@pytest.mark.parametrize("removal", ["erase", "purge", "expiry"])
@scenario
async def test_removed_message_is_never_copied(cluster, removal):
    await form(cluster, 1)
    async with subscriber(cluster) as received:
        await kill_nats(cluster)
        await send("s1", b"secret", headers={"Nats-TTL": b"1s"} if removal == "expiry" else {})
        await send("s1", b"kept")
        if removal == "erase":
            await rpc("s1", "DeleteMessages", stream=STREAM, offsets=[0])
        elif removal == "purge":
            await rpc("s1", "PurgeStream", stream=STREAM, partitions=[0], before_offset=1)
        cluster.nats_cluster.repair(cluster.nats)
        await expect(received, [b"kept"])
    assert not await reasons("nats_copies_lost")


@scenario
async def test_leader_that_may_have_missed_an_erasure_copies_nothing(cluster):
    await form(cluster)
    async with subscriber(cluster) as received:
        await kill_nats(cluster)
        await send_all("s1", [b"secret", b"kept"])
        cluster.cut_off("s1", keep_nats=True)
        await poll(lambda: described("s2"), lambda partition: partition.leader not in ("", "s1"))
        await rpc("s2", "DeleteMessages", stream=STREAM, offsets=[0])
        cluster.nats_cluster.repair(cluster.nats)
        await expect(received, [b"kept"])


@scenario
async def test_status_reports_what_retention_has_removed_before_it_was_copied(cluster):
    limits = {"retentionMaxMessages": 10, "segmentMaxBytes": 1024, "cleanerInterval": 1000}
    await form(cluster, 1, **{name: {"value": value} for name, value in limits.items()})
    values = [value.ljust(200) for value in numbered(0, 40)]
    async with subscriber(cluster) as received:
        await kill_nats(cluster)
        for value in values:
            await send("s1", value)
        await trio.sleep(3)
        kept = await all_values("s1")
        cluster.nats_cluster.repair(cluster.nats)
        await expect(received, kept)
    (reason,) = await reasons("nats_copies_lost")
    assert f"{STREAM}/0 from offset 0 to {len(values) - len(kept) - 1}: retention" in reason
    assert metric(cluster, "copies_lost_total") == len(values) - len(kept)


@scenario
async def test_idle_partition_is_not_paused_while_it_owes_copies(cluster):
    await form(cluster, 1, autoPauseTime={"value": 2000})
    async with subscriber(cluster) as received:
        await kill_nats(cluster)
        await send("s1", b"0")
        await trio.sleep(5)
        cluster.nats_cluster.repair(cluster.nats)
        await expect(received, [b"0"])
    assert (await described("s1")).paused


@scenario
async def test_messages_from_while_the_copies_were_off_are_never_sent(cluster):
    await form(cluster)
    async with subscriber(cluster) as received:
        for number, is_on in enumerate((True, False, True)):
            await rpc("s1", "EditStream", stream=STREAM, settings={"nats_copies": is_on})
            await send("s1", b"%d" % number)
            await trio.sleep(0.01)
        await expect(received, [b"0", b"2"])


@pytest.mark.parametrize(("fault", "seconds"), [("kill", "60"), ("freeze", "25")])
@scenario
async def test_outage_of_nats_delays_only_the_copies(cluster, fault, seconds):
    await form(cluster)
    await create_second(cluster, "s2", "s3", "s1")
    async with subscriber(cluster) as received:
        load = Load(cluster)
        await trio.sleep(2)
        cluster.network.delay(cluster.nats, ["s2"], 0.4)  # copies that NATS has confirmed are on their way
        await trio.sleep(1)
        getattr(cluster.nats_cluster, fault)(cluster.nats)
        if fault == "kill":
            cluster.network.refuse("s2", cluster.nats)
        await trio.sleep(int(seconds))
        cluster.nats_cluster.repair(cluster.nats)
        await trio.sleep(2 * RECONNECT_GRACE)  # the second stream subscribes long after the first
        cluster.network.heal()
        await trio.sleep(2)
        values = await load.stop()
        await wait_second(values)
    assert load.longest < 1
    assert list(dict.fromkeys(received)) == values and max(Counter(received).values()) <= 2


@scenario
async def test_second_stream_without_a_leader_delays_subscribers_only_once(cluster):
    await form(cluster)
    await create_second(cluster, "s3")
    await servers.stop(cluster, "s3")
    async with subscriber(cluster) as received:
        await send("s1", b"0")
        await trio.sleep(1)
        await send("s1", b"1")
        with within(PATIENCE + 1, "the second stream is given up"):
            await until(lambda: b"1" in received)
        await trio.sleep(1)
        await send("s1", b"2")
        await trio.sleep(0.1)
        assert received == numbered(0, 3)
    (reason,) = await reasons("nats_copies_lost")
    assert "from offset 0 to " in reason and "another stream" in reason


@scenario
async def test_second_stream_has_each_message_once_after_faults(cluster):
    if has_routes := world.choices.random() < 0.5:
        cluster.nats_cluster.grow()
    await form(cluster)
    await create_second(cluster, *world.choices.sample(cluster.names, 3))
    load = Load(cluster)
    faults = ("kill", "power-loss", "stop", "pause", "cut-from-servers", "nats-refused", "nats-forgotten")
    faults += ("nats-server-killed", "nats-server-frozen", "nats-machine-dies") * has_routes
    for _ in range(3):
        await trio.sleep(world.choices.uniform(0, 2))
        fault, victim = world.choices.choice(faults), world.choices.choice(cluster.names)
        world.log(f"fault {fault} of {victim}")
        FAULTS[fault].begin(cluster, victim)
        await let_time_pass()
        FAULTS[fault].end(cluster, victim)
        await wait_healthy(cluster)
    values = await load.stop()
    found = await poll(lambda: all_values("s1", SECOND), lambda found: len(found) >= len(values), 60)
    assert sorted(found, key=int) == values == await all_values("s1")

"""A leader that is alive loses no message that it has acked, whatever makes it give up its partition.

Its links are congested. In a stream with the durability `standard`, its followers therefore lack seconds of
the messages that it has acked with the policy LEADER. With the default durability, not even a dead leader
loses one. Every way to change a live leader belongs in `CAUSES`. `make search KIND=acked` searches.
"""

import itertools
import math
from contextlib import suppress

import pytest
import trio
from virtual_cluster.disk import JOURNAL, LOGS
from virtual_cluster.leader_acks import unexcused_losses
from virtual_cluster.moments import create_unfinished_upgrade
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import (
    STREAM,
    controller_of,
    leaderships,
    prepare,
    until,
    wait_healthy,
    within,
)
from virtual_cluster.world import world

from liftbridge.broker.partitions.service import PartitionService
from liftbridge.client import AckPolicy, LiftbridgeError, Move, RpcError
from liftbridge.protocol.feature_levels import FeatureLevel

# Each connection of the leader carries half of what is published.
BYTES_PER_SECOND = 100_000
VALUE_BYTES, BATCH, INTERVAL = 10_000, 2, 0.1
SHORT_DELAY, LONG_DELAY = 0.01, 0.2


class PlantedError(Exception):
    pass


def at_server(action):
    async def cause(cluster, client, name):
        action(cluster, name)

    return cause


def at_disk(action):
    return at_server(lambda cluster, name: action(cluster.disks[name]))


def raise_in_task(cluster, name):
    world.planted_error = PlantedError
    with cluster.inside(name) as services:
        for replica in services[PartitionService].replicas:
            if replica.stream.name == STREAM:
                replica.replica_log.contain("append", PlantedError())


async def elect(cluster, client, name):
    await client.cluster.elect(STREAM, leader=cluster.others(name)[0])


async def drain(cluster, client, name):
    await client.cluster.drain(name)


async def reassign(cluster, client, name):
    await client.cluster.reassign([Move(STREAM, 0, cluster.others(name))])


async def pause_and_drain(cluster, client, name):
    await client.pause_stream(STREAM)
    await client.cluster.drain(name)


CAUSES = {
    "slow-network": at_server(
        lambda cluster, name: cluster.network.delay(name, cluster.others(name), LONG_DELAY)
    ),
    "slow-disk": at_disk(lambda disk: disk.slow_down(0.4)),
    "full-disk": at_disk(lambda disk: disk.fill()),
    "nats-refused": at_server(lambda cluster, name: cluster.lose_nats(name)),
    "nats-silent": at_server(lambda cluster, name: cluster.lose_nats(name, "silent")),
    "syncs-hang": at_disk(lambda disk: disk.hang()),
    "journal-syncs-hang": at_disk(lambda disk: disk.hang(only=JOURNAL)),
    "journal-syncs-fail": at_disk(lambda disk: disk.fail(only=JOURNAL)),
    "log-syncs-fail": at_disk(lambda disk: disk.fail(only=LOGS)),
    "task-raises": at_server(raise_in_task),
    "stop": at_server(lambda cluster, name: cluster.stop(name)),
    "elect": elect,
    "drain": drain,
    "reassign": reassign,
    "pause-and-drain": pause_and_drain,
}
EXCUSED_CAUSES = {
    "kill": at_server(lambda cluster, name: cluster.kill(name)),
    "cut-off": at_server(lambda cluster, name: cluster.cut_off(name)),
}


class Run:
    """A publisher at the leader, and the times of its acks."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.acked = {}
        self.is_publishing = True

    async def start(self, role="other", level=FeatureLevel.CURRENT, policy="always", size=3, **stream):
        settings = {"streams.sync.policy": policy}
        stream = {"durability": "standard", "min_isr": 2} | stream
        if level < FeatureLevel.CURRENT:
            create_unfinished_upgrade(self.cluster.machine("s1").disk.directory, "s1", level)
        await self.cluster.form(settings, size=size)
        self.leader = await prepare(self.cluster, role, **stream)
        self.others = self.cluster.others(self.leader)
        self.began = world.now()
        self.cluster.network.delay(self.leader, self.others, SHORT_DELAY)
        self.cluster.network.limit(self.leader, self.others, BYTES_PER_SECOND)
        self.cluster.tasks.start_soon(self._publish)

    async def _publish(self):
        async def publish_one(value):
            with suppress(LiftbridgeError):  # such a message is not acked
                await client.publish(STREAM, value.ljust(VALUE_BYTES), ack_policy=AckPolicy.LEADER)
                self.acked[value] = world.now()

        values = (b"m%d" % number for number in itertools.count())
        async with self.cluster.client(self.leader) as client, trio.open_nursery() as tasks:
            while self.is_publishing:
                for value in itertools.islice(values, BATCH):
                    tasks.start_soon(publish_one, value)
                await trio.sleep(INTERVAL)

    async def cause(self, name, victim):
        async with self.cluster.client(*self.others) as client:
            await (CAUSES | EXCUSED_CAUSES)[name](self.cluster, client, victim)
            if name.startswith("journal"):  # the journal fails at its next write
                with suppress(RpcError):  # and if it is the controller's, so does the edit
                    await client.cluster.edit_stream(STREAM, retention_max_bytes=10**9)

    def end_congestion(self):
        self.cluster.network.limit(self.leader, self.others, math.inf)

    async def finish(self):
        """End all faults, and return the acked messages that are lost, with the times of their acks."""
        cluster = self.cluster
        self.is_publishing = False
        self.end_congestion()
        cluster.network.heal()
        for name in cluster.names:
            cluster.disks[name].repair()
            cluster.network.delay(name, cluster.others(name), 0)
        await trio.sleep(15)  # until a stopping server has exited
        for name in cluster.names:
            if not cluster.is_alive(name):
                cluster.start(name)
        await wait_healthy(cluster)
        acked = dict(self.acked)
        async with cluster.client() as client:
            last = await client.publish(STREAM, b"last", ack_policy=AckPolicy.ALL)
            async with client.subscribe(STREAM, start="earliest", stop=last.offset) as messages:
                stored = {message.value.rstrip() async for message in messages}
        return {value: acked_at for value, acked_at in acked.items() if value not in stored}


async def replace_congested_leader(cluster, cause, **settings):
    """Return the lost messages."""
    run = Run(cluster)
    await run.start(**settings)
    await trio.sleep(3)
    assert len(run.acked) > 40, "the leader does not ack ahead of its followers"
    async with trio.open_nursery() as tasks:
        tasks.start_soon(run.cause, cause, run.leader)
        await trio.sleep(8)
        run.end_congestion()
        with within(15, "another server leads"):
            await until(lambda: leaderships(since=run.began))
    return await run.finish()


@pytest.mark.sample(
    "slow-network",
    "full-disk",
    "nats-refused",
    "journal-syncs-fail",
    "log-syncs-fail",
    "stop",
    "elect",
    "reassign",
)
@pytest.mark.parametrize("cause", CAUSES)
@scenario
async def test_live_leader_hands_over_what_it_has_acked(cluster, cause):
    lost = await replace_congested_leader(cluster, cause)
    assert not lost, f"{len(lost)} acked messages are lost"


@pytest.mark.sample("stop-other", "journal-syncs-fail-controller")
@pytest.mark.parametrize(
    ("cause", "role"),
    [
        *((cause, "other") for cause in ("stop", "nats-refused", "syncs-hang", "log-syncs-fail")),
        ("journal-syncs-fail", "other"),
        ("journal-syncs-fail", "controller"),
    ],
)
@scenario
async def test_follower_that_stays_behind_is_not_elected(cluster, cause, role):
    """Most followers get almost nothing, and an election would prefer one of them."""
    run = Run(cluster)
    await run.start(role, size=5)
    run.end_congestion()
    async with cluster.client() as client:
        controller = await controller_of(client)
    complete = cluster.others(run.leader, controller)[-1]
    cluster.network.limit(
        run.leader, cluster.others(run.leader, controller, complete), BYTES_PER_SECOND / 100
    )
    await trio.sleep(1)
    cluster.tasks.start_soon(run.cause, cause, run.leader)
    with within(8 if cause == "nats-refused" else 20, "another server leads"):
        await until(lambda: leaderships(since=run.began))
    lost = await run.finish()
    assert not lost, f"{len(lost)} acked messages are lost"


@pytest.mark.parametrize("second_cause", ["journal-syncs-fail", "pause-and-drain"])
@scenario
async def test_leader_whose_log_is_opened_again_does_not_ack_ahead_of_its_withdrawal(cluster, second_cause):
    run = Run(cluster)
    await run.start()
    await trio.sleep(3)
    await run.cause("task-raises", run.leader)
    await trio.sleep(0.5)
    await run.cause(second_cause, run.leader)
    await trio.sleep(14)
    lost = await run.finish()
    assert not lost, f"{len(lost)} acked messages are lost"


@scenario
async def test_impaired_leader_hands_over_during_an_upgrade(cluster):
    lost = await replace_congested_leader(cluster, "nats-refused", level=FeatureLevel.CURRENT - 1)
    assert not lost, f"{len(lost)} acked messages are lost"


@pytest.mark.sample("cut-off")
@pytest.mark.parametrize("cause", EXCUSED_CAUSES)
@scenario
async def test_only_a_dead_or_cut_off_leader_is_excused(cluster, cause):
    lost = await replace_congested_leader(cluster, cause)
    assert lost and not unexcused_losses(cluster, lost)
    assert unexcused_losses(cluster, {b"much later": world.now() + 60})


@pytest.mark.parametrize("cause", EXCUSED_CAUSES)
@scenario
async def test_default_stream_loses_nothing_with_a_dead_or_cut_off_leader(cluster, cause):
    run = Run(cluster)
    await run.start(durability=None, min_isr=None)
    await trio.sleep(3)
    await run.cause(cause, run.leader)
    await trio.sleep(10)
    lost = await run.finish()
    assert run.acked and not lost, f"{len(lost)} acked messages are lost"


@scenario
async def test_random_causes(cluster):
    """The search runs this with many seeds."""
    choices = world.choices
    run = Run(cluster)
    durability = choices.choice((None, "standard"))
    await run.start(
        choices.choice(("controller", "other")),
        FeatureLevel.CURRENT - choices.choice((0, 0, 0, 1)),
        choices.choice(("always", "always", "interval")),
        durability=durability,
        min_isr=choices.choice((1, 2, 2, 3)) if durability else None,
    )
    causes = [*CAUSES, *CAUSES, *EXCUSED_CAUSES]

    async def attempt(cause, victim):
        with trio.move_on_after(10), suppress(LiftbridgeError):  # the cluster may refuse a command now
            await run.cause(cause, victim)

    async with trio.open_nursery() as tasks:
        for victim in (run.leader, choices.choice(cluster.names))[: choices.choice((1, 2))]:
            await trio.sleep(choices.uniform(0.1, 4))
            if cluster.is_alive(victim):
                tasks.start_soon(attempt, choices.choice(causes), victim)
        await trio.sleep(choices.uniform(1, 14))
    lost = await run.finish()
    findings = unexcused_losses(cluster, lost) if durability else [f"{each!r} is lost" for each in lost]
    assert not findings, f"{len(findings)} findings, such as: {findings[0]}"

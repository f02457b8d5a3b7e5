"""Members of `Consume` read from the follower on their server, and from the leader when that is unfit."""

from contextlib import AsyncExitStack, asynccontextmanager, suppress
from datetime import timedelta

import pytest
import trio
from virtual_cluster import raw_rpc, servers
from virtual_cluster.calls import (
    messages,
    poll,
    poll_for,
    reassign,
    rpc,
    send,
    send_until_acked,
    subscription,
)
from virtual_cluster.consume_member import Member, wait_source
from virtual_cluster.disk import LOGS
from virtual_cluster.group_log import is_read_as_follower, replica_of
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM, wait_healthy, within
from virtual_cluster.world import world

from liftbridge.proto import api_pb2
from liftbridge.proto.api_pb2 import ConsumeResponse
from liftbridge.protocol.names import GROUP_CURSORS
from liftbridge.protocol.reasons import Reason

CONTROLLER, LEADER, FOLLOWER = "s1", "s2", "s3"
REMOVALS = ["erasure", "purge", "skip"]
# A skip looks up the group's positions, which must not wait for the server that a test cuts off.
CURSORS_ON_CONTROLLER = {"cursors.stream.partitions": 1, "cursors.stream.replication.factor": 1}


@asynccontextmanager
async def replicated_stream(cluster, config=None, *, size=3, replicas=(), **settings):
    """Yield a client of a stream with five messages, which `LEADER` leads and `FOLLOWER` follows."""
    await cluster.form({"clustering.leader.rebalance.enabled": False} | (config or {}), size=size)
    await wait_healthy(cluster)
    assert await servers.controller(cluster) == CONTROLLER
    async with cluster.client(CONTROLLER) as client:
        await client.create_stream(STREAM, **{"replication_factor": size} | settings)
        if replicas:
            await reassign(CONTROLLER, replicas)
            await servers.wait_isr(cluster, *replicas)
        await servers.choose_leader(cluster, LEADER)
        await publish(5)
        yield client


async def publish(count, size=100, server=LEADER, **fields):
    for _ in range(count):
        await send(server, b"x" * size, **fields)


async def remove(client, removal, offset):
    if removal == "erasure":
        await client.cluster.delete_message(STREAM, offset)
    elif removal == "purge":
        await client.cluster.purge_stream(STREAM, before_offset=offset + 1)
    else:
        await client.cluster.skip_message("g", partition=0, offset=offset)


async def member_at_follower(cluster, **settings):
    member = Member(cluster, FOLLOWER, **settings)
    await member.expect(range(5))
    await wait_source(cluster, FOLLOWER)
    return member


async def waiting_member(cluster, client, position):
    """Return a member that has a stored position and its assignment, and has yet to read."""
    await client.set_cursor(GROUP_CURSORS + "g", STREAM, 0, position)
    member = Member(cluster, FOLLOWER, waits=True)
    await poll(lambda: member.partitions)
    return member


@scenario
async def test_no_subscription_is_relayed_with_three_replicas(cluster):
    async with replicated_stream(cluster) as client:
        members = [Member(cluster, name, f"at-{name}") for name in cluster.names]
        for member in members:
            await member.expect(range(5))
        await publish(5)
        for member in members:
            await member.expect(range(10))
        readers = (await client.cluster.readers(STREAM)).subscriptions
        assert sorted((each.broker, each.group) for each in readers) == [
            (name, f"at-{name}") for name in cluster.names
        ]


# The cost of a commit.


class CallStepCounter(trio.abc.Instrument):
    """Counts the tasks that serve calls. Without the poller, others read the sockets of a virtual server."""

    NAMES = ("GrpcServerConnection._run_call", "broker.groups.", "broker.forwarding.", "partitions.reading.")
    steps = 0

    def before_task_step(self, task):
        self.steps += any(name in task.name for name in self.NAMES)


SUBSCRIPTIONS = {
    "plain": {},
    "header": {"headers": {"kind": b"wanted"}},
    "range": {"stopPosition": api_pb2.STOP_OFFSET, "stopOffset": 10**6},
}


@pytest.mark.sample("member", "groups", "header")
@pytest.mark.parametrize("readers", ["member", "groups", *SUBSCRIPTIONS])
@scenario
async def test_commits_wake_no_task(cluster, readers):
    count = 100
    request = {"stream": STREAM, "ackPolicy": api_pb2.ALL, "headers": {"kind": b"wanted"}}

    async def publish_one_by_one():
        for _ in range(count):
            await publisher.send(**request)
            await publisher.receive()
            await trio.sleep(0.005)

    async with replicated_stream(cluster), AsyncExitStack() as stack:
        trio.lowlevel.add_instrument(counter := CallStepCounter())
        publisher = await stack.enter_async_context(raw_rpc.open_call(LEADER, "PublishAsync", **request))
        await publisher.receive()
        members, calls = [], []
        if readers in SUBSCRIPTIONS:
            fields = SUBSCRIPTIONS[readers]
            calls = [await stack.enter_async_context(subscription(LEADER, **fields)) for _ in range(5)]
        else:
            names = [FOLLOWER] if readers == "member" else cluster.names * 2
            members = [Member(cluster, name, f"g{number}") for number, name in enumerate(names)]
        await publish_one_by_one()  # the windows of the members grow
        assert counter.steps
        counter.steps = 0
        await publish_one_by_one()
        assert counter.steps < count / 2, counter.steps  # members store their positions each second
        for member in members:
            await member.expect(range(6 + 2 * count))
        for call in calls:
            assert [(await call.receive()).offset for _ in range(2 * count)] == [*range(6, 6 + 2 * count)]


@asynccontextmanager
async def member_with_a_full_window(cluster, server=FOLLOWER):
    """Yield a call that waits at the end of the log, and the last response that fits its window."""
    settings = {"groupId": "g", "consumerId": "c", "streams": [STREAM], "maxUncommitted": 2}
    async with raw_rpc.open_call(server, "Consume", open=settings) as call:
        await commit_until(call, 4)
        await wait_source(cluster, server)
        lease = replica_of(cluster, server).replica_log.services.replicator.lease
        await poll(lambda: lease.until > trio.current_time())  # without it, tasks deliver everything
        for _ in range(2):
            await publish(1)
            response = await call.receive()
        yield call, response


async def commit_until(call, last):
    """Commit responses up to the one with the offset `last`, and return the offsets of each."""
    received = []
    while [last] not in (each[-1:] for each in received):
        response = await call.receive()
        await call.send(commit=response.id)
        received += [[record.offset for record in response.records]] if response.records else []
    return received


@scenario
async def test_burst_beyond_the_window_wakes_no_task(cluster):
    async with replicated_stream(cluster), member_with_a_full_window(cluster) as (call, response):
        trio.lowlevel.add_instrument(counter := CallStepCounter())
        counter.NAMES = ("ConsumeCall._own",)  # the task of a partition
        for first in range(7, 47, 2):
            await publish(2)
            await trio.sleep(0.01)
            await call.send(commit=response.id)
            response = await call.receive()
            assert [record.offset for record in response.records] == [first, first + 1]
        assert counter.steps == 0
        await publish(3)  # more than one response, so the task takes over
        await trio.sleep(0.01)
        await call.send(commit=response.id)
        assert await commit_until(call, 49) == [[47, 48], [49]]
        assert counter.steps


@pytest.mark.sample
@pytest.mark.parametrize("follower", ["current", "distant", "late"])
@pytest.mark.parametrize("removal", REMOVALS)
@scenario
async def test_message_that_is_removed_while_the_window_is_full_is_not_delivered(cluster, removal, follower):
    async with (
        replicated_stream(cluster, CURSORS_ON_CONTROLLER) as client,
        member_with_a_full_window(cluster) as (call, response),
    ):
        await publish(2)
        await trio.sleep(0.01)
        if follower == "late":
            cluster.network.cut(FOLLOWER, CONTROLLER)
        elif follower == "distant":
            cluster.network.delay(FOLLOWER, [CONTROLLER], 0.03)
        await remove(client, removal, 7)
        await call.send(commit=response.id)
        await trio.sleep(0.2)
        cluster.network.heal()
        assert await commit_until(call, 8) == [[8]]


@pytest.mark.sample
@pytest.mark.parametrize("reader", ["deferred", "read-ahead"])
@pytest.mark.parametrize("removal", REMOVALS)
@scenario
async def test_leader_that_is_cut_off_delivers_nothing_that_its_successor_removes(cluster, removal, reader):
    async with (
        replicated_stream(cluster, CURSORS_ON_CONTROLLER) as client,
        member_with_a_full_window(cluster, LEADER) as (call, response),
    ):
        if reader == "read-ahead":
            await publish(4)  # the task reads them all, and sends the first two
            await call.send(commit=response.id)
            response = await call.receive()
        else:
            await publish(2)
        cluster.cut_off(LEADER)
        await servers.wait_state(CONTROLLER, LEADER, "FENCED")
        await remove(client, removal, response.records[-1].offset + 1)
        assert await offsets_until_the_end(call, response) == []


async def offsets_until_the_end(call, response):
    """Commit `response` and all later ones, and return the offsets that arrive within a few seconds."""
    offsets = []
    with trio.move_on_after(5), suppress(CallEndedError):
        while True:
            await call.send(commit=response.id)
            response = await call.receive()
            offsets += [record.offset for record in response.records]
    return offsets


@scenario
async def test_read_quota_limits_a_deferred_reader(cluster):
    async with (
        replicated_stream(cluster, {"quotas.client.read.bytes": 20_000}),
        member_with_a_full_window(cluster) as (call, response),
    ):
        began = world.now()
        for first in range(7, 107, 2):
            await publish(2, size=1000)
            await trio.sleep(0.005)
            offsets = []
            while len(offsets) < 2:
                await call.send(commit=response.id)
                response = await call.receive()
                offsets += [record.offset for record in response.records]
            assert offsets == [first, first + 1]
        assert 4 <= world.now() - began < 7


# Followers that are unfit.


@pytest.mark.sample("slow-disk", "hung-logs", "no-controller")
@pytest.mark.parametrize("fault", ["slow-disk", "full-disk", "hung-logs", "no-leader", "no-controller"])
@scenario
async def test_member_turns_to_the_leader_and_returns(cluster, fault):
    """A slow or full disk impairs the server, and a hung log makes its replica leave the ISR."""

    async def keep_publishing():
        while True:
            await send_until_acked(LEADER, b"x")
            await trio.sleep(0.2)

    def cut_from_controller():
        cluster.network.cut(FOLLOWER, CONTROLLER)
        cluster.network.cut(LEADER, "s4")  # so that no server has more links than the controller

    settings = {"size": 4, "replication_factor": 3, "replicas": [LEADER, FOLLOWER, CONTROLLER]}
    async with replicated_stream(cluster, **settings if fault == "no-controller" else {}):
        member = await member_at_follower(cluster)
        disk = cluster.disks[FOLLOWER]
        async with trio.open_nursery() as tasks:
            tasks.start_soon(keep_publishing)
            {
                "slow-disk": lambda: disk.slow_down(0.4),
                "full-disk": disk.fill,
                "hung-logs": lambda: disk.hang(only=LOGS),
                "no-leader": lambda: cluster.network.cut(FOLLOWER, LEADER),
                "no-controller": cut_from_controller,
            }[fault]()
            await poll(lambda: not is_read_as_follower(cluster, FOLLOWER))
            ack = await send_until_acked(LEADER, b"during")
            await poll(lambda: ack.offset in member.offsets)
            disk.repair()
            cluster.network.heal()
            await wait_healthy(cluster)
            await wait_source(cluster, FOLLOWER)
            tasks.cancel_scope.cancel()
        await member.expect(range((await send(LEADER, b"last")).offset + 1))


async def damage_on_follower(cluster):
    """Publish offsets 5 to 9, and damage the first of them in the follower's file."""
    await send(LEADER, b"damaged value")
    await publish(4)
    await servers.stop(cluster, FOLLOWER)
    (path,) = servers.files_with(cluster, FOLLOWER, b"damaged value")
    await servers.start(cluster, FOLLOWER)
    await wait_healthy(cluster)
    servers.flip_bit(path, path.read_bytes().index(b"damaged value"))


@scenario
async def test_member_turns_to_the_leader_while_its_follower_cannot_finish_a_repair(cluster):
    async with replicated_stream(cluster):
        await damage_on_follower(cluster)
        member = Member(cluster, FOLLOWER, waits=True)
        await poll(lambda: member.partitions)
        cluster.disks[FOLLOWER].hang(only=LOGS)
        member.may_start.set()
        await member.expect(range(10))
        assert member.records[5].value == b"damaged value"
        cluster.disks[FOLLOWER].repair()


@scenario
async def test_member_gets_what_is_damaged_on_its_follower(cluster):
    async with replicated_stream(cluster):
        await damage_on_follower(cluster)
        member = Member(cluster, FOLLOWER)
        await member.expect(range(10))
        assert member.records[5].value == b"damaged value"
        await poll(lambda: servers.files_with(cluster, FOLLOWER, b"damaged value"))
        await wait_source(cluster, FOLLOWER)
        await publish(1)
        await member.expect(range(11))


@scenario
async def test_member_gets_no_uncommitted_message_of_its_follower(cluster):
    async with replicated_stream(cluster, size=5, min_isr=2, durability="standard"):
        member = await member_at_follower(cluster)
        for name in LEADER, FOLLOWER:
            cluster.network.cut(name, *cluster.others(LEADER, FOLLOWER))
        await send(LEADER, b"never committed", ackPolicy=api_pb2.LEADER)
        await poll(lambda: servers.files_with(cluster, FOLLOWER, b"never committed"))
        await trio.sleep(1)
        assert member.offsets == [*range(5)]
        await send_until_acked(CONTROLLER, b"committed")
        cluster.network.heal()
        await wait_healthy(cluster)
        records = member.records
        if member.end is not None:
            records = Member(cluster, FOLLOWER).records
        await poll(lambda: records and records[-1].value == b"committed")
        assert b"never committed" not in [record.value for record in member.records + records]


@scenario
async def test_member_that_begins_to_read_gets_no_uncommitted_message(cluster):
    async with replicated_stream(cluster) as client:
        member = await waiting_member(cluster, client, 1)
        cluster.network.cut(LEADER, CONTROLLER)
        await send(LEADER, b"uncommitted", ackPolicy=api_pb2.NONE)
        await poll(lambda: servers.files_with(cluster, FOLLOWER, b"uncommitted"))
        member.may_start.set()
        await trio.sleep(0.5)
        assert member.offsets == [2, 3, 4]
        cluster.network.heal()
        await member.expect([2, 3, 4, 5])


@scenario
async def test_member_reads_again_what_an_unclean_election_has_replaced(cluster):
    settings = {"replicas": [LEADER, FOLLOWER, "s4"], "replication_factor": 3, "durability": "standard"}
    async with replicated_stream(cluster, size=5, **settings) as client:
        member = await member_at_follower(cluster)
        await servers.stop(cluster, "s4")
        await send(LEADER, b"lost")
        await member.expect(range(6))
        cluster.disks[FOLLOWER].fill()
        await publish(1)
        await servers.wait_isr(cluster, LEADER)
        cluster.kill(LEADER)
        cluster.network.cut(FOLLOWER, "s4")
        await servers.start(cluster, "s4")
        await trio.sleep(6)
        await client.cluster.elect(STREAM, leader="s4", unclean=True)
        cluster.disks[FOLLOWER].repair()
        cluster.network.heal()
        for value in b"first", b"second", b"third":
            await send_until_acked("s4", value)
        await poll(
            lambda: [(each.offset, each.value) for each in member.records[-3:]],
            lambda found: found == [(5, b"first"), (6, b"second"), (7, b"third")],
        )
        await wait_source(cluster, FOLLOWER)


# Messages that a member must not get.


@pytest.mark.sample("retention")
@pytest.mark.parametrize("cause", ["purge", "retention"])
@scenario
async def test_gap_is_reported_and_counted(cluster, cause):
    settings = {"segment_max_bytes": 500, "cleaner_interval": timedelta(seconds=1)}
    async with replicated_stream(cluster, **settings) as client:
        member = await waiting_member(cluster, client, 1)
        await publish(15)
        if cause == "purge":
            await client.cluster.purge_stream(STREAM, before_offset=12)
        else:
            await client.cluster.edit_stream(STREAM, retention_max_messages=8)
            await trio.sleep(5)
        first = (await messages(LEADER, 1))[0].offset
        member.may_start.set()
        await member.expect(range(first, 20))
        assert member.gaps == [(2, first)]
        await wait_source(cluster, FOLLOWER)
        (position,) = (await client.cluster.groups(["g"])).groups["g"].positions
        assert position.lost == first - 2


@pytest.mark.sample
@pytest.mark.parametrize("follower", ["current", "late"])
@pytest.mark.parametrize("removal", REMOVALS)
@scenario
async def test_removed_message_is_not_delivered(cluster, removal, follower):
    """A late follower has yet to hear of the removal when its member begins to read."""
    async with replicated_stream(cluster) as client:
        member = await waiting_member(cluster, client, 1)
        if follower == "late":
            cluster.network.cut(FOLLOWER, CONTROLLER)
        await remove(client, removal, 2)
        member.may_start.set()
        await trio.sleep(0.5)
        cluster.network.heal()
        await member.expect([3, 4])
        await wait_source(cluster, FOLLOWER)


@scenario
async def test_read_quota_slows_a_member_at_a_follower(cluster):
    async with replicated_stream(cluster, {"quotas.client.read.bytes": 20_000}):
        member = await member_at_follower(cluster)
        began = world.now()
        await publish(100, size=1000)
        with within(7, "the quota lets everything pass"):
            await member.expect(range(105))
        assert world.now() - began >= 4
        assert is_read_as_follower(cluster, FOLLOWER)


# The state of the stream.


@scenario
async def test_member_ends_with_a_read_only_stream(cluster):
    async with replicated_stream(cluster) as client:
        member = await member_at_follower(cluster)
        await publish(2)
        await client.set_readonly(STREAM)
        await poll(lambda: member.end)
        assert member.end.trailers["liftbridge-reason"] == Reason.END_OF_READONLY
        assert member.offsets == [*range(7)]


@scenario
async def test_member_outlasts_a_restore_of_its_stream(cluster):
    async with replicated_stream(cluster) as client:
        member = await member_at_follower(cluster)
        definition = (await rpc(CONTROLLER, "ExportStream", stream=STREAM)).definition
        await client.delete_stream(STREAM)
        await rpc(CONTROLLER, "BeginRestore", definition=definition, restore_id=bytes(16))
        restored = Member(cluster, FOLLOWER, group="new")
        await trio.sleep(10)
        assert (member.end, restored.end) == (None, None)
        await client.set_readonly(STREAM, readonly=False)
        await publish(2)
        await restored.expect(range(2))


@scenario
async def test_member_outlasts_a_pause(cluster):
    async with replicated_stream(cluster) as client:
        member = await member_at_follower(cluster)
        await client.pause_stream(STREAM)
        await trio.sleep(3)
        await publish(2)
        await member.expect(range(7))
        await wait_source(cluster, FOLLOWER)


@pytest.mark.parametrize("when", ["before", "after"])
@scenario
async def test_member_prevents_an_automatic_pause(cluster, when):
    """The stream gets its setting before or after the member joins."""
    settings = {"auto_pause_time": timedelta(seconds=3), "auto_pause_disable_if_subscribers": True}
    async with replicated_stream(cluster, **settings if when == "before" else {}) as client:
        member = Member(cluster, FOLLOWER)
        await member.expect(range(5))
        if when == "after":
            await client.cluster.edit_stream(STREAM, **settings)
        await trio.sleep(10)
        assert not (await client.partition(STREAM)).paused_changes.first
        await wait_source(cluster, LEADER)


# Other members.


@scenario
async def test_replaced_member_stops_reading(cluster):
    async with replicated_stream(cluster) as client:
        old = await member_at_follower(cluster)
        await poll_for(4, lambda: client.fetch_cursor(GROUP_CURSORS + "g", STREAM, 0))
        new = Member(cluster, CONTROLLER)
        await poll(lambda: new.partitions)
        await publish(3)
        await new.expect(range(5, 8))
        await wait_source(cluster, CONTROLLER)
        assert old.end.trailers["liftbridge-reason"] == Reason.MEMBER_REPLACED
        assert old.offsets == [*range(5)]


OTHER = {"groupId": "g", "consumerId": "other"}  # a member that is not cooperative


@scenario
async def test_member_hands_a_partition_to_one_that_is_not_cooperative(cluster):
    async with replicated_stream(cluster, partitions=2):
        member = await member_at_follower(cluster)
        await poll_for({0, 1}, lambda: member.partitions)
        await rpc(CONTROLLER, "JoinConsumerGroup", streams=[STREAM], **OTHER)
        with within(2, "the member gives up a partition"):
            (kept,) = await poll(lambda: member.partitions, lambda partitions: len(partitions) == 1)
        await send(LEADER, b"moved", partition=1 - kept)
        await send(LEADER, b"kept", partition=kept)
        await trio.sleep(1)
        assert [record.value for record in member.records[5:]] == [b"kept"]


@scenario
async def test_new_member_reads_from_the_leader_beside_one_that_is_not_cooperative(cluster):
    async with replicated_stream(cluster, partitions=2) as client:
        await rpc(CONTROLLER, "JoinConsumerGroup", streams=[STREAM], **OTHER)
        member = Member(cluster, FOLLOWER)

        async def sources():
            return {each.broker for each in (await client.cluster.readers(STREAM)).subscriptions}

        await poll(lambda: member.partitions)
        await poll_for({LEADER}, sources)
        await trio.sleep(2)
        assert await sources() == {LEADER}
        await rpc(CONTROLLER, "LeaveConsumerGroup", **OTHER)
        await poll_for({FOLLOWER}, sources)
        await member.expect(range(5))


@scenario
async def test_report_that_ends_at_a_delivered_record_is_no_loss(cluster):
    async with replicated_stream(cluster) as client:
        member = Member(cluster, FOLLOWER, keys=[b"wanted"])
        await wait_source(cluster, FOLLOWER)
        for _ in range(3):
            for key in (b"other", b"wanted"):
                await client.publish(STREAM, b"v", key=key)
            await trio.sleep(3)
        assert member.offsets == [6, 8, 10]
        assert await client.fetch_cursor(GROUP_CURSORS + "g", STREAM, 0) == 10
        assert not any("lost messages" in line for line in world.lines)


@scenario
async def test_backlog_at_a_follower_without_controller_respects_a_purge(cluster):
    async with replicated_stream(cluster) as client:
        await publish(200, size=15_000)
        async with raw_rpc.open_call(
            FOLLOWER, "Consume", open={"groupId": "g", "streams": [STREAM], "maxUncommitted": 1}
        ) as call:
            while not (response := await call.receive()).records or response.records[0].offset < 6:
                await call.send(commit=response.id)
            await wait_source(cluster, FOLLOWER)
            cluster.network.cut(FOLLOWER, CONTROLLER)
            await client.cluster.purge_stream(STREAM, everything=True)
            assert await offsets_until_the_end(call, response) == []


@pytest.mark.parametrize("leader", ["reachable", "cut"])
@scenario
async def test_subscriber_of_a_follower_without_controller_gets_no_purged_message(cluster, leader):
    """The follower learns of the purge between its read and the delivery."""
    async with replicated_stream(cluster) as client:
        cluster.network.cut(FOLLOWER, *([CONTROLLER, LEADER] if leader == "cut" else [CONTROLLER]))
        await remove(client, "purge", 2)
        async with subscription(FOLLOWER, startPosition=api_pb2.EARLIEST, readISRReplica=True) as call:
            await trio.sleep(0.1)
            cluster.network.heal()
            assert (await call.receive()).offset == 3


@pytest.mark.sample("purge")
@pytest.mark.parametrize("removal", ["purge", "skip"])
@scenario
async def test_removal_warns_of_a_leader_that_has_not_confirmed_it(cluster, removal):
    def warnings():
        return [line for line in world.lines if "may deliver" in line]

    async with replicated_stream(cluster, CURSORS_ON_CONTROLLER) as client:
        await client.set_cursor(GROUP_CURSORS + "g", STREAM, 0, 0)
        await remove(client, removal, 1)
        assert not warnings()
        cluster.disks[LEADER].delay_journal(5)
        await remove(client, removal, 2)
        (warning,) = warnings()
        assert f"the leader {LEADER} has not confirmed it" in warning


@pytest.mark.sample("skip")
@pytest.mark.parametrize("removal", ["purge", "skip"])
@scenario
async def test_removal_waits_only_briefly_for_a_server_that_is_down(cluster, removal):
    async with replicated_stream(cluster, CURSORS_ON_CONTROLLER) as client:
        await client.set_cursor(GROUP_CURSORS + "g", STREAM, 0, 0)
        cluster.kill(FOLLOWER)
        with within(3 if removal == "purge" else 5, "its lease expires"):  # a skip first asks it for offsets
            await remove(client, removal, 1)
        await servers.wait_isr(cluster, CONTROLLER, LEADER)
        with within(1, "it is fenced, and has no lease"):
            await remove(client, removal, 2)


@pytest.mark.sample("s2-3", "s3-1")
@pytest.mark.parametrize(("server", "replicas"), [(LEADER, 3), (FOLLOWER, 3), (FOLLOWER, 1)])
@scenario
async def test_slow_member_does_not_get_what_is_removed_after_it_was_read_ahead(cluster, server, replicas):
    async with replicated_stream(cluster) as client:
        if replicas == 1:
            await reassign(CONTROLLER, [LEADER])
        await publish(15)
        settings = {"groupId": "g", "streams": [STREAM], "maxUncommitted": 1}
        async with raw_rpc.open_call(server, "Consume", open=settings) as call:
            while not (response := await call.receive()).records:
                await call.send(commit=response.id)
            await rpc(LEADER, "DeleteMessages", stream=STREAM, partition=0, offsets=[15])
            await client.cluster.purge_stream(STREAM, before_offset=10)
            offsets, gaps = [], []
            while 19 not in offsets:
                await call.send(commit=response.id)
                response = await call.receive()
                offsets += [record.offset for record in response.records]
                gaps += [(response.gapFirst, response.gapNext)] * (response.kind == ConsumeResponse.GAP)
        assert (gaps, offsets) == ([(1, 10)], [10, 11, 12, 13, 14, 16, 17, 18, 19])

"""No server delivers a message after its erasure has returned, and a key is erased where it no longer is."""

from contextlib import asynccontextmanager, suppress
from unittest.mock import patch

import pytest
import trio
from virtual_cluster import raw_rpc
from virtual_cluster.calls import all_values, poll, poll_for, reassign, rpc, send, subscription
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import choose_leader, files_with, form_quiet, restart, start, stop, wait_isr
from virtual_cluster.side_streams import start_mirror
from virtual_cluster.steps import STREAM

from liftbridge.admin.streams.erasure import KeyErasureReport, erase_key
from liftbridge.client import Erasure, PendingErasure
from liftbridge.stream_state.kinds import ErasureHistoryHandler

CONTROLLER, LEADER, FOLLOWER = "s1", "s2", "s3"
SECRET = b"ann@example.org"


@asynccontextmanager
async def replicated_stream(cluster, size=3, **settings):
    await form_quiet(cluster, {"cursors.stream.partitions": 1}, size=size)
    async with cluster.client(CONTROLLER) as client:
        await client.create_stream(STREAM, **{"replication_factor": size} | settings)
        await choose_leader(cluster, LEADER)
        await send(LEADER, b"first")
        yield client


async def subscribe_at_follower(values, **fields):
    while True:
        with suppress(CallEndedError):
            position = {"startPosition": "EARLIEST", "readISRReplica": True}
            async with subscription(FOLLOWER, **position, **fields) as call:
                while True:
                    values.append((await call.receive()).value)
        await trio.sleep(0.1)


async def consume_at_follower(values):
    member = {"groupId": "g", "consumerId": "c", "streams": [STREAM]}
    while True:
        with suppress(CallEndedError):
            async with raw_rpc.open_call(FOLLOWER, "Consume", open=member) as call:
                while True:
                    response = await call.receive()
                    values += [record.value for record in response.records]
                    await call.send(commit=response.id)
        await trio.sleep(0.1)


@pytest.mark.sample
@pytest.mark.parametrize("erased", ["offset", "key"])
@pytest.mark.parametrize("fault", ["stall", "stall-without-controller", "late-leader"])
@pytest.mark.parametrize("call", ["Subscribe", "Consume"])
@scenario
async def test_follower_that_misses_an_erasure_does_not_deliver_the_message(cluster, call, fault, erased):
    """The follower gets the message and its commit before it hears of the erasure."""
    async with replicated_stream(cluster) as client:
        values = []
        cluster.tasks.start_soon(consume_at_follower if call == "Consume" else subscribe_at_follower, values)
        await poll(lambda: b"first" in values)
        await trio.sleep(3)  # a member moves to the follower
        if fault == "late-leader":
            cluster.network.cut(FOLLOWER, CONTROLLER, LEADER)
        else:
            cluster.pause(FOLLOWER)
        offset = (await send(LEADER, SECRET, key=b"ann")).offset
        if erased == "key":
            (done,) = await client.cluster.erase_key(STREAM, b"ann", wait=0)
        else:
            done = await client.cluster.delete_message(STREAM, offset, wait=0)
        assert [each.broker for each in done.pending] == [FOLLOWER]
        if fault == "late-leader":
            cluster.network.heal(FOLLOWER, LEADER)
        else:
            if fault == "stall-without-controller":
                cluster.network.cut(FOLLOWER, CONTROLLER)
            cluster.resume(FOLLOWER)
        await trio.sleep(2)
        cluster.network.heal()
        await wait_isr(cluster)
        await send(LEADER, b"last")
        await poll(lambda: b"last" in values)
        assert SECRET not in values


@pytest.mark.sample("stall", "late-leader")
@pytest.mark.parametrize("fault", ["stall", "stall-without-controller", "late-leader"])
@scenario
async def test_stalled_server_drops_an_erased_message_that_it_relays_to_a_member(cluster, fault):
    """The leader has sent the message to the member's server before the erasure."""
    async with replicated_stream(cluster) as client:
        await reassign(CONTROLLER, [LEADER, CONTROLLER])
        await wait_isr(cluster, LEADER, CONTROLLER)
        values = []
        cluster.tasks.start_soon(consume_at_follower, values)
        await poll(lambda: b"first" in values)
        if fault == "late-leader":
            cluster.network.cut(FOLLOWER, CONTROLLER, LEADER)
        else:
            cluster.pause(FOLLOWER)
        await client.cluster.delete_message(STREAM, (await send(LEADER, SECRET)).offset, wait=0)
        if fault == "late-leader":
            cluster.network.heal(FOLLOWER, LEADER)
        else:
            if fault == "stall-without-controller":
                cluster.network.cut(FOLLOWER, CONTROLLER)
            cluster.resume(FOLLOWER)
        await trio.sleep(2)
        cluster.network.heal()
        await send(LEADER, b"last")
        await poll(lambda: b"last" in values)
        assert SECRET not in values


@scenario
async def test_erasure_outwaits_a_follower_that_only_the_leader_reaches(cluster):
    async with replicated_stream(cluster):
        cluster.network.refuse(CONTROLLER, FOLLOWER)
        cluster.network.refuse(FOLLOWER, CONTROLLER)
        offset = (await send(LEADER, SECRET)).offset
        await rpc(CONTROLLER, "DeleteMessages", stream=STREAM, offsets=[offset])
        values = []
        cluster.tasks.start_soon(subscribe_at_follower, values)
        await trio.sleep(2)
        assert SECRET not in values
        cluster.network.heal()
        await poll(lambda: b"first" in values)


@scenario
async def test_follower_goes_on_delivering_without_a_controller(cluster):
    await form_quiet(cluster, size=5)
    async with cluster.client(CONTROLLER) as client:
        await client.create_stream(STREAM)
        await reassign(CONTROLLER, [LEADER, FOLLOWER])
        await wait_isr(cluster, LEADER, FOLLOWER)
        await choose_leader(cluster, LEADER)
        await client.cluster.delete_message(STREAM, (await send(LEADER, SECRET)).offset)
    values = []
    cluster.tasks.start_soon(subscribe_at_follower, values)
    cluster.kill("s1", "s4", "s5")
    await trio.sleep(10)
    await send(LEADER, b"later")
    await poll_for([b"later"], lambda: values)


@pytest.mark.parametrize("controller", ["follower", "no replica"])
@scenario
async def test_no_subscription_ends_while_a_controller_is_elected(cluster, controller):
    async with replicated_stream(cluster):
        if controller == "no replica":
            await reassign(CONTROLLER, [LEADER, FOLLOWER])
            await wait_isr(cluster, LEADER, FOLLOWER)
    async with (
        subscription(LEADER, startPosition="EARLIEST") as at_leader,
        subscription(FOLLOWER, startPosition="EARLIEST", readISRReplica=True) as at_follower,
    ):
        for offset in range(40):
            assert [(await call.receive()).offset for call in (at_leader, at_follower)] == [offset] * 2
            if offset == 0:
                cluster.kill(CONTROLLER)
            await trio.sleep(0.2)
            await send(LEADER, b"next")


@scenario
async def test_leader_that_misses_an_erasure_is_named_as_one_that_may_deliver(cluster):
    async with replicated_stream(cluster) as client:
        await client.cluster.delete_message(STREAM, 0)
        cluster.pause(LEADER)
        (pending,) = (await client.cluster.delete_message(STREAM, 0, wait=0)).pending
        assert (pending.broker, "may deliver" in pending.reason) == (LEADER, True)
        cluster.resume(LEADER)


@scenario
async def test_mirror_fetches_each_piece_of_the_history_only_when_it_has_changed(cluster):
    fetched = []
    read = ErasureHistoryHandler.read

    async def counting(self, stores, stream, after):
        page = await read(self, stores, stream, after)
        if stream.mirror is None:
            fetched.extend(page.items)
        return page

    async with replicated_stream(cluster) as client:
        for key in b"ann", b"bob":
            await send(LEADER, b"secret of " + key, key=key)
        mirror = await start_mirror(cluster)
        await poll(lambda: files_with(mirror, "m1", b"secret of bob"))
        with patch.object(ErasureHistoryHandler, "read", counting):
            for key in b"ann", b"bob":
                await client.cluster.erase_key(STREAM, key)
                await trio.sleep(10)
                assert not files_with(mirror, "m1", b"secret of " + key)
        assert [len(each.erasure_history.keys) for each in fetched] == [32, 64]


@pytest.mark.parametrize("absent", ["follower", "mirror"])
@scenario
async def test_copy_that_was_away_erases_a_key_that_the_leader_had_purged(cluster, absent):
    async with replicated_stream(cluster, segment_max_bytes=1) as client:
        await send(LEADER, SECRET, key=b"ann")
        holder, name = (cluster, FOLLOWER) if absent == "follower" else (await start_mirror(cluster), "m1")
        await poll(lambda: files_with(holder, name, SECRET))
        await stop(holder, name)
        await send(LEADER, b"never copied")
        await client.cluster.purge_stream(STREAM, before_offset=3)
        await poll(lambda: not files_with(cluster, LEADER, SECRET), seconds=120)
        (done,) = await client.cluster.erase_key(STREAM, b"ann")
        assert (done.offsets, done.recorded, done.complete) == ((), True, absent == "mirror")
        await start(holder, name)
        await poll(lambda: not files_with(holder, name, SECRET))
        await send(LEADER, b"new", key=b"ann")
        await poll(lambda: files_with(holder, name, b"new"))
        await restart(holder, name)
        assert (await poll(lambda: all_values(name)))[-1] == b"new"


@pytest.mark.parametrize("leader", ["has-the-key", "has-purged-the-key"])
@scenario
async def test_report_says_what_holds_for_a_key_while_a_server_is_down(cluster, leader):
    async with replicated_stream(cluster) as client:
        await send(LEADER, SECRET, key=b"ann")
        await poll(lambda: files_with(cluster, FOLLOWER, SECRET))
        await stop(cluster, FOLLOWER)
        last = await send(LEADER, b"last")
        if leader == "has-purged-the-key":
            await client.cluster.purge_stream(STREAM, before_offset=last.offset)
        report = await erase_key(client, STREAM, b"ann")
        assert not report.complete
        assert "is unreadable" in report.summary and "automatically when it returns" in report.summary
        assert SECRET not in await all_values(LEADER)
        assert files_with(cluster, FOLLOWER, SECRET)
        await start(cluster, FOLLOWER)
        await poll(lambda: not files_with(cluster, FOLLOWER, SECRET))


def test_report_does_not_promise_an_erasure_that_was_not_recorded():
    silent = PendingErasure(FOLLOWER, "it does not answer", working=False)
    done = Erasure(0, (), (), (LEADER,), (silent,), recorded=False)
    summary = KeyErasureReport(STREAM, [done]).summary
    assert "automatically" not in summary and "repeat it until it succeeds" in summary

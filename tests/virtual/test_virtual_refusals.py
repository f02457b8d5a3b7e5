"""A permanent refusal is true, and a temporary failure holds back only its own partition."""

import pytest
import trio
from virtual_cluster import raw_rpc
from virtual_cluster.bystanders import TOKEN_SECONDS, Tokens
from virtual_cluster.nats_client import nats_subscriber
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.scenarios import scenario
from virtual_cluster.steps import STREAM, controller_of, move, numbers, prepare, read_all, within

from liftbridge.client import AckPolicy, Move, StatusCode
from liftbridge.proto import api_pb2

BY_KEY = api_pb2.PublishRequest.PARTITION_BY_KEY


def batch(stream=STREAM, number=0, **fields):
    return {
        "stream": stream,
        "ackPolicy": "ALL",
        "correlationId": f"{stream} {number}",
        "messages": [{"key": b"k", "value": b"%d" % (11 + number)}],
        **({"number": number} if "producer" in fields else {}),
        **fields,
    }


def reasons(response):
    return [each.error.reasonCode for each in response.refusals]


@pytest.mark.parametrize("change", ["create", "add-partition", "writable", "keyed"])
@scenario
async def test_lagging_server_refuses_nothing_that_a_change_has_allowed(cluster, change):
    await cluster.form()
    leader = await prepare(cluster, "controller")
    lagging, other = cluster.others(leader)
    async with cluster.client(leader) as client:
        await move(client, leader, other)
        if change == "writable":
            await client.set_readonly(STREAM, readonly=True)
            await trio.sleep(1)
        cluster.disks[lagging].delay_journal(3)
        request = batch()
        if change == "create":
            await client.create_stream("new")
            request = batch("new")
        elif change == "add-partition":
            await client.cluster.add_partitions(STREAM, 2)
            request = batch(partition=1)
        elif change == "writable":
            await client.set_readonly(STREAM, readonly=False)
        else:
            await client.cluster.edit_stream(STREAM, keyed=True)
    if change == "keyed":
        await raw_rpc.call(lagging, "Append", stream=STREAM, key=b"k", events=[{"value": b"11"}])
    else:
        assert reasons(await raw_rpc.call(lagging, "PublishBatches", **request)) == []


@scenario
async def test_lagging_leader_does_not_call_a_writable_partition_readonly(cluster):
    await cluster.form()
    leader = await prepare(cluster)
    async with cluster.client(*cluster.others(leader)) as client:
        await client.set_readonly(STREAM, readonly=True)
        await trio.sleep(1)
        cluster.disks[leader].delay_journal(1.5)
        controller = await controller_of(client)
    await raw_rpc.call(controller, "SetStreamReadonly", name=STREAM, readonly=False)
    assert reasons(await raw_rpc.call(controller, "PublishBatches", **batch())) == []


@scenario
async def test_missing_stream_is_permanent_only_if_the_controller_confirms_it(cluster):
    await cluster.form()
    assert reasons(await raw_rpc.call("s1", "PublishBatches", **batch("none"))) == ["STREAM_NOT_FOUND"]
    cluster.cut_off("s1", keep_nats=True)
    assert reasons(await raw_rpc.call("s1", "PublishBatches", **batch("none"))) == ["PUBLISH_AGAIN"]
    with pytest.raises(CallEndedError, match="UNAVAILABLE: this server cannot confirm"):
        await raw_rpc.call("s1", "PublishBatches", **batch("none", producer=7, partition=BY_KEY))


async def negative_acks(nats, values):
    """Publish envelopes on NATS, and return the reasons of the stream's negative acks by value."""
    found = {}
    for value in values:
        message = api_pb2.Message(value=b"%d" % value, offset=-1, ackPolicy=api_pb2.ALL)
        message.ackInbox, message.correlationId = "acks", str(value)
        await nats.publish(STREAM, message)
        with trio.move_on_after(0.1):
            while True:
                ack = api_pb2.Ack.FromString(await nats.receive())
                if ack.stream == STREAM and ack.ackError:
                    found[int(ack.correlationId)] = ack.reasonCode
    return found


@pytest.mark.parametrize("second_stream", ["known", "unknown-to-the-leader"])
@scenario
async def test_message_that_a_standby_holds_gets_no_definite_refusal(cluster, second_stream):
    await cluster.form()
    leader = await prepare(cluster, "other")
    async with (
        nats_subscriber(cluster, "acks") as nats,
        cluster.client(*cluster.others(leader)) as client,
        trio.open_nursery() as tasks,
    ):
        await nats.publish(STREAM, api_pb2.Message(value=b"11", offset=-1))
        await trio.sleep(3)
        if second_stream == "known":
            await client.create_stream("second", STREAM)
        cluster.disks[leader].fill()
        await trio.sleep(1)
        if second_stream != "known":
            cluster.disks[leader].delay_journal(6)
            tasks.start_soon(client.create_stream, "second", STREAM)
        refused = await negative_acks(nats, range(100, 200))
        tasks.cancel_scope.cancel()
    cluster.disks[leader].repair()
    await trio.sleep(8)
    assert {refused[value] for value in await read_all(cluster) if value in refused} == {"OUTCOME_UNKNOWN"}


@scenario
async def test_full_leader_without_standbys_refuses_definitely(cluster):
    await cluster.form()
    leader = await prepare(cluster, "other")
    async with nats_subscriber(cluster, "acks") as nats:
        cluster.disks[leader].fill()
        refused = await negative_acks(nats, range(100, 150))
        assert set(refused.values()) == {"UNKNOWN"}, refused
    cluster.disks[leader].repair()
    await trio.sleep(8)
    assert refused.keys().isdisjoint(await read_all(cluster))


@pytest.mark.parametrize("cause", ["offline", "offline-after-growth", "full"])
@scenario
async def test_failing_stream_does_not_stop_the_others_of_its_call(cluster, cause):
    await cluster.form()
    leader = await prepare(cluster, "controller")
    victim, other = cluster.others(leader)
    async with cluster.client(leader) as client:
        await move(client, leader, other)
        await client.create_stream("traces")
        await client.cluster.reassign([Move("traces", 0, [victim])])
        if cause == "offline-after-growth":
            await client.cluster.add_partitions("traces", 2)
    await trio.sleep(2)
    cluster.disks[victim].fill() if cause == "full" else cluster.kill(victim)
    await trio.sleep(5)
    numbered = {"producer": 7, "partition": BY_KEY}
    async with raw_rpc.open_call(leader, "PublishBatches", **batch("traces", **numbered)) as call:
        for number in range(20):
            await call.send(**batch("traces", 1 + number, **numbered))
            await call.send(**batch(STREAM, number, **numbered))
            with within(0.1, "the healthy stream is acked"):
                response = await call.receive()
            assert (response.correlationId, reasons(response)) == (f"{STREAM} {number}", [])
            await trio.sleep(0.1)
        text = "disk" if cause == "full" else "no leader"
        with within(30 if cause == "offline" else 2, "the call ends"):
            with pytest.raises(CallEndedError, match=f"UNAVAILABLE.*{text}"):
                await call.receive()
    assert await read_all(cluster, leader) == numbers(1, 30)


@scenario
async def test_slow_stream_leaves_room_for_the_others(cluster):
    await cluster.form()
    leader = await prepare(cluster, "controller")
    slow, other = cluster.others(leader)
    async with cluster.client(leader) as client:
        await move(client, leader, other)
        await client.create_stream("logs", nats_copies=False)
        await client.cluster.reassign([Move("logs", 0, [slow])])
        await trio.sleep(2)
    cluster.disks[slow].slow_down(0.8)
    large = {"value": bytes(15_000)}

    async def flood():
        async with raw_rpc.open_call(leader, "PublishBatches", **batch("logs")) as call:
            await call.receive()
            for _ in range(20):
                for _ in range(60):
                    await call.send(**batch("logs", messages=[large]))
                for _ in range(60):
                    await call.receive()

    for _ in range(12):
        cluster.tasks.start_soon(flood)
    await trio.sleep(2.5)
    async with raw_rpc.open_call(leader, "PublishBatches", **batch()) as call:
        await call.receive()
        assert "liftbridge_publish_calls_waiting 0" not in cluster.metrics(leader)
        with within(0.1, "a call that is not quiet gets its acks"):
            for _ in range(10):
                await call.send(**batch(messages=[large]))
            for _ in range(10):
                await call.receive()


@pytest.mark.parametrize("method", ["PublishBatches", "PublishAsync"])
@scenario
async def test_call_ends_when_its_token_has_expired(cluster, method):
    tokens = Tokens()
    cluster.token = tokens.lasting
    await cluster.form(tokens.settings, size=1)
    await prepare(cluster, "s1")
    request = batch() if method == "PublishBatches" else {"stream": STREAM, "value": b"11"}
    login = {"authorization": f"Bearer {tokens.renewed()}"}
    async with raw_rpc.open_call("s1", method, metadata=login, **request) as call:
        await call.receive()
        await trio.sleep(2 * TOKEN_SECONDS)
        await call.send(**request)
        response = await call.receive()
        error = response.refusals[0].error if method == "PublishBatches" else response.asyncError
        assert error.reasonCode == "UNAUTHENTICATED"
        with within(1, "the call ends"), pytest.raises(CallEndedError) as ended:
            await call.receive()
    assert ended.value.code is StatusCode.UNAUTHENTICATED
    assert await read_all(cluster) == numbers(1, 11)


@pytest.mark.parametrize("policy", ["ALL", "NONE"])
@scenario
async def test_publisher_loses_nothing_when_its_tokens_expire(cluster, policy):
    tokens = Tokens()
    cluster.token = tokens.lasting
    await cluster.form(tokens.settings, size=1)
    await prepare(cluster, "s1")
    cluster.token = tokens.renewed
    async with (
        cluster.client() as client,
        client.publisher(STREAM, ack_policy=AckPolicy[policy]) as publisher,
    ):
        for value in numbers(11, 310):
            await publisher.send(b"%d" % value)
            await trio.sleep(0.1)
        await publisher.flush()
    await trio.sleep(1)
    stored = await read_all(cluster)
    assert stored == numbers(1, 310), stored

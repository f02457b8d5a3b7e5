"""What compression saves on each link of a cluster, and that the messages arrive unchanged."""

from collections import Counter
from contextlib import AsyncExitStack

import pytest
import trio
from virtual_cluster.calls import all_values, create, send
from virtual_cluster.raw_rpc import open_call
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet
from virtual_cluster.steps import STREAM, move

from liftbridge.protocol import http2
from liftbridge.protocol.grpc_compression import CODECS

VALUES = [b'{"number": %d, "text": "%s"}' % (number, b"the same words " * 20) for number in range(2000)]
SIZE = sum(map(len, VALUES))


async def prepare(cluster, **fields):
    """Create a stream that only s2 has, and return the bytes that each machine receives from then on."""
    await form_quiet(cluster, {"cursors.stream.partitions": 1})
    await create("s1", replicationFactor=1, natsCopies={"value": False}, **fields)
    async with cluster.client() as client:
        await move(client, "s2")
    received = Counter()

    def count(target, data):
        received[target] += len(data)
        return data

    cluster.network.rewrite = count
    return received


async def publish_through(server):
    batches = [
        {"stream": STREAM, "ackPolicy": "ALL", "messages": [{"value": each} for each in VALUES[at : at + 40]]}
        for at in range(0, len(VALUES), 40)
    ]
    async with open_call(server, "PublishBatches", **batches[0]) as call:
        for batch in batches[1:]:
            assert not (await call.receive()).refusals
            await call.send(**batch)
        assert not (await call.receive()).refusals


@pytest.mark.sample("zstd-True", "none-False")
@pytest.mark.parametrize(("compression", "is_compressed"), [("zstd", True), ("lz4", True), ("none", False)])
@scenario
async def test_forwarded_batches_of_compressed_streams_are_compressed(cluster, compression, is_compressed):
    received = await prepare(cluster, compression=compression)
    await publish_through("s3")
    assert received["s2"] < SIZE / 5 if is_compressed else received["s2"] > SIZE
    assert await all_values("s2") == VALUES


@pytest.mark.sample
@pytest.mark.parametrize("compression", ["gzip", "zstd"])
@pytest.mark.parametrize("seems_proxied", [False, True])
@scenario
async def test_python_client_compresses_both_directions(cluster, compression, seems_proxied):
    received = await prepare(cluster)
    if seems_proxied:
        count = cluster.network.rewrite
        setting = http2.SETTINGS_TAKES_ZSTD.to_bytes(2, "big") + (1).to_bytes(4, "big")
        cluster.network.rewrite = lambda target, data: count(target, data.replace(setting, bytes(6)))
    async with cluster.client("s2", compression=compression) as client:
        async with client.publisher(STREAM) as publisher:
            await publisher.send_batch(VALUES)
        async with client.subscribe(STREAM, start="earliest", stop=len(VALUES) - 1) as messages:
            assert [message.value async for message in messages] == VALUES
        await client.publish(STREAM, VALUES[0] * 100)
        assert max(received.values()) < SIZE / 5, received
    assert await all_values("s2") == [*VALUES, VALUES[0] * 100]


@pytest.mark.sample("zstd")
@pytest.mark.parametrize("encoding", ["gzip", "zstd"])
@scenario
async def test_relayed_subscription_is_compressed(cluster, encoding):
    received = await prepare(cluster)
    await publish_through("s2")
    received.clear()
    metadata = {"liftbridge-compression": encoding, "grpc-accept-encoding": encoding}
    values = []
    async with open_call(
        "s3", "SubscribeBatches", metadata=metadata, stream=STREAM, startPosition="EARLIEST"
    ) as call:
        while len(values) < len(VALUES):
            values += [record.value for record in (await call.receive()).records]
    assert values == VALUES
    assert received["client"] < SIZE / 5


@pytest.mark.sample
@pytest.mark.parametrize("encoding", ["gzip", "zstd"])
@pytest.mark.parametrize("method", ["SubscribeBatches", "Consume"])
@scenario
async def test_waiting_readers_share_the_compression_of_a_commit(cluster, method, encoding):
    received = await prepare(cluster)
    metadata = {"liftbridge-compression": encoding, "grpc-accept-encoding": encoding}
    value = VALUES[0] * 30
    sizes = []
    compress = CODECS[encoding].compress

    async def next_values(call):
        while True:
            response = await call.receive()
            if method == "Consume":
                await call.send(commit=response.id)
            if response.records:
                return [record.value for record in response.records]

    async with AsyncExitStack() as stack:
        calls = []
        for group in "abc":
            opening = {"open": {"groupId": group, "streams": [STREAM]}}
            request = opening if method == "Consume" else {"stream": STREAM, "startPosition": "EARLIEST"}
            calls.append(
                await stack.enter_async_context(open_call("s2", method, metadata=metadata, **request))
            )
        await send("s2", b"first")
        assert [await next_values(call) for call in calls] == 3 * [[b"first"]]
        await trio.sleep(1)
        received.clear()
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(
            CODECS[encoding], "compress", lambda own, data: sizes.append(len(data)) or compress(own, data)
        )
        await send("s2", value)
        assert [await next_values(call) for call in calls] == 3 * [[value]]
    assert sum(size > len(value) for size in sizes) == 1
    assert received["client"] < len(value)

"""The answers to grpc-go's bandwidth probes are delayed while the server sends little."""

import pytest
import trio
from hyperframe.frame import PingFrame
from rpc_support import Api, serve

from liftbridge.net.rpc import connection
from liftbridge.proto import api_pb2

PROBE = bytes([2, 4, 16, 16, 9, 14, 7, 7])
PROBE_FRAME = PingFrame(0, opaque_data=PROBE)


@pytest.fixture
async def api(nursery, monkeypatch):
    # Even a slow machine must not reach the deadline.
    monkeypatch.setattr(connection, "MAX_PROBE_DELAY", 1e9)
    api = Api()
    api.server, api.port = await serve(nursery, api)
    return api


async def respond(client, size):
    """Make the server send a response of about `size` bytes."""
    stream = await client.call(
        "Publish", api_pb2.PublishRequest(correlationId="x" * size).SerializeToString()
    )
    await client.trailers(stream)


async def answers(client):
    """Return how many probes were answered before an ordinary PING, which is never delayed."""
    await client.ping()
    return sum(isinstance(frame, PingFrame) and frame.opaque_data == PROBE for frame in client.frames)


async def test_probe_is_answered_once_the_window_could_matter(api, connect):
    client = await connect(api.port)
    for answered in range(2):
        await respond(client, 100)
        await client.send(PROBE_FRAME)
        await respond(client, 9000)
        assert await answers(client) == answered
        await respond(client, 9000)
        assert await answers(client) == answered + 1


async def test_probe_after_much_data_is_answered_at_once(api, connect):
    client = await connect(api.port)
    await respond(client, 9000)
    await respond(client, 9000)
    await client.send(PROBE_FRAME)
    assert await answers(client) == 1


async def test_probe_without_a_response_is_answered_at_once(api, connect):
    client = await connect(api.port)
    await client.send(PROBE_FRAME)
    assert await answers(client) == 1


async def test_every_probe_is_answered_without_further_data(api, connect, monkeypatch):
    monkeypatch.setattr(connection, "MAX_PROBE_DELAY", 0.05)
    client = await connect(api.port)
    for _ in range(3):
        await respond(client, 100)
        await client.send(PROBE_FRAME)
    while await answers(client) < 3:
        await trio.sleep(0.01)
    assert await answers(client) == 3


async def test_closed_connection_keeps_no_answer_in_the_shared_budget(api, connect):
    client = await connect(api.port)
    await respond(client, 100)
    await client.send(PROBE_FRAME)
    assert await answers(client) == 0
    await client.stream.aclose()
    while api.server.connections:
        await trio.sleep(0.01)
    ((_, _, probe),) = api.server._deadlines._queue
    probe.expire()
    assert api.server.bytes_unsent == 0

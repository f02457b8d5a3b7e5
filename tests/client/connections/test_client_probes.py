"""Servers that limit PINGs keep the connection of a client that measures its link with them."""

from concurrent.futures import ThreadPoolExecutor

import anyio
import grpc
import pytest
import released
from calls import create
from harness import Server

import liftbridge.client as lc
from liftbridge.client._connections.connection import open_connection
from liftbridge.protocol.grpc_messages import message_frame

pytestmark = pytest.mark.timeout(900)  # a released version may have to be built first


@pytest.fixture
def grpcio_address():
    """Like grpc-go, this server closes a connection after three PINGs between which it has sent no data."""

    def respond(requests, context):
        for request in requests:
            yield from [bytes(20_000)] * request.count(b"?")

    server = grpc.server(ThreadPoolExecutor(1))
    handlers = {"PublishAsync": grpc.stream_stream_rpc_method_handler(respond)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("proto.API", handlers),))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None).wait()


@pytest.mark.parametrize(("upload", "responses"), [(0, 1), (0, 200), (2 << 20, 0), (2 << 20, 100)])
async def test_grpc_library_keeps_the_connection(grpcio_address, upload, responses):
    connection = await open_connection(grpcio_address, None, lc.Options())
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(connection.run)
        await connection.ready()
        with await connection.call("PublishAsync") as call:
            for _ in range(12):
                await call.send(message_frame(bytes(upload) + b"?" * responses))
                received = 0
                while received < responses:
                    received += len(await call.receive())
                await anyio.sleep(0.03)  # the next probe is due after 25 ms
            await call.send(b"", last=True)
            assert not await call.receive()
        assert not connection.draining
        connection.close("done")


@pytest.mark.long
async def test_released_server_takes_an_upload_that_it_does_not_answer(tmp_path):
    count, value = 4000, bytes(50_000)
    with Server(tmp_path, environment=released.environment(released.LATEST)) as server:
        name = create(server.api())
        async with lc.connect(server.address) as client:
            async with client.publisher(name, ack_policy=lc.AckPolicy.NONE) as publisher:
                for _ in range(count):
                    await publisher.send(value)
            assert not publisher.maybe_lost
            async with client.subscribe(name, start="earliest") as messages:
                for offset in range(count):
                    assert (await anext(messages)).offset == offset
        assert not any("closing the connection" in line for line in server.lines)

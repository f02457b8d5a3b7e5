"""Real nginx and HAProxy follow a server that withdraws their windows, and one that announces its end."""

import itertools
from contextlib import ExitStack

import grpc
import pytest
from batch_calls import batch
from calls import TIMEOUT, create, publish, until
from harness import Api, Server
from ports import free_port
from proxies import HAPROXY, NGINX, documented, fix_ports, running

from liftbridge.client.sync import connect
from liftbridge.proto import api_pb2

pytestmark = pytest.mark.long

OWN_CONNECTION = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]


@pytest.mark.parametrize("heading", [HAPROXY, NGINX])
def test_burst_and_restart_end_no_producer(tmp_path, heading):
    port = free_port()
    config = {"limits.inflight.max.bytes": "8MiB", "external.addresses": f"*=127.0.0.1:{port}"}
    server = Server(tmp_path, config)
    fix_ports([server])
    with server, running(documented(heading)[0], port, [server], tmp_path / "proxy") as address:
        stream = create(server.api())
        with connect(address) as client, ExitStack() as stack:
            # In HAProxy 2.6, a call that waits for its window blocks the others of its client's connection.
            channels = [
                stack.enter_context(grpc.insecure_channel(address, OWN_CONNECTION)) for _ in range(60)
            ]
            apis = [Api(channel) for channel in channels]
            until(lambda: publish(apis[0], stream))
            request = batch(stream, [bytes(5000)] * 100)
            calls = [api.PublishBatches(itertools.repeat(request, 3)) for api in apis[:30]]
            large = api_pb2.PublishRequest(stream=stream, value=bytes(300_000))
            unary = [api.Publish.future(large, timeout=TIMEOUT) for api in apis[30:]]
            assert [sum(len(response.offsets) for response in call) for call in calls] == [300] * 30
            assert len({call.result().ack.offset for call in unary}) == 30
            last = client.publish(stream, b"before").offset
            assert server.stop() == 0
            server.start()
            assert client.publish(stream, b"after", timeout=TIMEOUT).offset == last + 1

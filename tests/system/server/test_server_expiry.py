"""Messages with a time to live, published and subscribed in every way."""

import grpc
import pytest
from calls import NatsClient, create, drain, partition_metadata, publish, subscribe
from harness import Server
from waiting import until

from liftbridge.proto.api_pb2 import PublishRequest

pytestmark = pytest.mark.quick

TIMEOUT = 20


@pytest.fixture
def server(tmp_path):
    with Server(tmp_path / "server") as server:
        yield server


def values(api, **options):
    call = subscribe(api, "orders", startPosition="EARLIEST", stopPosition="STOP_LATEST", **options)
    messages, status = drain(call)
    assert status == grpc.StatusCode.RESOURCE_EXHAUSTED
    return [message.value for message in messages]


def test_expired_messages_are_not_delivered(server):
    """tests/virtual/test_virtual_timers.py reads one message before and after it expires."""
    api = server.api()
    create(api, "orders", subject="orders")
    publish(api, "orders", b"stays")
    client = NatsClient(server.nats_url)
    client.publish("orders", b"by NATS", headers={"Nats-TTL": "1h"})
    client.publish("orders", b"expires", headers={"Nats-TTL": "100ms"})
    # A message on the direct path could overtake them.
    until(lambda: partition_metadata(api, "orders").newestOffset == 2)
    assert publish(api, "orders", b"by gRPC", headers={"Nats-TTL": b"1h"}).offset == 3
    assert publish(api, "orders", b"expires", headers={"Nats-TTL": b"100ms"}).offset == 4
    # Another subscriber of the partition, so that reads are shared.
    other = subscribe(api, "orders", startPosition="EARLIEST")

    until(lambda: values(api) == [b"stays", b"by NATS", b"by gRPC"])
    publish(api, "orders", b"later")
    assert values(api) == [b"stays", b"by NATS", b"by gRPC", b"later"]
    assert next(each.offset for each in other if each.value == b"later") == 5
    call = subscribe(api, "orders", startPosition="LATEST", stopPosition="STOP_OFFSET", reverse=True)
    messages, _ = drain(call)
    assert [message.offset for message in messages] == [5, 3, 1, 0]
    client.close()
    assert server.stop() == 0


def test_invalid_ttl_is_refused(server):
    api = server.api()
    create(api, "orders", subject="orders")
    request = PublishRequest(stream="orders", value=b"x", headers={"Nats-TTL": b"soon"})
    with pytest.raises(grpc.RpcError) as caught:
        api.Publish(request, timeout=TIMEOUT)
    assert caught.value.code() == grpc.StatusCode.INVALID_ARGUMENT
    assert publish(api, "orders", b"x").offset == 0

"""Messages with a time to live, published and subscribed in every way."""

import time

import grpc
import pytest
from calls import NatsClient, create, drain, partition_metadata, publish, subscribe
from harness import Server
from waiting import until

from liftbridge.proto.api_pb2 import PublishRequest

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
    api = server.api()
    create(api, "orders", subject="orders")
    publish(api, "orders", b"stays")
    began = time.monotonic()
    client = NatsClient(server.nats_url)
    client.publish("orders", b"by NATS", headers={"Nats-TTL": "2s"})
    # A message on the direct path could overtake it.
    until(lambda: partition_metadata(api, "orders").newestOffset == 1)
    request = PublishRequest(stream="orders", value=b"by gRPC", headers={"Nats-TTL": b"2s"})
    assert api.Publish(request, timeout=TIMEOUT).ack.offset == 2
    # Another subscriber of the partition, so that reads are shared.
    other = subscribe(api, "orders", startPosition="EARLIEST")
    assert values(api) == [b"stays", b"by NATS", b"by gRPC"] or time.monotonic() > began + 2

    until(lambda: values(api) == [b"stays"])
    publish(api, "orders", b"later")
    assert values(api) == [b"stays", b"later"]
    assert next(each.offset for each in other if each.value == b"later") == 3
    call = subscribe(api, "orders", startPosition="LATEST", stopPosition="STOP_OFFSET", reverse=True)
    messages, _ = drain(call)
    assert [message.offset for message in messages] == [3, 0]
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

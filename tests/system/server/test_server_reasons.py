"""A real server gives the same reason for a refusal in trailers, in PublishAsync and in acks on NATS."""

import grpc
import pytest
from calls import TIMEOUT, create, nullable, publish_by_nats
from harness import Server

from liftbridge.proto import api_pb2


@pytest.fixture(name="server", scope="module")
def _server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("reasons"), {"clustering.replication.max.bytes": 10_000}) as server:
        api = server.api()
        create(api, "larger-orders")
        create(api, "counted", optimisticConcurrencyControl=nullable(True))
        api.SetStreamReadonly(api_pb2.SetStreamReadonlyRequest(name=create(api, "closed"), readonly=True))
        yield server


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"stream": "larger-than-max"}, "STREAM_NOT_FOUND"),
        ({"stream": "larger-orders", "partition": 1}, "PARTITION_NOT_FOUND"),
        ({"stream": "larger-orders", "value": bytes(20_000)}, "MESSAGE_TOO_LARGE"),
        ({"stream": "larger-orders", "value": bytes(2 << 20)}, "MESSAGE_TOO_LARGE"),
        ({"stream": "counted", "expectedOffset": 5}, "INCORRECT_OFFSET"),
        ({"stream": "closed"}, "READONLY"),
    ],
)
def test_refused_publish(server, fields, reason):
    api, request = server.api(), api_pb2.PublishRequest(**fields)
    with pytest.raises(grpc.RpcError) as raised:
        api.Publish(request, timeout=TIMEOUT)
    assert ("liftbridge-reason", reason) in raised.value.trailing_metadata()
    (response,) = api.PublishAsync(iter([request]), timeout=TIMEOUT)
    assert response.asyncError.reasonCode == reason


@pytest.mark.parametrize(
    ("subject", "size", "reason"),
    [("larger-orders", 1, ""), ("larger-orders", 20_000, "MESSAGE_TOO_LARGE"), ("closed", 1, "READONLY")],
)
def test_ack_on_nats(server, subject, size, reason):
    assert publish_by_nats(server.nats_url, subject, bytes(size)).reasonCode == reason


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"stream": "larger-than-max"}, "STREAM_NOT_FOUND"),
        ({"stream": "larger-orders", "partition": 1}, "PARTITION_NOT_FOUND"),
        ({"stream": "counted", "stopPosition": "STOP_LATEST"}, "STOP_REACHED"),
        ({"stream": "closed"}, "END_OF_READONLY"),
        (
            {
                "stream": "counted",
                "startPosition": "OFFSET",
                "startOffset": 0,
                "stopPosition": "STOP_OFFSET",
                "stopOffset": -5,
            },
            "EMPTY_RANGE",
        ),
    ],
)
def test_end_of_a_subscription(server, fields, reason):
    with pytest.raises(grpc.RpcError) as raised:
        list(server.api().Subscribe(api_pb2.SubscribeRequest(**fields), timeout=TIMEOUT))
    assert ("liftbridge-reason", reason) in raised.value.trailing_metadata()

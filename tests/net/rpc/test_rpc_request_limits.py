"""The limits on the lists and strings of a request, at their boundaries."""

import pytest
from google.protobuf.message import DecodeError

from liftbridge.net.rpc import RpcFailedError, StatusCode, decode_request
from liftbridge.net.rpc.request_limits import MAX_ENTRIES, MAX_NESTED_ENTRIES, MAX_STRING_BYTES
from liftbridge.proto import api_pb2 as api
from liftbridge.proto import cluster_pb2 as cluster
from liftbridge.proto import queue_pb2 as queue


def decoded(request):
    return decode_request(type(request), request.SerializeToString())


def moves_with_replicas(count):
    moves = [{"replicas": ["a"] * (count // 2)}, {"replicas": ["a"] * (count - count // 2)}]
    return cluster.ReassignPartitionsRequest(moves=moves)


@pytest.mark.parametrize(
    ("field", "limit", "build"),
    [
        ("streams", MAX_ENTRIES, lambda n: api.FetchMetadataRequest(streams=["s"] * n)),
        ("partitions", MAX_ENTRIES, lambda n: api.PauseStreamRequest(partitions=range(n))),
        ("open.keys", MAX_ENTRIES, lambda n: api.ConsumeRequest(open={"keys": [b""] * n})),
        ("moves.replicas", MAX_NESTED_ENTRIES, moves_with_replicas),
        ("name", MAX_STRING_BYTES, lambda n: api.DeleteStreamRequest(name="ü" * (n // 2) + "x" * (n % 2))),
        ("pause.stream", MAX_STRING_BYTES, lambda n: api.ConsumeRequest(pause=[{}, {"stream": "s" * n}])),
    ],
)
def test_request_is_refused_only_beyond_a_limit(field, limit, build):
    request = build(limit)
    assert decoded(request) == request
    with pytest.raises(RpcFailedError) as caught:
        decoded(build(limit + 1))
    assert caught.value.status.status_code is StatusCode.INVALID_ARGUMENT
    assert f"Request.{field} has {limit + 1:,} " in caught.value.status.status_message


def test_payloads_and_descriptions_of_failures_have_no_limit_of_their_own():
    text = "x" * (1 << 20)
    for request in (
        api.PublishRequest(value=text.encode(), headers={"name": text.encode()}),
        api.LeaveConsumerGroupRequest(cause=text),
        queue.WorkRequest(retry=[{"reason": text}]),
    ):
        assert decoded(request) == request


def test_large_request_that_is_malformed_cannot_be_decoded():
    with pytest.raises(DecodeError):
        decode_request(api.ConsumeRequest, b"\xff" * (MAX_STRING_BYTES + 1))

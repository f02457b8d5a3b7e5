"""A condition that a stream cannot check is refused, however it arrives."""

import grpc
import pytest
from calls import TIMEOUT, create, fresh, nullable, publish, publish_by_nats, read, read_all
from harness import Server

from liftbridge.proto import api_pb2

ON = nullable(True)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("conditions")) as running:
        yield running


@pytest.fixture(scope="module")
def api(server):
    return server.api()


def test_expected_offset_of_a_request_needs_concurrency_control(api):
    stream = create(api)
    assert [publish(api, stream, expectedOffset=none).offset for none in (0, -1, 0)] == [0, 1, 2]
    for policy in (api_pb2.ALL, api_pb2.NONE):
        with pytest.raises(grpc.RpcError, match="--optimistic-concurrency-control"):
            publish(api, stream, expectedOffset=3, ackPolicy=policy)
    batch = api_pb2.PublishBatchRequest(stream=stream, messages=[{"expectedOffset": 0}, {}])
    (response,) = api.PublishBatches(iter([batch]), timeout=TIMEOUT)
    assert response.offsets == [-1, 3]
    assert "does not check offsets" in response.refusals[0].error.message


@pytest.mark.parametrize(
    ("condition", "text"), [({"offset": 5}, "does not check offsets"), ({"after": -1}, "is not keyed")]
)
def test_condition_of_an_envelope_is_refused(server, api, condition, text):
    stream = create(api)
    assert text in publish_by_nats(server.nats_url, stream, b"no", key=b"k", **condition).reason
    assert read_all(api, stream) == []


def test_stream_that_shares_the_subject_leaves_the_condition_to_the_other(api):
    subject = fresh()
    checking = create(api, subject=subject, optimisticConcurrencyControl=ON)
    recording = create(api, subject=subject)
    assert [publish(api, checking, expectedOffset=offset).offset for offset in (0, 1)] == [0, 1]
    assert [copy.offset for copy in read(api, recording, 2)] == [0, 1]
    assert publish(api, recording).offset == 2


def test_conditions_of_jetstream_are_refused_through_grpc(api):
    stream = create(api, keyed=ON)
    headers = {"Nats-Expected-Last-Sequence": b"7"}
    with pytest.raises(grpc.RpcError, match="Nats-Expected-"):
        publish(api, stream, headers=headers)
    append = api_pb2.AppendRequest(stream=stream, key=b"k", events=[{"headers": headers}, {}])
    with pytest.raises(grpc.RpcError, match="Nats-Expected-"):
        api.Append(append, timeout=TIMEOUT)
    assert read_all(api, stream) == []

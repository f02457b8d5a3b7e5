"""Expected offsets on streams with and without optimistic concurrency control."""

import pytest
from calls import fresh

import liftbridge.client as lc
from liftbridge.client import sync
from liftbridge.client._publish.single import refusal_of
from liftbridge.proto import api_pb2

SETTING = "optimistic_concurrency_control"


@pytest.fixture(scope="module")
def server(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("server")) as running:
        yield running


@pytest.fixture
def client(server):
    with sync.connect(server.address) as connected:
        yield connected


def publish_alone(client, name, offset):
    return client.publish(name, b"", expected_offset=offset)


def publish_in_flight(client, name, offset):
    with client.publisher(name) as publisher:
        return publisher.send(b"", expected_offset=offset).result()


@pytest.mark.parametrize("publish", [publish_alone, publish_in_flight])
def test_expected_offset_is_refused_unless_the_stream_checks_it(server, client, publish):
    client.create_stream(name := fresh())
    for offset in (0, 1):
        with pytest.raises(lc.InvalidArgumentError, match="--optimistic-concurrency-control"):
            publish(client, name, offset)
    assert publish(client, name, -1).offset == 0
    with sync.connect(server.address) as other:  # so that the metadata of `client` becomes outdated
        other.cluster.edit_stream(name, optimistic_concurrency_control=True)
        assert publish(client, name, 1).offset == 1
        other.cluster.edit_stream(name, optimistic_concurrency_control=False)
    for offset in (7, 0):
        with pytest.raises(lc.RpcError, match="does not check offsets"):
            publish(client, name, offset)
    assert client.partition(name).newest_offset == 1


def test_messages_to_a_subject_have_no_condition(client):
    client.create_stream(name := fresh(), f"{name}.*", optimistic_concurrency_control=True)
    assert [client.publish_to_subject(f"{name}.{each}", b"").offset for each in "ab"] == [0, 1]


def test_refusal_of_an_older_server_names_the_setting():
    error = refusal_of(api_pb2.Ack(stream="s", ackError=api_pb2.Ack.INCORRECT_OFFSET))
    assert isinstance(error, lc.IncorrectOffsetError)
    assert SETTING in str(error)
    assert "somebody else" not in str(error)

"""The hooks of `Options`, and messages without a key. tests/system/sdk has the cases of all libraries."""

import pytest
from calls import fresh
from harness import Server

from liftbridge.client import sync


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("hooks")) as running:
        yield running


def test_each_kind_of_publish_is_reported_and_a_failing_hook_changes_nothing(server, caplog):
    def on_published(stream, messages, size, seconds, error):
        reported.append((stream, messages, size > 100, seconds >= 0, type(error)))
        raise RuntimeError("a broken hook")

    name, reported, value = fresh(), [], bytes(100)
    with sync.connect(server.address, options=sync.Options(on_published=on_published)) as client:
        client.create_stream(name, keyed=True)
        assert client.append(name, b"k", [value, value]).offset == 1
        with pytest.raises(sync.ConflictError):
            client.append(name, b"k", [value], after=None)
        client.publish(name, value)
        with client.publisher(name) as publisher:
            assert publisher.send(value).result().offset == 3
            client.set_readonly(name)
            with pytest.raises(sync.PartitionReadonlyError):
                publisher.send(value).result()
    stored = type(None)
    results = (2, stored), (1, sync.ConflictError), (1, stored), (1, stored), (1, sync.PartitionReadonlyError)
    assert reported == [(name, count, True, True, kind) for count, kind in results]
    assert caplog.text.count("RuntimeError: a broken hook") == 5


def test_key_may_be_none(plain):
    plain.create_stream(name := fresh(), partitions=2)
    plain.publish(name, b"v", key=None)
    plain.publish_to_subject(name, b"v", key=None)
    with plain.publisher(name) as publisher:
        publisher.send(b"v", key=None)
        publisher.send_batch([sync.Outgoing(b"v", None)])
    with plain.subscribe(name, 0, start="earliest", stop="latest") as messages:
        assert [each.key for each in messages] == [b""] * 4


def test_arguments_that_can_never_work_are_refused(server, plain):
    async def hook(what, error):
        pass

    with pytest.raises(TypeError, match="plain function"):
        sync.Options(on_retry=hook)
    with pytest.raises(ValueError, match="name of a stream"), plain.publisher(""):
        pass
    with pytest.raises(TypeError, match="tls_context"):
        sync.connect(server.address, tls=True)
    with pytest.raises(TypeError, match="not bytes"):
        sync.connect(server.address, token=b"secret")

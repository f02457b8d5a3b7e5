"""`Client.history` returns any part of a key's messages, and tells whether their beginning was removed."""

import random
from itertools import product

import pytest
from calls import fresh, until

from liftbridge.client import Outgoing, sync


@pytest.fixture(scope="module")
def client(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("server")) as server, sync.connect(server.address) as connected:
        yield connected


def test_start_limit_and_order(client):
    """Compare parts of a dense history of several pages, and of a sparse one, with slices of a list."""
    client.create_stream(name := fresh(), keyed=True, segment_max_bytes=1 << 20)
    keys = random.Random(1).choices([b"dense", b"other"], k=1200)
    keys[3] = keys[700] = keys[1190] = b"sparse"
    with client.publisher(name) as publisher:
        publisher.send_batch(Outgoing(b"." * 4000, key) for key in keys)
    for key, start, limit in product([b"dense", b"sparse"], [None, 0, 700, 701, 5000], [None, 1, 400]):
        offsets = [offset for offset, each in enumerate(keys) if each == key]
        found = client.history(name, key, start=start, limit=limit)
        assert [each.offset for each in found] == [each for each in offsets if each >= (start or 0)][:limit]
        assert found.truncated is False
        found = client.history(name, key, start=start, limit=limit, reverse=True)
        older = [each for each in reversed(offsets) if start is None or each <= start]
        assert [each.offset for each in found] == older[:limit]
        assert not found.truncated


@pytest.mark.parametrize("removal", ["purge", "erasure", "expiry", "retention", "compaction"])
def test_a_removed_beginning_shows(client, removal):
    settings = {"retention": {"retention_max_messages": 2}, "compaction": {"compact_enabled": True}}
    client.create_stream(name := fresh(), keyed=True, segment_max_bytes=1)
    client.append(name, b"k", [b"0"], headers={"Nats-TTL": b"1ms"} if removal == "expiry" else {})
    client.append(name, b"k", [b"1"])
    client.append(name, b"other", [b"2"])
    if removal == "purge":
        client.cluster.purge_stream(name, before_offset=1)
    elif removal == "erasure":
        client.cluster.delete_message(name, [0])
    elif removal in settings:
        client.cluster.edit_stream(name, **settings[removal])
    until(lambda: len(client.history(name, b"k")) == 1)
    for limit, reverse in product([None, 1], [False, True]):
        assert client.history(name, b"k", limit=limit, reverse=reverse).truncated
    assert client.history(name, b"k", start=1).truncated is False


def test_a_key_that_has_lost_everything_is_not_called_whole(client):
    client.create_stream(name := fresh(), keyed=True)
    assert client.history(name, b"k").truncated is False
    client.append(name, b"k", [b"placed"])
    client.cluster.purge_stream(name, everything=True)
    assert client.history(name, b"k").truncated is None
    client.append(name, b"k", [b"paid"])
    assert client.history(name, b"k").truncated is None


@pytest.mark.parametrize("wrong", [{"start": -1}, {"start": "earliest"}, {"start": 1 << 63}, {"limit": 0}])
def test_invalid_arguments(client, wrong):
    with pytest.raises(ValueError, match="must be None or an integer"):
        client.history("any", b"k", **wrong)

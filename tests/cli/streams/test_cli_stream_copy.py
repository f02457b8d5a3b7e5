"""`liftbridge stream copy` makes a whole copy or none."""

import pytest
from calls import fresh, until
from cli_support import CONFIG, NOBODY, advised, cli

from liftbridge.client import Event, Outgoing, sync
from liftbridge.proto import api_pb2

pytestmark = pytest.mark.quick


@pytest.fixture(scope="module")
def client(shared):
    with sync.connect(shared.address) as connected:
        yield connected


@pytest.fixture(scope="module")
def other(tmp_path_factory, deployment):
    """Another cluster, which takes small requests only."""
    with deployment(
        tmp_path_factory.mktemp("other"), {**CONFIG, "limits.request.max.bytes": 200_000}
    ) as running:
        yield running


@pytest.fixture
def orders(client):
    """Two partitions that begin at offset 2, and a cursor."""
    client.create_stream(name := fresh(), fresh(), partitions=2, compression="zstd")
    with client.publisher(name) as publisher:
        publisher.send_batch(Outgoing(b"%d" % each, b"k", {"h": b"1"}, each % 2) for each in range(10))
    client.cluster.purge_stream(name, before_offset=2)
    client.set_cursor("billing", name, 1, 3)
    return name


def counts(server, name):
    """The count of messages, whether it is exact, and the count of offsets, on which all commands agree."""
    (partition,) = cli(server, "stream", "info", name, "--json").documents[0]["partitions"]
    listed = cli(server, "stream", "list", "--json").documents
    top = cli(server, "top", "--count", "1", "--interval", "0.01", "--json").documents
    documents = [partition, *(each for each in (*listed, *top) if each["stream"] == name)]
    (agreed,) = {(each["messages"], each["messages_exact"], each["offsets"]) for each in documents}
    return agreed


def test_messages_are_counted_without_the_gaps_between_them(shared, client):
    client.create_stream(name := fresh())
    with client.publisher(name) as publisher:
        publisher.send_batch(Outgoing(b"%d" % each) for each in range(20))
    cli(shared, "stream", "delete-message", name, *map(str, range(1, 19, 2)), "--yes")
    assert counts(shared, name) == (11, True, 20)
    cli(shared, "stream", "copy", name, copy := fresh())
    assert counts(shared, copy) == (11, True, 20)
    client.pause_stream(copy)
    # The pause reopens the log, whose count is exact again once its files are checked for erased messages.
    until(lambda: client.cluster.streams([copy])[copy].partitions[0].messages_exact)
    assert counts(shared, copy) == (11, True, 20)
    client.cluster.purge_stream(name, before_offset=4)
    count, is_exact, offsets = counts(shared, name)
    assert (count, is_exact, offsets) in {(9, True, 16), (11, False, 16)}  # exact once the file is shortened


def messages(client, name):
    with client.subscribe(name, all_partitions=True, start="earliest", stop="latest") as found:
        return sorted(
            (each._replace(stream="") for each in found), key=lambda each: (each.partition, each.offset)
        )


@pytest.mark.one_address
def test_copy_has_messages_settings_and_positions(shared, client, orders):
    copy = fresh()
    (result,) = cli(shared, "stream", "copy", orders, copy, "--json").documents
    assert result == {"stream": orders, "copy": copy, "messages": 6}
    assert messages(client, copy) == messages(client, orders)
    assert client.fetch_cursor("billing", copy, 1) == 3
    assert client.cluster.streams([copy])[copy].settings.compression == "zstd"
    assert client.publish(copy, b"only in the copy").offset == 5
    assert len(messages(client, orders)) == 6


@pytest.mark.parametrize("partitions", [1, 5])
def test_copy_to_other_partitions_keeps_histories_and_appends(shared, client, other, partitions):
    def history(client, key):
        return [(each.value, each.timestamp, each.continued) for each in client.history(name, key)]

    client.create_stream(name := fresh(), partitions=3, keyed=True)
    keys = [b"key %d" % number for number in range(20)]
    for number, key in enumerate(keys * 3):
        client.append(name, key, [b"%d" % number, b"." * 80_000, b"end"])
    client.publish(name, b"no key", partition=2)
    client.append(name, b"cut", [b"stays", Event(b"expires", {"Nats-TTL": b"1ms"})])
    until(lambda: len(client.history(name, b"cut")) == 1)
    cli(shared, "stream", "copy", name, name, "--partitions", str(partitions), "--to-server", other.address)
    with sync.connect(other.address) as there:
        assert all(history(there, key) == history(client, key) for key in keys)
        assert [each.continued for each in there.history(name, b"cut")] == [False]
        copied = messages(there, name)
        assert len(copied) == 182
        assert copied == sorted(copied, key=lambda each: (each.partition, each.timestamp))
        assert {each.subject.removesuffix(f".{each.partition}") for each in copied} == {name}
        there.append(name, keys[0], [b"next"], after=there.latest(name, key=keys[0]).offset)


def test_the_advised_copy_moves_misplaced_keys_and_says_what_it_omits(shared, client, orders):
    advice = advised(cli(shared, "stream", "edit", orders, "--keyed", status=1).err, "stream copy")
    assert "cursors, groups" in cli(shared, *advice).err
    assert sorted(int(each.value) for each in client.history("NEW", b"k")) == list(range(4, 10))
    assert client.history("NEW", b"k").truncated is None, "the original was purged"
    assert client.fetch_cursor("billing", "NEW", 1) == -1


@pytest.mark.one_address
def test_copy_in_another_cluster(shared, client, other, orders, tmp_path):
    cli(None, "context", "save", "staging", "--server", other.address, home=tmp_path)
    cli(
        shared,
        "stream",
        "copy",
        orders,
        orders,
        "--to-context",
        "staging",
        "--without-positions",
        home=tmp_path,
    )
    with sync.connect(other.address) as there:
        assert messages(there, orders) == messages(client, orders)
        assert there.stream(orders).subject == client.stream(orders).subject
        assert there.fetch_cursor("billing", orders, 1) == -1


def test_other_cluster_gets_no_settings_of_the_source(shared, other, orders):
    """With this variable, a connection without the flag would fail."""
    command = "stream", "copy", orders, orders, "--no-tls", "--to-server", other.address
    assert "6 messages" in cli(shared, *command, LIFTBRIDGE_CLIENT_TLS="true").out


def test_copy_that_fails_is_deleted(shared, client, other, orders):
    client.publish(orders, bytes(300_000), partition=1)
    done = cli(shared, "stream", "copy", orders, orders, "--to-server", other.address, status=1)
    assert f"the copy has failed; stream {orders} has been deleted" in done.err
    with sync.connect(other.address) as there:
        assert orders not in there.metadata().streams


def test_mistakes_are_explained(shared, client, orders):
    assert "there is a stream" in cli(shared, "stream", "copy", orders, orders, status=4).err
    assert "no stream" in cli(shared, "stream", "copy", fresh(), fresh(), status=3).err
    assert "belongs to the servers" in cli(shared, "stream", "copy", "__cursors", fresh(), status=2).err
    assert NOBODY in cli(shared, "stream", "copy", orders, "a", "--to-server", NOBODY, status=5).err


def test_unfinished_stream_is_not_replaced_by_its_own_copy(shared, client):
    definition = api_pb2.CreateStreamRequest(name=(name := fresh()), subject=name)
    client.cluster.begin_restore(definition.SerializeToString(), restore_id=bytes(range(16)))
    cli(shared, "stream", "copy", name, name, "--to-server", shared.address, status=4)
    assert name in client.metadata().streams
    client.delete_stream(name)

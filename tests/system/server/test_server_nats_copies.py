"""Copies on NATS under load, and streams that send none."""

from datetime import timedelta

import grpc
import pytest
from calls import TIMEOUT, NatsClient, create, fresh, nullable, publish, read, read_all, refused
from chaos.proxy import Proxies
from harness import Nats, Server, run_command
from mirroring import write_sources

from liftbridge.client import sync
from liftbridge.proto import api_pb2


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("copies")) as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture
def nats(server):
    with NatsClient(server.nats_url) as client:
        yield client


class Load:
    """Publishes numbered messages to a new stream, and collects the numbers that a NATS subscriber gets."""

    def __init__(self, server, nats, **settings):
        self.server, self.api = server, server.api()
        self.stream = create(self.api, **settings)
        self.arrived = nats.subscribe(self.stream)
        self.count, self.seen = 0, []

    def publish(self, batches):
        def requests():
            for _ in range(batches):
                values = [b"%06d" % number + bytes(20_000) for number in range(self.count, self.count + 10)]
                self.count += 10
                yield api_pb2.PublishBatchRequest(stream=self.stream, messages=[{"value": v} for v in values])

        first = self.count
        responses = list(self.api.PublishBatches(requests(), timeout=TIMEOUT))
        assert [offset for each in responses for offset in each.offsets] == list(range(first, self.count))

    def receive(self):
        while self.seen[-1:] != [self.count - 1]:
            message = api_pb2.Message.FromString(self.arrived.get(timeout=TIMEOUT).data[8:])
            self.seen.append(int(message.value[:6]))


def test_stream_behind_a_mapping_gets_all_copies_at_any_rate(tmp_path):
    with (
        Server(tmp_path, nats="mappings { orders: shop.orders }") as server,
        NatsClient(server.nats_url) as nats,
    ):
        load = Load(server, nats, name="orders")
        audit = create(load.api, subject="shop.>")
        load.publish(100)
        assert [int(each.value[:6]) for each in read(load.api, audit, load.count)] == list(range(load.count))


def test_copies_under_load_keep_their_order(server, nats):
    load = Load(server, nats)
    load.publish(100)
    load.receive()
    assert load.seen == list(range(load.count))
    assert [int(each.value[:6]) for each in read_all(load.api, load.stream)] == load.seen


def test_subscribers_get_every_copy_although_the_connections_break_under_load(tmp_path):
    with Nats(tmp_path / "nats") as shared, Proxies(dict) as proxies, NatsClient(shared.url) as nats:
        port = proxies.listen("nats", lambda: ("127.0.0.1", shared.port), "server")
        config = {"nats.servers": [f"nats://127.0.0.1:{port}"]}
        with Server(tmp_path / "server", config, embedded=False) as server:
            load = Load(server, nats)
            load.publish(60)
            proxies.reset("server", "nats")
            load.receive()
            assert list(dict.fromkeys(load.seen)) == list(range(load.count))
            assert len(read_all(load.api, load.stream)) == load.count


@pytest.mark.parametrize("plain", [False, True])
def test_stream_without_copies_sends_subscribers_nothing_and_still_records(server, nats, plain):
    load = Load(server, nats, natsCopies=nullable(False), natsPlain=nullable(plain))
    load.publish(5)
    nats.publish(load.stream, b"from NATS")
    assert load.arrived.get(timeout=TIMEOUT).data == b"from NATS"
    stored = read(load.api, load.stream, 51)
    assert (stored[-1].value, {each.subject for each in stored}) == (b"from NATS", {load.stream})


def test_append_is_copied_as_one_envelope_that_another_stream_stores_as_an_append(server, nats):
    api, subject = server.api(), fresh()
    first, second = (create(api, subject=subject, keyed=nullable(True)) for _ in range(2))
    arrived = nats.subscribe(subject)
    # The first value ends like the field that marks a record as continued.
    events = [
        api_pb2.Event(value=b"\x90\x46\x01"),
        api_pb2.Event(headers={"h": b"v"}),
        api_pb2.Event(value=b"3"),
    ]
    for appended in events, events[:1]:
        api.Append(api_pb2.AppendRequest(stream=first, key=b"k", events=appended), timeout=TIMEOUT)
    append, single = (api_pb2.Message.FromString(arrived.get(timeout=TIMEOUT).data[8:]) for _ in range(2))
    assert (append.stream, append.key, append.value, list(append.events)) == (first, b"k", b"", events)
    assert (single.key, single.value, list(single.events)) == (b"k", events[0].value, [])
    original, recorded = (
        [(each.key, each.value, each.headers.get("h"), each.continued) for each in read(api, stream, 4)]
        for stream in (first, second)
    )
    assert recorded == original


def test_restored_and_mirrored_messages_are_not_copied(server, tmp_path):
    stream, file = create(server.api()), str(tmp_path / "backup")
    publish(server.api(), stream, b"old")
    assert run_command("backup", stream, "-o", file, "--server", server.address).status == 0
    config = write_sources(tmp_path / "sources.yaml", eu={"servers": [server.address]})
    with (
        Server(tmp_path / "target", config) as target,
        sync.connect(target.address) as client,
        NatsClient(target.nats_url) as nats,
    ):
        arrived = {name: nats.subscribe(name) for name in (stream, "restored")}
        options = "--as", "restored", "--subject", "restored", "--server", target.address
        assert run_command("restore", file, *options).status == 0
        client.cluster.create_mirror(stream, "eu")
        client.cluster.promote(stream, catch_up=timedelta(minutes=1))
        for name, copies in arrived.items():
            assert publish(target.api(), name, b"new").offset == 1
            assert api_pb2.Message.FromString(copies.get(timeout=TIMEOUT).data[8:]).value == b"new"


def test_copies_can_be_turned_off_and_on(server, nats):
    api = server.api()
    arrived = nats.subscribe(stream := create(api))
    edits = ["--no-nats-copies", "--nats-copies", "--no-nats-copies", "--reset=nats-copies"]
    for edit in edits:
        done = run_command("stream", "edit", stream, edit, "--server", server.address)
        assert done.status == 0, done
        publish(api, stream, edit.encode())
        if edit != "--no-nats-copies":  # the next edit would drop a copy that is still owed
            assert api_pb2.Message.FromString(arrived.get(timeout=TIMEOUT).data[8:]).value == edit.encode()
    assert [each.value.decode() for each in read_all(api, stream)] == edits


@pytest.mark.parametrize("copies", [(True, False), (False, True)])
def test_second_stream_on_the_subject_causes_a_warning(server, copies):
    api, subject = server.api(), fresh()
    first, second = (
        api.CreateStream(
            api_pb2.CreateStreamRequest(name=fresh(), subject=subject, natsCopies=nullable(each))
        )
        for each in copies
    )
    assert not first.warnings
    assert "--nats-copies" in second.warnings[0]


def test_load_balance_group_needs_its_copies(server):
    with refused(grpc.StatusCode.INVALID_ARGUMENT, "load-balance group"):
        create(server.api(), group="workers", natsCopies=nullable(False))


def test_backups_and_mirrors_keep_the_setting(server, tmp_path):
    def restore(name):
        return run_command("restore", file, "--as", name, "--subject", name, "--server", target.address)

    stream, file = create(server.api(), natsCopies=nullable(False)), str(tmp_path / "backup")
    publish(server.api(), stream, b"first")
    assert run_command("backup", stream, "-o", file, "--server", server.address).status == 0
    config = write_sources(tmp_path / "sources.yaml", eu={"servers": [server.address]})
    with Server(tmp_path / "target", config) as target, sync.connect(target.address) as client:
        assert restore("restored").status == 0
        client.cluster.create_mirror(stream, "eu")
        client.cluster.promote(stream, catch_up=timedelta(minutes=1))
        with NatsClient(target.nats_url) as nats:
            for name in stream, "restored":
                arrived = nats.subscribe(name)
                publish(target.api(), name, b"second")
                nats.publish(name, b"third")
                assert arrived.get(timeout=TIMEOUT).data == b"third"
                assert [each.value for each in read(target.api(), name, 3)] == [b"first", b"second", b"third"]

"""Mirrors between two single servers: what they copy, what they refuse, and their promotion."""

from __future__ import annotations

import codecs
import urllib.request
from typing import NamedTuple

import grpc
import pytest
import released
from calls import (
    TIMEOUT,
    NatsClient,
    create,
    fresh,
    nullable,
    publish,
    publish_many,
    refused,
    subscribe,
    take,
    until,
)
from harness import Server
from mirroring import column, content, delete_streams, wait_copied, write_sources
from operating import Operator
from ports import free_port
from secured import Files
from servers import described

from liftbridge.client import sync as lc
from liftbridge.proto import api_pb2, cluster_pb2

PRECONDITION = grpc.StatusCode.FAILED_PRECONDITION


class Pair(NamedTuple):
    source: Server
    target: Server

    def mirror(self, name, **fields):
        return Operator(self.target).CreateMirror(stream=name, source="eu", **fields)

    def promote(self, name, **fields):
        found = Operator(self.target).PromoteMirror(stream=name, **fields).partitions
        return [each.last_offset for each in found]

    def pause(self, name):
        self.target.api().PauseStream(api_pb2.PauseStreamRequest(name=name), timeout=TIMEOUT)

    def resume(self, name):
        subscribe(self.target.api(), name, resume=True).cancel()

    def metrics(self):
        url = f"http://{self.target.config['http.listen']}/metrics"
        with urllib.request.urlopen(url, timeout=TIMEOUT) as response:
            return response.read().decode()


def target_of(source, directory, **entry):
    config = write_sources(directory / "sources.yaml", eu={"servers": [source.address], **entry})
    return Server(directory / "target", {**config, "http.listen": f"127.0.0.1:{free_port()}"})


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    directory = tmp_path_factory.mktemp("mirrors")
    with Server(directory / "source") as source, target_of(source, directory) as target:
        yield Pair(source, target)


@pytest.fixture
def pair(shared):
    yield shared
    delete_streams(shared.target)
    delete_streams(shared.source)


def test_mirror_has_the_same_messages_and_its_subscribers_wait_for_more(pair):
    there, here = pair.source.api(), pair.target.api()
    name = create(there, partitions=2, retentionMaxMessages=nullable(5000))
    publish(there, name, b"a", key=b"k", headers={"colour": b"red"})
    publish(there, name, b"x" * 900_000, partition=1)
    created = Operator(pair.target).CreateMirror(stream=name, source=pair.source.address)
    assert (created.source, created.partitions, created.subject) == ("eu", 2, name)
    call = subscribe(here, name, startPosition=api_pb2.EARLIEST)
    assert next(call).value == b"a"
    publish_many(there, name, [b"%d" % number for number in range(300)])
    assert take(call, 300)[-1].value == b"299"
    wait_copied(pair.target, name, 301, 1)
    for partition in (0, 1):
        assert content(here, name, partition) == content(there, name, partition)
    until(lambda: column(pair.target, name, "mirror_lag") == {0: 0, 1: 0})
    assert f'liftbridge_mirror_lag{{stream="{name}",partition="1"}} 0' in pair.metrics()
    (description,) = Operator(pair.target).DescribeStreams(streams=[name]).streams
    assert description.settings.retention_max_messages == 5000


def test_mirror_takes_no_other_messages_until_it_is_promoted(pair):
    there, here, operator = pair.source.api(), pair.target.api(), Operator(pair.target)
    name = create(there)
    publish_many(there, name, [b"a", b"b"])
    pair.mirror(name)
    with refused(PRECONDITION, "liftbridge mirror promote"):
        publish(here, name, b"no")
    with refused(PRECONDITION, "cannot be made writable"):
        here.SetStreamReadonly(api_pb2.SetStreamReadonlyRequest(name=name), timeout=TIMEOUT)
    with refused(PRECONDITION, "from its source"):
        operator.AddPartitions(stream=name, partitions=2)
    with refused(PRECONDITION, "nothing can be restored"):
        operator.RestoreMessages(stream=name, next_offset=9)
    with refused(grpc.StatusCode.ALREADY_EXISTS):
        definition = api_pb2.CreateStreamRequest(name=name, subject=name).SerializeToString()
        operator.BeginRestore(definition=definition, restore_id=bytes(16))
    with NatsClient(pair.target.nats_url) as nats:
        with pytest.raises(Exception, match="no responders"):
            nats.call(nats.connection.request(name, b"no", timeout=TIMEOUT))
        assert pair.promote(name, catch_up_ms=30_000) == [1]
        publish(there, name, b"too late")
        nats.publish(name, b"c")
        wait_copied(pair.target, name, 3)
    assert publish(here, name, b"d").offset == 3
    assert [each[3] for each in content(here, name)] == [b"a", b"b", b"c", b"d"]
    assert pair.promote(name) == [1]
    with refused(PRECONDITION, "is not a mirror"):
        pair.promote(create(here))


def test_creation_says_why_it_fails(pair):
    operator, name = Operator(pair.target), create(pair.source.api())
    with refused(grpc.StatusCode.NOT_FOUND, "source eu has no stream 'nothing'"):
        pair.mirror("nothing")
    with refused(PRECONDITION, "mirrors.sources.file"):  # a server that the file does not have
        operator.CreateMirror(stream=name, source=pair.target.address)
    with refused(grpc.StatusCode.INVALID_ARGUMENT):
        pair.mirror(name, source_stream="__cursors")
    copy = fresh()
    assert pair.mirror(copy, source_stream=name).subject == copy
    with refused(grpc.StatusCode.ALREADY_EXISTS):
        pair.mirror(copy, source_stream=name)


def test_mirror_gets_the_new_partitions_of_its_source(pair):
    there = pair.source.api()
    name = create(there)
    pair.mirror(name)
    Operator(pair.source).AddPartitions(stream=name, partitions=3)
    publish(there, name, b"new", partition=2)
    wait_copied(pair.target, name, 0, 0, 1)
    assert described(pair.target.api(), name, 2).readonly
    assert pair.promote(name) == [-1, -1, 0]


def test_mirror_continues_behind_what_either_side_has_removed(pair):
    there, here = pair.source.api(), pair.target.api()
    name = create(there)
    publish_many(there, name, [b"old"] * 10)
    Operator(pair.source).PurgeStream(stream=name, before_offset=5)
    pair.mirror(name)
    wait_copied(pair.target, name, 10)
    assert column(pair.target, name, "first") == {0: 5}
    pair.pause(name)
    publish_many(there, name, [b"never copied"] * 10)
    Operator(pair.source).PurgeStream(stream=name, everything=True)
    pair.resume(name)
    wait_copied(pair.target, name, 20)
    pair.target.wait_log(f"mirror {name}/0 lacks offsets 10 to 19")
    assert "liftbridge_mirror_missed_total 10" in pair.metrics()
    publish(there, name, b"new")
    wait_copied(pair.target, name, 21)
    assert [each[0] for each in content(here, name)] == [5, 6, 7, 8, 9, 20]
    Operator(pair.target).PurgeStream(stream=name, everything=True)
    pair.pause(name)
    publish(there, name, b"newer")
    pair.resume(name)
    wait_copied(pair.target, name, 22)
    assert [each[0] for each in content(here, name)] == [21]


def test_mirror_of_a_compacted_stream_whose_last_message_has_expired(pair):
    there, here = pair.source.api(), pair.target.api()
    name = create(
        there, compactEnabled=nullable(True), segmentMaxBytes=nullable(1), cleanerInterval=nullable(100)
    )
    for number in range(12):
        publish(there, name, b"%d" % number, key=b"%d" % (number % 2))
    publish(there, name, b"brief", headers={"Nats-TTL": b"1s"})
    until(lambda: (found := content(there, name)) and len(found) < 8 and found[-1][0] == 11)
    pair.mirror(name, settings=cluster_pb2.StreamSettings(compact_enabled=False))
    wait_copied(pair.target, name, 13)
    assert content(here, name)[-2:] == content(there, name)[-2:]
    assert pair.promote(name) == [12]


def test_message_that_either_side_has_erased_is_not_copied_again(pair):
    there, here = pair.source.api(), pair.target.api()
    name = create(there)
    publish_many(there, name, [b"a", b"never copied", b"erased there", b"erased here"])
    Operator(pair.source).DeleteMessages(stream=name, offsets=[1])
    pair.mirror(name)
    wait_copied(pair.target, name, 4)
    Operator(pair.source).DeleteMessages(stream=name, offsets=[2])
    Operator(pair.target).DeleteMessages(stream=name, offsets=[3])
    pair.pause(name)
    publish(there, name, b"b")
    pair.resume(name)
    wait_copied(pair.target, name, 5)
    until(lambda: [each[3] for each in content(here, name)] == [b"a", b"b"])


def test_mirror_logs_in_with_files_of_the_server_and_needs_its_own_right(tmp_path):
    theirs, ours = Files(tmp_path / "theirs"), Files(tmp_path / "ours")
    needs = ("*, FetchMetadata", "*, ExportStream", "orders, Subscribe")
    rules = [f"p, admin, orders, {action}" for action in ("CreateStream", "RecordSubject", "Publish")]
    theirs.write_policy(*rules, "p, admin, *, FetchMetadata", *(f"p, copier, {each}" for each in needs))
    token = theirs.add_token("copier")
    (tmp_path / "eu.token").write_text("wrong" * 8)
    ours.write_policy(
        *(f"p, {who}, orders, CreateStream" for who in ("ann", "bob")),
        *(f"p, ann, {each}" for each in ("eu, CreateMirror", "orders, Subscribe", "*, FetchMetadata")),
        "p, ann, orders, RecordSubject",
        *(
            f"p, eve, {each}"
            for each in ("eu, CreateMirror", "orders, CreateStream", "orders, PromoteMirror")
        ),
    )
    config = theirs.config(tls_client_auth_enabled=False, tls_client_authz_tokens=str(theirs.tokens))
    admin, tls = theirs.add_token("admin"), lc.tls_context(ca=theirs.directory / "ca.pem")
    with Server(tmp_path / "source", config) as source:
        entry = {"servers": [source.address], "tls.ca": "theirs/ca.pem", "token.file": "eu.token"}
        config = ours.config() | write_sources(tmp_path / "sources.yaml", eu=entry, us=entry)
        with (
            lc.connect(source.address, tls=tls, token=admin) as client,
            Server(tmp_path / "target", config | {"logging.level": "debug"}) as target,
        ):
            client.create_stream("orders")
            client.publish("orders", b"a")
            ann, bob = (Operator(target, credentials=ours.credentials(who)) for who in ("ann", "bob"))
            for operator, name in ((bob, "eu"), (ann, "us")):
                with refused(grpc.StatusCode.PERMISSION_DENIED):
                    operator.CreateMirror(stream="orders", source=name)
            with refused(PRECONDITION, "the login at source eu fails"):
                ann.CreateMirror(stream="orders", source="eu")
            (tmp_path / "eu.token").write_text(f"{token}\r\n")
            eve = Operator(target, credentials=ours.credentials("eve"))
            with refused(grpc.StatusCode.PERMISSION_DENIED, "RecordSubject on resource 'orders'"):
                eve.CreateMirror(stream="orders", source="eu")
            ann.CreateMirror(stream="orders", source="eu")
            with refused(grpc.StatusCode.PERMISSION_DENIED, "RecordSubject on resource 'orders'"):
                eve.PromoteMirror(stream="orders")
            call = subscribe(ours.api(target, "ann"), "orders", startPosition=api_pb2.EARLIEST)
            assert next(call).value == b"a"
            with refused(grpc.StatusCode.PERMISSION_DENIED):
                ann.PromoteMirror(stream="orders")
            target.stop()
    files = [each.read_bytes() for each in target.data_dir.rglob("*") if each.is_file()]
    assert not any(token.encode() in each for each in [*files, target.log.encode()])


def as_from_windows(text):
    return codecs.BOM_UTF8 + text.replace(b"\n", b"\r\n")


def test_mirror_logs_in_with_a_certificate_in_files_from_windows(tmp_path):
    theirs = Files(tmp_path / "theirs")
    needs = ("*, FetchMetadata", "*, ExportStream", "orders, Subscribe")
    needs += tuple(f"orders, {action}" for action in ("CreateStream", "RecordSubject", "Publish"))
    theirs.write_policy(*(f"p, copier, {each}" for each in needs))
    pair = theirs.ca.issue_cert("copier@example.org", common_name="copier")
    pems = {"ca": theirs.ca.cert_pem, "cert": pair.cert_chain_pems[0], "key": pair.private_key_pem}
    for name, pem in pems.items():
        (tmp_path / f"eu {name}.pem").write_bytes(as_from_windows(pem.bytes()))
    with Server(tmp_path / "source", theirs.config()) as source:
        entry = {"servers": [source.address], **{f"tls.{name}": f"eu {name}.pem" for name in pems}}
        config = write_sources(file := tmp_path / "sources.yaml", eu=entry)
        file.write_bytes(as_from_windows(file.read_bytes()))
        there = theirs.api(source, "copier")
        there.CreateStream(api_pb2.CreateStreamRequest(name="orders", subject="orders"), timeout=TIMEOUT)
        publish(there, "orders", b"a")
        with Server(tmp_path / "target", config) as target:
            Operator(target).CreateMirror(stream="orders", source="eu")
            wait_copied(target, "orders", 1)
            assert [each[3] for each in content(target.api(), "orders")] == [b"a"]


@pytest.mark.long
def test_source_may_be_the_released_version(tmp_path):
    old = Server(tmp_path / "source", environment=released.environment())
    with old as source, target_of(source, tmp_path) as target:
        pair, there = Pair(source, target), source.api()
        name = create(there)
        publish_many(there, name, [b"a", b"b", b"c"], headers={"colour": b"red"})
        Operator(source).PurgeStream(stream=name, before_offset=1)
        pair.mirror(name)
        wait_copied(target, name, 3)
        pair.pause(name)
        publish(there, name, b"never copied")
        Operator(source).PurgeStream(stream=name, everything=True)
        pair.resume(name)
        wait_copied(target, name, 4)
        publish(there, name, b"d")
        assert pair.promote(name, catch_up_ms=30_000) == [4]
        assert content(target.api(), name)[-1:] == content(there, name)

"""Headers from a faulty encoder: they cannot be published, and stay readable where 0.6.0 has stored them."""

from __future__ import annotations

import json

import frozen
import grpc
import pytest
from calls import NatsClient, create, publish, read, read_all, refused
from erasure_support import RUN_COMMANDS, command, files_with
from harness import Server, run_python
from malformed_headers import (
    CANONICAL,
    ENTRIES,
    OVERLONG_LENGTH,
    OVERLONG_TAG,
    VALID,
    field,
    key_of,
    publish_entries,
)
from mirroring import wait_copied, write_sources
from queue_calls import Worker
from record_batches import as_messages, read_both_ways
from waiting import TIMEOUT

from liftbridge.client import sync
from liftbridge.proto import api_pb2
from liftbridge.protocol.names import ADDED_HEADERS


def assert_contains(messages, entries=ENTRIES):
    assert [(each.key, each.value) for each in messages] == [(key_of(each), b"v") for each in entries]
    for each in messages:
        assert {name: each.headers[name] for name in each.headers if name not in ADDED_HEADERS} == {"a": b"1"}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """A server whose keyed stream `old` has all entries in one batch, and `valid` the valid ones."""
    with frozen.FrozenServer(tmp_path_factory.mktemp("server"), "0.6.0", "malformed-headers") as running:
        assert files_with(running, OVERLONG_TAG)
        yield running
        assert "Traceback" not in running.log


def test_malformed_header_ends_only_its_call(server):
    api = server.api()
    name = create(api)
    for entry in (OVERLONG_TAG, OVERLONG_LENGTH):
        with refused(grpc.StatusCode.INTERNAL):
            publish_entries(api, name, [entry])
    request = field(3, name.encode()) + field(5, OVERLONG_TAG)
    with refused(grpc.StatusCode.INTERNAL):
        api.channel.unary_unary("/proto.API/Publish")(request, timeout=TIMEOUT)
    publish(api, name, b"good")
    payload = b"\xb9\x0e\x43\xb4\x00\x08\x00\x00" + field(9, OVERLONG_TAG)
    with NatsClient(server.nats_url) as nats:
        nats.publish(name, payload)
    with Worker(api, name) as worker:
        assert [job.value for job in worker.jobs(2)] == [b"good", payload]


def test_stored_messages_are_readable_and_erasable(server, tmp_path):
    api = server.api()
    assert_contains(read(api, "old", len(ENTRIES)))
    _, batches = read_both_ways(api, "old", startPosition=api_pb2.EARLIEST, stopPosition=api_pb2.STOP_LATEST)
    assert_contains(as_messages(batches[1:], "old"))
    with Worker(api, "old") as worker:
        assert_contains(worker.jobs(len(ENTRIES)))
    command(server, "log", "verify", server.data_dir)
    assert_copies(server, tmp_path)
    assert_tables(server, tmp_path)
    with sync.connect(server.address) as client:
        assert_contains(list(client.history("old", b"faulty-encoder")), ENTRIES[1:-1])
        assert client.latest("old", key=b"faulty-encoder", headers={"a": b"1"}).offset == len(ENTRIES) - 2
        assert client.cluster.delete_message("old", 2).complete
    for stream in "old", "valid":
        command(server, "stream", "erase-key", stream, "faulty-encoder", "--yes")
    assert_contains(read_all(api, "old"), [CANONICAL] * 2)
    assert not files_with(server, b"faulty-encoder")


def assert_copies(source, folder):
    """A mirror and a restored backup of the stream `old` have all its messages."""
    command(source, "backup", "old", "-o", folder / "backup")
    config = write_sources(folder / "sources.yaml", eu={"servers": [source.address]})
    with Server(folder / "target", config | {"cursors.stream.partitions": 1}) as target:
        command(target, "restore", folder / "backup")
        command(target, "mirror", "create", "mirror", "--from", "eu", "--stream", "old")
        wait_copied(target, "mirror", len(ENTRIES))
        for name in ("old", "mirror"):
            assert_contains(read_all(target.api(), name))


def assert_tables(server, folder):
    sources = [("--server", server.address), ("--source", "backup"), ("--source", str(server.data_dir))]
    tables = [
        ["table", "old", *source, "--header", "a=1", "--to", f"{number}.csv"]
        for number, source in enumerate(sources)
    ]
    done = run_python("-c", RUN_COMMANDS, json.dumps(tables), folder=folder, seconds=90)
    assert done.status == 0, done.err
    for *_, file in tables:
        assert len((folder / file).read_text().splitlines()) == 1 + len(ENTRIES)


def test_backup_of_the_older_release_is_restored(server):
    command(server, "restore", server.directory / "valid.backup", "--as", "restored", "--subject", "restored")
    assert_contains(read_all(server.api(), "restored"), VALID)

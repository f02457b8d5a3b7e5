"""After each kind of erasure, no place that holds or serves messages has the erased one.

`PLACES` is the list in docs/operations/streams.md. A new way to store or to read messages joins it.
"""

from __future__ import annotations

import time
from contextlib import ExitStack
from itertools import islice, takewhile

import pytest
from backup_support import stored_bytes
from calls import NatsClient, fresh, read_all, subscribe, until
from cli_support import cli
from erasure_support import back_up_here, files_with, secret
from harness import Server
from mirroring import column, write_sources
from queue_support import counted
from servers import NO_FAILOVER
from table_support import read

from liftbridge.client import AckPolicy, Outgoing, Timestamp, sync
from liftbridge.proto import api_pb2
from liftbridge.tables import table

KEY = b"ann"
MANY = 2100
CONFIG = {
    **NO_FAILOVER,
    "cursors.stream.partitions": 1,
    "clustering.leader.rebalance.enabled": False,
    "streams.write.ahead.bytes": "1MiB",
}


@pytest.fixture(scope="module")
def clusters(tmp_path_factory, cluster_deployment):
    directory = tmp_path_factory.mktemp("erasures")
    with cluster_deployment(directory, 3, CONFIG) as servers:
        sources = write_sources(directory / "sources.yaml", eu={"servers": [servers[0].address]})
        config = {**sources, "clustering.namespace": "us", "cursors.stream.partitions": 1}
        with Server(directory / "mirror", config) as mirror:
            yield servers, mirror


class Scene:
    """A stream with a secret in partition 0, which a dead letter, a mirror and a bucket copy."""

    def __init__(self, servers, mirror, stack, **settings):
        self.servers, self.mirror = servers, mirror
        self.client = client = stack.enter_context(sync.connect(servers[0].address))
        self.name = name = fresh()
        self.url = f"s3://bucket/{name}"
        self.secret = secret()
        self.begin = time.time_ns()
        client.create_stream(name, name, partitions=2, replication_factor=3, **settings)
        self.nats = stack.enter_context(NatsClient(servers.nats_url()))
        self.publish(b"before", key=b"bob")
        self.nats.publish(name, b"by NATS")  # so that the followers hold what they hear
        until(lambda: client.partition(name, 0).high_watermark == 1)
        self.offset = self.publish(self.secret, key=KEY)
        with client.queue(name, group="workers") as jobs:
            for job in islice(jobs, 3):
                job.reject("bad") if job.offset == self.offset else job.done()
        counted(client, name, "workers", dead_letters=1)
        self.end = time.time_ns()
        self.back_up()
        with sync.connect(mirror.address) as other:
            other.cluster.create_mirror(name, "eu")
        until(
            lambda: len({path.parent for path in files_with(mirror, self.secret) if path.suffix == ".log"})
            == 2
        )
        assert all(files_with(server, self.secret) for server in servers.all)

    def publish(self, value, key=b"", partition=0):
        return self.client.publish(
            self.name, value, key=key, partition=partition, ack_policy=AckPolicy.ALL
        ).offset

    def back_up(self):
        back_up_here(self.servers[0], self.url, self.name)

    def purge(self):
        self.client.cluster.purge_stream(self.name, partitions=[0], before_offset=self.offset + 1)

    def segments_with_secret(self, server):
        """The stream's own segments. Those of its dead letters also have the reason."""
        return set(files_with(server.data_dir / "streams", self.secret)) - set(files_with(server, b"Reason"))

    def erase_offset(self):
        cli(self.servers[1], "stream", "delete-message", self.name, str(self.offset), "-p", "0")

    def erase_key(self):
        cli(self.servers[1], "stream", "erase-key", self.name, KEY.decode())


# -- the kinds of erasure


def offset(scene):
    scene.erase_offset()


def key(scene):
    scene.erase_key()


def purged_offset(scene):
    scene.purge()
    scene.erase_offset()


def key_that_moved_from_a_purged_partition(scene):
    scene.purge()
    for server in scene.servers.all:
        until(lambda server=server: not scene.segments_with_secret(server))
    scene.publish(scene.secret, key=KEY, partition=1)
    scene.erase_key()


def offset_before_thousands_of_others(scene):
    with sync.connect(scene.mirror.address) as other:
        other.pause_stream(scene.name)
        scene.purge()
        scene.erase_offset()
        with scene.client.publisher(scene.name, ack_policy=AckPolicy.ALL) as publisher:
            publisher.send_batch([Outgoing(b"other", partition=0)] * MANY)
        for first in range(scene.offset + 1, MANY, 700):
            assert scene.client.cluster.delete_message(
                scene.name, range(first, first + 700), partition=0
            ).complete
        with other.subscribe(scene.name, resume=True), other.subscribe(scene.name, 1, resume=True):
            pass


KINDS = [
    offset,
    key,
    purged_offset,
    key_that_moved_from_a_purged_partition,
    offset_before_thousands_of_others,
]


# -- the places. Each yields the values that it has.


def files_of_all_servers(scene):
    """Segments, indexes, the write-ahead file, the metadata, and whatever else a data directory has."""
    for server in scene.servers.all:
        assert files_with(server, b"after")
        yield from (scene.secret + bytes(path) for path in files_with(server, scene.secret))


def copies_for_nats(scene):
    """What NATS subscribers get from now on. The copies that a follower holds are stored once it leads."""
    yield from takewhile(
        lambda value: b"after" not in value, iter(lambda: scene.heard.get(timeout=30).data, None)
    )
    for server in scene.servers.all:
        cli(server, "cluster", "elect", scene.name, "--leader", server.server_id)
        until(lambda server=server: scene.servers.leader_of(scene.name) is server)
        yield from (each.value for each in read_all(server.api(), scene.name))


def reads_on_leaders_and_followers(scene):
    name = scene.name
    for server in scene.servers.all:
        for number in range(2):
            fields = {"partition": number, "startPosition": api_pb2.EARLIEST, "readISRReplica": True}
            call = until(lambda server=server, fields=fields: subscribe(server.api(), name, **fields))
            yield from takewhile(lambda value: value != b"after", (each.value for each in call))
            call.cancel()
        with sync.connect(server.address) as client:
            for arguments in (
                {"start": "earliest", "stop": "latest"},
                {"start": "earliest", "stop": "latest", "keys": [KEY]},
                {"start": "latest", "reverse": True},
            ):
                with client.subscribe(name, **arguments) as messages:
                    yield from (each.value for each in messages)
            yield getattr(client.latest(name, key=KEY), "value", b"")
            with client.consumer(fresh(), streams=[name], start="earliest") as messages:
                yield from _until_ends(messages)
    with scene.client.queue(name, group=fresh()) as jobs:
        yield from _until_ends(jobs)
    yield from read(scene.client.table(name))["value"].to_pylist()
    yield from _rows(name, source=str(scene.servers[2].data_dir))


def dead_letters(scene):
    with scene.client.subscribe(f"{scene.name}.dead", start="earliest", stop="latest") as letters:
        yield from (each.value for each in letters)
    assert scene.client.cluster.retry_dead_jobs(scene.name, "workers").retried == 0


def mirror(scene):
    until(
        lambda: column(scene.mirror, scene.name, "high_watermark")
        == column(scene.servers[0], scene.name, "high_watermark")
    )
    until(lambda: not files_with(scene.mirror, scene.secret))
    for name in scene.name, f"{scene.name}.dead":
        yield from (each.value for each in read_all(scene.mirror.api(), name))


def bucket(scene):
    scene.back_up()
    name, url = scene.name, scene.url
    yield stored_bytes(url)
    since, until_ = Timestamp(scene.begin), Timestamp(scene.end)
    for stream in name, f"{name}.dead":
        yield from _rows(stream, source=url)
        yield from _rows(stream, source=url, start=since)
    for source, period in [
        (f"{url}#1", {}),
        (url, {"stop": until_}),
        (url, {"start": since, "stop": until_}),
    ]:
        rows = _rows(name, source=source, **period)
        assert b"before" in rows
        yield from rows
    yield cli(None, "subscribe", name, "--source", url, "--from", f"@{scene.begin}", "-a").out.encode()
    for words in [f"{url}#1"], [url, "--until", f"@{scene.end}"], [url, "--from", f"@{scene.begin}"]:
        copy = fresh()
        cli(scene.mirror, "restore", *words, "--as", copy, "--subject", copy)
        assert read_all(scene.mirror.api(), copy)[0].value == b"before"
        yield from (scene.secret + bytes(path) for path in files_with(scene.mirror, scene.secret))


PLACES = [files_of_all_servers, reads_on_leaders_and_followers, dead_letters, copies_for_nats, mirror, bucket]


def _until_ends(messages):
    """Yield the values up to the last message of both partitions."""
    ends = 0
    for message in messages:
        yield message.value
        if (ends := ends + (message.value == b"after")) == 2:
            return


def _rows(name, **arguments):
    return read(table(name, **arguments))["value"].to_pylist()


@pytest.mark.parametrize("erase", KINDS)
def test_no_place_has_the_message_after_an_erasure(clusters, s3, erase):
    with ExitStack() as stack:
        scene = Scene(*clusters, stack, segment_max_bytes=1 if "purged" in erase.__name__ else None)
        erase(scene)
        scene.heard = scene.nats.subscribe(scene.name)
        for number in range(2):
            scene.publish(b"after", partition=number)
        found = {
            place.__name__: [value for value in place(scene) if scene.secret in value] for place in PLACES
        }
    assert found == {place.__name__: [] for place in PLACES}

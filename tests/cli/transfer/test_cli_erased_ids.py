"""A publisher that resends an erased message within the dedup window does not store it again."""

from datetime import timedelta
from types import SimpleNamespace

import pytest
from calls import fresh, until
from cli_support import CONFIG, cli
from harness import Server
from mirroring import write_sources

from liftbridge.client import sync

NAMES = [b"ann", b"bob", b"eve"]


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    directory = tmp_path_factory.mktemp("erased_ids")
    with Server(directory / "source", CONFIG) as source:
        sources = write_sources(directory / "sources.yaml", eu={"servers": [source.address]})
        with (
            Server(directory / "target", CONFIG | sources) as target,
            sync.connect(source.address) as there,
            sync.connect(target.address) as here,
        ):
            yield SimpleNamespace(source=source, target=target, there=there, here=here)


def send(client, stream):
    acks = [client.publish(stream, name, headers={"Nats-Msg-Id": b"id-" + name}) for name in NAMES]
    return [(ack.offset, ack.duplicate) for ack in acks]


def with_erased(client, offset=1):
    name = fresh()
    client.create_stream(name, dedup_window=timedelta(hours=1))
    send(client, name)
    client.cluster.delete_message(name, offset)
    return name


ALL_DUPLICATES = [(0, True), (1, True), (2, True)]


@pytest.mark.parametrize("offset", [0, 1, 2])
def test_restored_stream_knows_the_id_and_passes_it_on(pair, tmp_path, offset):
    name, file = with_erased(pair.there, offset), str(tmp_path / "backup")
    cli(pair.source, "backup", name, "-o", file)
    cli(pair.target, "restore", file)
    cli(pair.target, "stream", "copy", name, f"{name}-copy")
    assert send(pair.here, name) == send(pair.here, f"{name}-copy") == ALL_DUPLICATES


def test_mirror_that_never_had_the_message_knows_the_id(pair):
    name = with_erased(pair.there)
    pair.here.cluster.create_mirror(name, "eu")
    pair.here.cluster.promote_mirror(name, catch_up=timedelta(minutes=1))
    assert send(pair.here, name) == ALL_DUPLICATES


def test_id_survives_a_restart_but_neither_a_purge_nor_the_window(pair):
    purged, expired = with_erased(pair.there), with_erased(pair.there)
    pair.source.stop()
    pair.source.start()
    assert send(pair.there, purged) == send(pair.there, expired) == ALL_DUPLICATES
    pair.there.cluster.purge_stream(purged, before_offset=2)
    assert send(pair.there, purged) == [(3, False), (4, False), (2, True)]
    pair.there.cluster.edit_stream(expired, dedup_window=timedelta(milliseconds=1))
    until(lambda: not send(pair.there, expired)[1][1])

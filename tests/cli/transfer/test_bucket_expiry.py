"""A backup counts the messages that expired before it could copy them, and reads of their period say so."""

from __future__ import annotations

import time

import pytest
from backup_support import at, back_up
from calls import fresh, read_all
from cli_support import cli
from erasure_support import back_up_here
from table_support import read

from liftbridge.backup.objects.manifest import BackupManifest
from liftbridge.backup.objects.store import ObjectStore, StorageAddress
from liftbridge.client import Outgoing, Timestamp, sync
from liftbridge.tables import table

EXPIRED = {"Nats-TTL": b"1ns"}


@pytest.fixture
def url(s3):
    return f"s3://bucket/{fresh()}"


@pytest.fixture
def client(shared):
    with sync.connect(shared.address) as connected:
        yield connected


def causes(name, url, start, **arguments):
    found = table(name, source=url, start=Timestamp(start), **arguments)
    read(found)
    return {each.cause for each in found.uncovered}


@pytest.mark.parametrize("compacted", [False, True])
def test_expired_messages_are_counted_once_and_their_period_is_not_covered(shared, client, url, compacted):
    client.create_stream(name := fresh(), compact_enabled=compacted)
    begin = time.time_ns()
    client.publish(name, b"first", key=b"a")
    before = time.time_ns()
    back_up_here(shared, url, name)
    for key, headers in (b"b", EXPIRED), (b"c", {}), (b"d", EXPIRED), (b"e", EXPIRED):
        client.publish(name, b"value", key=key, headers=headers)
    done = cli(shared, "backup", name, "-o", url, "--json")
    assert done.documents[0]["missed_messages"] == 3
    assert f"3 messages of stream {name} expired before a backup could copy them" in done.err
    client.publish(name, b"later", key=b"f")
    assert back_up(shared, url, name)["missed_messages"] == 0
    after = time.time_ns()
    assert causes(name, url, begin) == {"expired"}
    assert causes(name, url, begin, stop=Timestamp(before)) == causes(name, url, after) == set()
    assert back_up(shared, url, name, "--keep", "1")["missed_messages"] == 0
    assert causes(name, url, begin) == {"expired"}


def test_alternating_expiry_neither_inflates_the_manifest_nor_costs_a_restore_a_message(shared, client, url):
    client.create_stream(name := fresh())
    begin, copy = time.time_ns(), fresh()
    with client.publisher(name) as publisher:
        publisher.send_batch([Outgoing(b"goes", headers=EXPIRED), Outgoing(b"stays")] * 500)
    assert back_up(shared, url, name)["missed_messages"] == 500
    manifest = BackupManifest.load(ObjectStore(StorageAddress.of(url)), 1)
    assert len(manifest.partitions[name][0].expired) == 1
    assert "expired before a backup" in cli(shared, "restore", url, "--from", at(begin), "--as", copy).err
    assert [each.offset for each in read_all(shared.api(), copy)] == list(range(1, 1000, 2))


def test_erased_and_purged_messages_have_not_expired(shared, client, url):
    client.create_stream(name := fresh())
    for key in b"a", b"b", b"c", b"d":
        client.publish(name, b"value", key=key)
    client.cluster.purge_stream(name, before_offset=1)
    client.cluster.delete_message(name, 1)
    client.cluster.erase_key(name, b"d")
    assert back_up(shared, url, name)["missed_messages"] == 0

"""Erasures in a bucket: across streams of one name, deleted backups, and the backups of older releases."""

from __future__ import annotations

import os
import time

import pytest
import released
from calls import create, fresh, nullable, publish, publish_many, read_all
from cli_support import cli
from erasure_support import back_up_here
from harness import run_command
from table_support import read

from liftbridge.backup.objects.manifest import BackupManifest, manifest_name
from liftbridge.backup.objects.store import ObjectStore, StorageAddress
from liftbridge.client import Timestamp, sync
from liftbridge.tables import table


@pytest.fixture
def url(s3):
    return f"s3://bucket/{fresh()}"


@pytest.fixture
def client(shared):
    with sync.connect(shared.address) as connected:
        yield connected


def values(name, url, **arguments):
    return read(table(name, source=url, **arguments))["value"].to_pylist()


def backed_up(server, url, **settings):
    """Return a stream whose first backup has a message of each of two keys."""
    name = create(server.api(), **settings)
    for key in b"ann", b"bob":
        publish(server.api(), name, b"of " + key, key=key)
    back_up_here(server, url, name)
    return name


def test_key_that_only_the_bucket_has_is_erased_and_can_be_used_again(shared, client, url):
    begin = Timestamp(time.time_ns())
    name = backed_up(shared, url, segmentMaxBytes=nullable(1))
    client.cluster.purge_stream(name, before_offset=2)
    said = cli(shared, "stream", "erase-key", name, "ann").err
    assert "after the next backup" in said
    client.publish(name, b"new", key=b"ann")
    back_up_here(shared, url, name)
    assert values(name, url, start=begin) == [b"of bob", b"new"]


def test_key_is_erased_in_a_partition_that_it_left_before_the_stream_became_keyed(shared, client, url):
    name = create(shared.api(), partitions=2, segmentMaxBytes=nullable(1))
    for number in range(2):
        publish(shared.api(), name, b"of ann", key=b"ann", partition=number)
    back_up_here(shared, url, name)
    client.cluster.purge_stream(name, before_offset=1)
    client.cluster.edit_stream(name, keyed=True)
    assert len(client.cluster.erase_key(name, b"ann")) == 1
    back_up_here(shared, url, name)
    assert values(name, f"{url}#1") == []


def test_key_is_erased_in_the_predecessor_also_after_the_successor_is_gone(shared, client, url):
    name = backed_up(shared, url)
    end = Timestamp(time.time_ns())
    client.delete_stream(name)
    create(shared.api(), name)
    client.cluster.erase_key(name, b"ann")
    publish_many(shared.api(), name, [b"unrelated"] * 2)
    client.cluster.delete_message(name, 1)
    back_up_here(shared, url, name)
    client.delete_stream(name)
    back_up_here(shared, url, create(shared.api()))
    assert values(name, url, stop=end) == values(name, f"{url}#1") == [b"of bob"]


def test_message_of_a_restored_stream_is_erased_in_the_backups_of_its_original(shared, client, url):
    name = backed_up(shared, url)
    client.publish(name, b"only in the original")
    back_up_here(shared, url, name)
    client.delete_stream(name)
    cli(shared, "restore", f"{url}#1")
    assert client.publish(name, b"only in the copy").offset == 2
    client.cluster.delete_message(name, [0, 2])
    back_up_here(shared, url, name)
    assert values(name, f"{url}#2") == [b"of bob", b"only in the original"]


@pytest.mark.one_address
def test_restore_keeps_erased_keys_and_the_messages_that_came_later(shared, client, url):
    name = backed_up(shared, url)
    client.cluster.erase_key(name, b"ann")
    client.cluster.erase_key(name, b"eve")
    client.publish(name, b"new", key=b"ann")
    back_up_here(shared, url, name)
    client.delete_stream(name)
    cli(shared, "restore", url)
    client.publish(name, b"of eve", key=b"eve")
    back_up_here(shared, url, name)
    assert values(name, f"{url}#2") == [b"of bob", b"new"]
    assert values(name, url) == [each.value for each in read_all(shared.api(), name)]
    assert values(name, url) == [b"of bob", b"new", b"of eve"]


def test_older_backup_is_restored_after_an_erasure_in_a_partition_that_was_added_since(shared, client, url):
    name = backed_up(shared, url)
    cli(shared, "cluster", "partitions", name, "2")
    client.publish(name, b"of ann", key=b"ann", partition=1)
    client.cluster.erase_key(name, b"ann")
    back_up_here(shared, url, name)
    copy = fresh()
    cli(shared, "restore", f"{url}#1", "--as", copy)
    assert [each.value for each in read_all(shared.api(), copy)] == [b"of bob"]


def test_restored_older_backup_can_reuse_the_offsets_that_were_erased_after_it(shared, client, url):
    name = backed_up(shared, url)
    client.publish(name, b"of eve", key=b"eve")
    client.publish(name, b"without a key")
    client.cluster.erase_key(name, b"eve")
    client.cluster.delete_message(name, 3)
    back_up_here(shared, url, name)
    copy = fresh()
    cli(shared, "restore", f"{url}#1", "--as", copy)
    client.publish(copy, b"new", key=b"eve")
    client.publish(copy, b"newer")
    expected = [b"of ann", b"of bob", b"new", b"newer"]
    assert [each.value for each in read_all(shared.api(), copy)] == expected
    back_up_here(shared, url, copy)
    assert values(copy, url) == expected


def test_erasures_of_a_deleted_stream_go_with_its_last_backup(shared, client, url):
    name = backed_up(shared, url)
    client.cluster.erase_key(name, b"ann")
    back_up_here(shared, url, name)
    other, store = create(shared.api()), ObjectStore(StorageAddress.of(url))
    for number, expected in (3, {name, other}), (4, {other}):
        back_up_here(shared, url, other, keep=1)
        assert {each.stream for each in BackupManifest.load(store, number).erased} == expected


def test_erasure_outlasts_damage_to_the_manifest_that_first_had_it(shared, s3, client, url, caplog):
    name = backed_up(shared, url)
    client.cluster.delete_message(name, 0)
    for _ in range(3):
        back_up_here(shared, url, name)
    for number in 2, 4:
        s3.put(url, manifest_name(number), b"rubbish")
    assert values(name, f"{url}#1") == [b"of bob"]
    assert "erasures that only backup 4 has recorded are not applied" in caplog.text


def test_backups_of_an_older_program_and_of_this_one_can_alternate(shared, client, url):
    def back_up_with_older_program():
        done = run_command("backup", name, "-o", url, "--server", shared.address, environment=older)
        assert done.status == 0, done.err

    older = {**os.environ, **released.environment()}
    name = backed_up(shared, url, segmentMaxBytes=nullable(1))
    client.cluster.purge_stream(name, before_offset=2)
    client.cluster.erase_key(name, b"ann")
    back_up_with_older_program()
    assert values(name, f"{url}#1") == [b"of bob"]
    client.delete_stream(name)
    back_up_here(shared, url, create(shared.api()))
    assert values(name, f"{url}#1") == [b"of bob"]

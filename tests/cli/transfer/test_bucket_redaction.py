"""The next backup removes the bytes of erased messages from a bucket, and all backups stay restorable."""

from __future__ import annotations

import os
import signal
import time
from types import SimpleNamespace

import boto3
import pytest
import released
from backup_support import back_up, held, stored_bytes, values
from calls import create, fresh, nullable, publish, read_all
from cli_support import cli
from erasure_support import back_up_here
from harness import run_command
from queue_support import GROUP, counted
from s3_server import KEY_ID, SECRET, error

from liftbridge.admin.errors import ExitStatus
from liftbridge.backup.objects.store import ObjectStore, StorageAddress
from liftbridge.client import Timestamp, sync

PRIVATE = b"ann@example.org"


@pytest.fixture
def url(s3):
    return f"s3://bucket/{fresh()}"


@pytest.fixture
def client(shared):
    with sync.connect(shared.address) as connected:
        yield connected


def with_three_backups(server, url):
    """Return a stream whose backups each add an object. The first two have the key `ann`, at 0 and 2."""
    name = create(server.api(), segmentMaxBytes=nullable(1))
    for number, key in enumerate([b"ann", b"ann", b"eve"]):
        publish(server.api(), name, PRIVATE if key == b"ann" else b"of eve", key=key)
        publish(server.api(), name, b"%d" % number, key=b"bob")
        back_up_here(server, url, name)
    assert stored_bytes(url).count(PRIVATE) == 2
    return name


def restored(server, address):
    cli(server, "restore", address, "--as", copy := fresh())
    return [each.value for each in read_all(server.api(), copy)]


@pytest.mark.sample
@pytest.mark.parametrize("purged", [False, True])
@pytest.mark.parametrize("erased", ["key", "offsets"])
def test_bytes_are_gone_and_earlier_backups_have_everything_else(shared, client, url, erased, purged):
    begin = Timestamp(time.time_ns())
    name = with_three_backups(shared, url)
    if purged:
        client.cluster.purge_stream(name, before_offset=4)
    if erased == "key":
        client.cluster.erase_key(name, b"ann")
    else:
        client.cluster.delete_message(name, [0, 2])
    done = back_up(shared, url, name)
    assert (done["redacted_objects"], done["erased_in_versions"], done["missed_messages"]) == (2, False, 0)
    assert PRIVATE not in stored_bytes(url)
    assert restored(shared, f"{url}#2") == [b"0", b"1"]
    assert values(name, url, start=begin) == [b"0", b"1", b"of eve", b"2"]


def test_only_new_erasures_cause_downloads_and_only_of_their_objects(shared, s3, client, url):
    def downloads():
        s3.reset()
        back_up_here(shared, url, name)
        return [path.split("/")[-2] for method, path in s3.requests if method == "GET" and "/data/" in path]

    name = with_three_backups(shared, url)
    assert downloads() == []
    client.cluster.delete_message(name, 2)
    assert (downloads(), downloads()) == (["0000000002"], [])
    client.cluster.delete_message(name, 3)  # the object loses its last message
    back_up_here(shared, url, name)
    assert restored(shared, f"{url}#3") == [PRIVATE, b"0", b"of eve", b"2"]


def test_next_backup_completes_a_run_that_was_interrupted(shared, s3, client, url):
    name = with_three_backups(shared, url)
    client.cluster.erase_key(name, b"ann")
    with held(s3, shared, "GET", "/data/0000000002/", "backup", name, "-o", url) as finish:
        assert finish(signal.SIGINT)[0] != 0
    assert PRIVATE in stored_bytes(url)
    assert restored(shared, f"{url}#2") == [b"0", b"1"]
    back_up_here(shared, url, name)
    assert PRIVATE not in stored_bytes(url)


def test_backup_fails_until_it_has_searched_every_object(shared, s3, client, url):
    name = with_three_backups(shared, url)
    client.cluster.erase_key(name, b"ann")
    s3.gate = lambda request, answer: (
        error(403, "AccessDenied") if "/data/0000000001/" in request.path else answer()
    )
    said = cli(shared, "backup", name, "-o", url, status=ExitStatus.DENIED).err
    assert "#4 was created, but older objects may still have erased messages" in said
    s3.reset()
    (damaged,) = s3.objects(url, "data/0000000001")
    s3.put(url, damaged, b"rubbish")
    assert f"{damaged} is damaged" in cli(shared, "backup", name, "-o", url, status=1).err
    s3.delete(url, damaged)
    back_up_here(shared, url, name)
    assert PRIVATE not in stored_bytes(url)


def test_objects_of_a_damaged_manifest_and_of_a_deleted_stream_are_searched(shared, s3, client, url):
    name = with_three_backups(shared, url)
    client.delete_stream(name)
    back_up_here(shared, url, create(shared.api(), name))
    for number in 2, 3:
        s3.put(url, f"backups/{number:010}", b"")
    client.cluster.erase_key(name, b"ann")
    back_up_here(shared, url, name)
    assert (PRIVATE in stored_bytes(url), b"of eve" in stored_bytes(url)) == (False, True)


def test_dead_letter_that_only_the_bucket_has_goes_with_its_job(shared, client, url):
    name = create(shared.api())
    for value in PRIVATE, b"another job":
        client.publish(name, value)
    with client.queue(name, group=GROUP) as jobs:
        for _ in range(2):
            next(jobs).reject("bad")
    counted(client, name, dead_letters=2)
    back_up_here(shared, url, name)
    client.delete_stream(f"{name}.dead")
    client.cluster.delete_message(name, 0)
    back_up_here(shared, url, name)
    assert PRIVATE not in stored_bytes(url)
    assert values(f"{name}.dead", f"{url}#1") == [b"another job"]


def test_generation_of_a_google_object_does_not_mean_that_its_bucket_is_versioned(monkeypatch):
    storage = SimpleNamespace(put=lambda *_, **__: {"version": "1700000000000000"})
    monkeypatch.setattr(ObjectStore, "_open", lambda *_: storage)
    stores = (ObjectStore(StorageAddress.of(f"{scheme}://bucket/logs")) for scheme in ("gs", "s3"))
    assert [store.put("name", b"") for store in stores] == [None, True]


@pytest.mark.parametrize("flags", [(), ("--full", "--keep", "1")])
def test_backup_says_once_that_versions_keep_the_bytes(shared, s3, client, flags):
    storage = boto3.client(
        "s3", "us-east-1", endpoint_url=s3.url, aws_access_key_id=KEY_ID, aws_secret_access_key=SECRET
    )
    storage.create_bucket(Bucket=(bucket := f"versioned-{fresh()}"))
    storage.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    storage.close()
    name = with_three_backups(shared, url := f"s3://{bucket}/logs")
    client.cluster.erase_key(name, b"ann")
    done = cli(shared, "backup", name, "-o", url, "--json", *flags)
    assert done.documents[0]["erased_in_versions"] and "noncurrent versions" in done.err
    assert "versions" not in cli(shared, "backup", name, "-o", url).err


@pytest.mark.timeout(900)  # the released version may have to be built first
def test_release_0_9_restores_from_objects_that_have_lost_messages(shared, client, url):
    older = {**os.environ, **released.environment()}
    name, copy = with_three_backups(shared, url), fresh()
    client.cluster.erase_key(name, b"ann")
    back_up_here(shared, url, name)
    done = run_command("restore", f"{url}#2", "--as", copy, "--server", shared.address, environment=older)
    assert done.status == 0, done.err
    assert [each.value for each in read_all(shared.api(), copy)] == [b"0", b"1"]

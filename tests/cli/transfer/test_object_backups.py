"""Backups in object storage, between a real server and a real S3 server."""

from __future__ import annotations

import itertools
import shutil
import signal
import threading
import time

import pytest
from backup_support import at, back_up, delete, held, listed, noise, position, told, values
from calls import TIMEOUT, create, fresh, nullable, publish, publish_many, read_all, until
from cli_support import cli, started
from harness import Server
from s3_server import error, reset_connection
from servers import NO_FAILOVER, Servers, described
from table_support import read

from liftbridge.client import NotFoundError, Timestamp, sync
from liftbridge.tables import TableError, table


@pytest.fixture
def url(s3):
    return f"s3://bucket/{fresh()}"


def contents(stubs, name, partitions=1):
    return [list(map(told, read_all(stubs, name, number))) for number in range(partitions)]


def restored(server, url, *arguments, partitions=1):
    """The messages of a restored copy."""
    copy = fresh()
    cli(server, "restore", url, "--as", copy, *arguments)
    return contents(server.api(), copy, partitions)


@pytest.mark.quick
def test_second_backup_sends_only_what_is_new(shared, stubs, s3, url):
    name = create(stubs, partitions=3)
    publish(stubs, name, b"first", key=b"k", headers={"a": b"\xff"})
    publish_many(stubs, name, noise(50))
    publish_many(stubs, name, noise(50), partition=2)
    first, before = back_up(shared, url, name), contents(stubs, name, 3)
    assert (first["backup"], first["sent_messages"]) == (1, 101)
    publish_many(stubs, name, noise(10))
    cli(shared, "cursor", "set", "mine", name, "55")
    s3.reset()
    second = back_up(shared, url, name)
    assert (second["messages"], second["sent_messages"]) == (111, 10)
    assert 10_000 < second["sent_bytes"] < 12_000
    assert second["requests"] == len(s3.requests)
    assert back_up(shared, url, name)["sent_messages"] == 0
    assert (listed(url), s3.objects(url, "leases/")) == ([1, 2, 3], {})

    now = contents(stubs, name, 3)
    delete(stubs, name)
    assert "111 messages of 1 stream are restored" in cli(shared, "restore", url).out
    assert (contents(stubs, name, 3), position(stubs, "mine", name)) == (now, 55)
    assert restored(shared, f"{url}#1", partitions=3) == before
    assert cli(None, "restore", url, "--dry-run").out.splitlines()[0] == f"{name}\t0\t61\t61"
    assert "has no backup 9" in cli(shared, "restore", f"{url}#9", status=3).err
    assert "has no complete backup" in cli(shared, "restore", f"{url}x", status=3).err


def test_large_partitions_have_several_objects(shared, stubs, s3, url):
    name = create(stubs, compactEnabled=nullable(True))  # so the second backup compares them
    publish_many(stubs, name, [bytes(10_000)] * 40)
    small = """
patch("liftbridge.backup.export.BLOCK_BYTES", 10_000)
patch("liftbridge.backup.objects.incremental.OBJECT_BYTES", 160_000)
"""
    back_up(shared, url, name, prepare=small)
    assert len(s3.objects(url, "data/")) == 3
    assert back_up(shared, url, name, prepare=small)["sent_messages"] == 0
    s3.reset()
    assert len(values(name, url, start=35)) == 5
    assert len([path for _, path in s3.requests if "/data/" in path]) == 1


def test_objects_of_many_partitions_are_sent_and_fetched_together(shared, stubs, s3, url):
    count = 12
    name = create(stubs, partitions=count)
    for partition in range(count):
        publish_many(stubs, name, [b"%d" % partition], partition=partition)
    together = threading.Barrier(count)

    def gate(request, answer):
        if "/data/" in request.path:
            together.wait(TIMEOUT)
        return answer()

    s3.gate = gate
    back_up(shared, url, name)
    assert restored(shared, url, partitions=count) == contents(stubs, name, count)
    assert values(name, url) == [b"%d" % partition for partition in range(count)]


def test_backup_killed_after_each_change_leaves_a_backup_that_restores(shared, stubs, s3, url):
    """Requests that only read leave the storage as the one before them did."""
    name = create(stubs, partitions=2)
    publish_many(stubs, name, noise(5))
    back_up(shared, url, name)
    publish_many(stubs, name, noise(5), partition=1)
    back_up(shared, url, name)
    old, objects = contents(stubs, name, 2), s3.objects(url)
    cli(
        shared, "stream", "purge", name, "-p", "0", "--all", "--yes"
    )  # so that --keep has an object to delete
    for partition in (0, 1):
        publish_many(stubs, name, noise(5), partition=partition)
    new, outcomes = contents(stubs, name, 2), []
    for step in itertools.count(1):
        path, requests, known = f"{url}-{step}", itertools.count(1), threading.Event()
        for each in objects.items():
            s3.put(path, *each)

        def gate(request, answer, step=step, requests=requests, known=known):
            response = answer()
            if request.method != "GET" and next(requests) == step:
                known.wait(TIMEOUT)
                process.kill()
            return response

        s3.gate = gate
        with started(shared, "backup", name, "-o", path, "--keep", "1") as process:
            known.set()
            if process.wait(TIMEOUT) == 0:
                break
        s3.reset()
        outcomes.append("backups/0000000003" in s3.objects(path))
        assert restored(shared, path, partitions=2) == (new if outcomes[-1] else old), step
        s3.age(path, 60)
        done = back_up(shared, path, name, "--keep", "1")
        # Nothing is left but one manifest and what it needs.
        assert sum(map(len, s3.objects(path, "data/").values())) == done["bytes"], step
        assert len(s3.objects(path)) == 1 + 3, step
    assert outcomes.count(False) >= 3
    assert outcomes.count(True) >= 3


def test_next_backup_uses_or_deletes_what_an_interrupted_one_has_sent(shared, stubs, s3, url):
    name = create(stubs, partitions=2)
    publish_many(stubs, name, noise(10))
    publish(stubs, name, b"x", partition=1)
    with held(s3, shared, "PUT", "/data/", "backup", name, "-o", url) as finish:
        until(lambda: s3.objects(url, "data/"))
        assert finish(signal.SIGTERM) == (143, "")
        assert s3.objects(url, "leases/") == {}  # so the next one does not wait
    until(lambda: len(s3.objects(url)) == 2)
    publish(stubs, name, b"y", partition=1)
    assert back_up(shared, url, name)["sent_messages"] == 2
    assert len(s3.objects(url, "data/")) == 2
    assert restored(shared, url, partitions=2) == contents(stubs, name, 2)


def test_second_backup_at_a_time_is_refused(shared, stubs, s3, url):
    name = create(stubs)
    publish(stubs, name, b"x")
    often = """
patch("liftbridge.backup.objects.leases.RENEW_SECONDS", 0.25)
patch("liftbridge.backup.objects.upload.LEASE_POLL_INTERVAL", 0.25)
"""
    with held(s3, shared, "PUT", "/data/", "backup", name, "-o", url, prepare=often) as finish:
        assert "is running; try again" in cli(shared, "backup", name, "-o", url, prepare=often, status=4).err
        assert finish() == (0, "")
    assert listed(url) == [1]


@pytest.mark.parametrize(("part", "others"), [("/data/", 1), ("/backups/", 1), ("/backups/", 2)])
def test_backup_that_stood_still_loses_to_later_ones(shared, stubs, s3, url, part, others):
    """With two others, `--keep` frees the number of its manifest again."""
    name = create(stubs)
    publish(stubs, name, b"old")
    with held(s3, shared, "PUT", part, "backup", name, "-o", url) as finish:
        passing, (lease,) = s3.gate, s3.objects(url, "leases/")
        s3.gate = lambda request, answer: (
            error(403, "AccessDenied") if request.path.endswith(lease) else passing(request, answer)
        )
        s3.delete(url, lease)  # as if it had expired
        for _ in range(others):
            publish(stubs, name, b"new")
            back_up(shared, url, name, "--keep", "1")
        status, said = finish()
    assert (status, "finished first" in said) == (4, True)
    assert listed(url) == [others]
    assert restored(shared, url) == contents(stubs, name)
    back_up(shared, url, name)
    assert len(s3.objects(url, "data/")) == others


def test_lost_answers_and_a_busy_storage_cost_no_backup(shared, stubs, s3, url):
    name, failed = create(stubs), set()
    publish(stubs, name, b"x")

    def gate(request, answer):
        response = answer()
        if request.method != "PUT" or request.path in failed:
            return response
        failed.add(request.path)
        return error(503, "SlowDown")

    s3.gate = gate
    back_up(shared, url, name)
    assert restored(shared, url) == contents(stubs, name)


def test_connection_that_is_reset_after_the_manifest_costs_no_backup(shared, stubs, s3, url):
    name, statuses = create(stubs), []
    publish(stubs, name, b"x")

    def gate(request, answer):
        response = answer()
        if request.method == "PUT" and "/backups/" in request.path:
            statuses.append(response.status_code)
            if len(statuses) == 1:
                reset_connection(request)
        return response

    s3.gate = gate
    back_up(shared, url, name)
    assert statuses == [200, 412]  # the second attempt finds the manifest of the first
    assert listed(url) == [1]


def test_keep_spares_what_is_needed_and_what_is_not_ours(shared, stubs, s3, url):
    name, foreign = create(stubs), {"backups/notes.txt": b"1", "data/0000000001": b"2", "leases/flat": b"3"}
    for each in foreign.items():
        s3.put(url, *each)
    for _ in range(3):
        publish(stubs, name, b"x")
        done = back_up(shared, url, name, "--keep", "2")
    assert (done["deleted_backups"], listed(url)) == ([1], [2, 3])
    assert values(name, f"{url}#2") == [b"x"] * 2
    assert back_up(shared, url, name, "--full", "--keep", "1")["sent_messages"] == 3
    assert len(s3.objects(url)) == len(foreign) + 2
    assert foreign.items() <= s3.objects(url).items()
    assert (
        "--keep is for object storage" in cli(shared, "backup", name, "-o", "-", "--keep", "1", status=2).err
    )


def test_keep_spares_a_backup_that_is_being_restored(shared, stubs, s3, url):
    name, copy = create(stubs), fresh()
    publish(stubs, name, b"x")
    back_up(shared, url, name)
    with held(s3, shared, "GET", "/data/", "restore", url, "--as", copy) as finish:
        said = cli(shared, "backup", name, "-o", url, "--full", "--keep", "1").err
        assert "backup 1 stays, because a restore reads it" in said
        assert finish()[0] == 0
    assert contents(stubs, copy) == contents(stubs, name)
    assert back_up(shared, url, name, "--keep", "1")["deleted_backups"] == [1, 2]


def test_keep_spares_the_objects_of_a_restore_that_begins_meanwhile(shared, stubs, s3, url):
    name = create(stubs)
    publish(stubs, name, b"x")
    back_up(shared, url, name)
    with held(s3, shared, "POST", "", "backup", name, "-o", url, "--full", "--keep", "1") as finish:
        s3.put(url, f"leases/restore-0000000001-{'0' * 16}", b"")
        assert "a restore still reads backup 1" in finish()[1]
    assert len(s3.objects(url, "data/")) == 2
    s3.age(url, 3600)
    back_up(shared, url, name, "--keep", "1")
    assert len(s3.objects(url)) == 2


def test_few_rights_are_enough(shared, stubs, s3, url):
    name = create(stubs)
    publish(stubs, name, b"x")

    def allow(*methods):
        s3.gate = (
            lambda request, answer: answer() if request.method in methods else error(403, "AccessDenied")
        )

    allow("GET", "PUT")
    back_up(shared, url, name)
    s3.age(url, 60)
    assert "#2 was created, but --keep" in cli(shared, "backup", name, "-o", url, "--keep", "1", status=6).err
    allow("GET")
    assert restored(shared, url) == contents(stubs, name)


def test_stream_that_was_created_again_shares_nothing_with_the_old_one(shared, stubs, url):
    name = create(stubs)
    publish_many(stubs, name, [b"old"] * 3)
    back_up(shared, url, name)
    before = time.time_ns()
    delete(stubs, name)
    create(stubs, name)
    publish_many(stubs, name, [b"new"] * 5)
    assert back_up(shared, url, name)["sent_messages"] == 5
    assert values(name, url) == [b"new"] * 5
    assert values(name, url, stop=Timestamp(before)) == [b"old"] * 3


def test_purged_messages_are_only_in_older_backups(shared, stubs, s3, url):
    name = create(stubs)
    for _ in range(2):
        publish_many(stubs, name, noise(10))
        back_up(shared, url, name)
    everything, before = contents(stubs, name), time.time_ns()
    cli(shared, "stream", "purge", name, "--before", "16", "--yes")
    done = back_up(shared, url, name)
    assert (done["messages"], done["sent_messages"]) == (4, 0)
    assert restored(shared, url) == [everything[0][16:]]
    assert len(values(name, url)) == 4
    assert restored(shared, url, "--until", at(before)) == everything
    back_up(shared, url, name, "--keep", "1")
    assert len(s3.objects(url, "data/")) == 1


def test_key_stays_deleted_whose_tombstone_no_backup_has_seen(tmp_path, url):
    config = {
        "streams.compact.tombstone.retention": "1ms",
        "streams.segment.max.bytes": 1000,
        "streams.cleaner.interval": "100ms",
    }
    with Server(tmp_path / "server", config) as server:
        stubs = server.api()
        name = create(stubs, compactEnabled=nullable(True))
        for key in (b"stays", b"goes"):
            publish(stubs, name, b"value", key=key)
            back_up(server, url, name)
        publish(stubs, name, b"", key=b"goes")

        def compacted():
            publish(stubs, name, bytes(1000))
            return b"goes" not in [message.key for message in read_all(stubs, name)]

        until(compacted)
        done = back_up(server, url, name)
        assert done["sent_messages"] == done["messages"] - 1
        assert restored(server, url) == contents(stubs, name)


def test_erased_message_leaves_the_storage_with_the_older_backups(shared, stubs, s3, url):
    name = create(stubs)
    for some in ([b"a", b"private", b"b"], [b"c"]):
        publish_many(stubs, name, some)
        back_up(shared, url, name)
    assert b"private" in b"".join(s3.objects(url).values())
    cli(shared, "stream", "delete-message", name, "1", "--yes")
    assert back_up(shared, url, name, "--keep", "1")["sent_messages"] == 2
    assert b"private" not in b"".join(s3.objects(url).values())
    assert values(name, url) == [b"a", b"b", b"c"]


def test_expired_last_message_is_no_reason_to_send_the_others_again(shared, stubs, url):
    name = create(stubs)
    publish(stubs, name, b"stays")
    back_up(shared, url, name)
    publish(stubs, name, b"goes", headers={"Nats-TTL": b"10s"})
    assert back_up(shared, url, name)["sent_messages"] == 1, "the message has expired before the backup"
    publish(stubs, name, b"new")
    until(lambda: len(read_all(stubs, name)) == 2)
    assert back_up(shared, url, name)["sent_messages"] == 1


@pytest.mark.parametrize("written", [1, 4])
def test_offsets_that_got_other_messages_are_sent_again(tmp_path, url, written):
    """A server comes back from an older copy of its disk."""
    with Server(tmp_path / "server") as server:
        create(server.api(), "s")
        publish_many(server.api(), "s", [b"kept"] * 2)
        back_up(server, url, "--all")
        server.stop()
        shutil.copytree(tmp_path / "server", tmp_path / "earlier")
        server.start()
        publish_many(server.api(), "s", [b"lost"] * 3)
        back_up(server, url, "--all")
        server.stop()
        shutil.rmtree(tmp_path / "server")
        shutil.move(tmp_path / "earlier", tmp_path / "server")
        server.start()
        publish_many(server.api(), "s", [b"other"] * written)
        done = cli(server, "backup", "--all", "-o", url)
    assert "has lost messages that the last backup has" in done.err
    assert f"sent {written} message" in done.out
    assert values("s", url) == [b"kept"] * 2 + [b"other"] * written
    history = table("s", source=url, start=Timestamp(1))
    assert read(history)["value"].to_pylist() == values("s", url)
    assert ["lost its newest messages" in each.reason for each in history.uncovered] == [True]


def test_incomplete_backups_replace_no_complete_one(tmp_path, url):
    with Servers(tmp_path, 3, NO_FAILOVER) as three:
        api = three.any_api()
        create(api, "s", partitions=3, replicationFactor=1)
        for number in range(3):
            publish(api, "s", b"old", partition=number)
        back_up(three[0], url, "--all")
        (lost,) = (number for number in range(3) if three.leader_of("s", number) is three[2])
        assert three[2].stop() == 0
        until(lambda: not described(api, "s", lost).leader)
        publish(three[0].api(), "s", b"new", partition=(lost + 1) % 3)
        for number in (2, 3):
            said = cli(three[0], "backup", "--all", "-o", url, "--keep", "1", status=1).err
            assert f"everything else is in {url}#{number}" in said
        assert listed(url) == [1, 3]
        assert values("s", url) == [b"old"] * 3
        said = cli(three[0], "restore", f"{url}#3", "--as", "copy")
        assert (f"lacks messages of partition {lost}" in said.err, said.out[:10]) == (True, "4 messages")
        three[2].start()
        until(lambda: described(api, "s", lost).leader)
        done = back_up(three[0], url, "s", "--keep", "1")
    assert (done["messages"], done["sent_messages"], done["deleted_backups"]) == (4, 0, [1, 3])


def test_backups_of_another_cluster_are_not_pushed_out(shared, stubs, server, url):
    back_up(shared, url, create(stubs))
    assert "of another cluster" in cli(server, "backup", "--all", "-o", url, "--keep", "1", status=4).err
    assert back_up(server, url, "--all", "--full")["backup"] == 2
    assert back_up(server, url, "--all")["backup"] == 3


def test_missing_and_damaged_objects_are_named_and_replaced(shared, stubs, s3, url):
    name = create(stubs)
    for value in (b"a", b"b"):
        publish(stubs, name, value)
        back_up(shared, url, name)
    (first, content), (second, other) = s3.objects(url, "data/").items()
    s3.put(url, first, content[:30] + bytes([content[30] ^ 1]) + content[31:])
    assert f"{first} is damaged" in cli(None, "restore", url, "--dry-run", status=1).err
    s3.put(url, first, other)
    with pytest.raises(TableError, match="does not contain the messages"):
        table(name, source=url, value="json")
    s3.delete(url, first)
    assert f"{first} is missing" in cli(shared, "restore", url, "--as", fresh(), status=1).err
    done = cli(shared, "backup", name, "-o", url, "--keep", "1")
    assert ("has lost 1 object" in done.err, "sent 1 message," in done.out) == (True, True)
    assert second in s3.objects(url)
    assert values(name, url) == [b"a", b"b"]

    s3.put(url, "backups/0000000003", b"rubbish")
    assert "--full" in cli(shared, "backup", name, "-o", url, status=1).err
    back_up(shared, url, name, "--full", "--keep", "1")
    assert values(name, url) == [b"a", b"b"]


def test_value_whose_tombstone_is_in_no_backup_is_not_restored(url, tmp_path):
    config = {"streams.compact.tombstone.retention": "1s", "streams.compact.min.dirty.percent": 0}
    with Server(tmp_path, config) as server:
        stubs, quick = server.api(), {"segmentMaxBytes": nullable(1), "cleanerInterval": nullable(100)}
        name = create(stubs, compactEnabled=nullable(True), **quick)
        publish(stubs, name, b"admin", key=b"ann")
        back_up(server, url, name)
        publish(stubs, name, b"", key=b"ann")
        publish(stubs, name, b"guest", key=b"bob")
        until(lambda: len(read_all(stubs, name)) == 1)
        moment = time.time_ns()
        back_up(server, url, name)
        done = cli(server, "restore", url, "--as", "copy", "--until", at(moment))
        assert "removed deletions between two backups" in done.err
        assert [each.key for each in read_all(stubs, "copy")] == [b"bob"]


def test_restore_and_tables_end_at_a_time(shared, stubs, url, tmp_path):
    name, later, file = create(stubs, partitions=2), fresh(), str(tmp_path / "file")
    publish_many(stubs, name, [b"0", b"1"])
    cli(shared, "cursor", "set", "mine", name, "0")
    back_up(shared, url, name)
    publish(stubs, name, b"2")
    moment = time.time_ns()
    publish(stubs, name, b"3")
    publish(stubs, name, b"late", partition=1)
    create(stubs, later)
    cli(shared, "cursor", "set", "mine", name, "3")
    back_up(shared, url, name, later)
    cli(shared, "backup", name, "-o", file)
    expected = [contents(stubs, name)[0][:3], []]
    # The position is that of the backup before the time. Without one, it is the last message.
    for source, cursor in ((url, 0), (f"{url}#2", 2), (file, 2)):
        copy = fresh()
        cli(shared, "restore", source, "--as", copy, "--until", at(moment))
        assert (contents(stubs, copy, 2), position(stubs, "mine", copy)) == (expected, cursor)
        assert [publish(stubs, copy, partition=number).offset for number in (0, 1)] == [3, 0]
    assert "choose a later time" in cli(shared, "restore", url, "--until", "1h ago", status=3).err
    with sync.connect(shared.address) as client:
        rows = client.table(name, source=url, stop=Timestamp(moment))
    assert read(rows)["value"].to_pylist() == [b"0", b"1", b"2"]
    assert values(name, url, start=Timestamp(moment)) == [b"3", b"late"]
    assert cli(None, "table", name, "--source", url, "--to", "-", "--format", "csv").out.count("\n") == 6
    with pytest.raises(NotFoundError, match=f"has no stream 'none'; it has {name}"):
        table("none", source=url)

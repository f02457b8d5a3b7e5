"""Reads of a period from all backups in object storage, and what any source says about its coverage."""

from __future__ import annotations

import json
import random
import time
from collections import Counter
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest
import trio
from backup_support import at, delete, held, listed, position, values
from calls import create, fresh, nullable, publish, publish_many, read_all
from cli_support import cli
from harness import Server
from pages import Reader, blocks
from rounds import soak
from table_support import read

from liftbridge import client as lc
from liftbridge.backup.objects.incremental import IncrementalBackup
from liftbridge.backup.objects.pruning import KeepPolicy
from liftbridge.backup.objects.upload import back_up
from liftbridge.backup.reporting import BackupError
from liftbridge.cli.common.output import TerminalReporter
from liftbridge.client import Timestamp, sync
from liftbridge.tables import TableError, table

DAY = 24 * 3600


@pytest.fixture
def url(s3):
    return f"s3://bucket/{fresh()}"


@pytest.fixture
def client(shared):
    with sync.connect(shared.address) as connected:
        yield connected


class Archive:
    """A stream and its backups, which are made in this process to save the start of a command."""

    def __init__(self, server, client, url, **settings):
        self.url, self.stubs, self.cluster = url, server.api(), client.cluster
        self.name = create(self.stubs, **settings)
        self.notes = []
        self._address = server.address

    def back_up(self, *, full=False, keep=None):
        async def run():
            async with lc.connect(self._address) as client:
                reporter = TerminalReporter(self.notes.append)
                await back_up(self.url, client, [self.name], reporter, full=full, keep=keep, deletions=True)

        trio.run(run)

    def days(self, count, partitions=1):
        """Publish, back up and purge for each day. Return the times at which days begin and end."""
        midnights = [time.time_ns()]
        for day in range(count):
            for number in range(partitions):
                publish_many(self.stubs, self.name, of_day(day), partition=number, key=b"day%d" % day)
            midnights.append(time.time_ns())
            self.back_up()
            self.cluster.purge_stream(self.name, before_offset=3 * day)  # the stream keeps two days
        return midnights

    def read(self, since, until=None, **arguments):
        """Return the values of a period, and the uncovered periods."""
        stop = "latest" if until is None else Timestamp(until)
        rows = table(self.name, source=self.url, start=Timestamp(since), stop=stop, **arguments)
        return read(rows)["value"].to_pylist(), rows.uncovered


@pytest.fixture
def archive(shared, client, url):
    return Archive(shared, client, url)


def of_day(*days):
    return [b"%d-%d" % (day, number) for day in days for number in range(3)]


def fetched(s3, folder):
    return [path for method, path in s3.requests if method == "GET" and f"/{folder}/" in path]


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_one_day_needs_only_the_objects_of_that_day(shared, s3, archive):
    count = soak(8, 365)
    midnights = archive.days(count)
    for day in (0, count // 2, count - 1):
        s3.reset()
        assert archive.read(midnights[day], midnights[day + 1]) == (of_day(day), [])
        (only,) = fetched(s3, "data")
        assert f"/data/{day + 1:010}/" in only
        loaded = [path for path, requests in Counter(fetched(s3, "backups")).items() if requests > 1]
        assert len(loaded) <= 4  # two before the day, one after it, and the newest; else only summaries
    assert archive.read(midnights[0]) == (of_day(*range(count)), [])
    assert values(archive.name, archive.url) == of_day(count - 2, count - 1)

    period = ["--from", at(midnights[2]), "--until", at(midnights[3])]
    copy = fresh()
    s3.reset()
    cli(shared, "restore", archive.url, "--as", copy, *period)
    assert [(each.offset, each.value) for each in read_all(archive.stubs, copy)] == [*enumerate(of_day(2), 6)]
    assert len(fetched(s3, "data")) == 1
    assert publish(archive.stubs, copy).offset == 9


def test_subscribe_prints_the_history_as_a_server_would(shared, client, url, tmp_path):
    archive = Archive(shared, client, url, partitions=3)
    name, begin = archive.name, at(time.time_ns())
    for value in range(12):
        publish(archive.stubs, name, b"%d" % value, partition=value % 3, key=b"k%d" % (value % 2))
        if value % 4 == 3:
            archive.back_up()
    subject = client.stream(name).subject
    choices = [
        ["-a", "--json"],
        ["-a", "--key", "k1", "-v"],
        ["-p", "2", "--subject", subject, "--header", "subject"],
        ["-a", "--subject", subject, "--key-match", "0$", "-n", "4"],
        [],
    ]
    live = [cli(shared, "subscribe", name, "--until-end", *each).out for each in choices]
    file = str(tmp_path / "file")
    cli(shared, "backup", name, "-o", file)
    assert cli(None, "subscribe", name, "--source", file, *choices[0]).out == live[0]
    client.cluster.purge_stream(name, before_offset=4)
    archive.back_up()
    assert [
        cli(None, "subscribe", name, "--source", url, "--from", begin, *each).out for each in choices
    ] == live
    assert all(live)
    assert cli(None, "subscribe", name, "--source", url, "-a").out == ""
    for flags in (["--reverse"], ["--group", "g"], ["--last", "1"], ["--from", "new"]):
        assert "--source" in cli(None, "subscribe", name, "--source", url, *flags, status=2).err


def test_gap_is_reported_by_the_backup_and_by_reads_of_its_period(shared, archive):
    name, url = archive.name, archive.url
    midnights = archive.days(2)
    publish_many(archive.stubs, name, [b"missed"] * 4)
    archive.cluster.purge_stream(name, before_offset=10)
    resumed = time.time_ns()
    publish(archive.stubs, name, b"last")
    done = cli(shared, "backup", name, "-o", url, "--json")
    assert done.documents[0]["missed_messages"] == 4
    assert f"removed 4 messages of stream {name} since backup 2" in done.err
    assert cli(shared, "backup", name, "-o", url).err == ""

    found, (gap,) = archive.read(midnights[0])
    assert found == [*of_day(0, 1), b"last"]
    assert midnights[2] < gap.since < resumed < gap.until
    assert archive.read(midnights[0], midnights[1]) == (of_day(0), [])
    for command in (["restore", url, "--dry-run"], ["subscribe", name, "--source", url]):
        assert "is not covered in partition 0" in cli(None, *command, "--from", at(midnights[0])).err


def test_messages_that_are_removed_during_a_backup_are_a_gap(shared, archive, monkeypatch):
    from liftbridge.backup.export import StreamExporter

    midnights = archive.days(1)
    publish_many(archive.stubs, archive.name, [b"missed", b"kept"])
    original = StreamExporter._messages

    def overtaken(self, *arguments):
        archive.cluster.purge_stream(archive.name, before_offset=4)
        return original(self, *arguments)

    monkeypatch.setattr(StreamExporter, "_messages", overtaken)
    archive.back_up()
    found, (gap,) = archive.read(midnights[0])
    assert (found, "between two backups" in gap.reason) == ([*of_day(0), b"kept"], True)


def test_removal_of_saved_messages_during_a_backup_is_no_truncation(archive, monkeypatch):
    from liftbridge.backup.objects.incremental import IncrementalBackup

    midnights = archive.days(1)
    publish(archive.stubs, archive.name, b"new")
    original = IncrementalBackup._message_at

    def overtaken(self, *arguments):
        archive.cluster.purge_stream(archive.name, before_offset=3)
        return original(self, *arguments)

    monkeypatch.setattr(IncrementalBackup, "_message_at", overtaken)
    archive.back_up()
    assert archive.notes == []
    assert archive.read(midnights[0]) == ([*of_day(0), b"new"], [])


def test_periods_before_and_after_the_kept_backups_are_not_covered(archive):
    midnights = archive.days(5)
    archive.back_up(keep=KeepPolicy(2))
    future = time.time_ns() + 10**9
    found, (before, after) = archive.read(midnights[0], future)
    assert found == of_day(3, 4)
    assert before.since == midnights[0] < midnights[3] < before.until < midnights[4]
    assert midnights[5] < after.since < after.until == future
    found, (whole,) = archive.read(midnights[0], midnights[1])
    assert (found, whole.since, whole.until) == ([], midnights[0], midnights[1])


def test_reads_say_what_else_the_history_has_or_lacks(shared, client, url, caplog):
    archive = Archive(shared, client, url, compactEnabled=nullable(True))
    midnights = archive.days(1)
    assert (values(archive.name, url), caplog.text) == (of_day(0), "")
    archive.days(3)
    values(archive.name, url)
    assert "give a start time" in caplog.text
    archive.read(midnights[0])
    assert "is compacted, so its history lacks" in caplog.text


def test_erasures_of_later_backups_apply_to_the_whole_history(shared, s3, archive):
    name, stubs, cluster = archive.name, archive.stubs, archive.cluster
    begin = time.time_ns()
    for value, key in ((b"old value", b"ann"), (b"stays", b"bob"), (b"private", b"eve")):
        publish(stubs, name, value, key=key)
    end = time.time_ns()
    archive.back_up()
    cluster.delete_message(name, [2])
    cluster.purge_stream(name, before_offset=3)
    publish(stubs, name, b"new value", key=b"ann")
    cluster.erase_key(name, b"ann")
    # The newest backup no longer lists those two erasures.
    for _ in range(3):
        archive.back_up()
        offsets = [ack.offset for ack in publish_many(stubs, name, [b"later"] * 700)]
        cluster.delete_message(name, offsets)
    archive.back_up()
    assert archive.read(begin, end) == ([b"stays"], [])
    assert archive.read(begin) == ([b"stays"], [])
    copy = fresh()
    assert "erased" not in cli(shared, "restore", archive.url, "--as", copy, "--from", at(begin)).err
    assert [each.value for each in read_all(stubs, copy)] == [b"stays"]


def test_recreated_and_deleted_streams_have_histories_of_their_own(shared, archive):
    name, url, stubs = archive.name, archive.url, archive.stubs
    old = archive.days(3)
    delete(stubs, name)
    create(stubs, name)
    new = time.time_ns()
    publish_many(stubs, name, [b"new"] * 12)
    archive.back_up()
    found, (gap,) = archive.read(old[0])
    assert (found, gap.since, "predecessor" in gap.reason) == ([b"new"] * 12, old[0], True)
    assert archive.read(old[0], old[-1]) == (of_day(0, 1, 2), [])

    delete(stubs, name)
    other = create(stubs)
    cli(shared, "backup", other, "-o", url)
    found, (gap,) = archive.read(new)
    assert (found, gap.cause) == ([b"new"] * 12, "not_read")
    restorable = cli(None, "restore", url, "--dry-run", "--from", at(new), "--json").documents
    assert [each["stream"] for each in restorable] == [other]


def test_restore_of_a_period_has_the_positions_at_its_end(shared, archive):
    name = archive.name
    cli(shared, "cursor", "set", "mine", name, "0")
    midnights = archive.days(4)
    cli(shared, "cursor", "set", "mine", name, "10")
    archive.back_up()
    copy = fresh()
    cli(shared, "restore", archive.url, "--as", copy, "--from", at(midnights[1]))
    assert [each.value for each in read_all(archive.stubs, copy)] == of_day(1, 2, 3)
    assert position(archive.stubs, "mine", copy) == 10
    # This backup is too new, so its position is reset to the end of the period.
    copy = fresh()
    cli(shared, "restore", f"{archive.url}#5", "--as", copy, "--until", at(midnights[3]))
    assert (position(archive.stubs, "mine", copy), publish(archive.stubs, copy).offset) == (8, 9)
    assert "before --from" in cli(None, "restore", "x", "--from", "now", "--until", "1h ago", status=2).err


def test_history_survives_a_damaged_manifest_and_an_object_that_was_sent_again(s3, archive, caplog):
    url = archive.url
    midnights = archive.days(5)
    s3.put(url, "backups/0000000002", b"rubbish")
    *older, newest = s3.objects(url, "data/")
    s3.delete(url, newest)
    archive.back_up()
    assert archive.read(midnights[0]) == (of_day(*range(5)), [])
    assert "backup 2 is left out" in caplog.text
    s3.delete(url, older[0])
    with pytest.raises(Exception, match="is missing") as raised:
        archive.read(midnights[0])
    assert "use another backup or period" in str(raised.value)
    assert archive.read(midnights[1]) == (of_day(1, 2, 3, 4), [])
    with pytest.raises(TableError):
        table(archive.name, source=f"{url}#2", start=Timestamp(midnights[0]))


def make_unreadable(patch):
    """Let backups find no leader for any partition."""

    async def contents(self):
        for name in self._names:
            self._record_unreadable(name, 0, "its leader does not answer")
        return {}

    patch.setattr(IncrementalBackup, "_contents", contents)


def test_lost_object_is_sent_again_after_an_incomplete_backup(s3, archive, monkeypatch):
    begin = time.time_ns()
    for day in range(3):
        publish_many(archive.stubs, archive.name, of_day(day))
        archive.back_up()
    s3.delete(archive.url, sorted(s3.objects(archive.url, "data/"))[1])
    with monkeypatch.context() as patch, pytest.raises(BackupError, match="incomplete"):
        make_unreadable(patch)
        archive.back_up()
    archive.back_up()
    assert values(archive.name, archive.url) == of_day(0, 1, 2)
    assert archive.read(begin) == (of_day(0, 1, 2), [])


def test_gaps_of_an_incomplete_backup_are_not_reported_if_the_next_one_fills_them(
    archive, monkeypatch, caplog
):
    begin = time.time_ns()
    publish_many(archive.stubs, archive.name, of_day(0))
    end = time.time_ns()
    with monkeypatch.context() as patch, pytest.raises(BackupError, match="incomplete"):
        make_unreadable(patch)
        archive.back_up()
    archive.back_up()
    assert archive.read(begin, end) == (of_day(0), [])
    assert "its leader does not answer" not in caplog.text


def test_period_of_a_lagging_mirror_is_read_from_later_backups(archive, monkeypatch):
    begin = time.time_ns()
    publish_many(archive.stubs, archive.name, of_day(0))
    copied_until = time.time_ns()
    publish_many(archive.stubs, archive.name, of_day(1))
    end = time.time_ns()
    original = IncrementalBackup._contents

    async def of_lagging_mirror(self):
        lagging = {"high_watermark": 2, "next_offset": 3, "mirror_time": copied_until}
        return {place: replace(each, **lagging) for place, each in (await original(self)).items()}

    with monkeypatch.context() as patch:
        patch.setattr(IncrementalBackup, "_contents", of_lagging_mirror)
        archive.back_up()
        archive.back_up()
    found, (gap,) = archive.read(begin, end)
    assert (found, gap.since, gap.until, "mirror" in gap.reason) == (of_day(0), copied_until, end, True)
    assert archive.read(begin, copied_until) == (of_day(0), [])
    archive.back_up()
    archive.cluster.purge_stream(archive.name, before_offset=6)
    archive.back_up()
    assert archive.read(begin, end) == (of_day(0, 1), [])


def test_backups_are_kept_by_age(shared, s3, archive):
    name, url = archive.name, archive.url
    midnights = archive.days(4)
    s3.age(url, 10 * DAY)
    for _ in range(4):
        archive.back_up()
    s3.age(url, DAY)
    cli(shared, "backup", name, "-o", url, "--keep-for", "2d", "--keep", "6")
    assert listed(url) == [4, 5, 6, 7, 8, 9]
    assert archive.read(midnights[2])[0] == of_day(2, 3)
    cli(shared, "backup", name, "-o", url, "--keep-for", "2d")
    assert listed(url) == [5, 6, 7, 8, 9, 10]
    assert (archive.read(midnights[0])[0], len(s3.objects(url, "data/"))) == (of_day(3), 1)
    assert "--keep 1" in cli(shared, "backup", name, "-o", url, "--keep-for", "0s", status=2).err
    assert "for object storage" in cli(shared, "backup", name, "-o", "-", "--keep-for", "1d", status=2).err


def test_keep_spares_all_backups_that_a_restore_of_a_period_reads(shared, s3, archive):
    midnights, copy = archive.days(4), fresh()
    restore = ["restore", archive.url, "--as", copy, "--from", at(midnights[0])]
    with held(s3, shared, "GET", "/data/", *restore) as finish:
        archive.back_up(full=True, keep=KeepPolicy(1))
        assert listed(archive.url) == [1, 2, 3, 4, 5]
        assert finish()[0] == 0
    assert [each.value for each in read_all(archive.stubs, copy)] == of_day(0, 1, 2, 3)


@pytest.mark.sample("0")
@pytest.mark.parametrize("seed", range(3))
def test_any_period_has_each_saved_message_once_and_covers_no_lost_one(shared, client, url, seed):
    chance = random.Random(seed)
    archive = Archive(shared, client, url, partitions=2)
    name, times = archive.name, [time.time_ns()]
    live, published, erased, saved = {}, {}, set(), []
    for _ in range(14):
        for number in chance.choices(range(2), k=chance.randrange(4)):
            value = b"%d" % len(published)
            offset = publish(archive.stubs, name, value, partition=number).offset
            message = read_all(archive.stubs, name, number)[-1]
            live[number, offset] = published[number, offset] = message
        times.append(time.time_ns())
        if live and chance.random() < 0.3:
            number, offset = chance.choice(sorted(live))
            client.cluster.delete_message(name, [offset], partition=number)
            erased.add((number, offset))
            del live[number, offset]
        if live and chance.random() < 0.4:
            number, offset = chance.choice(sorted(live))
            client.cluster.purge_stream(name, partitions=[number], before_offset=offset + 1)
            live = {place: each for place, each in live.items() if place[0] != number or place[1] > offset}
        if chance.random() < 0.7:
            archive.back_up(full=chance.random() < 0.2)
            saved.append(set(live))
    archive.back_up(keep=KeepPolicy(len(saved) - seed + 1))
    expected = set(live).union(*saved[seed:]) - erased
    periods = [(times[0], times[-1]), *pairwise(times), *(sorted(chance.sample(times, 2)) for _ in range(6))]
    for since, until in periods:
        found, uncovered = archive.read(since, until)
        asked = sorted(place for place, each in published.items() if since <= each.timestamp <= until)
        assert found == [published[place].value for place in asked if place in expected]
        for place in {*asked} - expected - erased:
            stored_at = published[place].timestamp
            assert any(gap.partition == place[0] and gap.since <= stored_at <= gap.until for gap in uncovered)


def test_servers_files_and_directories_say_what_they_do_not_cover(tmp_path):
    with Server(tmp_path / "server") as server, sync.connect(server.address) as client:
        stubs, file = server.api(), str(tmp_path / "file")
        name = create(stubs, partitions=3, segmentMaxBytes=nullable(1))
        begin = time.time_ns()
        for number in range(3):
            publish(stubs, name, b"old", partition=number)
        middle = time.time_ns()
        publish(stubs, name, b"new")
        end = time.time_ns()
        client.cluster.purge_stream(name, partitions=[0, 1], before_offset=1)
        cli(server, "backup", name, "-o", file)

        for source in ([], ["--source", file], ["--source", str(server.data_dir)]):
            arguments = ["table", name, "--to", str(tmp_path / "rows.csv"), "--json", *source]
            done = cli(server, *arguments, "--from", at(begin), "--until", at(end))
            (result,) = done.documents
            gaps = {each["partition"]: (each["since"], each["until"]) for each in result["uncovered"]}
            assert (result["rows"], sorted(gaps)) == (2, [0, 1]), source
            assert gaps[0][0] == begin < middle < gaps[0][1] < end
            (note,) = map(json.loads, done.err.splitlines())
            assert "is not covered in partitions 0, 1 of" in note["note"]
            assert cli(server, *arguments).documents[0]["uncovered"] == []
            assert cli(server, *arguments, "-p", "0", "--from", at(end)).err == ""
        for flags in (
            ["-p", "0", "--from", at(begin), "--to", at(middle)],
            ["--from", at(begin), "-a", "--until-end"],
            ["-p", "0", "--reverse", "--to", at(begin)],
        ):
            where = "partitions 0, 1" if "-a" in flags else "partition 0"
            assert cli(server, "subscribe", name, *flags).err.count(f"is not covered in {where} ") == 1
        for end_flags in (["--until-end"], ["--to", at(end)]):
            said = cli(server, "subscribe", name, "-a", "--from", at(begin), *end_flags).err
            assert said.count("is not covered in partitions 0, 1 ") == 1  # although 1 has no message left
        assert cli(server, "subscribe", name, "-p", "2", "--from", at(begin), "--until-end").err == ""

        done = cli(server, "restore", file, "--as", "copy", "--from", at(middle), "--until", "now")
        assert ("have been removed" in done.err, "later than the backup" in done.err) == (True, True)
        assert [len(read_all(stubs, "copy", number)) for number in range(3)] == [1, 0, 0]
        assert "is not covered" in cli(server, "subscribe", "copy", "--from", at(begin), "--until-end").err


def test_recipe_in_the_manual_works(shared, client, s3, url, tmp_path, monkeypatch):
    page = Path(__file__).parents[3] / "docs" / "operations" / "backup.md"
    (recipe,) = (block for block in blocks(page) if "--keep-for" in block.text)
    client.create_stream("audit", partitions=2)
    client.publish("audit", b"logged in", key=b"ann", partition=1)
    cli(shared, "backup", "audit", "-o", url)
    client.cluster.purge_stream("audit", partitions=[1], before_offset=1)
    client.publish("audit", b"logged out", key=b"ann", partition=1)
    variables = {**s3.variables, "LIFTBRIDGE_CLIENT_SERVER": shared.address}
    with Reader(tmp_path / "home", {"s3://acme-backups/audit": url}, variables) as reader:
        printed = reader.run(recipe).splitlines()
    assert printed[1] == "2 rows of stream audit written to quarter.parquet"
    assert [line.split("\t")[-1] for line in printed[2:4]] == ["logged in", "logged out"]
    assert printed[4].startswith("2 messages of 1 stream are restored")

"""Backup files and data directories give the same tables as servers do."""

from __future__ import annotations

import os
import shutil
from datetime import timedelta
from types import SimpleNamespace

import pytest
from calls import until
from harness import Server, run_command
from table_support import offsets, orders, publish, read, rows, subscribed

import liftbridge.client as lc
from liftbridge.backup.file_format import BackupWriter
from liftbridge.client import sync
from liftbridge.proto import api_pb2, backup_pb2
from liftbridge.tables import TableError, table

pytestmark = pytest.mark.quick

KEY = {"LIFTBRIDGE_ENCRYPTION_KEY": "0123456789abcdef"}
STREAMS = {
    "plain": {"partitions": 3, "segment_max_bytes": 4000},
    "packed": {"compression": "zstd"},
    "secret": {"encryption": True, "compression": "lz4", "segment_max_bytes": 4000},
    "compacted": {
        "compact_enabled": True,
        "segment_max_bytes": 4000,
        "cleaner_interval": timedelta(seconds=0.05),
    },
    "purged": {"segment_max_bytes": 4000},
    "empty": {},
}


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """The backup and the data directory of a server that has ended, and its messages."""
    folder = tmp_path_factory.mktemp("saved")
    with Server(folder, environment=KEY) as server:
        with sync.connect(server.address) as client:
            client.create_stream("plain")
            client.publish("plain", b"of a stream that had the name before")
            client.delete_stream("plain")
            for name, settings in STREAMS.items():
                client.create_stream(name, **settings)
                messages = orders(0 if name == "empty" else 600, settings.get("partitions", 1))
                for place in range(0, len(messages), 60):
                    publish(
                        client,
                        name,
                        [each._replace(key=each.key or b"k") for each in messages[place : place + 60]],
                    )
            client.cluster.purge_stream("purged", before_offset=500)
            client.publish("compacted", bytes(5000), key=b"last")
            client.publish("compacted", b"in the active segment", key=b"active")
            until(lambda: len(subscribed(client, "compacted")) == 5)
            expected = {name: subscribed(client, name) for name in STREAMS}
            ids = {name: each.stream_id for (name, _), each in client.cluster.contents().items()}
        done = run_command(
            "backup", "--all", "--no-encryption", "-o", str(folder / "all.backup"), "--server", server.address
        )
        assert done.status == 0, done
        server.stop()
    return SimpleNamespace(backup=folder / "all.backup", data=server.data_dir, expected=expected, ids=ids)


@pytest.fixture(params=["backup", "data"])
def source(request, saved, monkeypatch):
    monkeypatch.setenv(*next(iter(KEY.items())))
    return getattr(saved, request.param)


@pytest.fixture
def copy(saved, tmp_path):
    """A data directory to damage, and the segments of partition 0 of the stream `plain`."""
    data = shutil.copytree(saved.data, tmp_path / "data")
    return data, sorted((data / "streams" / saved.ids["plain"] / "0").glob("*.log"))


def contents(folder):
    return {
        path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in folder.rglob("*")
    }


@pytest.mark.parametrize("name", STREAMS)
def test_rows_are_those_of_the_server(saved, source, name):
    found = table(name, source=source)
    assert rows(found) == saved.expected[name]
    assert found.missing == 0


def test_positions_filters_and_json(saved, source):
    stored = saved.expected["secret"]
    since, until = stored[200]["timestamp"], stored[400]["timestamp"]
    found = table(
        "secret",
        source=str(source),
        start=lc.Timestamp(since),
        stop=lc.Timestamp(until),
        keys=[b"eu"],
        headers={"trace": None},
        subjects=["*"],
        value="json",
    )
    wanted = [each for each in stored if since <= each["timestamp"] <= until and each["offset"] % 6 == 3]
    assert read(found)["id"].to_pylist() == [each["offset"] for each in wanted] != []
    assert offsets(table("plain", source=source, partitions=[1], start=70, stop=72)) == [70, 71, 72]
    assert offsets(table("plain", source=source, start=200)) == []


def test_unknown_streams_and_partitions(source):
    with pytest.raises(lc.NotFoundError, match=r"has no stream 'plane'; it has .*plain"):
        table("plane", source=source)
    with pytest.raises(lc.NotFoundError, match="has no partition 3"):
        table("plain", source=source, partitions=[3])


def test_sources_that_are_none(tmp_path):
    (tmp_path / "text").write_text("some other file")
    os.mkfifo(tmp_path / "pipe")
    for name, text in [
        ("text", "not a liftbridge backup"),
        ("absent", "No such file"),
        ("pipe", "not a regular"),
        ("", "no directory"),
    ]:
        with pytest.raises(TableError, match=text):
            table("plain", source=tmp_path / name)


def test_backup_that_is_cut_off_damaged_or_replaced(saved, tmp_path):
    whole, path = saved.backup.read_bytes(), tmp_path / "copy"
    path.write_bytes(whole[:-20])
    with pytest.raises(TableError, match="is incomplete"):
        table("secret", source=path)
    path.write_bytes(whole[:-200] + b"changed!" + whole[-192:])
    damaged = table("secret", source=path)
    with pytest.raises(OSError, match="is damaged at byte"):
        read(damaged)
    shutil.copy(saved.backup, tmp_path / "new").replace(path)
    with pytest.raises(OSError, match="has changed since"):
        read(damaged)


def test_backup_that_lacks_messages_says_so(tmp_path, caplog):
    with (tmp_path / "backup").open("wb") as file:
        writer = BackupWriter(file)
        definition = api_pb2.CreateStreamRequest(name="s", partitions=1).SerializeToString()
        writer.write(backup_pb2.Block(stream={"name": "s", "definition": definition}))
        writer.write(backup_pb2.Block(messages={"stream": "s", "messages": [b"\x20\x01"]}))
        writer.write(backup_pb2.Block(partition_end={"stream": "s", "next_offset": 9}))
        writer.write(
            backup_pb2.Block(end={"gaps": [{"stream": "s", "partitions": [0], "reason": "no leader"}]})
        )
        writer.end()
    assert offsets(table("s", source=tmp_path / "backup")) == [0]
    assert "lacks messages of partition 0 of stream 's': no leader" in caplog.text


def test_directory_of_a_crash_is_read_and_not_changed(copy, caplog):
    data, segments = copy
    for path in (segments[-1], max((data / "metadata").glob("journal-*"))):
        with path.open("ab") as file:
            file.write(b"\x40torn")
    segments[1].with_suffix(".index").unlink()
    before = contents(data)
    assert offsets(table("plain", source=data, partitions=[0])) == list(range(200))
    assert contents(data) == before
    assert "the data after offset 199 is left out" in caplog.text


@pytest.mark.parametrize("harm", ["changed", "shortened", "first", "middle"])
def test_damage_is_an_error(copy, harm):
    data, segments = copy
    whole = segments[1].read_bytes()
    if harm in ("first", "middle"):
        segments[harm == "middle"].unlink()
    else:
        segments[1].write_bytes(whole[:-50] + (b"?" + whole[-49:] if harm == "changed" else b""))
    with pytest.raises(OSError, match="`liftbridge log verify` checks it"):
        read(table("plain", source=data))


def test_interrupted_compaction(saved, copy):
    data, _ = copy
    first = min((data / "streams" / saved.ids["compacted"] / "0").glob("*.log"))
    first.rename(f"{first}.swap")
    first.write_bytes(b"what the compaction was to replace")
    assert rows(table("compacted", source=data)) == saved.expected["compacted"]


def test_segment_that_is_being_shifted_is_an_error(copy):
    data, segments = copy
    segments[0].rename(f"{segments[0]}.shift-2000-1000-0")
    with pytest.raises(TableError, match="retention is shortening a segment; try again"):
        read(table("plain", source=data))


def test_missing_replica_key_and_metadata(saved, copy, monkeypatch):
    data, segments = copy
    monkeypatch.delenv("LIFTBRIDGE_ENCRYPTION_KEY", raising=False)
    with pytest.raises(TableError, match="is encrypted: set LIFTBRIDGE_ENCRYPTION_KEY"):
        table("secret", source=data)
    shutil.rmtree(segments[0].parent)
    with pytest.raises(TableError, match="no replica of partition 0"):
        table("plain", source=data)
    assert len(offsets(table("plain", source=data, partitions=[1, 2]))) == 400
    shutil.rmtree(data / "metadata")
    assert rows(table(saved.ids["packed"], source=data)) == saved.expected["packed"]


def test_directory_of_a_running_server(tmp_path):
    with Server(tmp_path) as server, sync.connect(server.address) as client:
        client.create_stream("live", segment_max_bytes=1)
        for _ in range(5):
            client.publish("live", b"")
        found = table("live", source=server.data_dir, on_gap=lambda _: None)
        client.publish("live", b"later")
        assert offsets(found) == [0, 1, 2, 3, 4]
        client.cluster.purge_stream("live", before_offset=3)
        until(lambda: offsets(found) == [3, 4])
        assert found.missing == 3

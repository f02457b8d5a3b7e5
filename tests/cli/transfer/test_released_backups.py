"""The backup files and buckets of each release are restored, and its buckets take further backups."""

from __future__ import annotations

import frozen
import pytest
from calls import fresh, publish
from cli_support import cli
from erasure_support import KEY, back_up_here
from frozen import FrozenServer
from frozen_checks import assert_queue_continues, assert_streams
from harness import Server
from table_support import read

from liftbridge.tables import table

SOURCES = [
    *((version, "file") for version in frozen.versions("0.2.0")),
    *((version, "bucket") for version in frozen.versions("0.3.0")),
]


@pytest.fixture
def url(s3):
    return f"s3://bucket/{fresh()}"


def values(name, url):
    return read(table(name, source=url))["value"].to_pylist()


@pytest.mark.sample
@pytest.mark.parametrize(("version", "kind"), SOURCES)
def test_backup_of_a_release_is_restored_whole(tmp_path, s3, url, version, kind):
    expected = frozen.unpack(version, "backups", tmp_path)
    frozen.upload(s3, url, tmp_path)
    with Server(tmp_path / "server", frozen.CONFIG, environment=KEY) as server:
        said = cli(server, "restore", str(tmp_path / "all.backup") if kind == "file" else url).err
        api = server.api()
        assert_streams(frozen.stream_contents(api), expected["streams"])
        assert frozen.cursor_contents(api) == expected["cursors"]
        if frozen.is_since(version, "0.4.0"):
            assert_queue_continues(api, "jobs")
        elif version == "0.3.0":
            assert "lacks the state of work queues" in said


@pytest.mark.sample("0.3.0", "0.8.0", "0.9.0")
@pytest.mark.parametrize("version", frozen.versions("0.3.0"))
def test_bucket_of_a_release_takes_the_next_backup(tmp_path, s3, url, version):
    frozen.unpack(version, "backups", tmp_path / "backups")
    frozen.upload(s3, url, tmp_path / "backups")
    with FrozenServer(tmp_path / "server", version) as server:
        publish(server.api(), "plain", b"only in the third backup")
        back_up_here(server, url, "plain")
    first, second, third = (set(values("plain", f"{url}#{number}")) for number in (1, 2, 3))
    assert len(first) == 30
    assert second == first | {b"only in the second backup"}
    assert third == second | {b"only in the third backup"}


def test_erasures_that_release_0_8_has_forgotten_are_inferred_or_reported(tmp_path, s3, url, caplog):
    with FrozenServer(tmp_path, "0.8.0", "forgotten-erasures") as server:
        frozen.upload(s3, url, tmp_path)
        back_up_here(server, url, "people")
    assert values("people", f"{url}#1") == [b"purged", b"kept"]
    assert "erased messages may appear before offset 1" in caplog.text

"""The format version of a data directory."""

from __future__ import annotations

import pytest

from liftbridge import __version__
from liftbridge.broker.datadir.format_version import BARRIER_FILE, store_format_version
from liftbridge.broker.datadir.identity import DataDirectory, DataDirectoryError
from liftbridge.broker.metadata.journal import MetadataJournal
from liftbridge.protocol.feature_levels import FeatureLevel, first_release_with


def version_of(path) -> int:
    data = DataDirectory.open(path)
    data.close()
    return data.format_version


def test_newer_format_is_refused_by_name_and_nothing_is_changed(tmp_path):
    (tmp_path / "format").write_text(f"{FeatureLevel.CURRENT + 1}\n9.1.0\n")
    with pytest.raises(
        DataDirectoryError, match=rf"format version {FeatureLevel.CURRENT + 1} .*start liftbridge 9\.1\.0"
    ):
        DataDirectory.open(tmp_path)
    assert [each.name for each in tmp_path.iterdir()] == ["format"]


@pytest.mark.parametrize("content", [b"", b"\xff\x00", b"five\n"])
def test_damaged_files_are_written_again(tmp_path, content):
    (tmp_path / "metadata").mkdir()
    for name in ("format", BARRIER_FILE):
        (tmp_path / name).write_bytes(content)
    assert version_of(tmp_path) == 0
    store_format_version(tmp_path, FeatureLevel.CURRENT)
    assert version_of(tmp_path) == FeatureLevel.CURRENT
    assert (tmp_path / BARRIER_FILE).read_bytes().startswith(b"LBSNAPSH")
    assert not MetadataJournal.exists(tmp_path / "metadata")


def test_the_current_level_belongs_to_a_release():
    release = first_release_with(FeatureLevel.CURRENT)
    assert release and release.split(".")[:2] == __version__.split(".")[:2]

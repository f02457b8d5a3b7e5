"""Detection of a data directory that was replaced by an older copy."""

from __future__ import annotations

import shutil

import pytest

from liftbridge.broker.datadir.revision import REVISION_FILE, DataDirRevisionStore


@pytest.fixture
def directory(tmp_path):
    (tmp_path / "original").mkdir()
    return tmp_path / "original"


def test_continued_directory_is_not_an_old_copy(directory):
    for _ in range(3):
        revisions = DataDirRevisionStore(directory, "a")
        known = revisions.own
        revisions.rise()
        assert revisions.own > known
        revisions.compare(known)
        revisions.compare(revisions.own)
        assert not revisions.newer


def test_old_copy_has_a_lower_revision_than_others_know(directory, tmp_path):
    revisions = DataDirRevisionStore(directory, "a")
    revisions.rise()
    shutil.copytree(directory, tmp_path / "copy")
    revisions.rise()
    copy = DataDirRevisionStore(tmp_path / "copy", "a")
    copy.compare(revisions.own)
    assert copy.newer == revisions.own


def test_old_copy_is_detected_after_it_issued_revisions(directory, tmp_path):
    """The other server returns when the copy has issued as many revisions as the original."""
    revisions = DataDirRevisionStore(directory, "a")
    revisions.rise()
    shutil.copytree(directory, tmp_path / "copy")
    revisions.rise()
    for _ in range(20):
        copy = DataDirRevisionStore(tmp_path / "copy", "a")
        known = copy.own
        copy.rise()
        copy.compare(revisions.own)
        assert copy.newer
        copy.own = known
        copy.save()


def test_a_directory_without_revision_is_older_than_any(directory):
    revisions = DataDirRevisionStore(directory, "a")
    revisions.rise()
    (directory / REVISION_FILE).write_bytes(b"\xff a b c")
    again = DataDirRevisionStore(directory, "a")
    again.compare(revisions.own)
    assert again.newer


def test_new_directory_starts_above_all_known_revisions(directory):
    revisions = DataDirRevisionStore(directory, "a")
    revisions.compare(77 << 20)
    revisions.skip_past(now_ms=0)
    revisions.rise()
    revisions.compare(78 << 20)
    assert not revisions.newer
    assert DataDirRevisionStore(directory, "a").own == revisions.own


def test_revisions_of_others_are_remembered(directory):
    revisions = DataDirRevisionStore(directory, "a")
    revisions.remember("b", 7)
    revisions.remember("b", 5)
    assert revisions.unsaved
    revisions.save()
    assert not revisions.unsaved
    assert DataDirRevisionStore(directory, "a").others == {"b": 7}


def test_flipped_bit_never_raises_the_revision_of_another_server(tmp_path):
    revisions = DataDirRevisionStore(tmp_path, "s1")
    revisions.remember("s2", 1234)
    revisions.rise()
    assert DataDirRevisionStore(tmp_path, "s1").others == {"s2": 1234}
    file = tmp_path / "revision"
    content = file.read_bytes()
    for position in range(len(content)):
        for bit in range(8):
            damaged = bytearray(content)
            damaged[position] ^= 1 << bit
            file.write_bytes(damaged)
            assert DataDirRevisionStore(tmp_path, "s1").others.get("s2") in (None, 1234), damaged

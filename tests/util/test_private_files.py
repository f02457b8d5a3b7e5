"""Private files when locks are missing or fail, and when the previous writer takes the file away."""

import errno
import fcntl
import os

import pytest

from liftbridge.util.private_files import open_private


def failing_locks(monkeypatch, number):
    def flock(descriptor, operation):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(fcntl, "flock", flock)


def test_file_system_without_locks_is_accepted(tmp_path, monkeypatch):
    failing_locks(monkeypatch, errno.ENOLCK)
    with open_private(tmp_path / "backup") as file:
        file.write(b"new")
    assert (tmp_path / "backup").read_bytes() == b"new"


def test_other_errors_of_the_lock_leave_the_content(tmp_path, monkeypatch):
    (tmp_path / "backup").write_bytes(b"old")
    failing_locks(monkeypatch, errno.EIO)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        open_private(tmp_path / "backup")
    assert (tmp_path / "backup").read_bytes() == b"old"


def test_file_that_is_renamed_before_the_lock_is_not_overwritten(tmp_path, monkeypatch):
    path, finished = tmp_path / "backup.part", tmp_path / "backup"
    path.write_bytes(b"old")

    def flock(descriptor, operation):
        if not finished.exists():
            path.rename(finished)

    monkeypatch.setattr(fcntl, "flock", flock)
    with open_private(path) as file:
        file.write(b"new")
    assert (finished.read_bytes(), path.read_bytes()) == (b"old", b"new")

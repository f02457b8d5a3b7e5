"""Backups and restores that cannot work, or are interrupted. test_cli_backup.py has the rest."""

import os
import signal

import pytest
from backup_support import wait_restoring
from calls import TIMEOUT, create, fresh, publish_many
from cli_support import cli, started


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_an_interrupted_restore_leaves_nothing_though_its_input_hangs(shared, stubs, tmp_path, number):
    name, copy = create(stubs), fresh()
    publish_many(stubs, name, [os.urandom(20_000) for _ in range(100)])
    file = tmp_path / "file"
    cli(shared, "backup", name, "-o", str(file))
    with started(shared, "restore", "-", "--as", copy) as process:
        process.stdin.write(file.read_bytes()[:1_500_000])
        process.stdin.flush()
        wait_restoring(stubs, copy)
        process.send_signal(number)
        assert process.wait(TIMEOUT) == 128 + number
        assert f"stream {copy} has been deleted".encode() in process.stderr.read()
    assert copy not in cli(shared, "stream", "list").out


def test_a_folder_is_refused_before_anything_is_read(shared, tmp_path):
    for path in (str(tmp_path), "."):
        assert "is a directory; name a file" in cli(shared, "backup", "--all", "-o", path, status=2).err

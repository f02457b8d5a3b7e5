"""The data directory has one owner at a time and a permanent identity."""

from __future__ import annotations

import errno
import os
import shutil
import stat
import subprocess
import sys
import uuid
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from liftbridge.broker.datadir import identity as identity_module
from liftbridge.broker.datadir.boot_marker import BOOT_FILE, boot_id, power_may_be_lost, remember_boot
from liftbridge.broker.datadir.identity import DataDirectory, DataDirectoryError, check_server_id
from liftbridge.proto import internal_pb2

CLUSTER = uuid.UUID(int=0x1234567890ABCDEF1234567890ABCDEF)

HOLDER = """
import sys
from pathlib import Path
from liftbridge.broker.datadir.identity import DataDirectory

data = DataDirectory.open(Path(sys.argv[1]), "first")
print("locked", flush=True)
sys.stdin.read()
"""


def identity(path: Path, configured: str | None = None) -> tuple[str, uuid.UUID | None]:
    data = DataDirectory.open(path, configured)
    data.close()
    return data.server_id, data.cluster_id


def test_missing_directory_is_created_private(tmp_path):
    path = tmp_path / "deep" / "data"
    identity(path)
    for created in (path, path.parent):
        assert stat.S_IMODE(created.stat().st_mode) == 0o700
    assert stat.S_IMODE((path / "liftbridge").stat().st_mode) == 0o600


def test_server_id_is_generated_once(tmp_path):
    server_id, cluster_id = identity(tmp_path)
    assert len(server_id) == 22
    assert cluster_id is None
    assert identity(tmp_path)[0] == server_id
    assert identity(tmp_path / "other")[0] != server_id


def test_stored_id_overrides_configured_id(tmp_path, caplog):
    assert identity(tmp_path, "first")[0] == "first"
    assert identity(tmp_path, "second")[0] == "first"
    assert "'second' is not used" in caplog.text
    assert identity(tmp_path)[0] == "first"


def test_identity_file_of_the_original_is_read(tmp_path):
    # Field 1, a string: all that the original stores.
    (tmp_path / "liftbridge").write_bytes(b"\x0a\x05node1")
    assert identity(tmp_path) == ("node1", None)
    data = DataDirectory.open(tmp_path)
    data.join_cluster(CLUSTER)
    data.close()
    assert identity(tmp_path) == ("node1", CLUSTER)


def test_cluster_id_is_stored_once(tmp_path):
    data = DataDirectory.open(tmp_path, "node1")
    data.join_cluster(CLUSTER)
    data.join_cluster(CLUSTER)
    with pytest.raises(DataDirectoryError, match="belongs to cluster"):
        data.join_cluster(uuid.UUID(int=1))
    assert data.cluster_id == CLUSTER
    data.close()
    data.close()
    assert identity(tmp_path) == ("node1", CLUSTER)


@pytest.mark.parametrize("server_id", ["a", "node-1", "A" * 128, "größe", "a_b:c"])
def test_valid_ids_are_accepted(server_id):
    check_server_id(server_id)


@pytest.mark.parametrize("server_id", ["", "a b", "a.b", "a\n", "a*", ">", "a/b", "x" * 129])
def test_invalid_ids_are_rejected(tmp_path, server_id):
    with pytest.raises(DataDirectoryError, match="server id"):
        DataDirectory.open(tmp_path / "data", server_id)
    assert not (tmp_path / "data").exists()


def test_second_process_cannot_open_the_directory(tmp_path):
    with subprocess.Popen(
        [sys.executable, "-c", HOLDER, str(tmp_path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout.readline() == b"locked\n"
        with pytest.raises(DataDirectoryError) as caught:
            DataDirectory.open(tmp_path)
        assert str(tmp_path) in str(caught.value)
        assert f"process {holder.pid}" in str(caught.value)
        holder.kill()
        holder.wait()
        # However the process ended, its lock went with it.
        assert identity(tmp_path)[0] == "first"


def test_lock_is_released_after_close_and_after_failed_open(tmp_path):
    data = DataDirectory.open(tmp_path)
    with pytest.raises(DataDirectoryError, match=f"process {os.getpid()}"):
        DataDirectory.open(tmp_path)
    data.close()
    (tmp_path / "liftbridge").write_bytes(b"")
    for _ in range(2):
        with pytest.raises(DataDirectoryError, match="is damaged"):
            DataDirectory.open(tmp_path)


def test_a_child_process_does_not_inherit_the_lock(tmp_path):
    data = DataDirectory.open(tmp_path)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, close_fds=False) as child:
        data.close()
        identity(tmp_path)
        child.stdin.close()


def test_file_in_place_of_the_directory_is_an_error(tmp_path):
    (tmp_path / "data").write_bytes(b"")
    for path in (tmp_path / "data", tmp_path / "data" / "below"):
        with pytest.raises(DataDirectoryError, match="cannot be used"):
            DataDirectory.open(path)


def test_crash_while_storing_identity_leaves_old_or_new_one(tmp_path):
    class CrashError(Exception):
        pass

    for failing in range(5):
        path = tmp_path / str(failing)
        steps = 0

        def fail(step: str, at: int = failing) -> None:
            nonlocal steps
            steps += 1
            if steps == at + 1:
                raise CrashError(step)

        with pytest.raises(CrashError):
            DataDirectory.open(path, "first", hook=fail)
        before = identity(path, "second")[0]
        assert before in ("first", "second")

        data = DataDirectory.open(path)
        steps = 0
        data._hook = fail
        with pytest.raises(CrashError):
            data.join_cluster(CLUSTER)
        data.close()
        assert identity(path) in ((before, None), (before, CLUSTER))


@pytest.mark.usefixtures("unsynced")
def test_changed_byte_is_detected_or_harmless(tmp_path):
    data = DataDirectory.open(tmp_path, "node1")
    first = (tmp_path / "liftbridge").read_bytes()
    data.join_cluster(CLUSTER)
    data.close()
    second = (tmp_path / "liftbridge").read_bytes()
    for whole, expected in ((first, ("node1", None)), (second, ("node1", CLUSTER))):
        for position in range(len(whole)):
            for changed in {0, *(whole[position] ^ 1 << bit for bit in range(8))}:
                (tmp_path / "liftbridge").write_bytes(
                    whole[:position] + bytes([changed]) + whole[position + 1 :]
                )
                try:
                    found = identity(tmp_path)
                except DataDirectoryError as error:
                    assert str(tmp_path / "liftbridge") in str(error)
                    assert changed != whole[position]
                else:
                    assert found == expected, (position, changed)


def test_identity_file_with_unknown_fields_is_rejected(tmp_path):
    identity(tmp_path, "node1")
    path = tmp_path / "liftbridge"
    path.write_bytes(path.read_bytes() + bytes([15 << 3, 1]))
    with pytest.raises(DataDirectoryError, match="is damaged"):
        identity(tmp_path)


@pytest.mark.usefixtures("unsynced")
@given(content=st.binary(max_size=60))
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
def test_random_identity_file_loads_or_raises_identity_error(tmp_path, content):
    (tmp_path / "liftbridge").write_bytes(content)
    try:
        server_id, _ = identity(tmp_path)
    except DataDirectoryError as error:
        assert str(tmp_path) in str(error)
    else:
        assert internal_pb2.ServerState.FromString(content).server_id == server_id
    assert (tmp_path / "liftbridge").read_bytes() == content


# ---- whether the machine has stopped ----


def test_reboot_is_detected(tmp_path):
    assert power_may_be_lost(tmp_path), "nothing is known of a new directory"
    remember_boot(tmp_path)
    if not boot_id():
        assert power_may_be_lost(tmp_path)
        return
    assert not power_may_be_lost(tmp_path)
    (tmp_path / BOOT_FILE).write_text("another boot")
    assert power_may_be_lost(tmp_path)
    (tmp_path / BOOT_FILE).write_bytes(b"\xff\0")
    assert power_may_be_lost(tmp_path)


def test_copy_of_a_directory_counts_as_a_loss_of_power(tmp_path):
    (tmp_path / "original").mkdir()
    remember_boot(tmp_path / "original")
    assert power_may_be_lost(shutil.copytree(tmp_path / "original", tmp_path / "copy"))
    assert power_may_be_lost((tmp_path / "original").rename(tmp_path / "moved")) == (not boot_id())


def test_boot_file_of_an_earlier_release_is_understood(tmp_path):
    (tmp_path / BOOT_FILE).write_text(boot_id())
    assert power_may_be_lost(tmp_path) == (not boot_id())


def test_directory_opens_on_a_full_disk(tmp_path, monkeypatch):
    first = DataDirectory.open(tmp_path)
    first.close()

    def refuse(*arguments):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(identity_module, "write_all", refuse)
    second = DataDirectory.open(tmp_path)
    assert second.server_id == first.server_id
    second.close()

"""Permissions of data directories, and secrets in the environment of child processes."""

import os
import stat
from pathlib import Path

import pytest
from calls import create, publish
from harness import Server

SECRETS = {
    "LIFTBRIDGE_ENCRYPTION_KEY": "0123456789abcdef",
    "LIFTBRIDGE_CLUSTERING_SECRET": "a secret of the whole cluster",
}


def test_directories_are_private_with_any_umask(tmp_path):
    """The data directory itself may exist with other permissions."""
    config = {"cursors.stream.partitions": 1, "activity.stream.enabled": True}
    server = Server(tmp_path / "server", config, prepare="import os; os.umask(0)")
    server.data_dir.mkdir(parents=True, mode=0o755)
    with server:
        api = server.api()
        create(api, "s")
        publish(api, "s", b"x")
        server.kill()  # a running server may rename a temporary file between the listing and `stat`
        below = [path for path in server.data_dir.rglob("*") if path.is_dir()]
        assert {"streams", "metadata", "nats"} <= {path.name for path in below}
        assert [path for path in below if stat.S_IMODE(path.stat().st_mode) != 0o700] == []
        files = [path for path in server.data_dir.iterdir() if path.is_file()]
        assert [path for path in files if stat.S_IMODE(path.stat().st_mode) & 0o077] == []


@pytest.mark.skipif(not Path("/proc/self/environ").exists(), reason="the environment is read from /proc")
def test_embedded_nats_environment_contains_no_secrets(tmp_path):
    """Other variables are passed on, because the NATS configuration may use them."""
    environment = {**SECRETS, "NATS_TOKEN": "for its configuration"}
    with Server(tmp_path / "server", environment=environment) as server:
        variables = Path(f"/proc/{server.nats_pid}/environ").read_bytes().split(b"\0")
        found = dict(each.split(b"=", 1) for each in variables if each)
        assert found[b"NATS_TOKEN"] == b"for its configuration"
        assert not {os.fsencode(name) for name in SECRETS} & found.keys()
        assert not {os.fsencode(text) for text in SECRETS.values()} & set(found.values())

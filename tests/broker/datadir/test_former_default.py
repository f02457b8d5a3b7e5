"""The default data directory is durable, and a server does not start empty beside the former one."""

import re
import subprocess
from pathlib import Path

import pytest
from calls import create, publish
from harness import Server

from liftbridge.broker.config import ConfigError, load
from liftbridge.broker.datadir.former_default import refuse_empty_start
from liftbridge.broker.datadir.identity import DataDirectoryError


@pytest.mark.parametrize(
    ("environ", "root"),
    [
        ({"HOME": "/home/ann"}, "/home/ann/.local/share"),
        ({"HOME": "/home/ann", "XDG_DATA_HOME": "/srv/ann"}, "/srv/ann"),
        ({"HOME": "/home/ann", "XDG_DATA_HOME": "relative"}, "/home/ann/.local/share"),
    ],
)
def test_default_is_in_the_data_directory_of_the_user(environ, root):
    assert load(None, {"clustering.namespace": "shop"}, environ).data_dir == Path(root, "liftbridge/shop")


def test_user_without_a_home_has_to_name_a_directory():
    with pytest.raises(ConfigError, match=r"no home directory.*--data-dir"):
        load(None, {}, {"HOME": "nowhere"})
    assert load(None, {"data.dir": "/d"}, {"HOME": "nowhere"}).data_dir == Path("/d")


class _ServerWithoutDataDir(Server):
    def command(self) -> list[str]:
        return super().command()[:-2]


def test_server_refuses_to_start_until_the_named_command_has_moved_the_data(tmp_path):
    old = Server(tmp_path)
    old.data_dir = tmp_path / "former root" / "liftbridge-default"
    with old:
        publish(old.api(), create(old.api(), "orders"), b"kept")
        old.stop()
    former = f"import pathlib, liftbridge.broker.app as app; app.FORMER_DATA_ROOT = pathlib.Path('{tmp_path}"
    new = _ServerWithoutDataDir(
        tmp_path, environment={"XDG_DATA_HOME": str(tmp_path / "my data")}, prepare=f"{former}/former root')"
    )
    with pytest.raises(AssertionError, match="did not start"):
        new.start()
    assert not (tmp_path / "my data").exists()
    (command,) = re.findall(r"move it with `(.*?)`", new.log)
    subprocess.run(["/bin/sh", "-c", command], check=True)
    with new:
        assert publish(new.api(), "orders", b"next").offset == 1


def test_data_of_the_original_server_is_imported_instead(tmp_path):
    (tmp_path / "old/raft/snapshots").mkdir(parents=True)
    with pytest.raises(
        DataDirectoryError, match=f"liftbridge import {tmp_path}/old --data-dir {tmp_path}/new"
    ):
        refuse_empty_start(tmp_path / "new", tmp_path / "old")

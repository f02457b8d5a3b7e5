"""The compose files and the Dockerfile, and how a server uses the variables of the image.

test_deploy_image.py builds and runs the image.
"""

import re
import subprocess
import sys
from pathlib import PurePosixPath

import pytest
import yaml
from deploy_tools import DEPLOY
from harness import Server
from waiting import until

from liftbridge.broker.config import ConfigError, load

CONTAINER = DEPLOY / "container"
DOCKERFILE = (CONTAINER / "Dockerfile").read_text()


def image_environment():
    """What the image sets."""
    text = re.search(r"^ENV (.*?[^\\])$", DOCKERFILE, re.MULTILINE | re.DOTALL)[1]
    return dict(each.split("=", 1) for each in text.replace("\\\n", " ").split())


@pytest.mark.parametrize(("file", "servers"), [("compose.yaml", 1), ("compose-cluster.yaml", 3)])
def test_the_servers_accept_their_configuration(file, servers):
    text = re.sub(r"\$\{CLUSTER_SECRET:\?[^}]*\}", "0123456789abcdef", (CONTAINER / file).read_text())
    compose = yaml.safe_load(text)
    found = {name: each for name, each in compose["services"].items() if name != "nats"}
    assert len(found) == servers
    for name, service in found.items():
        config = load(None, {}, image_environment() | service["environment"])
        assert config.warnings == ()
        assert config.bind_address[0] in ("", "::")
        assert f"127.0.0.1:{config.bind_address[1]}:{config.bind_address[1]}" in service["ports"]
        assert config.clustering.server_id in {None, name}
        (volume,) = service["volumes"]
        assert PurePosixPath(volume.split(":")[1]) in config.data_dir.parents


def test_the_image_has_what_the_build_needs():
    """Each file that is copied is let through, and is there."""
    ignore = (CONTAINER / "Dockerfile.dockerignore").read_text().splitlines()
    copied = [
        name
        for line in re.findall(r"^COPY (?!--from)(.*) \S+$", DOCKERFILE, re.MULTILINE)
        for name in line.split()
    ]
    assert "src" in copied
    for name in copied:
        assert f"!{name}" in ignore
        assert (DEPLOY.parent / name).exists()


@pytest.fixture
def load_in_image(tmp_path):
    """Load the text of a file with the variables of the image, whose data directory is `tmp_path/image`."""

    def loads(text, flags=(), **variables):
        (tmp_path / "liftbridge.yaml").write_text(text)
        moved = {"LIFTBRIDGE_DEFAULT_DATA_DIR": str(tmp_path / "image")}
        return load(str(tmp_path / "liftbridge.yaml"), dict(flags), image_environment() | moved | variables)

    return loads


@pytest.mark.parametrize("text", ["", "data.dir:\nhttp.listen:", "data.dir: ''\nhttp.listen: ''"])
def test_the_defaults_of_the_image_apply_to_keys_without_a_value(load_in_image, tmp_path, text):
    (tmp_path / "image" / "metadata").mkdir(parents=True)
    config = load_in_image(text)
    assert (config.data_dir, config.http.listen.port, config.warnings) == (tmp_path / "image", 9300, ())


def test_the_image_listens_on_all_interfaces_unless_an_address_is_set(load_in_image):
    assert load_in_image("port: 5050").bind_address == ("::", 5050)
    assert load_in_image("port: 5050").client_host is None
    for text in ("listen: 127.0.0.1:9292", "host: 127.0.0.1"):
        assert load_in_image(text).bind_address == ("127.0.0.1", 9292)


def test_the_file_overrides_the_image_and_a_variable_overrides_the_file(load_in_image):
    text = "data.dir: /volume\nhttp.listen: :1"
    config = load_in_image(text)
    assert (str(config.data_dir), config.http.listen.port, config.warnings) == ("/volume", 1, ())
    config = load_in_image(text, LIFTBRIDGE_DATA_DIR="/other", LIFTBRIDGE_HTTP_LISTEN=":2")
    assert (str(config.data_dir), config.http.listen.port, config.warnings) == ("/other", 2, ())


def test_data_in_the_directory_of_the_image_stops_the_server_until_it_is_moved(load_in_image, tmp_path):
    image, volume = tmp_path / "image", tmp_path / "volume"
    (image / "metadata").mkdir(parents=True)
    (volume / "lost+found").mkdir(parents=True)
    with pytest.raises(ConfigError, match=f"set LIFTBRIDGE_DATA_DIR={image}; otherwise move"):
        load_in_image(f"data.dir: {volume}")
    (image / "metadata").rename(volume / "metadata")
    config = load_in_image(f"data.dir: {volume}")
    assert (config.data_dir, config.warnings) == (volume, ())


def test_unused_data_in_the_directory_of_the_image_is_reported(load_in_image, tmp_path):
    image, volume, empty = tmp_path / "image", tmp_path / "volume", tmp_path / "empty"
    for directory in (image, volume):
        (directory / "metadata").mkdir(parents=True)
    for config, used in (
        (load_in_image(f"data.dir: {volume}"), volume),
        (load_in_image("", LIFTBRIDGE_DATA_DIR=str(empty)), empty),
        (load_in_image("", {"data.dir": empty}), empty),
    ):
        assert config.data_dir == used
        assert f"{image}, the default directory of the image, contains data" in config.warnings[0]
    config = load_in_image(f"data.dir: {volume}", LIFTBRIDGE_DATA_DIR=f"{volume}/../image")
    assert (config.data_dir.resolve(), config.warnings) == (image, ())


def test_the_health_check_finds_the_endpoint_of_the_server(tmp_path):
    environment = {
        "LIFTBRIDGE_READY_URL_FILE": str(tmp_path / "url"),
        "LIFTBRIDGE_HTTP_LISTEN": "127.0.0.1:0",
    }

    def check():
        command = [sys.executable, "-I", CONTAINER / "healthcheck.py"]
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    assert "does not serve clients" in check().stderr
    with Server(tmp_path / "server", environment=environment):
        until(lambda: check().returncode == 0)  # it serves clients before it is ready
    assert check().returncode == 1

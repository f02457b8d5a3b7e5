"""The container image, built from its Dockerfile and run (`images.py`)."""

import os

import images
import pytest
from debian_roots import BUILD_TIMEOUT
from deploy_tools import long_test, require_root

USER = 10001
ALONE = ("--embedded-nats", "--raft-bootstrap-seed")
WITH_FILE = ("--config", "/etc/liftbridge.yaml", *ALONE)

pytestmark = [long_test, pytest.mark.timeout(BUILD_TIMEOUT)]


@pytest.fixture(scope="module")
def image():
    require_root("debootstrap", "buildah", "ip")
    return images.build()


@pytest.fixture
def volumes(tmp_path):
    """The volume of the image, and a configuration file that names another."""
    found = {"/var/lib/liftbridge": tmp_path / "default", "/data": tmp_path / "data"}
    for directory in found.values():
        directory.mkdir()
        os.chown(directory, USER, USER)
    file = tmp_path / "liftbridge.yaml"
    file.write_text("data.dir: /data\nhttp.listen: :9400\n")
    file.chmod(0o644)
    return found | {"/etc/liftbridge.yaml": file}


def store(container):
    container.run("liftbridge", "stream", "create", "greetings")
    container.run("liftbridge", "publish", "--stream", "greetings", "Good morning")


def is_stored(container):
    return "Good morning" in container.run("liftbridge", "subscribe", "greetings", "--count", 1).stdout


def listens(container, port):
    return f"metrics and health at http://0.0.0.0:{port}" in container.log.read_text()


def test_the_next_container_has_the_messages_of_the_volume(image, volumes):
    with images.started(image, volumes, *ALONE) as container:
        assert listens(container, 9300)
        store(container)
        container.run("python3", "-c", "import obstore")
    assert (volumes["/var/lib/liftbridge"] / "data" / "streams").stat().st_uid == USER
    with images.started(image, volumes, *ALONE) as container:
        assert is_stored(container)


def test_a_mounted_file_overrides_the_defaults_of_the_image(image, volumes):
    with images.started(image, volumes, *WITH_FILE) as container:
        assert listens(container, 9400)
        store(container)
    assert list(volumes.pop("/var/lib/liftbridge").iterdir()) == []
    with images.started(image, volumes, *WITH_FILE) as container:
        assert is_stored(container)


def test_data_of_an_earlier_image_is_served_before_and_after_it_is_moved(image, volumes):
    earlier = ("LIFTBRIDGE_DATA_DIR=/var/lib/liftbridge/data", "LIFTBRIDGE_HTTP_LISTEN=:9300")
    with images.started(image, volumes, *WITH_FILE, environment=earlier) as container:
        assert listens(container, 9300)
        store(container)
    with images.started(image, volumes, *WITH_FILE) as container:
        assert is_stored(container)
        assert "move the contents of /var/lib/liftbridge/data to /data" in container.log.read_text()
    for each in (volumes["/var/lib/liftbridge"] / "data").iterdir():
        each.rename(volumes["/data"] / each.name)
    with images.started(image, volumes, *WITH_FILE) as container:
        assert is_stored(container)
        assert "default directory of the image" not in container.log.read_text()

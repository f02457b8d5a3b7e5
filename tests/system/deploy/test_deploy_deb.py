"""The files of the Debian package. test_deploy_systemd.py installs the package itself."""

import re
import subprocess

import pods
import pytest
from deploy_tools import DEPLOY, run
from rounds import soak

from liftbridge.broker.config import load
from liftbridge.net.nats.embedded import find_nats_server

FILES = DEPLOY / "deb" / "files"
UNIT = DEPLOY / "deb" / "debian" / "liftbridge.service"
SETTING = re.compile(r"#([a-z.]+: .*)")


@pytest.fixture
def load_text(tmp_path):
    """Loads the text of a configuration, with a file for each secret."""
    secret = tmp_path / "secret"
    secret.write_text("0123456789abcdef\n")

    def loads(text):
        file = tmp_path / "liftbridge.yaml"
        file.write_text(re.sub(r"/etc/liftbridge/(nats-password|cluster-secret)", str(secret), text))
        return load(str(file), {}, {})

    return loads


def test_the_configuration_loads(load_text):
    config = load_text((FILES / "liftbridge.yaml").read_text())
    assert config.warnings == ()
    assert str(config.data_dir) == "/var/lib/liftbridge"
    assert config.listen.host == config.http.listen.host == "127.0.0.1"
    assert config.nats.embedded and config.nats.embedded_config.name == "nats-server.conf"


def suggestions():
    """The settings that the file has in comments."""
    lines = (FILES / "liftbridge.yaml").read_text().splitlines()
    return [found[1] for line in lines if (found := SETTING.fullmatch(line))]


def test_each_suggestion_is_a_setting(load_text):
    assert len(suggestions()) > 10
    assert load_text("\n".join(suggestions())).clustering.server_id == "logs-1"


def test_nats_accepts_its_configuration():
    command = [find_nats_server(), "-t", "-c", FILES / "nats-server.conf"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.fixture
def unit(tmp_path):
    """The unit, with a program that is there."""
    copy = tmp_path / UNIT.name
    copy.write_text(UNIT.read_text().replace("/usr/bin/liftbridge", "/bin/true"))
    return copy


def test_systemd_understands_the_unit(unit):
    assert "liftbridge.service" not in run("systemd-analyze", "verify", "--man=no", unit)


@pytest.fixture(scope="module")
def namespaces():
    if reason := pods.missing():
        pytest.skip(reason)


PLACES = {"as installed": (), "everywhere": (":9292", "0.0.0.0"), "IPv4": ("0.0.0.0:9292", "127.0.0.1")}


@pytest.mark.soak
@pytest.mark.usefixtures("namespaces")
@pytest.mark.parametrize("places", soak(["as installed", "everywhere"], list(PLACES)))
def test_the_service_starts_under_the_restrictions_of_its_unit(places):
    done = pods.in_namespaces(pods.INIT.with_name("unit_service.py"), *PLACES[places])
    assert done.returncode == 0, done.stderr


@pytest.mark.usefixtures("namespaces")
def test_a_service_that_exits_at_its_start_is_reported_with_its_reason():
    done = pods.in_namespaces(pods.INIT.with_name("unit_service.py"), "no address")
    assert "liftbridge: listen: " in done.stderr
    assert "the process has exited" in done.stderr

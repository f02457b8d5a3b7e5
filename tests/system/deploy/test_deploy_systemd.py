"""The Debian package on machines that run systemd (`machines.py`)."""

import re

import machines
import pytest
from debian_roots import BUILD_TIMEOUT
from deploy_tools import DEPLOY, long_test, require_root

PREVIOUS_RELEASE = "d92c7d8"
CONFIGURATION = "etc/liftbridge/liftbridge.yaml"

pytestmark = [long_test, pytest.mark.timeout(BUILD_TIMEOUT)]


@pytest.fixture(scope="module")
def package():
    require_root("debootstrap", "systemd-nspawn", "ip")
    return machines.package_of_checkout()


def test_installation_upgrade_and_purge(package):
    previous = machines.package_of_commit(PREVIOUS_RELEASE)
    files = {"/root/test": DEPLOY / "deb" / "test", "/root/old.deb": previous, "/root/new.deb": package}
    with machines.booted("logs-1", files) as machine:
        assert "the package works" in machine.run("/root/test /root/old.deb /root/new.deb").stdout


def edit(file, pattern, replacement):
    text, count = re.subn(pattern, replacement, file.read_text(), flags=re.MULTILINE)
    assert count, f"{file} has no {pattern}"
    file.write_text(text)


@pytest.mark.parametrize("started_before", [False, True], ids=["new", "started before"])
def test_a_second_machine_joins_by_the_steps_in_the_configuration(package, started_before):
    files = {"/root/new.deb": package}
    with machines.booted("logs-1", files) as first, machines.booted("logs-2", files) as second:
        first.connect("192.0.2.1", second, "192.0.2.2")
        for machine in (first, second):
            machine.run("apt-get install --yes /root/new.deb")
        first.run("systemctl start liftbridge")
        if started_before:
            second.run("systemctl start liftbridge")

        for number, machine in enumerate((first, second), 1):
            edit(machine.root / CONFIGURATION, r"^listen: .*", "listen: :9292")
            edit(machine.root / CONFIGURATION, r"^#host: .*", f"host: 192.0.2.{number}")
        edit(first.root / "etc/liftbridge/nats-server.conf", r"^host: .*", "host: 0.0.0.0")
        first.run("systemctl restart liftbridge")
        file, secret = second.root / CONFIGURATION, "etc/liftbridge/cluster-secret"
        edit(file, r"^(nats.embedded|clustering.raft.bootstrap.seed).*", "")
        edit(file, r"^#nats.servers: .*", "nats.servers: [nats://192.0.2.1:4222]")
        edit(file, r"^#clustering.server.id: .*", "clustering.server.id: logs-2")
        (second.root / secret).write_bytes((first.root / secret).read_bytes())
        if started_before:
            second.run(re.search(r"systemctl stop .*", file.read_text())[0])
        second.run("systemctl start liftbridge")

        assert "2 servers" in second.run("liftbridge cluster status --wait").stdout
        first.run("liftbridge stream create greetings --replication-factor 2")
        first.run("liftbridge publish --stream greetings 'Good morning'")
        assert "Good morning" in second.run("liftbridge subscribe greetings --count 1").stdout
        assert "logs-2" in second.run("liftbridge stream info greetings").stdout

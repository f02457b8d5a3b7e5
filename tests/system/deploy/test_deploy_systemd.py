"""The Debian package on machines that run systemd (`machines.py`)."""

import re

import machines
import pytest
import released
from debian_roots import BUILD_TIMEOUT
from deploy_tools import DEPLOY, long_test, require_root

CONFIGURATION = "etc/liftbridge/liftbridge.yaml"

pytestmark = [long_test, pytest.mark.timeout(BUILD_TIMEOUT)]


@pytest.fixture(scope="module")
def package():
    require_root("debootstrap", "systemd-nspawn", "ip")
    return machines.package_of_checkout()


def test_installation_upgrade_and_purge(package):
    released.require_commit(released.LATEST)
    previous = machines.package_of_commit(released.LATEST)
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


def test_three_servers_share_a_machine_by_the_steps_in_the_configuration(package):
    def processes():
        return set(machine.run("systemctl show 'liftbridge*' --property MainPID --value").stdout.split())

    with machines.booted("logs-1", {"/root/new.deb": package}) as machine:
        machine.run("apt-get install --yes /root/new.deb; systemctl start liftbridge")
        for number in 2, 3:
            file = machine.root / f"etc/liftbridge/liftbridge-{number}.yaml"
            machine.run(f"cp /{CONFIGURATION} /etc/liftbridge/{file.name}")
            edit(file, r"^data.dir: .*", f"data.dir: /var/lib/liftbridge-{number}")
            edit(file, r"^listen: .*", f"listen: 127.0.0.1:{9292 + number}")
            edit(file, r"^http.listen: .*", f"http.listen: 127.0.0.1:{9300 + number}")
            edit(file, r"^#clustering.server.id: .*", f"clustering.server.id: logs-1-{number}")
            edit(file, r"^(nats.embedded|clustering.raft.bootstrap.seed).*", "")
            edit(file, r"^#nats.servers: .*", "nats.servers: [nats://127.0.0.1:4222]")
            machine.run(f"systemctl enable --now liftbridge@{number}")
        machine.run("liftbridge stream create greetings --replication-factor 3")
        machine.run("liftbridge publish --stream greetings 'Good morning'")

        before = processes()
        upgrade = machine.run("apt-get install --yes --reinstall /root/new.deb")
        assert "still starting" not in upgrade.stdout
        assert len(before) == len(processes() - before) == 3
        status = machine.run("liftbridge cluster status --wait").stdout
        assert "All is well: 3 servers" in status and "At risk" not in status
        assert "Good morning" in machine.run("liftbridge subscribe greetings --count 1").stdout

        assert "/var/lib/liftbridge-3 stay" in machine.run("apt-get purge --yes liftbridge").stdout
        assert machine.run("pgrep --uid liftbridge", check=False).stdout == ""

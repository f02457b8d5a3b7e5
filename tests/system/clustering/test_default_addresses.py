"""Three servers on three machines form a cluster over NATS, with default settings and behind port mappings.

Each "machine" is a network namespace on a bridge, as containers on one network are. Needs root and `ip`.
"""

import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from liftbridge.nats.embedded import find_nats_server

PREFIX = "10.213.77"
SECONDS = 60

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not shutil.which("ip"), reason="network namespaces need root and the command ip"
)


def ip(*arguments):
    subprocess.run(["ip", *arguments], check=True, capture_output=True, text=True)


@pytest.fixture
def network():
    """Names of three network namespaces, with the addresses .1 to .3 on a bridge in a fourth."""
    names = [f"lift{os.getpid()}-{number}" for number in range(4)]
    made = []
    try:
        for name in names:
            ip("netns", "add", name)
            made.append(name)
            ip("-n", name, "link", "set", "lo", "up")
        bridge, *machines = names
        ip("-n", bridge, "link", "add", "br0", "type", "bridge")
        ip("-n", bridge, "link", "set", "br0", "up")
        for number, name in enumerate(machines, 1):
            port = f"port{number}"
            ip("-n", name, "link", "add", "eth0", "type", "veth", "peer", "name", port, "netns", bridge)
            ip("-n", bridge, "link", "set", port, "master", "br0", "up")
            ip("-n", name, "addr", "add", f"{PREFIX}.{number}/24", "dev", "eth0")
            ip("-n", name, "link", "set", "eth0", "up")
        yield machines
    finally:
        for name in made:
            ip("netns", "delete", name)


class Machines:
    """Starts programs in network namespaces, and ends them with the block."""

    def __init__(self, network, directory):
        self.network = network
        self.directory = directory
        self.processes = []
        self.environ = {name: text for name, text in os.environ.items() if not name.startswith("LIFTBRIDGE_")}

    def within(self, number, command):
        return ["ip", "netns", "exec", self.network[number], *map(str, command)]

    def start(self, number, *command):
        """Start a program; returns the file with its output."""
        path = self.directory / f"log{len(self.processes)}"
        with path.open("w") as log:
            process = subprocess.Popen(self.within(number, command), stdout=log, stderr=log, env=self.environ)
        self.processes.append(process)
        return path

    def liftbridge(self, number, *arguments):
        """Run a command and return its output."""
        command = self.within(number, [sys.executable, "-m", "liftbridge.cli.main", *arguments])
        done = subprocess.run(command, capture_output=True, text=True, env=self.environ)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def wait_serving(self, logs):
        """Wait until all servers with these logs serve clients."""
        until = time.monotonic() + SECONDS
        while not all("serving clients on" in log.read_text() for log in logs):
            assert time.monotonic() < until, "\n".join(log.read_text()[-2000:] for log in logs)
            time.sleep(0.1)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in reversed(self.processes):
            process.terminate()
        for process in self.processes:
            process.wait(30)


def test_servers_with_default_settings_form_a_cluster_over_nats_alone(network, tmp_path):
    with Machines(network, tmp_path) as machines:
        machines.start(0, find_nats_server(), "-a", "0.0.0.0", "-p", 4222)
        logs = []
        for number in range(3):
            settings = ["--data-dir", tmp_path / f"data{number}", "--server-id", f"server-{number}"]
            settings += ["--nats-servers", f"nats://{PREFIX}.1:4222"]
            settings += ["--raft-bootstrap-seed"] if number == 0 else []
            logs.append(machines.start(number, sys.executable, "-m", "liftbridge.cli.main", *settings))
        machines.wait_serving(logs)
        machines.liftbridge(2, "stream", "create", "orders", "--replication-factor", "3")
        machines.liftbridge(1, "publish", "orders", "hello")
        assert "hello" in machines.liftbridge(2, "subscribe", "orders", "--until-end")
        brokers = machines.liftbridge(0, "cluster", "brokers")
        assert set(re.findall(r"10\.213\.77\.\d:9292", brokers)) == {f"{PREFIX}.{n}:9292" for n in (1, 2, 3)}


def test_servers_behind_port_mappings_reach_each_other(network, tmp_path):
    """Other machines reach no server at the port where it listens. One has a port for servers only."""
    mapping = Path(__file__).with_name("port_mapping.py")
    with Machines(network, tmp_path) as machines:
        machines.start(0, find_nats_server(), "-a", "0.0.0.0", "-p", 4222)
        logs, mapped = [], []
        for number in range(3):
            host = f"{PREFIX}.{number + 1}"
            lines = ["listen: 127.0.0.1:9292", f"host: {host}", "port: 19292"]
            lines += [f"data.dir: {tmp_path}/data{number}", f"clustering.server.id: server-{number}"]
            lines += [f"nats.servers: nats://{PREFIX}.1:4222"]
            lines += ["clustering.raft.bootstrap.seed: true", "clustering.port: 29292"] if number == 0 else []
            file = tmp_path / f"server{number}.yaml"
            file.write_text("\n".join(lines))
            for port in (19292, 29292) if number == 0 else (19292,):
                command = [sys.executable, mapping, host, port, "127.0.0.1", 9292]
                mapped.append(machines.start(number, *command))
            command = [sys.executable, "-m", "liftbridge.cli.main", "--config", file]
            logs.append(machines.start(number, *command))
        machines.wait_serving(logs)
        clients, servers, *_ = (log.read_text() for log in mapped)
        assert "connected" in servers
        assert not clients
        machines.liftbridge(2, "stream", "create", "orders", "--partitions", "3", "--replication-factor", "3")
        for number in range(3):
            words = ["--stream", "orders", "--partition", str(number), f"value {number}"]
            machines.liftbridge(1, "publish", *words)
        read = machines.liftbridge(2, "subscribe", "orders", "--all-partitions", "--until-end")
        assert len(re.findall("value", read)) == 3

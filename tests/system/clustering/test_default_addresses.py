"""Three servers on three machines form a cluster over NATS, on all interfaces and behind port mappings.
Servers that listen on loopback, as by default, say why they form none.

Each "machine" is a network namespace on a bridge, as containers on one network are. Needs root and `ip`.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import no_sync
import pytest
from harness import run_python, start_python
from waiting import until

from liftbridge.net.nats.embedded import find_nats_server

PREFIX = "10.213.77"
SECONDS = 60
# These settings have no effect on addresses.
UNRELATED = {
    "LIFTBRIDGE_BUSY_POLLING": "false",
    "LIFTBRIDGE_CLUSTERING_SESSION_TIMEOUT": "15s",
    **no_sync.SWITCH,
}
IN_NAMESPACE = """
import ctypes, sys
from liftbridge.cli.main import main
with open(sys.argv.pop(1)) as namespace:
    assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
sys.exit(main())
"""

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

    def _log(self):
        return self.directory / f"log{len(self.processes)}"

    def _words(self, number, arguments):
        """Return the arguments of a forked interpreter that runs `liftbridge ARGUMENTS` on a machine."""
        return ["-c", IN_NAMESPACE, f"/var/run/netns/{self.network[number]}", *map(str, arguments)]

    def start(self, number, *command):
        """Start a program; returns the file with its output."""
        path, words = self._log(), ["ip", "netns", "exec", self.network[number], *map(str, command)]
        with path.open("w") as log:
            self.processes.append(subprocess.Popen(words, stdout=log, stderr=log))
        return path

    def start_nats(self):
        """Start NATS on the first machine, and wait until it listens."""
        self._wait(self.start(0, find_nats_server(), "-a", "0.0.0.0", "-p", 4222), "Server is ready")

    def start_mapping(self, number, host, port):
        """Map a port to the server of a machine and wait until it listens; returns the file with its log."""
        mapping = Path(__file__).with_name("port_mapping.py")
        log = self.start(number, sys.executable, "-S", mapping, host, port, "127.0.0.1", 9292)
        self._wait(log, "listening\n")
        return log

    def spawn_server(self, number, *arguments, listen=""):
        """Start a server; returns the file with its log."""
        path = self._log()
        with open(os.devnull) as nothing, path.open("w") as log:
            files = nothing.fileno(), log.fileno(), log.fileno()
            environment = UNRELATED | {"LIFTBRIDGE_LISTEN": listen}
            self.processes.append(start_python(self._words(number, arguments), environment, files))
        return path

    def start_server(self, number, *arguments, listen="", says="serving clients on"):
        """Start a server, and wait until it serves clients or says something else."""
        self._wait(self.spawn_server(number, *arguments, listen=listen), says)

    def refusal(self, number, *arguments):
        """Return the log of a server that refuses to start."""
        log = self.spawn_server(number, *arguments)
        assert self.processes[-1].wait(SECONDS) != 0
        self.processes.pop()
        return log.read_text()

    def settings(self, number):
        """Return the flags of a server. The first one is the seed."""
        flags = ["--data-dir", self.directory / f"data{number}", "--server-id", f"server-{number}"]
        flags += ["--nats-servers", f"nats://{PREFIX}.1:4222"]
        return [*flags, "--raft-bootstrap-seed"] if number == 0 else flags

    def liftbridge(self, number, *arguments):
        """Run a command and return its output."""
        done = run_python(*self._words(number, arguments), folder=self.directory, seconds=SECONDS)
        assert done.status == 0, done.err
        return done.out

    def _wait(self, log, text):
        until(
            lambda: text in log.read_text(),
            SECONDS,
            alive=lambda: all(process.poll() is None for process in self.processes),
            describe=log.read_text,
        )

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.processes:
            process.kill()
            process.wait(30)


@pytest.fixture(autouse=True)
def _no_settings_in_the_environment(monkeypatch):
    for name in [name for name in os.environ if name.startswith("LIFTBRIDGE_")]:
        monkeypatch.delenv(name)


def test_servers_on_all_interfaces_form_a_cluster_over_nats_alone(network, tmp_path):
    with Machines(network, tmp_path) as machines:
        machines.start_nats()
        for number in range(3):
            machines.start_server(number, *machines.settings(number), listen=":9292")
        machines.liftbridge(2, "stream", "create", "orders", "--replication-factor", "3")
        machines.liftbridge(1, "publish", "orders", "hello", "--ack", "all")
        assert "hello" in machines.liftbridge(2, "subscribe", "orders", "--until-end")
        brokers = machines.liftbridge(0, "cluster", "brokers")
        assert set(re.findall(r"10\.213\.77\.\d:9292", brokers)) == {f"{PREFIX}.{n}:9292" for n in (1, 2, 3)}


def test_server_on_loopback_neither_joins_nor_returns_to_a_cluster_of_other_machines(network, tmp_path):
    with Machines(network, tmp_path) as machines:
        machines.start_nats()
        machines.start_server(0, *machines.settings(0), listen=":9292")
        refusals = [machines.refusal(1, *machines.settings(1))]
        machines.start_server(1, *machines.settings(1), listen=":9292")
        member = machines.processes.pop()
        member.terminate()
        member.wait(SECONDS)
        refusals.append(machines.refusal(1, *machines.settings(1)))
    for log in refusals:
        assert f"server server-0 of the cluster runs on another machine ({PREFIX}.1)" in log
        assert "listens only on 127.0.0.1:9292. On every server, set the key listen" in log


def test_servers_name_the_setting_that_a_seed_on_loopback_lacks(network, tmp_path):
    with Machines(network, tmp_path) as machines:
        machines.start_nats()
        machines.start_server(0, *machines.settings(0))
        assert "server server-0 of the cluster runs on another" in machines.refusal(1, *machines.settings(1))
        hint = "server-0 listens only on loopback: if it runs on another machine, set the key listen"
        machines.start_server(2, *machines.settings(2), listen=":9292", says=hint)


def test_servers_behind_port_mappings_reach_each_other(network, tmp_path):
    """Other machines reach no server at the port where it listens. One has a port for servers only."""
    with Machines(network, tmp_path) as machines:
        machines.start_nats()
        mapped = []
        for number in range(3):
            host = f"{PREFIX}.{number + 1}"
            lines = ["listen: 127.0.0.1:9292", f"host: {host}", "port: 19292"]
            lines += [f"data.dir: {tmp_path}/data{number}", f"clustering.server.id: server-{number}"]
            lines += [f"nats.servers: nats://{PREFIX}.1:4222"]
            lines += ["clustering.raft.bootstrap.seed: true", "clustering.port: 29292"] if number == 0 else []
            file = tmp_path / f"server{number}.yaml"
            file.write_text("\n".join(lines))
            ports = (19292, 29292) if number == 0 else (19292,)
            mapped += [machines.start_mapping(number, host, port) for port in ports]
            machines.start_server(number, "--config", file)
        clients, servers, *_ = (log.read_text() for log in mapped)
        assert "connected" in servers
        assert clients == "listening\n"
        machines.liftbridge(2, "stream", "create", "orders", "--partitions", "3", "--replication-factor", "3")
        for number in range(3):
            words = ["--stream", "orders", "--partition", str(number), f"value {number}"]
            machines.liftbridge(1, "publish", "--ack", "all", *words)
        read = machines.liftbridge(2, "subscribe", "orders", "--all-partitions", "--until-end")
        assert len(re.findall("value", read)) == 3

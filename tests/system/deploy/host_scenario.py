"""The life of a cluster from `cluster init`, whose hosts have names and network namespaces of their own.

`test_deploy_hosts.py` runs it as `host_scenario.py DIRECTORY`, in namespaces that end with it. This process
is the operator. It ends with 0, or with the error and the servers' logs.
"""

import os
import re
import shutil
import socket
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import strangers
from first_start import alarming_lines
from pods import PROGRAMS, SECONDS, ip
from waiting import until

from liftbridge.client import sync

FOUNDERS = ("logs-1", "logs-2", "logs-3")
ADDRESSES = {name: f"10.77.0.{number}" for number, name in enumerate((*FOUNDERS, "logs-4", "stranger"), 2)}
API, METRICS, NATS, ROUTES = PORTS = 9292, 9300, 4222, 6222
CA = "cluster/admin/ca.pem"
PER_ROUND = 50
PAUSE = 0.2  # seconds between rounds, which leaves the processor to the commands


def liftbridge(*arguments):
    done = subprocess.run(
        [PROGRAMS / "liftbridge", *arguments], capture_output=True, text=True, check=False, timeout=SECONDS
    )
    assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
    return done.stdout


class Machine:
    """A network namespace on the bridge."""

    def __init__(self, name):
        self.name = name
        self.folder = Path("machines", f"copy for {name}").absolute()
        self.log = Path(f"{name}.log")
        self._holder = subprocess.Popen(["unshare", "--net", "sleep", "infinity"]).pid
        until(lambda: os.readlink(f"/proc/{self._holder}/ns/net") != os.readlink("/proc/self/ns/net"))
        ip("link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", self._holder)
        ip("link", "set", name, "master", "bridge0", "up")
        for line in ("link set lo up", "link set eth0 up", f"addr add {ADDRESSES[name]}/24 dev eth0"):
            subprocess.run(self.inside("ip", *line.split()), check=True)

    def inside(self, *command):
        return ["nsenter", "--target", str(self._holder), "--net", *command]

    def start(self):
        shutil.copytree(Path("cluster", self.name), self.folder)
        command = self.inside(PROGRAMS / "liftbridge", "--config", self.folder / "server.yaml")
        with self.log.open("w") as log:
            self.server = subprocess.Popen(command, cwd="/", stdout=log, stderr=log)

    def listening(self):
        tables = (Path(f"/proc/{self._holder}/net", name) for name in ("tcp", "tcp6"))
        rows = [row.split() for table in tables if table.exists() for row in table.read_text().splitlines()]
        return {int(row[1].rpartition(":")[2], 16) for row in rows if row[3] == "0A"}

    @contextmanager
    def connected(self, port):
        """Yield a TLS connection to a port, checked as strictly as Python 3.13 does it."""
        tls = ssl.create_default_context(cafile=CA)
        tls.verify_flags |= ssl.VERIFY_X509_STRICT
        tls.load_cert_chain(self.folder / "server.pem")
        with socket.create_connection((self.name, port), SECONDS) as plain:
            if port == NATS:
                strangers.read_greeting(plain)
            with tls.wrap_socket(plain, server_hostname=self.name) as connection:
                yield connection

    def has_its_certificate_on_all_ports(self):
        wanted = re.search(
            r"-----BEGIN CERT.*?END CERTIFICATE-----", (self.folder / "server.pem").read_text(), re.DOTALL
        )
        shown = set()
        for port in PORTS:
            with self.connected(port) as connection:
                shown.add(connection.getpeercert(binary_form=True))
        return shown == {ssl.PEM_cert_to_DER_cert(wanted[0])}


def connect(machine):
    token = Path("cluster/admin/admin.token")
    return sync.connect(f"{machine.name}:{API}", tls=sync.tls_context(ca=CA), token=token)


def publish_by_grpc(machine, ended):
    """Publish numbers until `ended`, and return how many were acked."""
    count = 0
    with connect(machine) as client:
        while not ended.wait(PAUSE):
            with client.publisher("orders") as publisher:
                for number in range(count, count + PER_ROUND):
                    publisher.send(b"%d" % number)
            count += PER_ROUND
    return count


def publish_by_nats(machine, ended):
    """The same with plain messages, on one connection that has to stay open."""
    user = "liftbridge-default-publisher"
    password = re.search(f'"{user}", password: "(.*)"', (machine.folder / "nats-account.conf").read_text())[1]
    count = 0
    with machine.connected(NATS) as connection, connection.makefile("rb") as lines:
        connection.sendall(f'CONNECT {{"verbose":false,"user":"{user}","pass":"{password}"}}\r\n'.encode())
        while not ended.wait(PAUSE):
            values = (b"%d" % number for number in range(count, count + PER_ROUND))
            messages = b"".join(b"PUB events %d\r\n%s\r\n" % (len(value), value) for value in values)
            connection.sendall(messages + b"PING\r\n")
            while (line := lines.readline()) != b"PONG\r\n":
                assert line.startswith((b"INFO", b"PING")), line
                connection.sendall(b"PONG\r\n")
            count += PER_ROUND
    return count


def stored(stream):
    return sorted(
        map(
            int,
            liftbridge("subscribe", stream, "--all-partitions", "--until-end", "--format", "%s\\n").split(),
        )
    )


def check_closed_to_strangers(machines):
    assert [machine.listening() for machine in machines] == [set(PORTS)] * len(machines)
    program = [sys.executable, strangers.__file__, CA, "orders", *(machine.name for machine in machines)]
    subprocess.run(Machine("stranger").inside(*program), check=True, timeout=SECONDS)


def add_host(machines):
    liftbridge("cluster", "add-host", "logs-4", "--out", "cluster/")
    machines.append(Machine("logs-4"))
    machines[-1].start()
    until(lambda: "serving clients" in machines[-1].log.read_text(), SECONDS)
    liftbridge("cluster", "rebalance")
    assert "All is well: 4 servers" in liftbridge("cluster", "status", "--wait")


def renew(machines):
    liftbridge("cluster", "renew", "--out", "cluster/")
    for machine in machines:
        new = Path("cluster", machine.name, "server.pem")
        assert new.read_text() != (machine.folder / "server.pem").read_text()
        shutil.copy(new, machine.folder)
    for machine in machines:
        until(lambda machine=machine: "NATS server has reloaded" in machine.log.read_text(), SECONDS)


def check_stopped_server_is_not_blamed_on_certificates(machines):
    """The others also try its further addresses, among them localhost, where they find themselves."""
    machines[-1].server.kill()
    until(lambda: any("server logs-4 is down" in each.log.read_text() for each in machines), SECONDS)
    assert not any("no link with" in each.log.read_text() for each in machines)


def main():
    ip("link", "set", "lo", "up")
    ip("link", "add", "bridge0", "type", "bridge")
    ip("link", "set", "bridge0", "up")
    ip("addr", "add", "10.77.0.1/24", "dev", "bridge0")
    names = {"localhost": "127.0.0.1", **ADDRESSES}
    Path("hosts").write_text("".join(f"{address} {name}\n" for name, address in names.items()))
    subprocess.run(["mount", "--bind", "hosts", "/etc/hosts"], check=True)

    liftbridge("cluster", "init", *FOUNDERS, "--out", "cluster/")
    machines = list(map(Machine, FOUNDERS))
    for machine in machines:
        machine.start()
    assert "All is well: 3 servers" in liftbridge("cluster", "status", "--wait")
    assert [line for machine in machines for line in alarming_lines(machine.log.read_text())] == []
    liftbridge("stream", "create", "orders", "--partitions", "4")
    liftbridge("stream", "create", "events")

    ended = threading.Event()
    with ThreadPoolExecutor() as threads:
        orders = threads.submit(publish_by_grpc, machines[0], ended)
        events = threads.submit(publish_by_nats, machines[1], ended)
        try:
            add_host(machines)
            renew(machines)
        finally:
            ended.set()
    assert all(machine.has_its_certificate_on_all_ports() for machine in machines)
    check_closed_to_strangers(machines)
    assert stored("orders") == list(range(orders.result())) != []
    until(lambda: stored("events") == list(range(events.result())) != [])
    assert "All is well: 4 servers" in liftbridge("cluster", "status", "--wait")
    check_stopped_server_is_not_blamed_on_certificates(machines)
    print(f"{orders.result()} messages through gRPC and {events.result()} through NATS are stored once each")


if __name__ == "__main__":
    os.chdir(sys.argv[1])
    os.environ["XDG_CONFIG_HOME"] = sys.argv[1]
    os.environ["LIFTBRIDGE_BUSY_POLLING"] = "false"  # four servers share this machine with other tests
    os.environ["LIFTBRIDGE_CLUSTERING_SESSION_TIMEOUT"] = "15s"  # so a server may stall for seconds
    try:
        main()
    finally:
        for log in sorted(Path().glob("*.log")):
            print(f"--- {log}\n{log.read_text()}", file=sys.stderr)

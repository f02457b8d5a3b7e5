"""The deployments of Liftbridge, JetStream and Kafka that the benchmarks measure, on loopback ports.

A secured deployment has TLS to clients, between servers, and by default to NATS. Liftbridge then
also authorizes each call by a policy, and has quotas that nobody reaches. JetStream has no such checks here.

`liftbridge` uses only released settings and interfaces, so that `check.py` can start the last release too.
The servers ignore `LIFTBRIDGE_*` variables, like those of `liftbridge-bench`.
"""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from liftbridge.bench.errors import BenchError
from liftbridge.bench.server import command as liftbridge_command
from liftbridge.bench.server import failure_of, server_environment
from liftbridge.net.nats.embedded import MAX_PENDING_BYTES, find_nats_server
from liftbridge.util.addresses import split_address
from liftbridge.util.processes import ChildProcess

START_TIMEOUT = 60.0
RESTART_TIMEOUT = 600.0  # with thousands of partitions
DELETE_TIMEOUT = 60.0
POLL_INTERVAL = 0.05
CONFIG = "config.yaml"
SEGMENTS = (".log", ".deleted", ".blk")  # the last two are of Kafka and JetStream
KAFKA_VERSION = "4.4.0"
KAFKA_POM = f"""\
<project>
  <modelVersion>4.0.0</modelVersion><groupId>bench</groupId><artifactId>bench</artifactId><version>1</version>
  <dependencies><dependency>
    <groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>{KAFKA_VERSION}</version>
  </dependency></dependencies>
</project>
"""
# The heap and the collector of Kafka's start script.
JAVA_OPTIONS = "-Xmx1G -Xms1G -XX:+UseG1GC -XX:MaxGCPauseMillis=20 -XX:InitiatingHeapOccupancyPercent=35"
# With more compiler threads, the JVM gets warm sooner on a busy machine. They must not end, because their CPU
# time would then no longer be counted.
JAVA_OPTIONS += " -XX:CICompilerCount=6 -XX:-UseDynamicNumberOfCompilerThreads"
MODEL = """\
[request_definition]
r = sub, obj, act
[policy_definition]
p = sub, obj, act
[policy_effect]
e = some(where (p.eft == allow))
[matchers]
m = r.sub == p.sub && keyMatch(r.obj, p.obj) && keyMatch(r.act, p.act)
"""


@dataclass(frozen=True)
class Settings:
    """The settings of a deployment.

    Attributes:
        sync: Liftbridge's sync policy.
        others_sync: whether JetStream and Kafka sync each write. By default, they never wait for the disk.
            For Kafka this is a setting of each topic, which `go_load --flush` makes.
        nats_tls: whether a secured Liftbridge also uses TLS to NATS.
        config: further settings of Liftbridge.
        environment: further environment variables of Liftbridge.
    """

    servers: int = 1
    secured: bool = False
    sync: str = "never"
    others_sync: bool = False
    nats_tls: bool = True
    config: Mapping[str, Any] = field(default_factory=dict)
    environment: Mapping[str, str] = field(default_factory=dict)


# A single server usually embeds NATS, and connects to it without TLS.
ONE = Settings(nats_tls=False)
# Liftbridge syncs by default, whereas the others do so only if they are configured to be durable.
ONE_DEFAULT, THREE_DEFAULT = replace(ONE, sync="always"), Settings(servers=3, sync="always")
ONE_DURABLE, THREE_DURABLE = (replace(each, others_sync=True) for each in (ONE_DEFAULT, THREE_DEFAULT))


class Server(ChildProcess):
    """A server with a fixed port. `health` is the URL that tells when it is ready."""

    def __init__(
        self, command: list[str], directory: Path, address: str, health: str | None, **environment: str
    ) -> None:
        environment = server_environment() | environment
        super().__init__(command, environment, directory / "log", cwd=directory, own_group=False)
        self.directory = directory
        self.address = address
        self.health = health

    def memory_kib(self, figure: str) -> int:
        """Return a figure of Linux's /proc/PID/status, such as VmRSS."""
        return int(re.findall(rf"{figure}:\s*(\d+)", Path(f"/proc/{self.pid}/status").read_text())[0])

    def compiler_cpu_ns(self) -> int:
        """Return the CPU time of a JVM's compiler threads. Other servers have none."""
        ticks = 0
        for thread in Path(f"/proc/{self.pid}/task").iterdir():
            with suppress(OSError):  # the thread has ended
                name, _, figures = (thread / "stat").read_text().rpartition(")")
                if "CompilerThre" in name:
                    ticks += sum(map(int, figures.split()[11:13]))  # utime and stime
        return ticks * 10**9 // os.sysconf("SC_CLK_TCK")

    def wait_ready(self, seconds: float = START_TIMEOUT) -> None:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        deadline = time.monotonic() + seconds
        while self.poll() is None and time.monotonic() < deadline:
            with suppress(OSError):
                if self.health is None:
                    socket.create_connection(split_address(self.address)).close()
                else:
                    opener.open(self.health, timeout=seconds).close()
                return
            time.sleep(POLL_INTERVAL)
        raise failure_of(self, seconds)


@dataclass(frozen=True)
class Deployment:
    """The servers that store messages, named n0, n1 and so on, and the NATS servers that only carry them."""

    servers: Sequence[Server]
    nats: Sequence[Server] = ()

    @property
    def address(self) -> str:
        return self.servers[0].address

    @property
    def pids(self) -> list[int]:
        return [each.pid for each in (*self.nats, *self.servers)]

    def stored_bytes(self) -> int:
        """Return the disk space that the servers' segments take."""
        blocks = 0
        for server in self.servers:
            for directory, _, names in os.walk(server.directory):
                for name in names:
                    with suppress(FileNotFoundError):
                        blocks += Path(directory, name).stat().st_blocks if name.endswith(SEGMENTS) else 0
        return 512 * blocks

    def wait_until_shrunk(self, limit: int) -> None:
        """Wait until the segments take at most `limit` bytes. Servers delete files in the background."""
        deadline = time.monotonic() + DELETE_TIMEOUT
        while self.stored_bytes() > limit:
            if time.monotonic() > deadline:
                raise BenchError("the files of a deleted stream are still on the disk")
            time.sleep(POLL_INTERVAL)


def make_secrets(directory: Path) -> None:
    """Write a CA, certificates for servers and clients, a token and a policy. This needs openssl."""
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
    signed = "-CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1"
    for name, more in ("ca", "-addext keyUsage=keyCertSign"), ("server", signed), ("client", signed):
        files = f"-subj /CN={name} -keyout {name}.key -out {name}.pem"
        subprocess.run(f"{new} {files} {more}".split(), cwd=directory, check=True, capture_output=True)
    command = [sys.executable, "-m", "liftbridge.cli.main", "token", "create", "client", "--file", "tokens"]
    (directory / "token").write_bytes(
        subprocess.run(command, cwd=directory, check=True, capture_output=True).stdout
    )
    (directory / "model.conf").write_text(MODEL)
    (directory / "policy.csv").write_text("p, client, *, *\n")


def deploy(
    system: str, settings: Settings, directory: Path, secrets: Path, python: str
) -> AbstractContextManager[Deployment]:
    """Run the system with this name."""
    if system == "liftbridge":
        return liftbridge(settings, directory, secrets, python)
    return jetstream(settings, directory, secrets) if system == "jetstream" else kafka(settings, directory)


@contextmanager
def liftbridge(settings: Settings, directory: Path, secrets: Path, python: str) -> Iterator[Deployment]:
    """Run the Liftbridge of an interpreter."""
    config = dict(settings.config)
    if settings.secured:
        config |= {
            "tls.cert": f"{secrets}/server.pem",
            "tls.key": f"{secrets}/server.key",
            "tls.client.auth.enabled": True,
            "tls.client.auth.ca": f"{secrets}/ca.pem",
            "tls.client.authz.enabled": True,
            "tls.client.authz.model": f"{secrets}/model.conf",
            "tls.client.authz.policy": f"{secrets}/policy.csv",
            "tls.client.authz.tokens": f"{secrets}/tokens",
            "clustering.secret": "a secret that only these servers share",
            "quotas.client.publish.messages": 100_000_000,
            "quotas.client.read.bytes": 1 << 40,
        }
    nats_tls = settings.secured and settings.nats_tls
    if nats_tls:
        config["nats.tls.ca"] = f"{secrets}/ca.pem"
    nats_configs = _nats_configs(1, secrets if nats_tls else None)
    with ExitStack() as stack:
        nats, servers = _start_nats(stack, nats_configs, directory), []
        for number in range(settings.servers):
            grpc, http = _free_ports(2)
            address = f"127.0.0.1:{grpc}"
            own = {
                "listen": address,
                "host": "127.0.0.1",
                "port": grpc,
                "http.listen": f"127.0.0.1:{http}",
                "clustering.server.id": f"n{number}",
                "clustering.raft.bootstrap.seed": number == 0,
            }
            home, url = directory.resolve() / str(number), f"nats://{nats[0].address}"
            command = [python, *liftbridge_command(home, settings.sync, url, config | own)[1:]]
            health = f"http://127.0.0.1:{http}/readyz"
            servers.append(_start(stack, Server(command, home, address, health, **settings.environment)))
            servers[-1].wait_ready()
        yield Deployment(servers, nats)


@contextmanager
def jetstream(settings: Settings, directory: Path, secrets: Path) -> Iterator[Deployment]:
    """Run JetStream, with the nats-server program that Liftbridge uses."""
    configs = _nats_configs(settings.servers, secrets if settings.secured else None)
    for config in configs:
        config["jetstream"] = {"store_dir": "data"}
        if settings.others_sync:
            config["jetstream"]["sync_interval"] = "always"
    with ExitStack() as stack:
        yield Deployment(_start_nats(stack, configs, directory))


@contextmanager
def kafka(settings: Settings, directory: Path) -> Iterator[Deployment]:
    """Run Kafka without TLS. Each server is also a controller. This needs Java 17, and Maven at first."""
    java = ["java", *JAVA_OPTIONS.split(), "-cp", f"{kafka_jars()}/*"]
    ports = _free_ports(2 * settings.servers)
    clients, controllers = ports[::2], ports[1::2]
    voters = ",".join(f"{number}@127.0.0.1:{port}" for number, port in enumerate(controllers))
    with ExitStack() as stack:
        servers = []
        for number, port in enumerate(clients):
            config = {
                "node.id": number,
                "process.roles": "broker,controller",
                "controller.quorum.voters": voters,
                "controller.listener.names": "CONTROLLER",
                "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controllers[number]}",
                "log.dirs": "data",
                # Otherwise the files of a deleted topic would be removed during a later measurement.
                "log.segment.delete.delay.ms": 100,
                "log.initial.task.delay.ms": 0,
                # Each turn has new groups, which would wait three seconds for further members.
                "group.initial.rebalance.delay.ms": 0,
                # A member of a share group gets its partitions with a heartbeat, by default after 5 s.
                "group.share.min.heartbeat.interval.ms": 200,
                "group.share.heartbeat.interval.ms": 200,
                # With the default of three replicas for their state, a single server would serve no group.
                "offsets.topic.replication.factor": min(3, settings.servers),
                "share.coordinator.state.topic.replication.factor": min(3, settings.servers),
                "share.coordinator.state.topic.min.isr": min(2, settings.servers),
            }
            home = _configure(directory / str(number), "".join(f"{k}={v}\n" for k, v in config.items()))
            storage = ["kafka.tools.StorageTool", "format", "-t", "YmVuY2htYXJrLWthZmthIQ", "-c", CONFIG]
            subprocess.run([*java, *storage], cwd=home, check=True, capture_output=True)
            servers.append(
                _start(stack, Server([*java, "kafka.Kafka", CONFIG], home, f"127.0.0.1:{port}", None))
            )
        for server in servers:
            server.wait_ready()
        yield Deployment(servers)


def kafka_jars() -> Path:
    """Return the directory with the jars of Kafka's server and client, which Maven gets at first."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "liftbridge")
    jars = cache / f"kafka-{KAFKA_VERSION}"
    if not jars.exists():
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache) as project:
            Path(project, "pom.xml").write_text(KAFKA_POM)
            command = ["mvn", "-q", "-B", "dependency:copy-dependencies", "-DoutputDirectory=jars"]
            subprocess.run(command, cwd=project, check=True, stdout=2)
            Path(project, "jars").rename(jars)
    return jars


def _nats_configs(count: int, secrets: Path | None) -> list[dict[str, Any]]:
    """Configure NATS servers, which form a cluster if there are several."""
    addresses = [f"127.0.0.1:{port}" for port in _free_ports(3 * count)]
    clients, monitors, routes = (addresses[first::3] for first in range(3))
    peers = [f"nats://{each}" for each in routes]
    tls = {}
    if secrets is not None:
        files = {"cert_file": "server.pem", "key_file": "server.key", "ca_file": "ca.pem"}
        tls = {"tls": {key: str(secrets / name) for key, name in files.items()}}
    configs = []
    for number in range(count):
        config: dict[str, Any] = {"server_name": f"n{number}", "max_pending": MAX_PENDING_BYTES, **tls}
        config |= {"listen": clients[number], "http": monitors[number]}
        if count > 1:
            config["cluster"] = {"name": "bench", "listen": routes[number], "routes": peers, **tls}
        configs.append(config)
    return configs


def _start_nats(stack: ExitStack, configs: list[dict[str, Any]], directory: Path) -> list[Server]:
    servers, command = [], [str(find_nats_server()), "-c", CONFIG]
    for number, config in enumerate(configs):
        home = _configure(directory / f"nats{number}", json.dumps(config))
        health = f"http://{config['http']}/healthz"
        servers.append(_start(stack, Server(command, home, config["listen"], health)))
    for server in servers:
        server.wait_ready()
    return servers


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [each.getsockname()[1] for each in sockets]


def _configure(directory: Path, config: str) -> Path:
    directory.mkdir(parents=True)
    (directory / CONFIG).write_text(config)
    return directory


def _start(stack: ExitStack, server: Server) -> Server:
    server.start()
    stack.callback(server.kill)
    return server

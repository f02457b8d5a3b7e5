"""The deployments of Liftbridge, JetStream, Kafka and Redis that the scripts measure, on loopback ports.

A secured deployment has TLS to clients, between servers, and by default to NATS. Liftbridge then
also authorizes each call by a policy, and has quotas that nobody reaches. JetStream has no such checks here.

`liftbridge` uses only released settings and interfaces, so that `check.py` can start earlier versions too.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from liftbridge.bench.server import LiftbridgeProcess, failure_of, server_environment
from liftbridge.bench.server import command as liftbridge_command
from liftbridge.net.nats.embedded import MAX_PENDING_BYTES, find_nats_server
from liftbridge.util.processes import ChildProcess

START_TIMEOUT = 60.0
RESTART_TIMEOUT = 600.0  # with thousands of partitions or millions of keys
POLL_INTERVAL = 0.05
CONFIG = "config.yaml"
TOPOLOGIES = ("single", "routes", "leaves", "gateways")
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
        sync: Liftbridge's sync policy. With `always`, Redis syncs each write too.
        others_sync: whether JetStream and Kafka sync each write. By default, they never wait for the disk.
        nats_tls: whether a secured Liftbridge also uses TLS to NATS.
        topology: with "single", Liftbridge has one NATS server and JetStream only its own. Otherwise each
            server has or is a NATS server that is linked in this way to a further one, the hub.
        config: further settings of Liftbridge.
        environment: returns further environment variables for the Liftbridge server in a directory.
    """

    servers: int = 1
    secured: bool = False
    sync: str = "never"
    others_sync: bool = False
    nats_tls: bool = True
    topology: str = "single"
    config: Mapping[str, Any] = field(default_factory=dict)
    environment: Callable[[Path], Mapping[str, str]] | None = None


class Server(ChildProcess):
    """A server with a fixed port. `health` is the URL that tells when it is ready."""

    def __init__(self, command: list[str], directory: Path, port: int, health: str | None) -> None:
        super().__init__(command, server_environment(), directory / "log", cwd=directory, own_group=False)
        self.directory = directory
        self.port = port
        self.health = health

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def wait_ready(self, seconds: float = START_TIMEOUT) -> None:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        deadline = time.monotonic() + seconds
        while self.poll() is None and time.monotonic() < deadline:
            with suppress(OSError):
                if self.health is None:
                    socket.create_connection(("127.0.0.1", self.port)).close()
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


def make_secrets(directory: Path) -> None:
    """Write a CA, certificates for servers and clients, a token and a policy. This needs openssl."""
    new = [
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-days",
        "2",
    ]
    signed = "-CA ca.pem -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1"
    for name, more in ("ca", "-addext keyUsage=keyCertSign"), ("server", signed), ("client", signed):
        files = f"-subj /CN={name} -keyout {name}.key -out {name}.pem"
        subprocess.run([*new, *files.split(), *more.split()], cwd=directory, check=True, capture_output=True)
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
    count = 1 if settings.topology == "single" else 1 + settings.servers
    nats_configs = _nats_configs(settings.topology, count, secrets if nats_tls else None, clustered=False)
    with ExitStack() as stack:
        nats, servers = _start_nats(stack, nats_configs, directory), []
        for number in range(settings.servers):
            grpc, http = _free_ports(2)
            own = {
                "listen": f"127.0.0.1:{grpc}",
                "host": "127.0.0.1",
                "port": grpc,
                "http.listen": f"127.0.0.1:{http}",
                "clustering.server.id": f"n{number}",
                "clustering.raft.bootstrap.seed": number == 0,
            }
            home, url = directory.resolve() / str(number), f"nats://{nats[number % count].address}"
            command = [python, *liftbridge_command(home, settings.sync, url, config | own)[1:]]
            if settings.environment is not None:
                command[:0] = "env", *map("=".join, settings.environment(home).items())
            servers.append(_start(stack, Server(command, home, grpc, f"http://127.0.0.1:{http}/readyz")))
            servers[-1].wait_ready()
        yield Deployment(servers, nats)


@contextmanager
def standalone(
    directory: Path, sync: str = "never", config: Mapping[str, Any] | None = None
) -> Iterator[LiftbridgeProcess]:
    """Run one Liftbridge server with embedded NATS, like `liftbridge-bench`. `directory` may have data."""
    server = LiftbridgeProcess(directory.resolve(), sync, more=config)
    server.start()
    try:
        server.wait_ready(RESTART_TIMEOUT)
        yield server
    finally:
        server.kill()


@contextmanager
def jetstream(settings: Settings, directory: Path, secrets: Path) -> Iterator[Deployment]:
    """Run JetStream, with the nats-server program that Liftbridge uses."""
    count = settings.servers + (settings.topology != "single")
    configs = _nats_configs(settings.topology, count, secrets if settings.secured else None, clustered=True)
    for config in configs[: settings.servers]:
        config["jetstream"] = {"store_dir": "data"}
        if settings.others_sync:
            config["jetstream"]["sync_interval"] = "always"
    with ExitStack() as stack:
        started = _start_nats(stack, configs, directory)
        yield Deployment(started[: settings.servers], started[settings.servers :])


@contextmanager
def kafka(settings: Settings, directory: Path) -> Iterator[Deployment]:
    """Run Kafka without TLS. Each server is also a controller. This needs Java 17, and Maven at first."""
    java = ["java", *JAVA_OPTIONS.split(), "-cp", f"{_kafka_jars()}/*"]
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
            }
            if settings.others_sync:
                config["log.flush.interval.messages"] = 1
            home = _configure(directory / str(number), "".join(f"{k}={v}\n" for k, v in config.items()))
            storage = ["kafka.tools.StorageTool", "format", "-t", "YmVuY2htYXJrLWthZmthIQ", "-c", CONFIG]
            subprocess.run([*java, *storage], cwd=home, check=True, capture_output=True)
            servers.append(_start(stack, Server([*java, "kafka.Kafka", CONFIG], home, port, None)))
        for server in servers:
            server.wait_ready()
        yield Deployment(servers)


@contextmanager
def redis(settings: Settings, directory: Path) -> Iterator[Deployment]:
    """Run one Redis server with an append-only file, without TLS."""
    (port,) = _free_ports(1)
    config = {
        "bind": "127.0.0.1",
        "port": port,
        "save": '""',
        "appendonly": "yes",
        "appendfsync": "always" if settings.sync == "always" else "everysec",
        "auto-aof-rewrite-percentage": 0,
    }
    home = _configure(directory, "".join(f"{key} {value}\n" for key, value in config.items()))
    with ExitStack() as stack:
        server = _start(stack, Server(["redis-server", CONFIG], home, port, None))
        server.wait_ready()
        yield Deployment([server])


def _kafka_jars() -> Path:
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


def _nats_configs(
    topology: str, count: int, secrets: Path | None, *, clustered: bool
) -> list[dict[str, Any]]:
    """Configure linked NATS servers. The last one is the hub.

    Behind leaf nodes or gateways, the others form one cluster if `clustered`, and otherwise one each.
    """
    addresses = [f"127.0.0.1:{port}" for port in _free_ports(4 * count)]
    clients, monitors, routes, links = (addresses[first::4] for first in range(4))
    clusters = ["hub"] * count
    if topology in ("leaves", "gateways"):
        clusters[:-1] = ["edge" if clustered else f"edge{number}" for number in range(count - 1)]
    tls = {}
    if secrets is not None:
        files = {"cert_file": "server.pem", "key_file": "server.key", "ca_file": "ca.pem"}
        tls = {"tls": {key: str(secrets / name) for key, name in files.items()}}

    def urls(listeners: list[str], cluster: str) -> list[str]:
        return [f"nats://{each}" for each, name in zip(listeners, clusters, strict=True) if name == cluster]

    configs = []
    for number, cluster in enumerate(clusters):
        config: dict[str, Any] = {"listen": clients[number], "http": monitors[number], **tls}
        config |= {"server_name": f"n{number}", "max_pending": MAX_PENDING_BYTES}
        if len(peers := urls(routes, cluster)) > 1:
            config["cluster"] = {"name": cluster, "listen": routes[number], "routes": peers, **tls}
        if topology == "leaves":
            remotes = [{"urls": urls(links, "hub")}]
            config["leafnodes"] = {"listen": links[number]} if cluster == "hub" else {"remotes": remotes}
        elif topology == "gateways":
            others = [{"name": name, "urls": urls(links, name)} for name in set(clusters) - {cluster}]
            config["gateway"] = {"name": cluster, "listen": links[number], "gateways": others}
        configs.append(config)
    return configs


def _start_nats(stack: ExitStack, configs: list[dict[str, Any]], directory: Path) -> list[Server]:
    servers, command = [], [str(find_nats_server()), "-c", CONFIG]
    for number, config in enumerate(configs):
        home = _configure(directory / f"nats{number}", json.dumps(config))
        port = int(config["listen"].rpartition(":")[2])
        servers.append(_start(stack, Server(command, home, port, f"http://{config['http']}/healthz")))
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

"""Starts Liftbridge or JetStream on loopback ports, with the settings of a deployment.

A secured deployment has TLS to clients, between servers, and by default to NATS. Liftbridge then
also authorizes each call by a policy, and has quotas that nobody reaches. JetStream has no such checks here.

Only released settings and interfaces are used, so that `check.py` can start earlier versions too.
"""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from liftbridge.net.nats.embedded import MAX_PENDING_BYTES, find_nats_server

START_TIMEOUT = 60.0
POLL_INTERVAL = 0.05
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
        jetstream_syncs: whether JetStream syncs each write. By default, it never waits for the disk.
        nats_tls: whether a secured Liftbridge also uses TLS to NATS.
    """

    servers: int = 1
    secured: bool = False
    sync: str = "never"
    jetstream_syncs: bool = False
    nats_tls: bool = True


@dataclass(frozen=True)
class Deployment:
    """The address for clients, and all server processes, including those of NATS."""

    address: str
    pids: Sequence[int]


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


@contextmanager
def liftbridge(settings: Settings, directory: Path, secrets: Path, python: str) -> Iterator[Deployment]:
    """Run the Liftbridge of an interpreter, on one NATS server."""
    nats, monitor, *ports = _free_ports(2 + 2 * settings.servers)
    config: dict[str, Any] = {
        "nats.servers": [f"nats://127.0.0.1:{nats}"],
        "streams.sync.policy": settings.sync,
        "clustering.secret": "only for this benchmark",
    }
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
            "quotas.client.publish.messages": 100_000_000,
            "quotas.client.read.bytes": 1 << 40,
        }
    nats_tls = settings.secured and settings.nats_tls
    if nats_tls:
        config["nats.tls.ca"] = f"{secrets}/ca.pem"
    with ExitStack() as stack:
        nats_config = _nats_config(nats, monitor, secrets if nats_tls else None)
        processes = [_start(stack, [str(find_nats_server()), "-c"], nats_config, directory / "nats")]
        _wait_ready(processes[0], f"{monitor}/healthz", directory / "nats")
        for number in range(settings.servers):
            grpc, http = ports[2 * number : 2 * number + 2]
            own = {
                "listen": f"127.0.0.1:{grpc}",
                "host": "127.0.0.1",
                "port": grpc,
                "http.listen": f"127.0.0.1:{http}",
            }
            own |= {"data.dir": "data", "clustering.raft.bootstrap.seed": number == 0}
            command = [python, "-m", "liftbridge.cli.main", "--config"]
            processes.append(_start(stack, command, config | own, directory / str(number)))
            _wait_ready(processes[-1], f"{http}/readyz", directory / str(number))
        yield Deployment(f"127.0.0.1:{ports[0]}", [each.pid for each in processes])


@contextmanager
def jetstream(settings: Settings, directory: Path, secrets: Path) -> Iterator[Deployment]:
    """Run JetStream, with the nats-server program that Liftbridge uses."""
    ports = _free_ports(3 * settings.servers)
    clients, monitors, routes = ports[::3], ports[1::3], ports[2::3]
    with ExitStack() as stack:
        processes = []
        for number in range(settings.servers):
            config = _nats_config(clients[number], monitors[number], secrets if settings.secured else None)
            config |= {"server_name": f"n{number}", "jetstream": {"store_dir": "data"}}
            if settings.jetstream_syncs:
                config["jetstream"]["sync_interval"] = "always"
            if settings.servers > 1:
                urls = [f"nats://127.0.0.1:{each}" for each in routes]
                config["cluster"] = {"name": "c", "listen": f"127.0.0.1:{routes[number]}", "routes": urls}
                if settings.secured:
                    config["cluster"]["tls"] = config["tls"]
            processes.append(_start(stack, [str(find_nats_server()), "-c"], config, directory / str(number)))
        for number, process in enumerate(processes):
            _wait_ready(process, f"{monitors[number]}/healthz", directory / str(number))
        yield Deployment(f"127.0.0.1:{clients[0]}", [each.pid for each in processes])


def _nats_config(port: int, monitor: int, secrets: Path | None) -> dict[str, Any]:
    config: dict[str, Any] = {"listen": f"127.0.0.1:{port}", "http": f"127.0.0.1:{monitor}"}
    if secrets is not None:
        files = {"cert_file": "server.pem", "key_file": "server.key", "ca_file": "ca.pem"}
        config["tls"] = {key: str(secrets / name) for key, name in files.items()}
    return config | {"max_pending": MAX_PENDING_BYTES}


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [each.getsockname()[1] for each in sockets]


def _start(
    stack: ExitStack, command: list[str], config: dict[str, Any], directory: Path
) -> subprocess.Popen[bytes]:
    """Start a program that takes a configuration file as its last argument. Both programs read JSON."""
    directory.mkdir()
    (directory / "config.yaml").write_text(json.dumps(config))
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen([*command, "config.yaml"], cwd=directory, stdout=log, stderr=log)
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


def _wait_ready(process: subprocess.Popen[bytes], endpoint: str, directory: Path) -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    deadline = time.monotonic() + START_TIMEOUT
    while process.poll() is None and time.monotonic() < deadline:
        with suppress(OSError), opener.open(f"http://127.0.0.1:{endpoint}", timeout=START_TIMEOUT):
            return
        time.sleep(POLL_INTERVAL)
    raise SystemExit(f"a server did not get ready:\n{(directory / 'log').read_text()}")

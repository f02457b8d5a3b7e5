"""Configures the servers of `liftbridge dev`, and starts their web console."""

from __future__ import annotations

import os
import secrets
import socket
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from liftbridge.protocol.client_variables import ENV_PREFIX
from liftbridge.util.processes import OWN_GROUP

CONSOLE_PORT = 8292
# Passes the token of its URL to the console. Other users could read it in the arguments of the process.
CONSOLE_TOKEN_VARIABLE = "LIFTBRIDGE_CONSOLE_TOKEN"  # noqa: S105
# The variables through which the console, whose servers are given as flags, may inherit credentials.
_CREDENTIAL_VARIABLES = ("TOKEN", "TOKEN_FILE", "TLS_CERT", "CONTEXT")


@dataclass(frozen=True)
class DevServerSettings:
    """The settings of a local development server or cluster."""

    data_dir: str
    port: int
    nats_port: int
    http_port: int | None
    nodes: int
    level: str
    running_nats: str | None
    """The URL of an existing NATS server to use, or None to start an embedded one."""
    nats_config: str | None
    secret: str = field(default_factory=lambda: secrets.token_hex(16), repr=False)
    """A random cluster secret, so that no unrelated server can join."""


def directory(data_dir: str, number: int) -> Path:
    """Return the data directory of the server with this 1-based number."""
    first = Path(data_dir)
    return first if number == 1 else first / f"server{number}"


def overrides(options: DevServerSettings, number: int = 1) -> dict[str, object]:
    """Return the configuration keys for the server with this 1-based number."""
    from liftbridge.broker.datadir.identity import STATE_FILE

    first = number == 1
    index = number - 1
    http = {} if options.http_port is None else {"http.listen": f"127.0.0.1:{options.http_port + index}"}
    place = directory(options.data_dir, number)
    # A server that already has state keeps its existing id.
    name = {} if (place / STATE_FILE).exists() else {"clustering.server.id": f"server{number}"}
    nats = {} if options.running_nats is None else {"nats.servers": [options.running_nats]}
    file = {} if options.nats_config is None else {"nats.embedded.config": options.nats_config}
    return {
        **http,
        **file,
        **name,
        **nats,
        "nats.embedded": first and not nats,
        "clustering.raft.bootstrap.seed": first,
        "clustering.secret": options.secret,
        # Cursors and the activity stream are off by default, but every feature should work in development.
        "cursors.stream.partitions": 8,
        "activity.stream.enabled": True,
        "data.dir": str(place),
        "listen": f"127.0.0.1:{options.port and options.port + index}",
        "logging.level": options.level,
    }


def start_console_process(
    servers: Sequence[str], port: int = CONSOLE_PORT
) -> tuple[str, subprocess.Popen[bytes]]:
    """Start a web console for `servers` with --allow-changes, and return its URL and its process.

    The socket is opened before the process starts, so the URL is known immediately and an early browser
    request simply waits. If the port is in use, a free one is chosen. The caller must keep the process
    object, because the console exits when the pipe to its standard input closes.
    """
    has_credentials = any(os.environ.get(ENV_PREFIX + name) for name in _CREDENTIAL_VARIABLES)
    token = secrets.token_urlsafe(32) if has_credentials else ""
    with _listener(port) as listener:
        command = [sys.executable, "-m", "liftbridge.cli.main", "console", "--allow-changes"]
        command += [
            "--listen-fd",
            str(listener.fileno()),
            *(word for each in servers for word in ("--server", each)),
        ]
        process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            env={**os.environ, CONSOLE_TOKEN_VARIABLE: token},
            pass_fds=(listener.fileno(),),
            **OWN_GROUP,  # own process group, so that Ctrl-C reaches the server but not the console
        )
        query = f"?token={token}" if token else ""
        return f"http://127.0.0.1:{listener.getsockname()[1]}/{query}", process


def _listener(port: int) -> socket.socket:
    try:
        return socket.create_server(("127.0.0.1", port))
    except OSError:
        return socket.create_server(("127.0.0.1", 0))
